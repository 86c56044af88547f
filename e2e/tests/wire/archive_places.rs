//! Archives to MinIO, to the harness's stand-in for it and to Azurite, and reads an archive from
//! fake-gcs-server and with `age`, `zstd` and `etcdutl`.
//!
//! Each test runs in a network namespace that has only loopback, so no program reaches a cloud.

use std::process::Command;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::{PutRequest, RangeRequest};
use ballast_api::mvccpb::KeyValue;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::netns::NetworkNamespace;
use ballast_e2e::host::{packages, paths, tools};
use ballast_e2e::load::requests::fill;
use ballast_e2e::progress::Progress;
use ballast_e2e::servers::archiver::{Archive, json, output};
use ballast_e2e::servers::buckets::BucketServer;
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use serde_json::Value;

/// Random values of 1 KiB, which make a base of two upload parts.
const KEYS: u64 = 10_000;
const PART_BYTES: u64 = 8 << 20;
/// With a shorter window than the archive is old, the first base expires.
const PRUNE: [&str; 3] = ["archive", "prune", "--keep=1s"];
/// Retention needs this many segments after a base to expire the base before it.
const SEGMENTS: usize = 8;

fn isolated(test: impl AsyncFnOnce() -> Result<()> + Send) -> Result<()> {
    let namespace = NetworkNamespace::temporary("places");
    namespace.add()?;
    let result = namespace.inside(|| tokio::runtime::Runtime::new()?.block_on(test()));
    namespace.delete()?;
    result?
}

async fn contents(member: &StoreServer) -> Result<Vec<KeyValue>> {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    Ok(member.client()?.kv.range(request).await?.into_inner().kvs)
}

async fn filled_store() -> Result<StoreServer> {
    let member = StoreServer::start(&Program::under_test()?, &[]).await?;
    fill(&member, "/registry/secrets/", 0..KEYS).await?;
    Ok(member)
}

/// Archives a store in two bases, with changes after each, and returns what the store holds.
async fn write_archive(archive: &Archive) -> Result<Vec<KeyValue>> {
    let member = filled_store().await?;
    let mut client = member.client()?;
    // Another set of keys makes the second archiver take a base.
    let escrow = "--recipient=age1h0l0pfuxykesx7ts93nh0xvy439cesyh2ljyg82uw58kdxjreamqu2xqq3";
    for (flag, segments) in [("--name=first", 1), (escrow, SEGMENTS)] {
        let mut archiver = archive.start(&member.endpoint(), &["--interval=1s", flag])?;
        let revision = client.current_revision().await?;
        let is_new = |state: &Value| state["lastProof"]["revision"] == revision;
        let state = archiver.wait_until("a new proof", is_new).await?;
        assert_eq!(state["lastProof"]["outcome"], "Passed", "{state}");
        for n in 0..segments {
            let put = PutRequest {
                key: format!("change-{n}").into(),
                value: flag.into(),
                ..PutRequest::default()
            };
            client.kv.put(put).await?;
            let revision = client.current_revision().await?;
            archiver.wait_for_revision(revision).await?;
        }
        archiver.stop().await?;
    }
    contents(&member).await
}

/// Lists, prunes and restores what [`write_archive`] has written.
async fn read_archive(archive: &Archive, expected: &[KeyValue]) -> Result<()> {
    let listed = async |bases: u64| {
        let summary = archive.list().await?;
        assert_eq!(summary["problems"], Value::Array(Vec::new()), "{summary}");
        assert_eq!(summary["gaps"], Value::Array(Vec::new()), "{summary}");
        assert_eq!(summary["timelines"][0]["bases"], bases, "{summary}");
        let bytes = summary["bytes"].as_u64().context("no size")?;
        assert_eq!(bytes / PART_BYTES, bases, "{summary}");
        anyhow::Ok(())
    };
    listed(2).await?;
    output(archive.command(&PRUNE)).await?;
    listed(1).await?;

    let mut restored = StoreServer::prepare(&Program::under_test()?, &[])?;
    output(archive.restore_command(&restored)).await?;
    restored.restart().await?;
    assert!(contents(&restored).await? == expected, "the keys differ");
    Ok(())
}

