//! Damages the end or the middle of the log, after a clean stop and after SIGKILL.
//!
//! After a clean stop, any change is damage: the member refuses to start, names the file and the
//! offset, and leaves the file unchanged. After a kill, the member may truncate an unsynced record,
//! but must keep every acknowledged write. Any other change is damage.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::checks::kill_history::{Attempt, Workload, check_history, history, write};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait::wait_for;

const WRITERS: usize = 6;
/// Writes before the kill: enough that the first third of the log is certainly synced.
const WRITES_MIN: i64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    CutSevenBytesNearTheEnd,
    AppendZeros,
    ZeroTheEnd,
    FlipAnEarlierByte,
}

const DAMAGES: [Damage; 4] = [
    Damage::CutSevenBytesNearTheEnd,
    Damage::AppendZeros,
    Damage::ZeroTheEnd,
    Damage::FlipAnEarlierByte,
];

fn newest_segment(data: &Path) -> Result<PathBuf> {
    let mut segments = Vec::new();
    for entry in std::fs::read_dir(data.join("member/wal"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|ext| ext == "wal") {
            segments.push(path);
        }
    }
    segments.sort();
    segments.pop().context("the log has no segment")
}

/// Damages the newest segment and returns its path.
fn damage(data: &Path, what: Damage) -> Result<PathBuf> {
    let path = newest_segment(data)?;
    let mut bytes = std::fs::read(&path)?;
    let used = bytes
        .iter()
        .rposition(|&byte| byte != 0)
        .context("the segment is empty")?
        + 1;
    match what {
        Damage::CutSevenBytesNearTheEnd => drop(bytes.drain(used - 12..used - 5)),
        Damage::AppendZeros => bytes.resize(bytes.len() + (4 << 20), 0),
        Damage::ZeroTheEnd => bytes[used - 12..].fill(0),
        Damage::FlipAnEarlierByte => {
            // The file has no gaps, so this byte belongs to a record.
            let at = (used / 3..used)
                .find(|&at| bytes[at] != 0)
                .context("the records are all zeros")?;
            bytes[at] ^= 0x20;
        }
    }
    std::fs::write(&path, bytes)?;
    Ok(path)
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), &target)?;
        }
    }
    Ok(())
}

/// Kills the server while several clients write, and returns their attempts.
async fn write_and_kill(server: &mut StoreServer) -> Result<Vec<Attempt>> {
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let client = server.client()?;
        let stop = Arc::clone(&stop);
        writers.push(tokio::spawn(async move {
            let work = [Workload::Txns, Workload::Puts][writer % 2];
            let name = format!("w{writer}");
            write(client, &name, &name, work, &stop).await
        }));
    }
    let client = server.client()?;
    wait_for("the log has grown", Duration::from_mins(1), || async {
        Ok((client.current_revision().await? > WRITES_MIN).then_some(()))
    })
    .await?;
    server.kill()?;
    stop.store(true, Ordering::Release);
    let mut attempts = Vec::new();
    for writer in writers {
        attempts.extend(writer.await?);
    }
    Ok(attempts)
}

/// Starts on a damaged log. Returns true if the member serves all acknowledged writes, and false if
/// it correctly refuses to start.
async fn outcome(server: &mut StoreServer, path: &Path, attempts: &[Attempt]) -> Result<bool> {
    let before = std::fs::read(path)?;
    let Err(error) = server.restart().await else {
        let (changes, _) = history(&server.client()?, 1).await?;
        let violations = check_history(attempts, &changes, 1);
        ensure!(violations.is_empty(), "{violations:#?}");
        server.kill()?;
        return Ok(true);
    };
    let message = format!("{error:#}");
    let name = path.file_name().context("no file name")?.to_string_lossy();
    ensure!(message.contains("exited with exit status: 1"), "{message}");
    ensure!(
        message.contains(&*name),
        "the file {name} is not named: {message}"
    );
    ensure!(message.contains("damaged at byte"), "no offset: {message}");
    ensure!(std::fs::read(path)? == before, "the file was changed");
    Ok(false)
}

/// etcd-io/etcd#4012, #11220, #2736.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_log_is_truncated_only_where_nothing_was_acknowledged() -> Result<()> {
    let mut server = StoreServer::start(&Program::under_test()?, &[]).await?;
    let attempts = write_and_kill(&mut server).await?;
    let killed = server.folder().join("killed");
    copy_dir(&server.data_dir(), &killed)?;
    server.restart().await?;
    server.stop().await?;
    let stopped = server.folder().join("stopped");
    copy_dir(&server.data_dir(), &stopped)?;

    for (kind, from) in [("killed", &killed), ("stopped", &stopped)] {
        for what in DAMAGES {
            std::fs::remove_dir_all(server.data_dir())?;
            copy_dir(from, &server.data_dir())?;
            let path = damage(&server.data_dir(), what)?;
            let serves = outcome(&mut server, &path, &attempts)
                .await
                .with_context(|| format!("{kind}, {what:?}"))?;
            let must_refuse = kind == "stopped" || what == Damage::FlipAnEarlierByte;
            ensure!(
                !(must_refuse && serves),
                "{kind}, {what:?}: the member serves"
            );
            let must_serve = kind == "killed" && what == Damage::AppendZeros;
            ensure!(
                !must_serve || serves,
                "{kind}, {what:?}: the member refuses"
            );
            say(&format!(
                "{kind}, {what:?}: {}",
                if serves { "serves" } else { "refuses" }
            ));
        }
    }
    Ok(())
}
