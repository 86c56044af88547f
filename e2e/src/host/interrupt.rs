//! Notices Ctrl-C, SIGTERM and a closed terminal, which do not reach children in their own process
//! groups.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// From now on, these signals no longer end this process.
pub fn catch() -> Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    // Under `nohup`, the run must outlive its terminal.
    if !is_ignored(std::process::id(), Signal::HUP)? {
        kinds.push(SignalKind::hangup());
    }

    for kind in kinds {
        let _inside = runtime.enter();
        let mut signals = signal(kind)?;
        runtime.spawn(async move {
            signals.recv().await;
            INTERRUPTED.store(true, Ordering::Relaxed);
        });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(())
}

/// Whether the process with this ID ignores the signal.
pub fn is_ignored(process: u32, signal: Signal) -> Result<bool> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status"))?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.context("the process's status lists no ignored signals")?;
    Ok(u64::from_str_radix(mask.trim(), 16)? & (1 << (signal.as_raw() - 1)) != 0)
}

pub fn has_come() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}
