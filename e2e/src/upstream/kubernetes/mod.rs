//! Runs Kubernetes' integration and conformance tests on the server under test.
//!
//! Promises: a test that does not pass runs on etcd too, which is the judge. A run fails if such a
//! test does better on etcd, if it fails there and its list in `e2e/expected` gives no reason, or
//! if a selected test has not run. Outcomes are kept under the checksum of each store's program, so
//! a run goes on where the last one stopped.
//!
//! Not here: Kubernetes' storage tests, which have a fixed list of outcomes (`upstream/mod.rs`).

mod comparison;
pub mod conformance;
pub mod integration;
mod sources;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{Event, follow};

/// Which tests to run, and how.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only these packages, in this order. `NAME/...` includes those below it.
    #[arg(long, value_delimiter = ',')]
    packages: Vec<String>,
    /// Only the tests whose names contain this text.
    #[arg(long, default_value = "")]
    run: String,
    /// Repeat the tests that have failed, unless the list gives the reason.
    #[arg(long)]
    again: bool,
    /// How many processes of tests run at a time.
    #[arg(long, default_value = "2")]
    jobs: std::num::NonZeroUsize,
    /// Start no test after this many seconds. With 0, only print the counts.
    #[arg(long)]
    stop_after_secs: Option<u64>,
}

/// A test function, or a conformance test.
#[derive(Clone, Debug)]
struct Test {
    package: String,
    name: String,
}

impl Test {
    /// Its name in the list and among the kept outcomes.
    fn id(&self) -> String {
        format!("{}/{}", self.package, self.name)
    }
}

/// Works through the items in their order, `jobs` at a time. An error ends the queue.
fn in_parallel<T: Sync>(
    items: &[T],
    jobs: usize,
    work: impl Fn(&T) -> Result<()> + Sync,
) -> Result<()> {
    let queue = Mutex::new(items.iter());
    let lock = || queue.lock().expect("no holder panics");
    let job = || {
        let done = std::iter::from_fn(|| lock().next()).try_for_each(&work);
        lock().by_ref().for_each(drop);
        done
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter()
            .try_for_each(|job| job.join().expect("no job panics"))
    })
}

/// Prepares a command that keeps its files in `scratch`. It inherits no variable, so that no proxy,
/// kubeconfig or endpoint of the user's reaches a test.
fn clean_command(program: &Path, scratch: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("HOME", scratch)
        .env("TMPDIR", scratch)
        // An API server's start is mostly allocation, which this makes cheaper.
        .env("GOGC", "400");
    command
}

/// Runs tests with their output in `log`, until they exit or `is_last` accepts an event.
fn run_logged(
    mut command: Command,
    log: &Path,
    limit: Duration,
    mut is_last: impl FnMut(&Event) -> bool,
) -> Result<()> {
    fs::create_dir_all(log.parent().context("the log's path has no parent")?)?;
    let mut file = File::create(log).with_context(|| format!("create {}", log.display()))?;
    command.stderr(file.try_clone()?);
    follow(command, limit, |event| {
        file.write_all(event.output.as_bytes())?;
        Ok(is_last(&event))
    })
    .map(drop)
}
