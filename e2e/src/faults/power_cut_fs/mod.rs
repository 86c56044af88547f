//! A FUSE file system that loses unsynced data at a power cut and injects other disk faults.
//!
//! ```text
//! program --FUSE--> live image --fsync--> durable image
//! cut: live := durable, plus a random part of the rest
//! ```
//!
//! It runs as a separate process (`ballast-e2e power-cut-fs`) with a control socket. Each command
//! and each reply is one line.
//!
//! | command | effect |
//! |---|---|
//! | `off` | fails every request, in preparation for a cut |
//! | `cut SEED` | drops, keeps or tears unsynced sectors, and drops unsynced names, at random |
//! | `remount` | serves requests again |
//! | `stats` | returns counters and usage as JSON |
//! | `fail-sync NAME [TIMES]` | fails syncs of files with NAME in their name, and drops the data |
//! | `slow-sync MS` | delays each sync of a file |
//! | `full BYTES` | sets the capacity; `full max` removes the limit |
//! | `flip FILE OFFSET [BIT]` | flips one bit |
//!
//! A power cut is: `off`, kill the program, `cut`, `remount`, restart the program.
//!
//! Promises: data covered by a successful sync survives every cut. The file system unmounts when
//! its parent process exits.

mod content;
mod mount;
mod tree;

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use fuser::{INodeNo, Notifier};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use serde::{Deserialize, Serialize};

pub use content::Losses;
pub use tree::{Names, Usage};

use crate::host::paths;
use crate::wait;
use tree::{Ino, Tree};

const SOURCE: &str = "ballast-power-cut";
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The arguments of `ballast-e2e power-cut-fs`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The mount point, an empty folder.
    #[arg(long)]
    mount: PathBuf,
    /// The control socket to create.
    #[arg(long)]
    socket: PathBuf,
    #[arg(long, value_enum, default_value_t)]
    names: Names,
}

/// The reply to `stats`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    pub writes: u64,
    pub syncs: u64,
    pub failed_syncs: u64,
    pub cuts: u64,
    pub files: u64,
    pub used_bytes: u64,
    pub dirty_sectors: u64,
    pub pending_names: u64,
}

/// The active faults.
#[derive(Debug, Default)]
struct Faults {
    off: bool,
    /// A substring of the file name, and how many more syncs are to fail.
    fail_sync: Option<(String, u64)>,
    slow_sync: Duration,
}

#[derive(Debug)]
struct State {
    tree: Mutex<Tree>,
    faults: Mutex<Faults>,
    writes: AtomicU64,
    syncs: AtomicU64,
    failed_syncs: AtomicU64,
    cuts: AtomicU64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // The panic that poisoned the lock has already been printed on standard error.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl State {
    fn new(names: Names) -> Self {
        Self {
            tree: Mutex::new(Tree::new(names)),
            faults: Mutex::default(),
            writes: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            failed_syncs: AtomicU64::new(0),
            cuts: AtomicU64::new(0),
        }
    }

    fn with_tree<T>(&self, work: impl FnOnce(&mut Tree) -> Result<T, Errno>) -> Result<T, Errno> {
        // Lock the tree first, so that a request in progress completes before `off` takes effect.
        let mut tree = lock(&self.tree);
        if lock(&self.faults).off {
            return Err(Errno::IO);
        }
        work(&mut tree)
    }

    fn slow_sync(&self) -> Duration {
        lock(&self.faults).slow_sync
    }

    fn count_write(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    fn closed(&self, ino: Ino) {
        lock(&self.tree).closed(ino);
    }

    fn sync(&self, ino: Ino) -> Result<(), Errno> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.with_tree(|tree| {
            if self.fails(tree, ino) {
                self.failed_syncs.fetch_add(1, Ordering::Relaxed);
                tree.forget(ino)?;
                return Err(Errno::IO);
            }
            tree.sync(ino)
        })
    }

    fn fails(&self, tree: &Tree, ino: Ino) -> bool {
        let mut faults = lock(&self.faults);
        let Some((part, times)) = &mut faults.fail_sync else {
            return false;
        };
        let named = tree.name_of(ino).is_some_and(|name| name.contains(&**part));
        if !named || *times == 0 {
            return false;
        }
        *times -= 1;
        true
    }

    fn sync_dir(&self, ino: Ino) -> Result<(), Errno> {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.with_tree(|tree| {
            tree.sync_dir(ino);
            Ok(())
        })
    }

    fn stats(&self) -> Stats {
        let Usage {
            files,
            used_bytes,
            dirty_sectors,
            pending_names,
        } = lock(&self.tree).usage();
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            writes: get(&self.writes),
            syncs: get(&self.syncs),
            failed_syncs: get(&self.failed_syncs),
            cuts: get(&self.cuts),
            files,
            used_bytes,
            dirty_sectors,
            pending_names,
        }
    }

    /// Executes one control command.
    fn execute(&self, line: &str, notifier: &Notifier) -> Result<String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["off"] => {
                // Hold the tree's lock, so that no request is in progress when `off` returns.
                let _tree = lock(&self.tree);
                lock(&self.faults).off = true;
            }
            ["remount"] => lock(&self.faults).off = false,
            ["cut", seed] => {
                let seed = seed.parse().context("invalid seed")?;
                ensure!(lock(&self.faults).off, "`cut` requires `off` first");
                self.cuts.fetch_add(1, Ordering::Relaxed);
                return Ok(serde_json::to_string(&lock(&self.tree).cut(seed))?);
            }
            ["stats"] => return Ok(serde_json::to_string(&self.stats())?),
            ["fail-sync", part] => {
                lock(&self.faults).fail_sync = Some((part.to_owned(), u64::MAX));
            }
            ["fail-sync", part, times] => {
                let times = times.parse().context("invalid count")?;
                lock(&self.faults).fail_sync = Some((part.to_owned(), times));
            }
            ["slow-sync", ms] => {
                let ms = ms.parse().context("invalid number of milliseconds")?;
                lock(&self.faults).slow_sync = Duration::from_millis(ms);
            }
            ["full", "max"] => lock(&self.tree).capacity = u64::MAX,
            ["full", bytes] => {
                lock(&self.tree).capacity = bytes.parse().context("invalid number of bytes")?;
            }
            ["flip", file, offset] => self.flip(file, offset, "0", notifier)?,
            ["flip", file, offset, bit] => self.flip(file, offset, bit, notifier)?,
            _ => bail!("unknown command: {line}"),
        }
        Ok(String::new())
    }

    fn flip(&self, file: &str, offset: &str, bit: &str, notifier: &Notifier) -> Result<()> {
        let offset = offset.parse().context("invalid offset")?;
        let bit = bit.parse().context("invalid bit number")?;
        let ino = lock(&self.tree)
            .flip(file, offset, bit)
            .with_context(|| format!("no byte {offset} in {file}"))?;
        // Drop the cached pages. The tree must be unlocked here: the kernel may hold the page's
        // lock while it waits for a read.
        Ok(notifier.inval_inode(INodeNo(ino), 0, 0)?)
    }
}