async fn write_verify_and_read(bucket: &BucketServer) -> Result<()> {
    let archive = bucket.archive("stores/prod")?;
    let expected = write_archive(&archive).await?;
    let proof = json(archive.command(&["archive", "verify", "--json"])).await?;
    assert_eq!(proof["outcome"], "Passed", "{proof}");
    // The bucket's root finds the archive below it.
    let found = bucket.archive("")?.list().await?;
    assert_eq!(found["lastProof"]["time"], proof["time"], "{found}");
    read_archive(&archive, &expected).await
}

#[test]
fn minio_holds_an_archive() -> Result<()> {
    let minio = tools::prebuilt::minio(&Progress::new())?;
    isolated(async || write_verify_and_read(&BucketServer::s3(&minio)?).await)
}

#[test]
fn the_stand_in_for_minio_holds_an_archive() -> Result<()> {
    // Not by `tools::ensure`: the other suites would prefer a cached build to MinIO.
    let folder = tempfile::tempdir()?;
    let program = folder.path().join("s3");
    let mut go = Command::new("go");
    go.current_dir(paths::repository().join("e2e/go/s3"));
    go.env("CGO_ENABLED", "0")
        .arg("build")
        .args(tools::GO_FLAGS);
    stdout(go.arg("-o").arg(&program))?;
    isolated(async || write_verify_and_read(&BucketServer::s3(&program)?).await)
}

#[test]
fn azurite_holds_an_archive() -> Result<()> {
    let azurite = tools::prebuilt::azurite(&Progress::new())?;
    isolated(async || write_verify_and_read(&BucketServer::azurite(&azurite)?).await)
}

/// fake-gcs-server has no uploads by Google's XML API, so it gets an archive that is complete.
#[test]
fn an_archive_in_fake_gcs_server_is_listed_pruned_and_restored() -> Result<()> {
    tools::ensure(&["gcs"], &Progress::new())?;
    isolated(async || {
        let objects = tempfile::tempdir()?;
        let directory = Archive::in_directory(&objects.path().join("stores/prod"))?;
        let expected = write_archive(&directory).await?;
        let bucket = BucketServer::gcs(&tools::path("fake-gcs-server")?, objects.path())?;
        read_archive(&bucket.archive("stores/prod")?, &expected).await?;

        // If this fails, the emulator has learnt uploads: use `write_verify_and_read`.
        let member = StoreServer::start(&Program::under_test()?, &[]).await?;
        let empty = bucket.archive("stores/new")?;
        let archiver = empty.start(&member.endpoint(), &[])?;
        let state = wait_for("a refused upload", TIMEOUT, || async {
            let state = archiver.state().await?;
            Ok(state["problem"].is_string().then_some(state))
        });
        let state = state.await?;
        assert_eq!(state["healthy"], false);
        assert!(state["problem"].to_string().contains("400"), "{state}");
        Ok(())
    })
}

#[test]
fn age_and_zstd_turn_a_base_into_a_snapshot_for_etcd() -> Result<()> {
    packages::ensure_named(&["zstd"])?;
    let age = tools::prebuilt::age()?.join("age");
    isolated(async || {
        let member = filled_store().await?;
        let directory = member.folder().join("archive");
        let archive = Archive::in_directory(&directory)?;
        let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
        archiver.wait_for_revision(1).await?;

        let mut etcd = StoreServer::prepare(&Program::etcd()?, &[])?;
        let snapshot = etcd.folder().join("snapshot.db");
        let script = r#""$0" -d -i "$1" */base/*.db.zst.age | zstd -d -o "$2""#;
        let mut unpack = Command::new("bash");
        unpack.args(["-o", "pipefail", "-c", script]);
        unpack.args([&age, &archive.identity(), &snapshot]);
        stdout(unpack.current_dir(&directory))?;

        let mut etcdutl = Command::new(tools::path("etcdutl")?);
        etcdutl.args(["snapshot", "restore"]).arg(&snapshot);
        stdout(etcdutl.args(etcd.restore_flags()))?;
        etcd.restart().await?;
        let same = contents(&etcd).await? == contents(&member).await?;
        assert!(same, "the keys differ");
        Ok(())
    })
}
