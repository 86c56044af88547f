//! Adapts a test to the machine that runs it: its addresses, its temporary folder and its pauses.

use std::io;
use std::net::{Ipv6Addr, TcpListener};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{FsWord, statfs};
use tempfile::TempDir;

use crate::wait::now;

const TMPFS_MAGIC: FsWord = 0x0102_1994;
/// Where systems that keep `/tmp` in memory expect large temporary files.
const LARGE_FILES: &str = "/var/tmp";
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a server can listen on `::1`.
pub fn has_ipv6() -> bool {
    TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok()
}

/// A temporary folder for a member's data. A member preallocates 64 MiB for its log, so the folder
/// is on a disk if possible, unless `TMPDIR` names a place.
pub fn data_folder() -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("ballast-store-");

    if std::env::var_os("TMPDIR").is_none()
        && is_in_memory(&std::env::temp_dir())
        && !is_in_memory(Path::new(LARGE_FILES))
        && let Ok(folder) = builder.tempdir_in(LARGE_FILES)
    {
        return Ok(folder);
    }
    builder.tempdir()
}

fn is_in_memory(folder: &Path) -> bool {
    statfs(folder).is_ok_and(|system| system.f_type == TMPFS_MAGIC)
}

/// Measures how long the machine itself keeps a thread from running or from syncing a file. A test
/// whose subject is a time must not blame such a pause on the server.
#[derive(Debug)]
pub struct PauseMeter {
    /// Dropping the sender ends the thread.
    running: mpsc::Sender<()>,
    thread: JoinHandle<io::Result<Duration>>,
}

impl PauseMeter {
    /// Starts to probe the disk that holds `folder`.
    pub fn start(folder: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(folder)?;
        let (running, stop) = mpsc::channel();
        let mut last_probe = now();

        let thread = std::thread::spawn(move || {
            let mut longest = Duration::ZERO;
            loop {
                let waited = stop.recv_timeout(PROBE_INTERVAL);
                file.write_all_at(b"probe", 0)?;
                file.sync_data()?;

                longest = longest.max(last_probe.elapsed().saturating_sub(PROBE_INTERVAL));
                last_probe = now();
                if waited == Err(RecvTimeoutError::Disconnected) {
                    return Ok(longest);
                }
            }
        });
        Ok(Self { running, thread })
    }

    /// Ends the measurement, and returns the longest pause since the start.
    pub fn longest(self) -> io::Result<Duration> {
        drop(self.running);
        self.thread.join().expect("the probe does not panic")
    }
}
