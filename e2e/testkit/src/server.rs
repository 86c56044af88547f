//! Runs one member of Ballast or etcd, with its own ports, data directory and log.
//!
//! Promises: `start` and `restart` return once the member answers a linearizable read, or fail with
//! the tail of its log. Dropping the value kills the process and removes its directory.
//! Not here: clusters of several members (`members.rs`).

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::client::Client;
use crate::machine::data_folder;
use crate::ports::free_port;
use crate::process::{ServerProcess, listen_flags, log_tail, read_log};
use crate::wait::Retry;

/// Long enough for a busy machine.
pub const START_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a member may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_RUNNING: &str = "the server is not running";

/// A member's name, addresses and bootstrap settings.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub name: String,
    /// `host:port` for clients.
    pub client: String,
    /// `host:port` for peers, or the path of a socket.
    pub peer: String,
    /// `http`, `https`, `unix` or `unixs`.
    pub peer_scheme: &'static str,
    /// The host name to advertise to peers instead of the address.
    pub peer_host: Option<String>,
    /// `name=url,...`; by default this member alone.
    pub initial_cluster: Option<String>,
    /// Starts with `--initial-cluster-state=existing`.
    pub joins: bool,
}

impl MemberConfig {
    /// A single member on free loopback ports.
    pub fn on_loopback(name: &str) -> Self {
        let address = || format!("127.0.0.1:{}", free_port());
        Self::at(name, address(), address())
    }

    /// A single member with these addresses for clients and for peers.
    pub fn at(name: &str, client: String, peer: String) -> Self {
        Self {
            name: name.to_owned(),
            client,
            peer,
            peer_scheme: "http",
            peer_host: None,
            initial_cluster: None,
            joins: false,
        }
    }

    fn listen_peer_url(&self) -> String {
        format!("{}://{}", self.peer_scheme, self.peer)
    }

    /// The advertised peer URL.
    pub fn peer_url(&self) -> String {
        let port = self.peer.rsplit_once(':').map_or("", |(_, port)| port);
        match &self.peer_host {
            Some(host) => format!("{}://{host}:{port}", self.peer_scheme),
            None => self.listen_peer_url(),
        }
    }

    /// This member's entry in `--initial-cluster`.
    pub fn initial(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// The flags that give a server these settings.
    pub fn flags(&self, data_dir: &Path) -> Vec<String> {
        let state = if self.joins { "existing" } else { "new" };
        let initial = self.initial_cluster.clone();
        let initial = initial.unwrap_or_else(|| self.initial());
        let client_url = format!("http://{}", self.client);

        let mut flags = vec![
            format!("--name={}", self.name),
            format!("--data-dir={}", data_dir.display()),
        ];
        flags.extend(listen_flags(&client_url, &self.listen_peer_url()));
        flags.extend([
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
            format!("--initial-cluster={initial}"),
            format!("--initial-cluster-state={state}"),
        ]);
        flags
    }

    /// The flags with which a restore into `data_dir` founds a cluster of this member alone.
    pub fn restore_flags(&self, data_dir: &Path) -> [String; 4] {
        [
            format!("--data-dir={}", data_dir.display()),
            format!("--name={}", self.name),
            format!("--initial-cluster={}", self.initial()),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
        ]
    }
}

/// One member of the program `P`, running or not. Settings take effect at its next start.
pub struct Server<P> {
    program: P,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    inherits_environment: bool,
    /// What precedes the program on its command line.
    wrappers: Vec<String>,
    data_dir: PathBuf,
    config: MemberConfig,
    /// The latest run, which may have exited.
    process: Option<ServerProcess>,
    /// Dropped after the process, which prints its log if the test has failed.
    folder: TempDir,
    started: bool,
    paused: AtomicBool,
}

impl<P: AsRef<Path> + Clone> Server<P> {
    /// Starts a member with an empty data directory and waits until it answers.
    pub async fn start(program: &P, flags: &[&str]) -> Result<Self> {
        let mut server = Self::prepare(program, flags)?;
        server.restart().await?;
        Ok(server)
    }

    /// Allocates ports and directories without starting, so that the caller can fill the data
    /// directory.
    pub fn prepare(program: &P, flags: &[&str]) -> Result<Self> {
        Self::prepare_at(program, flags, MemberConfig::on_loopback("default"))
    }

