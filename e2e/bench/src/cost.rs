//! Reads a server's resource use: CPU, memory and disk writes from /proc, and its database size.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_e2e::servers::store_server::StoreServer;

/// Bytes in a MiB.
pub(crate) const MIB: f64 = 1_048_576.0;
/// A server that wrote nothing for this long has flushed all pending writes.
const SETTLE_INTERVAL: Duration = Duration::from_secs(2);
const SETTLE_CHECKS_MAX: u32 = 150;
/// Linux's `USER_HZ`, the unit of times in /proc.
const TICKS_PER_SECOND: f64 = 100.0;

/// A reading of one process.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Cost {
    /// User and system time since its start.
    pub cpu: Duration,
    /// Bytes of the page cache that it made dirty.
    pub written: u64,
    pub rss: u64,
    /// Resident bytes that are not file pages.
    pub anonymous: u64,
    pub rss_peak: u64,
}

impl Cost {
    pub(crate) fn of(pid: u32) -> Result<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The command name in parentheses may contain spaces, so split only the rest.
        let fields: Vec<&str> = stat
            .rsplit_once(')')
            .context("no command name in /proc/PID/stat")?
            .1
            .split_whitespace()
            .collect();
        let ticks: u64 = fields[11].parse::<u64>()? + fields[12].parse::<u64>()?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let io = std::fs::read_to_string(format!("/proc/{pid}/io"))?;
        Ok(Self {
            cpu: Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND),
            written: number_after(&io, "write_bytes:")?,
            rss: number_after(&status, "VmRSS:")? * 1024,
            anonymous: number_after(&status, "RssAnon:")? * 1024,
            rss_peak: number_after(&status, "VmHWM:")? * 1024,
        })
    }

    /// Adds up the readings of several processes.
    pub(crate) fn sum(pids: &[u32]) -> Result<Self> {
        let mut sum = Self::default();
        for &pid in pids {
            let cost = Self::of(pid)?;
            sum.cpu += cost.cpu;
            sum.written += cost.written;
            sum.rss += cost.rss;
            sum.anonymous += cost.anonymous;
            sum.rss_peak += cost.rss_peak;
        }
        Ok(sum)
    }
}

/// The context switches of some processes. Linux counts them for each thread, and /proc forgets a
/// thread that has ended, so the caller reads them again and again.
#[derive(Debug, Default)]
pub(crate) struct Switches(HashMap<OsString, [u64; 2]>);

impl Switches {
    /// Returns the voluntary and the involuntary switches of all threads that were ever read.
    pub(crate) fn read(&mut self, pids: &[u32]) -> Result<[u64; 2]> {
        for pid in pids {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let thread = thread?;
                // The thread may have ended since the directory was read.
                if let Ok(status) = std::fs::read_to_string(thread.path().join("status")) {
                    let counts = [
                        number_after(&status, "voluntary_ctxt_switches:")?,
                        number_after(&status, "nonvoluntary_ctxt_switches:")?,
                    ];
                    self.0.insert(thread.file_name(), counts);
                }
            }
        }
        Ok([0, 1].map(|kind| self.0.values().map(|counts| counts[kind]).sum()))
    }
}

/// The CPU time of each thread of one process. As with [`Switches`], the caller reads it often.
pub(crate) struct ThreadTimes {
    pid: u32,
    first: HashMap<OsString, ThreadTime>,
    latest: HashMap<OsString, ThreadTime>,
}

#[derive(Clone)]
pub(crate) struct ThreadTime {
    pub name: String,
    pub cpu: Duration,
}

impl ThreadTimes {
    pub(crate) fn start(pid: u32) -> Result<Self> {
        let mut times = Self {
            pid,
            first: HashMap::new(),
            latest: HashMap::new(),
        };
        times.read()?;
        times.first.clone_from(&times.latest);
        Ok(times)
    }

