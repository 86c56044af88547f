//! Removes a tool's temporary files when a signal ends it. They may hold a store's secrets.
//!
//! Promises: the process still ends by that signal, and a signal that it ignores stays ignored.
//!
//! Not here: tools that finish or undo their work first (`runtime/signals.rs`).

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, thread};

use ballast_storage::proc_file;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::{emulate_default_handler, pipe};

/// The tool goes on during the removal, and may add a file to a folder that was just emptied.
const REMOVALS_MAX: usize = 5;

/// After a signal, this stays locked until the process has ended.
static PATHS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// While this lives, a signal removes the file or folder, provided that [`watch_signals`] ran.
#[derive(Debug)]
pub(crate) struct RemoveOnSignal(PathBuf);

impl RemoveOnSignal {
    pub(crate) fn new(path: &Path) -> Self {
        PATHS.lock().push(path.to_owned());
        Self(path.to_owned())
    }
}

impl Drop for RemoveOnSignal {
    fn drop(&mut self) {
        PATHS.lock().retain(|path| *path != self.0);
    }
}

/// Never returns once a removal has begun. Call it before a result is published, because work
/// whose files have vanished may have come to a wrong one.
pub(crate) fn halt_if_signalled() {
    drop(PATHS.lock());
}

/// Starts the thread that waits for a signal. Only for a tool that handles none itself.
pub(crate) fn watch_signals() -> io::Result<()> {
    // The kernel does not let these signals end the first process of a container.
    if std::process::id() == 1 {
        return Ok(());
    }

    let ignored = ignored_signals()?;
    let (mut woken, waker) = UnixStream::pair()?;
    let received = Arc::new(AtomicUsize::new(0));
    let number = Arc::clone(&received);
    thread::Builder::new()
        .name("leftovers".to_owned())
        .spawn(move || {
            if woken.read_exact(&mut [0]).is_ok() {
                remove_and_end(number.load(Ordering::SeqCst) as i32);
            }
        })?;

    for signal in [SIGHUP, SIGINT, SIGTERM] {
        if ignored & (1 << (signal - 1)) == 0 {
            let waker = waker.try_clone()?;
            signal_hook::flag::register_usize(signal, Arc::clone(&received), signal as usize)?;
            pipe::register(signal, waker)?;
        }
    }
    Ok(())
}

/// One bit for each signal that the parent has set to be ignored, as `nohup` does.
fn ignored_signals() -> io::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let mask = proc_file::word(&status, "SigIgn:").unwrap_or_default();
    u64::from_str_radix(mask, 16).map_err(io::Error::other)
}

fn remove_and_end(signal: i32) {
    let paths = PATHS.lock();
    for _ in 0..REMOVALS_MAX {
        for path in paths.iter() {
            // What stays is removed or overwritten by the tool's next run.
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
        }
    }

    // For these signals the call does not return.
    let _ = emulate_default_handler(signal);
}
