//! Runs one member of etcd, or of the server under test, with its own ports and data directory.
//!
//! Promises: `start` and `restart` return once the member answers a linearizable read, or fail with
//! the tail of its log. Dropping the value kills the process and removes its directory.
//! Not here: clusters of several members (`members.rs`).

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
pub use ballast_testkit::client::Client;
pub use ballast_testkit::ports::free_port;
use ballast_testkit::process::{ServerProcess, listen_flags, log_tail, read_log};
use ballast_testkit::wait::Retry;
use rustix::process::Signal;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::host::netns::NetworkNamespace;
use crate::host::{paths, tools};

/// Long enough for a busy machine.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a member may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_RUNNING: &str = "the server is not running";

/// A server binary, and its name in reports.
#[derive(Clone, Debug)]
pub struct Program {
    pub name: String,
    pub path: PathBuf,
}

impl Program {
    /// Real etcd, as the harness built it.
    pub fn etcd() -> Result<Self> {
        Ok(Self {
            name: "etcd".to_owned(),
            path: tools::path("etcd")?,
        })
    }

    /// The server under test, or real etcd with `BALLAST_STORE=etcd`, which validates the suite
    /// itself.
    pub fn chosen() -> Result<Self> {
        match std::env::var("BALLAST_STORE").as_deref() {
            Ok("etcd") => Self::etcd(),
            _ => Self::under_test(),
        }
    }

    pub fn is_etcd(&self) -> bool {
        self.name == "etcd"
    }

    /// The server under test.
    pub fn under_test() -> Result<Self> {
        Self::at(&paths::server_binary())
    }

    /// Another build of the server, to compare with.
    pub fn other(path: &Path) -> Result<Self> {
        Ok(Self {
            name: "other".to_owned(),
            ..Self::at(path)?
        })
    }

    fn at(path: &Path) -> Result<Self> {
        let path = path
            .canonicalize()
            .with_context(|| format!("no server at {}", path.display()))?;
        let name = path
            .file_name()
            .context("the server is a file")?
            .to_string_lossy()
            .into_owned();
        Ok(Self { name, path })
    }
}

/// A member's name, addresses and bootstrap settings.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    pub name: String,
    /// `host:port` for clients and for peers.
    pub client: String,
    pub peer: String,
    /// The host name to advertise to peers instead of the address.
    pub peer_host: Option<String>,
    /// The member's network namespace, if not the test's own.
    pub namespace: Option<NetworkNamespace>,
    /// `name=url,...`; by default this member alone.
    pub initial_cluster: Option<String>,
    /// Starts with `--initial-cluster-state=existing`.
    pub joins: bool,
}

impl MemberConfig {
    /// A single member on free loopback ports.
    pub fn on_loopback(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            client: format!("127.0.0.1:{}", free_port()),
            peer: format!("127.0.0.1:{}", free_port()),
            peer_host: None,
            namespace: None,
            initial_cluster: None,
            joins: false,
        }
    }

    /// The advertised peer URL.
    pub fn peer_url(&self) -> String {
        let port = self.peer.rsplit_once(':').map_or("", |(_, port)| port);
        match &self.peer_host {
            Some(host) => format!("http://{host}:{port}"),
            None => format!("http://{}", self.peer),
        }
    }

    /// This member's entry in `--initial-cluster`.
    pub fn initial(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }
}

/// One member, running or not. The `set_` methods take effect at its next start.
pub struct StoreServer {
    program: Program,
    flags: Vec<String>,
    environment: Vec<(String, String)>,
    /// Files that are bind-mounted over the machine's own, for this process only.
    overlays: Vec<(PathBuf, &'static str)>,
    folder: TempDir,
    data_dir: PathBuf,
    config: MemberConfig,
    process: Option<ServerProcess>,
}

impl StoreServer {
    /// Starts a member with an empty data directory and waits until it answers.
    pub async fn start(program: &Program, flags: &[&str]) -> Result<Self> {
        let mut server = Self::prepare(program, flags)?;
        server.restart().await?;
        Ok(server)
    }

    /// Allocates ports and directories without starting, so that the caller can fill the data
    /// directory.
    pub fn prepare(program: &Program, flags: &[&str]) -> Result<Self> {
        Self::prepare_at(program, flags, MemberConfig::on_loopback("default"))
    }

