//! Uses a store through the etcd-client crate. `e2e/tests/wire/clients.rs` describes the arguments.

use std::fs::read;

use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, EventType, Identity, LockOptions,
    Permission, PutOptions, TlsOptions, Txn, TxnOp,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KEY: &str = "rust/key";

async fn connect(user: &str) -> Result<Client> {
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("client.crt")?, read("client.key")?));
    let options = ConnectOptions::new()
        .with_tls(tls)
        .with_user(user, "secret");
    let urls: Vec<String> = std::env::args().skip(1).collect();
    Ok(Client::connect(urls, Some(options)).await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut root = connect("root").await?;
    root.role_add("rust").await?;
    root.role_grant_permission("rust", Permission::read_write("rust/").with_prefix())
        .await?;
    root.user_add("rust", "secret", None).await?;
    root.user_grant_role("rust", "rust").await?;
    let mut client = connect("rust").await?;
    let denied = client.put("other", "v", None).await.unwrap_err();
    assert!(denied.to_string().contains("permission denied"), "{denied}");
    let denied = client.lock("other", None).await.unwrap_err();
    assert!(denied.to_string().contains("permission denied"), "{denied}");
    println!("auth");

    client.put(KEY, "1", None).await?;
    assert_eq!(client.get(KEY, None).await?.kvs()[0].value(), b"1");
    println!("kv");

    let swap = Txn::new()
        .when([Compare::value(KEY, CompareOp::Equal, "1")])
        .and_then([TxnOp::put(KEY, "2", None)]);
    assert!(client.txn(swap.clone()).await?.succeeded());
    assert!(!client.txn(swap).await?.succeeded());
    println!("txn");

    let mut watch = client.watch("rust/watched", None).await?;
    assert!(watch.message().await?.ok_or("no response")?.created());
    client.put("rust/watched", "v", None).await?;
    let response = watch.message().await?.ok_or("no event")?;
    assert_eq!(response.events()[0].event_type(), EventType::Put);
    println!("watch");

    let lease = client.lease_grant(600, None).await?.id();
    client
        .put(KEY, "3", Some(PutOptions::new().with_lease(lease)))
        .await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    assert_eq!(renewals.message().await?.ok_or("no renewal")?.ttl(), 600);
    client.lease_revoke(lease).await?;
    assert_eq!(client.get(KEY, None).await?.count(), 0);
    println!("lease");

    let lease = client.lease_grant(600, None).await?.id();
    let held = client
        .lock("rust/lock", Some(LockOptions::new().with_lease(lease)))
        .await?;
    let (next, released) =
        tokio::try_join!(root.lock("rust/lock", None), client.unlock(held.key()))?;
    assert!(
        next.header().ok_or("no header")?.revision()
            >= released.header().ok_or("no header")?.revision()
    );
    println!("lock");
    Ok(())
}
