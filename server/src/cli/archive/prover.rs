//! Runs an archiver's proofs as child processes, so that their memory and failures are their own.
//!
//! Promises: a proof that outgrows the memory limit is ended before the kernel acts, which in a
//! container would kill the archiver too.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ballast_archive::bucket::Location;
use ballast_archive::clock;
use ballast_archive::layout::Name;
use ballast_archive::report::Proof;
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::process::Command;

use super::args::ReadArgs;
use crate::config::memory;
use crate::tools::archive::proof;
use crate::tools::archive::run::Prover;
use crate::tools::archive::scratch::Scratch;

/// Of the memory limit, for the archiver and its proof together.
const MEMORY_PERCENT_MAX: u64 = 85;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct ChildProver<'a> {
    pub(super) archive: &'a Location,
    pub(super) read: &'a ReadArgs,
}

impl ChildProver<'_> {
    fn command(&self, timeline: Name, scratch: &Scratch) -> Command {
        // This name stays valid when a package upgrade replaces the program.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("ballast")
            .args(["archive", "verify", "--child", "--json"]);
        command.arg(format!("--timeline={timeline}"));
        command.arg("--scratch-dir").arg(scratch.path());
        let (identity, bucket) = (&self.read.identity, &self.read.bucket);
        let (secrets, settings) = (&bucket.bucket_secrets, &bucket.bucket_settings);
        command.envs(
            identity
                .iter()
                .map(|path| ("BALLAST_ARCHIVE_IDENTITY", path)),
        );
        command.envs(
            secrets
                .iter()
                .map(|path| ("BALLAST_ARCHIVE_BUCKET_SECRETS", path)),
        );
        command.envs(
            settings
                .iter()
                .map(|path| ("BALLAST_ARCHIVE_BUCKET_SETTINGS", path)),
        );
        command.arg("--").arg(self.archive.to_string());
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command.kill_on_drop(true);
        command
    }

    async fn prove_in_child(&self, timeline: Name) -> Result<Proof> {
        // Ours, so that it is removed even if the child is killed.
        let scratch = Scratch::new(&self.read.scratch_or_temp())?;
        let child = self.command(timeline, &scratch).spawn();
        let child = child.context("cannot start the restore test")?;
        let (pid, limit) = (child.id().unwrap_or_default(), memory::limit());
        let output = tokio::select! {
            output = child.wait_with_output() => output.context("cannot wait for the restore test")?,
            () = outgrows(pid, limit / 100 * MEMORY_PERCENT_MAX) => bail!(
                "it needs more memory than the archiver's {} MiB; give the archiver as much as a member",
                limit >> 20
            ),
        };
        serde_json::from_slice(&output.stdout).map_err(|_| {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let last = stderr.lines().rfind(|line| line.starts_with("Error: "));
            let why = last.unwrap_or("it may have run out of memory");
            anyhow!(
                "the restore test's process ended with {}: {why}",
                output.status
            )
        })
    }
}

/// Returns when this process and its child together hold more than `bytes_max`.
async fn outgrows(child: u32, bytes_max: u64) {
    let held = || {
        [child, std::process::id()]
            .into_iter()
            .filter_map(memory::anonymous_bytes)
    };
    while held().sum::<u64>() <= bytes_max {
        tokio::time::sleep(MEMORY_CHECK_INTERVAL).await;
    }
}

impl Prover for ChildProver<'_> {
    fn prove(&self, timeline: Name) -> LocalBoxFuture<'_, Proof> {
        let failed = |error| proof::could_not_run(&error, clock::now());
        self.prove_in_child(timeline)
            .unwrap_or_else(failed)
            .boxed_local()
    }
}