    /// Like [`Self::prepare`], with the caller's addresses.
    pub fn prepare_at(program: &Program, flags: &[&str], config: MemberConfig) -> Result<Self> {
        let folder = tempfile::Builder::new()
            .prefix("ballast-store-")
            .tempdir()?;
        Ok(Self {
            program: program.clone(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            environment: Vec::new(),
            overlays: Vec::new(),
            data_dir: folder.path().join("data"),
            folder,
            config,
            process: None,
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

    pub fn set_program(&mut self, program: &Program) {
        self.program = program.clone();
    }

    pub fn set_environment(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    /// Makes the process see `file` at the path `over`. Needs root.
    pub fn set_overlay(&mut self, file: PathBuf, over: &'static str) {
        self.overlays.push((file, over));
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
        if self.process.is_some() {
            bail!("{} is already running", self.program.name);
        }
        let log = self.log_path();
        let client = format!("http://{}", self.endpoint());
        let (listen, peer) = (format!("http://{}", self.config.peer), self.peer_url());
        let state = if self.config.joins { "existing" } else { "new" };
        let initial = &self.config.initial_cluster;
        let initial = initial.clone().unwrap_or_else(|| self.config.initial());
        let mut command = self.command();
        command
            .arg(format!("--name={}", self.config.name))
            .arg(format!("--data-dir={}", self.data_dir().display()))
            .args(listen_flags(&client, &listen))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={initial}"))
            .arg(format!("--initial-cluster-state={state}"))
            .args(&self.flags)
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        let mut spawn = || ServerProcess::spawn_with_log(&mut command, &log);
        self.process = Some(match &self.config.namespace {
            Some(namespace) => namespace.inside(spawn)??,
            None => spawn()?,
        });
        Ok(())
    }

    /// With overlays, a shell mounts them in a new mount namespace and then execs the server.
    fn command(&self) -> Command {
        if self.overlays.is_empty() {
            return Command::new(&self.program.path);
        }
        let mut script = String::new();
        for (file, over) in &self.overlays {
            script.push_str(&format!("mount --bind '{}' {over} && ", file.display()));
        }
        script.push_str("exec \"$@\"");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--propagation=private", "sh", "-c"])
            .args([&script, "sh"])
            .arg(&self.program.path);
        command
    }

    /// Waits until the member answers a linearizable read.
    pub async fn wait_ready(&mut self, timeout: Duration) -> Result<()> {
        let name = self.program.name.clone();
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
        [
            format!("--data-dir={}", self.data_dir.display()),
            format!("--name={}", self.config.name),
            format!("--initial-cluster={}", self.config.initial()),
            format!("--initial-advertise-peer-urls={}", self.peer_url()),
        ]
    }

    pub fn program(&self) -> &Program {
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
        read_log(&self.log_path())
    }

    pub fn log_tail(&self) -> String {
        log_tail(&self.log_path())
    }

    pub fn pid(&self) -> Result<u32> {
        Ok(self.process.as_ref().context(NOT_RUNNING)?.id())
    }

    /// The exit status, or `None` while the process runs.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.process.as_mut().context(NOT_RUNNING)?.try_wait()?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    pub fn alive(&mut self) -> Result<bool> {
        match &mut self.process {
            Some(process) => Ok(process.try_wait()?.is_none()),
            None => Ok(false),
        }
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.as_ref().context(NOT_RUNNING)?.signal(signal)
    }

    /// Sends SIGKILL, to simulate a crash.
    pub fn kill(&mut self) -> Result<()> {
        self.process.take().context(NOT_RUNNING)?.kill()
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        let mut process = self.process.take().context(NOT_RUNNING)?;
        process.signal(Signal::TERM)?;
        process.wait_exit(STOP_TIMEOUT).await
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

/// The exit code and output of a command line tool.
#[derive(Clone, Debug)]
pub struct Answer {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Answer {
    /// The standard output, or an error with all output if the tool failed.
    pub fn ok(self) -> Result<String> {
        if self.code == Some(0) {
            return Ok(self.stdout);
        }
        bail!("exit {:?}: {}{}", self.code, self.stdout, self.stderr)
    }
}

/// Runs etcdctl on a server, with `input` on its standard input.
pub fn etcdctl(server: &StoreServer, arguments: &[&str], input: &str) -> Result<Answer> {
    // Its defaults, 2 and 5 seconds, are too short for a busy machine.
    let arguments = [&["--dial-timeout=30s", "--command-timeout=60s"], arguments].concat();
    etcdctl_at(&server.endpoint(), server.folder(), &arguments, input)
}

/// Runs etcdctl against an endpoint, with `folder` as its working directory.
pub fn etcdctl_at(
    endpoint: &str,
    folder: &Path,
    arguments: &[&str],
    input: &str,
) -> Result<Answer> {
    use std::io::Write as _;
    let mut child = Command::new(tools::path("etcdctl")?)
        .env_clear()
        .arg(format!("--endpoints={endpoint}"))
        .args(arguments)
        .current_dir(folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    // etcdctl may exit without reading its input; its exit code shows whether that is a failure.
    let _ = child
        .stdin
        .take()
        .expect("stdin is piped")
        .write_all(input.as_bytes());
    let output = child.wait_with_output()?;
    Ok(Answer {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}