/// Serves until the standard input ends, then unmounts.
pub fn run(args: &Args) -> Result<()> {
    let state = Arc::new(State::new(args.names));
    let mut session = mount::mount(Arc::clone(&state), &args.mount)?;
    let (notifier, mut unmounter) = (session.notifier(), session.unmount_callable());
    std::thread::spawn(move || session.run());
    let listener = UnixListener::bind(&args.socket)
        .with_context(|| format!("listen on {}", args.socket.display()))?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (state, notifier) = (Arc::clone(&state), notifier.clone());
            std::thread::spawn(move || serve_commands(&state, &stream, &notifier));
        }
    });
    std::io::stdin().read_to_end(&mut Vec::new())?;
    // The unmount is lazy: a program that still has files open gets errors once this process exits.
    unmounter.unmount()?;
    Ok(())
}

fn serve_commands(state: &State, stream: &UnixStream, notifier: &Notifier) {
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        let response = match state.execute(&line, notifier) {
            Ok(response) => format!("ok {response}\n"),
            Err(error) => format!("error {error:#}\n"),
        };
        if (&*stream).write_all(response.as_bytes()).is_err() {
            return;
        }
    }
}

/// A mounted file system, and the process that serves it.
#[derive(Debug)]
pub struct PowerCutFs {
    child: Child,
    folder: tempfile::TempDir,
}

impl PowerCutFs {
    pub fn start(names: Names) -> Result<Self> {
        unmount_stale();
        let folder = tempfile::Builder::new()
            .prefix("ballast-power-cut-")
            .tempdir()?;
        let names = match names {
            Names::Journal => "journal",
            Names::Strict => "strict",
        };
        let (mount, socket) = (folder.path().join("disk"), folder.path().join("socket"));
        std::fs::create_dir(&mount)?;
        let child = Command::new(paths::harness_binary()?)
            .arg("power-cut-fs")
            .arg("--mount")
            .arg(&mount)
            .arg("--socket")
            .arg(&socket)
            .args(["--names", names])
            // The child unmounts when this pipe closes, however the test ends. It has its own
            // process group so that killing the test's group does not leave a dead mount.
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let mut disk = Self { child, folder };
        let mut retry = wait::Retry::new("the power-cut file system is mounted", START_TIMEOUT);
        while retry.record(disk.stats()).is_none() {
            if let Some(status) = disk.child.try_wait()? {
                bail!("the power-cut file system exited with {status}");
            }
            retry.sleep_blocking()?;
        }
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> PathBuf {
        self.folder.path().join("disk")
    }

    /// Sends a control command and returns the reply.
    pub fn ask(&self, command: &str) -> Result<String> {
        let mut stream = UnixStream::connect(self.folder.path().join("socket"))?;
        stream.write_all(format!("{command}\n").as_bytes())?;
        let mut line = String::new();
        BufReader::new(stream).read_line(&mut line)?;
        match line
            .trim_end()
            .split_once(' ')
            .unwrap_or((line.trim_end(), ""))
        {
            ("ok", response) => Ok(response.to_owned()),
            (_, error) => bail!("{command}: {error}"),
        }
    }

    pub fn stats(&self) -> Result<Stats> {
        Ok(serde_json::from_str(&self.ask("stats")?)?)
    }

    /// Sends `cut` and `remount`; call it after `off`. Returns the [`Losses`] as JSON.
    pub fn cut(&self, seed: u64) -> Result<String> {
        let losses = self.ask(&format!("cut {seed}"))?;
        self.ask("remount")?;
        Ok(losses)
    }
}

impl Drop for PowerCutFs {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        let ended =
            wait::wait_for_blocking("the power-cut file system exits", START_TIMEOUT, || {
                Ok(self.child.try_wait()?)
            });
        if ended.is_err() {
            drop(self.child.kill());
            drop(self.child.wait());
            let _ = unmount(self.path(), UnmountFlags::DETACH);
        }
    }
}

/// Unmounts the file systems whose process was killed.
fn unmount_stale() {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(source), Some(path)) = (words.next(), words.next()) else {
            continue;
        };
        if source == SOURCE && is_disconnected(Path::new(path)) {
            let _ = unmount(path, UnmountFlags::DETACH);
        }
    }
}

fn is_disconnected(path: &Path) -> bool {
    std::fs::metadata(path)
        .is_err_and(|error| error.raw_os_error() == Some(Errno::NOTCONN.raw_os_error()))
}
