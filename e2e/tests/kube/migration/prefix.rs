//! Moves one tenant of a shared store.

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::servers::store_server::{Program, StoreServer};
use bytes::Bytes;

use super::support::{
    ballast, ctl, enable_auth, endpoints, fails, grant, granted_ttl, import, list, put_all,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_saves_its_prefix_and_restores_it_alone_or_beside_others() -> Result<()> {
    let shared = StoreServer::start(&Program::etcd()?, &["--bcrypt-cost=4"]).await?;
    grant(&shared, 7, 700).await?;
    for (batch, lease) in [(3, 0), (1, 7), (2, 0)] {
        let pairs = (0..100).map(|n| (format!("app/{batch}/{n}"), Bytes::from(vec![n; 100])));
        put_all(&shared.client()?, pairs, lease).await?;
    }
    ctl(
        &shared,
        "",
        "del app/2/5; put app/3/1 changed; put app0 neighbour",
    )?;
    let expected = list(&shared, "app/").await?;
    let (whole, part) = (
        shared.folder().join("whole.db"),
        shared.folder().join("part.db"),
    );
    let save = format!("snapshot save {} --user=app:first", endpoints(&shared));
    stdout(ballast(&save).arg(&whole))?;
    enable_auth(&shared)?;
    fails(
        ballast(&save).arg(&part).arg("--prefix=app/typo"),
        "no key has the prefix",
    )?;
    stdout(ballast(&save).arg(&part).arg("--prefix=app/"))?;
    stdout(ballast("snapshot verify").arg(&part))?;

    let ours = import(&part).await?;
    let restore = format!("snapshot restore-prefix {} --prefix=app/", endpoints(&ours));
    fails(ballast(&restore).arg(&part), "the store has 299 keys")?;
    for (file, dest) in [(&part, "one/"), (&whole, "two/")] {
        stdout(ballast(&restore).arg(file).args(["--dest-prefix", dest]))?;
        let restored = list(&ours, dest).await?;
        assert_eq!(restored.len(), expected.len());
        let lease = restored[0].lease;
        assert!(lease != 7 && granted_ttl(&ours, lease).await? == 700);
        for (new, old) in restored.iter().zip(&expected) {
            assert_eq!((&new.key[4..], &new.value), (&old.key[4..], &old.value));
            assert_eq!(new.lease, if old.lease == 0 { 0 } else { lease });
        }
    }
    assert_eq!(list(&ours, "app").await?, expected);

    // This store is as far as the tenant's newest key, but not as far as its clients have seen.
    let behind = StoreServer::start(&Program::under_test()?, &[]).await?;
    ctl(&behind, "", &["put k v"; 5].join("; "))?;
    let restore = format!(
        "snapshot restore-prefix {} --prefix=app/",
        endpoints(&behind)
    );
    fails(
        ballast(&restore).arg(&part),
        "at revision 7 and this store is at 6",
    )?;
    assert_eq!(list(&behind, "app/").await?, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_fails_halfway_deletes_what_it_wrote() -> Result<()> {
    let mut store = StoreServer::start(&Program::under_test()?, &[]).await?;
    // The second page of these keys is too large for one response.
    for n in 10..40 {
        let value = vec![n; if n < 26 { 1 } else { 1_300_000 }];
        put_all(&store.client()?, [(format!("a/{n}"), value.into())], 0).await?;
    }
    let file = store.folder().join("a.db");
    let saved = stdout(
        ballast("snapshot save --prefix=a/")
            .arg(&file)
            .arg(endpoints(&store)),
    )?;
    assert!(saved.contains("30 keys"), "{saved}");
    store.stop().await?;
    store.set_flags(&["--max-request-bytes=1000000"]);
    store.restart().await?;
    let mut restore = ballast("snapshot restore-prefix --prefix=a/ --dest-prefix=b/");
    fails(
        restore.arg(&file).arg(endpoints(&store)),
        "nothing was restored",
    )?;
    assert!(ctl(&store, "", "get b/10 --rev=32")?.starts_with("b/10"));
    assert_eq!(list(&store, "b/").await?, []);
    Ok(())
}
