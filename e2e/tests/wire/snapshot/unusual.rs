//! Reported problems with copies of a store: unusual snapshot files, and `etcdctl make-mirror`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use ballast_e2e::host::{command, tools};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::process::ServerProcess;

use super::{
    LEASE, NO_BUMP, all_keys, assert_same, boltcheck, delete, fill, key, put, restore, restored,
    save, text,
};

const NO_HASH: &[&str] = &["--skip-hash-check=true"];
const AS_IT_IS: &[&str] = &["--skip-hash-check", NO_BUMP];

async fn start() -> Result<StoreServer> {
    StoreServer::start(&Program::under_test()?, &[]).await
}

async fn start_from(file: &Path, flags: &[&str]) -> Result<StoreServer> {
    let ours = Program::under_test()?;
    restored(&ours, &ours.path, file, flags).await
}

fn assert_refused(file: &Path, flags: &[&str]) -> Result<()> {
    let ours = Program::under_test()?;
    let server = StoreServer::prepare(&ours, &[])?;
    let answer = restore(&ours.path, file, &server, flags)?;
    ensure!(
        answer.code == Some(1) && !answer.stderr.is_empty() && !server.data_dir().exists(),
        "{answer:?}"
    );
    Ok(())
}

/// etcd-io/etcd#13511, #13271.
#[tokio::test]
async fn make_mirror_copies_the_keys_and_follows_later_changes() -> Result<()> {
    let (source, copy) = (start().await?, start().await?);
    fill(&source).await?;
    let mut mirror = ServerProcess::spawn(Command::new(tools::path("etcdctl")?).args([
        "--endpoints",
        &source.endpoint(),
        "make-mirror",
        &copy.endpoint(),
    ]))?;
    let pairs = async |server: &StoreServer| {
        let kvs = all_keys(&mut server.client()?).await?.kvs;
        anyhow::Ok(
            kvs.into_iter()
                .map(|kv| (kv.key, kv.value))
                .collect::<Vec<_>>(),
        )
    };
    let equal = || async { Ok((pairs(&source).await? == pairs(&copy).await?).then_some(())) };
    wait_for("the first copy", TIMEOUT, equal).await?;
    let mut client = source.client()?;
    put(&mut client, "last", b"overwritten", false).await?;
    delete(&mut client, key(0), key(90)).await?;
    put(&mut client, "new", b"v", false).await?;
    wait_for("the changes", TIMEOUT, equal).await?;
    ensure!(mirror.try_wait()?.is_none(), "{}", mirror.log());
    Ok(())
}

/// etcd-io/etcd#10518.
#[tokio::test]
async fn a_database_copied_from_etcd_restores_without_the_hash_check() -> Result<()> {
    let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    fill(&etcd).await?;
    etcd.stop().await?;
    let file = etcd.data_dir().join("member/snap/db");
    assert_refused(&file, &[])?;
    let ours = start_from(&file, AS_IT_IS).await?;
    etcd.restart().await?;
    assert_same(&etcd, &ours).await
}

/// rancher/rke#1501.
#[tokio::test]
async fn a_compressed_snapshot_is_refused() -> Result<()> {
    let server = start().await?;
    let file = save(&server)?;
    command::stdout(Command::new("gzip").arg(&file))?;
    assert_refused(&file.with_extension("db.gz"), &[])?;
    assert_refused(&file.with_extension("db.gz"), NO_HASH)
}

/// coreos/etcd-operator#1804.
///
/// A bump starts at the empty store's revision, 1; etcdutl starts at 0.
#[tokio::test]
async fn a_snapshot_of_an_empty_store_restores() -> Result<()> {
    let empty = start().await?;
    let file = save(&empty)?;
    for (flags, first_write) in [
        (&[NO_BUMP][..], 2),
        (&["--bump-revision=1000000", "--mark-compacted"], 1_000_002),
    ] {
        let server = start_from(&file, flags).await?;
        assert_eq!(
            put(&mut server.client()?, "k", b"v", false).await?,
            first_write
        );
    }
    Ok(())
}

/// etcd-io/etcd#7192, #7533.
#[tokio::test]
async fn a_restored_lease_expires_and_takes_only_its_own_keys() -> Result<()> {
    let source = start().await?;
    let mut client = source.client()?;
    for (id, ttl) in [(LEASE, 900), (1, 6)] {
        client
            .lease
            .lease_grant(LeaseGrantRequest { ttl, id })
            .await?;
    }
    for (number, lease) in [(1, 1), (2, 1), (2, LEASE), (3, LEASE)] {
        client
            .kv
            .put(PutRequest {
                key: key(number),
                lease,
                ..Default::default()
            })
            .await?;
    }
    let server = start_from(&save(&source)?, &[]).await?;
    wait_for("the short lease expires", TIMEOUT, || async {
        Ok((all_keys(&mut server.client()?).await?.count == 2).then_some(()))
    })
    .await?;
    let mut client = server.client()?;
    client
        .lease
        .lease_revoke(LeaseRevokeRequest { id: LEASE })
        .await?;
    assert_eq!(all_keys(&mut client).await?.count, 0);
    Ok(())
}

/// etcd-io/etcd#13189.
#[tokio::test]
async fn a_file_of_etcd_3_4_with_64_kib_pages_restores() -> Result<()> {
    let etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    fill(&etcd).await?;
    let file = save(&etcd)?;
    boltcheck(&["age", text(&file)])?.ok()?;
    let old = file.with_extension("db.old");
    // The page size follows the page header, the magic number and the version.
    assert_eq!(fs::read(&old)?[24..28], 65_536_u32.to_le_bytes());
    assert_same(&etcd, &start_from(&old, AS_IT_IS).await?).await
}