    /// Like [`Self::prepare`], with the caller's addresses.
    pub fn prepare_at(program: &P, flags: &[&str], config: MemberConfig) -> Result<Self> {
        let folder = data_folder()?;
        Ok(Self {
            program: program.clone(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            environment: Vec::new(),
            inherits_environment: true,
            wrappers: Vec::new(),
            data_dir: folder.path().join("data"),
            folder,
            config,
            process: None,
            started: false,
            paused: AtomicBool::new(false),
        })
    }

    pub fn set_data_dir(&mut self, data_dir: PathBuf) {
        self.data_dir = data_dir;
    }

    pub fn config(&self) -> &MemberConfig {
        &self.config
    }

    pub fn set_config(&mut self, config: MemberConfig) {
        self.config = config;
    }

    pub fn set_program(&mut self, program: &P) {
        self.program = program.clone();
    }

    pub fn set_environment(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Drops the variables that were set so far, and those of the test's own process.
    pub fn clear_environment(&mut self) {
        self.environment.clear();
        self.inherits_environment = false;
    }

    /// Starts the program through this command, inside any earlier wrapper. The command must `exec`
    /// its further arguments, so that signals reach the server.
    pub fn add_wrapper(&mut self, command: &[&str]) {
        self.wrappers
            .extend(command.iter().map(|&word| word.to_owned()));
    }

    pub fn set_flags(&mut self, flags: &[&str]) {
        self.flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    }

    /// Starts the process on its existing data and waits until it answers.
    pub async fn restart(&mut self) -> Result<()> {
        self.spawn()?;
        self.wait_ready(START_TIMEOUT).await
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) -> Result<()> {
        ensure!(!self.started, "{} is already running", self.config.name);
        let mut command = self.command();
        command
            .args(self.config.flags(&self.data_dir))
            .args(&self.flags)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        self.process = Some(ServerProcess::spawn_with_log(
            &mut command,
            &self.log_path(),
        )?);
        self.started = true;
        *self.paused.get_mut() = false;
        Ok(())
    }

    fn command(&self) -> Command {
        let mut words: Vec<&OsStr> = self.wrappers.iter().map(OsStr::new).collect();
        words.push(self.program.as_ref().as_os_str());
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        if !self.inherits_environment {
            command.env_clear();
        }
        command
    }

    /// Waits until the member answers a linearizable read.
    pub async fn wait_ready(&mut self, timeout: Duration) -> Result<()> {
        let name = self.program.as_ref().display().to_string();
        let mut retry = Retry::new("a linearizable read", timeout).without_backoff();
        loop {
            if let Some(status) = self.ended()? {
                bail!(
                    "{name} exited with {status} before it served:\n{}",
                    self.log_tail()
                );
            }
            if retry.record(self.probe().await).is_some() {
                return Ok(());
            }
            retry
                .sleep()
                .await
                .with_context(|| format!("{name} is not ready:\n{}", self.log_tail()))?;
        }
    }

    async fn probe(&self) -> Result<()> {
        let client = self.client()?;
        let read = tokio::time::timeout(PROBE_TIMEOUT, client.check_health()).await;
        Ok(read.context("the read timed out")??)
    }

    /// `host:port`, as etcdctl takes it.
    pub fn endpoint(&self) -> String {
        self.config.client.clone()
    }

    pub fn peer_url(&self) -> String {
        self.config.peer_url()
    }

    /// The flags with which a restore creates the data of this member, as a cluster of one.
    pub fn restore_flags(&self) -> [String; 4] {
        self.config.restore_flags(&self.data_dir)
    }

    pub fn program(&self) -> &P {
        &self.program
    }

    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// A folder for the test's own files, removed with the server.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    pub fn log_path(&self) -> PathBuf {
        self.folder.path().join("server.log")
    }

    /// The output of all starts of this member.
    pub fn log(&self) -> String {
        if let Some(process) = &self.process {
            process.wait_for_outputs();
        }
        read_log(&self.log_path())
    }

    pub fn log_tail(&self) -> String {
        log_tail(&self.log_path())
    }

    /// The output since the last start.
    pub fn latest_log(&self) -> String {
        self.process.as_ref().map_or_default(ServerProcess::log)
    }

    /// Waits until the output since the last start contains `text`.
    pub async fn wait_for_log(&mut self, text: &str) -> Result<()> {
        self.process
            .as_mut()
            .context(NOT_RUNNING)?
            .wait_for_log(text)
            .await
    }

    /// Whether the process was started, and no call has ended it or returned its exit status since.
    pub fn is_started(&self) -> bool {
        self.started
    }

    pub fn is_paused(&self) -> bool {
        self.started && self.paused.load(Ordering::Relaxed)
    }

    fn running(&self) -> Result<&ServerProcess> {
        ensure!(self.started, NOT_RUNNING);
        self.process.as_ref().context(NOT_RUNNING)
    }

    fn running_mut(&mut self) -> Result<&mut ServerProcess> {
        ensure!(self.started, NOT_RUNNING);
        self.process.as_mut().context(NOT_RUNNING)
    }

    pub fn pid(&self) -> Result<u32> {
        Ok(self.running()?.id())
    }

    /// The exit status, or `None` while the process runs.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.running_mut()?.try_wait()?;
        if status.is_some() {
            self.started = false;
        }
        Ok(status)
    }

    pub fn alive(&mut self) -> Result<bool> {
        Ok(self.started && self.running_mut()?.try_wait()?.is_none())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.running()?.signal(signal)
    }

    /// Sends SIGSTOP, and returns once all threads have stopped.
    pub fn pause(&self) -> Result<()> {
        self.running()?.pause()?;
        self.paused.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub fn resume(&self) -> Result<()> {
        if self.is_paused() {
            self.signal(Signal::CONT)?;
            self.paused.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sends SIGKILL, to simulate a crash.
    pub fn kill(&mut self) -> Result<()> {
        self.running_mut()?.kill()?;
        self.started = false;
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_exit(STOP_TIMEOUT).await
    }

    /// Waits for the exit. At the timeout, it kills the process and fails.
    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let status = self.running_mut()?.wait_exit(timeout).await;
        self.kill()?;
        status
    }

    /// A channel that connects on first use and reconnects after a failure.
    pub fn channel(&self) -> Result<Channel> {
        Ok(self.client()?.channel)
    }

    /// The services of the store over one connection.
    pub fn client(&self) -> Result<Client> {
        Client::at(&self.endpoint())
    }
}
