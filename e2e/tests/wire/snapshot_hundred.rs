//! Takes snapshots under load: each must pass bbolt's check and restore to the source's HashKV.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::{CompactionRequest, SnapshotRequest};
use ballast_e2e::checks::crash_rounds::{Counts, Hash, MixedLoad, hash};
use ballast_e2e::host::tools;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::suites::rounds;

/// A snapshot is retaken if a concurrent compaction makes its hash incomparable.
const ATTEMPTS_MAX: usize = 20;

async fn save(client: &Client, path: &Path) -> Result<()> {
    let answer = client
        .maintenance
        .clone()
        .snapshot(SnapshotRequest {})
        .await?;
    let mut stream = answer.into_inner();
    let mut file = Vec::new();
    while let Some(part) = stream.message().await? {
        file.extend_from_slice(&part.blob);
    }
    std::fs::write(path, file)?;
    Ok(())
}

fn run(program: &Path, arguments: &[&str]) -> Result<String> {
    let output = Command::new(program).args(arguments).output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if !output.status.success() {
        bail!(
            "{arguments:?}: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
    }
    Ok(text(&output.stdout))
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are UTF-8")
}

fn revision_of(program: &Program, file: &Path) -> Result<i64> {
    let status = run(
        &program.path,
        &["snapshot", "status", text(file), "-w", "json"],
    )?;
    let status: serde_json::Value = serde_json::from_str(&status)?;
    status["revision"].as_i64().context("no revision")
}

/// Saves a snapshot and returns the source's HashKV at the snapshot's revision.
async fn take(server: &StoreServer, file: &Path) -> Result<Hash> {
    let client = server.client()?;
    for _ in 0..ATTEMPTS_MAX {
        let before = hash(&client, 0).await?;
        save(&client, file).await?;
        let revision = revision_of(server.program(), file)?;
        // The revision may have been compacted meanwhile.
        let Ok(at) = hash(&client, revision).await else {
            continue;
        };
        if at.compact_revision == before.compact_revision {
            return Ok(at);
        }
    }
    bail!("compactions overtook {ATTEMPTS_MAX} snapshots in a row")
}

/// Restores the file into a new member and returns its HashKV.
async fn restored(program: &Program, tool: &Path, file: &Path) -> Result<Hash> {
    let mut server = StoreServer::prepare(program, &[])?;
    let arguments = [
        "snapshot",
        "restore",
        "--bump-revision=0",
        text(file),
        &format!("--data-dir={}", server.data_dir().display()),
        &format!("--initial-cluster=default={}", server.peer_url()),
        &format!("--initial-advertise-peer-urls={}", server.peer_url()),
    ];
    run(tool, &arguments)?;
    server.restart().await?;
    hash(&server.client()?, 0).await
}

async fn snapshots(server: &StoreServer, count: usize) -> Result<()> {
    tools::ensure(&["boltcheck"], &Progress::new())?;
    let ours = server.program().clone();
    let tools: [(Program, PathBuf); 2] = [
        (ours.clone(), ours.path.clone()),
        (Program::etcd()?, tools::path("etcdutl")?),
    ];
    for number in 0..count {
        let file = server.folder().join("snapshot.db");
        let expected = take(server, &file).await?;
        run(&tools::path("boltcheck")?, &["check", text(&file)])?;
        // Restore every third snapshot into etcd.
        let (program, tool) = &tools[usize::from(number % 3 == 2)];
        let found = restored(program, tool, &file).await?;
        ensure!(
            found == expected,
            "snapshot {number} in {}: got {found:?}, expected {expected:?}",
            program.name
        );
        // This keeps the snapshots small, and removes records while the next one is taken.
        let compaction = CompactionRequest {
            revision: expected.revision,
            physical: false,
        };
        server.client()?.kv.compact(compaction).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_under_load_pass_bbolt_and_restore_to_the_same_hash() -> Result<()> {
    let count = rounds(3, 100);
    let server = StoreServer::start(&Program::under_test()?, &[]).await?;
    let counts = Arc::new(Counts::default());
    let mixed = MixedLoad::start(&server, "s", 1, &counts)?;
    let taken = snapshots(&server, count).await;
    let attempts = mixed.end().await?;
    taken?;
    say(&format!(
        "{count} snapshots beside {} writes",
        attempts.len()
    ));
    Ok(())
}