    pub(crate) fn read(&mut self) -> Result<()> {
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.pid))? {
            let thread = thread?;
            let read = |file| std::fs::read_to_string(thread.path().join(file));
            // The thread may have ended since the directory was read.
            if let (Ok(name), Ok(schedstat)) = (read("comm"), read("schedstat")) {
                let (nanoseconds, _) = schedstat.split_once(' ').context("no time in schedstat")?;
                let time = ThreadTime {
                    name: name.trim_end().to_owned(),
                    cpu: Duration::from_nanos(nanoseconds.parse()?),
                };
                self.latest.insert(thread.file_name(), time);
            }
        }
        Ok(())
    }

    /// What each thread has used since the start.
    pub(crate) fn finish(mut self) -> Result<Vec<ThreadTime>> {
        self.read()?;
        for (id, time) in &mut self.latest {
            let before = self.first.get(id).map(|first| first.cpu);
            time.cpu = time.cpu.saturating_sub(before.unwrap_or_default());
        }
        Ok(self.latest.into_values().collect())
    }
}

/// Parses the number on the line of a /proc file that starts with `name`.
pub(crate) fn number_after(text: &str, name: &str) -> Result<u64> {
    let line = text
        .lines()
        .find(|line| line.starts_with(name))
        .with_context(|| format!("no {name}"))?;
    line.split_whitespace()
        .nth(1)
        .with_context(|| format!("{name} without a number"))?
        .parse()
        .with_context(|| format!("{name} is not a number"))
}

/// Bytes written so far, by any process, to the block device that holds `dir`, after a sync of its
/// file system. None if there is no such device, as under btrfs or an overlay.
pub(crate) fn device_writes(dir: &Path) -> Result<Option<u64>> {
    /// The kernel's unit, whatever the device's own.
    const SECTOR_BYTES: u64 = 512;
    let dir = std::fs::File::open(dir)?;
    rustix::fs::syncfs(&dir)?;
    let device = dir.metadata()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let Ok(stat) = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")) else {
        return Ok(None);
    };
    let sectors = stat
        .split_whitespace()
        .nth(6)
        .context("no written sectors")?;
    Ok(Some(sectors.parse::<u64>()? * SECTOR_BYTES))
}

/// Allocated bytes of the database: everything in the data directory but the log.
pub(crate) fn database_bytes(data_dir: &Path) -> Result<u64> {
    allocated_bytes(data_dir, Some("wal"))
}

/// Allocated bytes of the whole data directory.
pub(crate) fn directory_bytes(data_dir: &Path) -> Result<u64> {
    allocated_bytes(data_dir, None)
}

fn allocated_bytes(folder: &Path, except: Option<&str>) -> Result<u64> {
    let mut sum = 0;
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            if except.is_none_or(|name| !path.ends_with(name)) {
                sum += allocated_bytes(&path, except)?;
            }
        } else if let Ok(meta) = path.metadata() {
            // A file may be deleted while the directory is read.
            sum += meta.blocks() * 512;
        }
    }
    Ok(sum)
}

pub(crate) fn database_mib(server: &StoreServer) -> Result<f64> {
    Ok(database_bytes(&server.data_dir())? as f64 / MIB)
}

/// Waits until the server has stopped writing.
pub(crate) async fn settle(server: &StoreServer) -> Result<()> {
    for _ in 0..SETTLE_CHECKS_MAX {
        let before = Cost::of(server.pid()?)?.written;
        tokio::time::sleep(SETTLE_INTERVAL).await;
        if Cost::of(server.pid()?)?.written == before {
            return Ok(());
        }
    }
    bail!(
        "the server still writes {:?} after the last request",
        SETTLE_INTERVAL * SETTLE_CHECKS_MAX
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_reported_in_bytes() {
        let touched = std::hint::black_box(vec![1_u8; 32 << 20]);
        let cost = Cost::of(std::process::id()).expect("this process is in /proc");
        for bytes in [cost.anonymous, cost.rss, cost.rss_peak] {
            // The kernel updates these counters in batches, so they may lag.
            assert!(bytes >= touched.len() as u64 / 2, "{cost:?}");
        }
    }
}
