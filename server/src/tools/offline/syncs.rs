//! Times small writes and their syncs in a directory, as the write-ahead log makes them.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tempfile::NamedTempFile;

use crate::runtime::clock;
use crate::runtime::leftovers::RemoveOnSignal;

/// About the size of a Kubernetes object.
const WRITE_BYTES: usize = 2300;
const SYNCS_MAX: usize = 1000;
/// No further sync begins after this time, unless there are too few for a median.
const TIME_MAX: Duration = Duration::from_secs(3);
const SYNCS_MIN: usize = 3;
/// Above the longest sync that any `--election-timeout` allows.
pub(crate) const HANGS_AFTER: Duration = Duration::from_mins(1);
/// The values of `f_type` for tmpfs and ramfs, from statfs(2).
const IN_MEMORY: [u32; 2] = [0x0102_1994, 0x8584_58f6];

#[derive(Debug)]
pub(crate) struct Syncs {
    pub(crate) count: usize,
    pub(crate) median_us: u64,
    pub(crate) p99_us: u64,
    pub(crate) is_in_memory: bool,
}

/// None if the disk hangs.
pub(crate) fn measure(dir: &Path) -> Result<Option<Syncs>> {
    let failed = || format!("cannot measure {}", dir.display());
    let is_dir = std::fs::metadata(dir).with_context(failed)?.is_dir();
    ensure!(is_dir, "{}: it is no directory", failed());
    let kind = rustix::fs::statfs(dir).with_context(failed)?.f_type;
    // The file has a name, because some file systems skip the syncs of one without.
    let file = NamedTempFile::with_prefix_in(".ballast-doctor-", dir).with_context(failed)?;
    let _guard = RemoveOnSignal::new(file.path());
    let written = file.reopen().with_context(failed)?;
    let (sender, results) = mpsc::sync_channel(SYNCS_MAX);
    std::thread::spawn(move || write_and_sync(written, &sender));
    let mut times = Vec::new();
    loop {
        match results.recv_timeout(HANGS_AFTER) {
            Ok(took) => times.push(took.with_context(failed)?.as_micros() as u64),
            Err(mpsc::RecvTimeoutError::Timeout) => return Ok(None),
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
        }
    }
    times.sort_unstable();
    Ok(Some(Syncs {
        count: times.len(),
        median_us: times[times.len() / 2],
        p99_us: times[times.len() * 99 / 100],
        is_in_memory: IN_MEMORY.contains(&(kind as u32)),
    }))
}

fn write_and_sync(mut file: std::fs::File, results: &mpsc::SyncSender<io::Result<Duration>>) {
    // As in the log, no write changes the size of the file. An error shows in the writes.
    let _ = file.set_len((SYNCS_MAX * WRITE_BYTES) as u64);
    let began = clock::now();
    let goes_on = |count: &usize| *count < SYNCS_MIN || clock::now() - began < TIME_MAX;
    for _ in (0..SYNCS_MAX).take_while(goes_on) {
        let (bytes, before) = (rand::random::<[u8; WRITE_BYTES]>(), clock::now());
        let synced = file.write_all(&bytes).and_then(|()| file.sync_data());
        if results
            .send(synced.map(|()| clock::now() - before))
            .is_err()
        {
            return;
        }
    }
}
