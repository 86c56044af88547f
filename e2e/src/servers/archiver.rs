//! Runs `ballast archive run`, and the commands that read an archive.
//!
//! Promises: the programs inherit no variable, so they know no store and no bucket but the test's.
//! Not here: the servers of buckets (`buckets.rs`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_testkit::http;
use ballast_testkit::process::ServerProcess;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::store_server::{StoreServer, free_port};
use crate::host::paths;
use crate::wait::{Retry, TIMEOUT};

/// An age key for tests. It protects nothing.
pub const IDENTITY: &str =
    "AGE-SECRET-KEY-130NLJVLFZV8T8P0V60LXQWV9GN9XSUQTPD3TZ0LMF3PA6CE5CGXQQQUCC2";
/// Long enough for a base of a gigabyte and its proof.
const STATE_TIMEOUT: Duration = Duration::from_mins(10);

/// An archive that is encrypted with [`IDENTITY`].
pub struct Archive {
    pub url: String,
    /// What runs its commands: the server under test, unless a test changes that.
    pub program: PathBuf,
    /// The bucket's endpoint and credentials.
    variables: Vec<(&'static str, String)>,
    folder: TempDir,
}

impl Archive {
    pub fn at(url: String, variables: Vec<(&'static str, String)>) -> Result<Self> {
        let archive = Self {
            url,
            program: paths::server_binary(),
            variables,
            folder: TempDir::with_prefix("ballast-archive-")?,
        };
        fs::write(archive.identity(), IDENTITY)?;
        Ok(archive)
    }

    pub fn in_directory(directory: &Path) -> Result<Self> {
        Self::at(directory.display().to_string(), Vec::new())
    }

    pub fn identity(&self) -> PathBuf {
        self.folder.path().join("identity")
    }

    /// The program, with these arguments and then the archive's URL.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(arguments).arg(&self.url).env_clear();
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command.env("BALLAST_ARCHIVE_IDENTITY", self.identity());
        // A killed archiver leaves its scratch files.
        command.env("TMPDIR", self.folder.path());
        command
    }

    /// The archive's summary in `ballast archive list`.
    pub async fn list(&self) -> Result<Value> {
        let mut listing = json(self.command(&["archive", "list", "--json"])).await?;
        let summary = listing["archives"].get_mut(0).map(Value::take);
        summary.with_context(|| format!("{} holds no archive", self.url))
    }

    /// The command that restores the newest point into the data directory of `member`.
    pub fn restore_command(&self, member: &StoreServer) -> Command {
        let mut restore = self.command(&["restore", "--json", "--at=latest", "--from"]);
        restore.args(member.restore_flags());
        restore
    }

    /// Starts an archiver of the store at `endpoints`.
    pub fn start(&self, endpoints: &str, flags: &[&str]) -> Result<Archiver> {
        let listen = format!("127.0.0.1:{}", free_port());
        let mut run = self.command(&["archive", "run", "--to"]);
        run.args(["--endpoints", endpoints, "--listen", &listen]);
        Ok(Archiver {
            process: ServerProcess::spawn(run.args(flags))?,
            listen,
        })
    }
}

/// Runs a command to its end, and returns what it prints.
pub async fn output(command: Command) -> Result<String> {
    let described = format!("{:?}", command.get_args().collect::<Vec<_>>());
    let mut command = tokio::process::Command::from(command);
    let output = command.kill_on_drop(true).output().await?;
    let [printed, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(
        output.status.success(),
        "{described} failed ({}):\n{printed}{errors}",
        output.status
    );
    Ok(printed.into_owned())
}

/// Like [`output`], for a command that prints JSON.
pub async fn json(command: Command) -> Result<Value> {
    let printed = output(command).await?;
    serde_json::from_str(&printed).context(printed)
}

/// A running archiver. Dropping it kills it.
pub struct Archiver {
    pub process: ServerProcess,
    listen: String,
}

impl Archiver {
    pub async fn state(&self) -> Result<Value> {
        let (_, body) = http::get(&format!("http://{}/state", self.listen)).await?;
        serde_json::from_str(&body).context(body)
    }

    /// Waits until the archiver's state satisfies `holds`, and returns it.
    pub async fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&Value) -> bool,
    ) -> Result<Value> {
        let mut retry = Retry::new(what, STATE_TIMEOUT);
        loop {
            if let Some(status) = self.process.try_wait()? {
                bail!("the archiver exited ({status}):\n{}", self.process.log());
            }
            let checked = self.state().await.and_then(|state| {
                ensure!(holds(&state), "the archiver's state is {state}");
                Ok(state)
            });
            if let Some(state) = retry.record(checked) {
                return Ok(state);
            }
            retry.sleep().await.with_context(|| self.process.log())?;
        }
    }

    /// Waits until `revision` can be restored.
    pub async fn wait_for_revision(&mut self, revision: i64) -> Result<Value> {
        let what = format!("revision {revision} is archived");
        self.wait_until(&what, |state| state["revision"].as_i64() >= Some(revision))
            .await
    }

    /// Waits for the first proof, which must pass.
    pub async fn wait_for_proof(&mut self) -> Result<()> {
        let state = self.wait_until("a proof", |state| !state["lastProof"].is_null());
        let proof = &state.await?["lastProof"];
        ensure!(proof["outcome"] == "Passed", "{proof}");
        Ok(())
    }

    /// Sends SIGTERM, at which the archiver uploads what it has.
    pub async fn stop(mut self) -> Result<()> {
        self.process.signal(Signal::TERM)?;
        self.process.wait_exit(TIMEOUT).await.map(drop)
    }
}
