//! Starts, signals and stops a server process, and reads its log.
//!
//! Promises: dropping a [`ServerProcess`] kills it. No signal goes to a process id that may have
//! been reused. A line that the server logged before it responded or exited is in its log when
//! that is read here.
//!
//! A test that panics prints the end of each of its processes' logs. A test that returns an error
//! has dropped its processes by then, so the ends also go to the file that [`LOG_TAILS`] names.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tempfile::{NamedTempFile, TempPath};

use crate::wait::{Retry, TIMEOUT, now};

/// The line that etcd and Ballast log when they start to serve.
pub const READY: &str = "ready to serve client requests";
pub const SERVES_PEERS: &str = "serving peer traffic";
/// The variable that names a file, to which each dropped process appends the end of its log.
pub const LOG_TAILS: &str = "BALLAST_LOG_TAILS";
/// The variable that turns all of a server's assertions on or off.
pub const ASSERT_ALL: &str = "BALLAST_ASSERT_ALL";
/// What a server logs before it exits on a failed assertion.
const BROKEN_INVARIANT: &str = "broken invariant: ";
const TAIL_LINES: usize = 20;
/// How much of each log a failed test shows.
const REPORT_BYTES: u64 = 12 << 10;
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags that make a member listen on these URLs and advertise its client URL.
pub fn listen_flags(client_url: &str, peer_url: &str) -> [String; 3] {
    [
        format!("--listen-client-urls={client_url}"),
        format!("--advertise-client-urls={client_url}"),
        format!("--listen-peer-urls={peer_url}"),
    ]
}

/// One run of a server. Its log stays readable after it has exited.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    /// The program and its first argument, which is usually a member's name or a subcommand.
    title: String,
    /// Set once the child is reaped.
    status: Option<ExitStatus>,
    log: PathBuf,
    /// The bytes that earlier runs have left in the log.
    log_start: usize,
    /// Deletes the log on drop, unless the caller chose its path.
    temporary_log: Option<TempPath>,
}

impl ServerProcess {
    /// Starts the command with its output in a temporary file.
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let log = NamedTempFile::with_prefix("ballast-log-")?.into_temp_path();
        let mut process = Self::spawn_with_log(command, &log)?;
        process.temporary_log = Some(log);
        Ok(process)
    }

    /// Starts the command with its output appended to `log`.
    pub fn spawn_with_log(command: &mut Command, log: &Path) -> Result<Self> {
        let log_start = fs::metadata(log).map_or(0, |file| file.len() as usize);
        let program = Path::new(command.get_program())
            .file_name()
            .unwrap_or_default();
        let argument = command.get_args().next().unwrap_or_default();
        let title = format!("{} {}", program.display(), argument.display());

        Ok(Self {
            title,
            child: spawn_unmanaged(command, log)?,
            status: None,
            log: log.to_owned(),
            log_start,
            temporary_log: None,
        })
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// This run's standard output and standard error so far.
    pub fn log(&self) -> String {
        self.wait_for_outputs();
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// Waits until the server has written the lines that it has queued, for its log and its audit
    /// log. The threads that write them sleep only with an empty queue, or on a stalled output.
    pub fn wait_for_outputs(&self) {
        let is_writing = |thread: fs::DirEntry| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.contains("(log-output) R") || stat.contains("(log-output) D")
        };
        let any_writes = || {
            let threads = fs::read_dir(format!("/proc/{}/task", self.id()));
            threads.is_ok_and(|threads| threads.flatten().any(is_writing))
        };

        // A server that logs without a pause is not waited for to the end.
        let deadline = now() + OUTPUT_TIMEOUT;
        while self.status.is_none() && any_writes() && now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// The exit status, or `None` while the process runs.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        self.status = self.child.try_wait()?;
        Ok(self.status)
    }

    /// Waits until the log contains `text`. Fails at once if the process exits without logging it.
    pub async fn wait_for_log(&mut self, text: &str) -> Result<()> {
        let mut retry = Retry::new(text, TIMEOUT);
        while !self.has_logged(text)? {
            retry.sleep().await.with_context(|| self.describe())?;
        }
        Ok(())
    }

    pub fn wait_for_log_blocking(&mut self, text: &str) -> Result<()> {
        let mut retry = Retry::new(text, TIMEOUT).without_backoff();
        while !self.has_logged(text)? {
            retry.sleep_blocking().with_context(|| self.describe())?;
        }
        Ok(())
    }

    fn has_logged(&mut self, text: &str) -> Result<bool> {
        // Check for the exit first: the log is complete only afterwards.
        let status = self.try_wait()?;
        let found = self.log().contains(text);
        if !found && let Some(status) = status {
            bail!(
                "the server exited ({status}) without logging {text:?}; {}",
                self.describe()
            );
        }
        Ok(found)
    }

    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let mut retry = Retry::new("the server exits", timeout).without_backoff();
        loop {
            if let Some(status) = self.try_wait()? {
                return Ok(status);
            }
            retry.sleep().await.with_context(|| self.describe())?;
        }
    }

    pub fn wait_exit_blocking(&mut self, timeout: Duration) -> Result<ExitStatus> {
        crate::wait::wait_for_blocking("the server exits", timeout, || self.try_wait())
            .with_context(|| self.describe())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        ensure!(
            self.status.is_none(),
            "the server has already exited; {}",
            self.describe()
        );
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }

    /// Sends SIGSTOP and waits until it has taken effect: on a busy machine the other threads keep
    /// serving until the one that got the signal is scheduled.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&self.child)), options)?;
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit. Does nothing if the process has already exited.
    pub fn kill(&mut self) -> Result<()> {
        self.wait_for_outputs();
        self.child.kill()?;
        self.status = Some(self.child.wait()?);
        Ok(())
    }

    fn describe(&self) -> String {
        format!("the server's log ends with:\n{}", log_tail(&self.log))
    }

    /// The end of the log under a heading. It may reach back into earlier runs.
    fn report(&self) -> io::Result<String> {
        let (mut file, mut end) = (File::open(&self.log)?, Vec::new());
        let start = file.metadata()?.len().saturating_sub(REPORT_BYTES);
        file.seek(SeekFrom::Start(start))?;
        file.take(REPORT_BYTES).read_to_end(&mut end)?;

        let (title, end) = (&self.title, String::from_utf8_lossy(&end));
        Ok(format!("-- the log of `{title}` ends with:\n{end}\n"))
    }

    #[expect(
        clippy::print_stderr,
        reason = "the test runner shows it with the failure"
    )]
    fn leave_report(&self) -> io::Result<()> {
        if std::thread::panicking() {
            eprint!("{}", self.report()?);
        } else if let Some(path) = std::env::var_os(LOG_TAILS) {
            let mut file = File::options().create(true).append(true).open(path)?;
            file.write_all(self.report()?.as_bytes())?;
        }
        Ok(())
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        let _ = self.kill();
        let _ = self.leave_report();

        // A test of faults expects members to exit, and would just start this one again.
        let has_failed = self.status.is_some_and(|status| status.code() > Some(0));
        if has_failed && self.log.is_file() && !std::thread::panicking() {
            let log = self.log();
            let broken = log.lines().find(|line| line.contains(BROKEN_INVARIANT));
            assert_eq!(broken, None, "an assertion of `{}` has failed", self.title);
        }
    }
}

/// Starts the command with its output appended to `log`. The caller has to stop the child.
pub fn spawn_unmanaged(command: &mut Command, log: &Path) -> Result<Child> {
    let output = File::options().create(true).append(true).open(log);
    let output = output.with_context(|| format!("cannot open {}", log.display()))?;
    command
        // Most callers have cleared the environment.
        .envs(std::env::var_os(ASSERT_ALL).map(|value| (ASSERT_ALL, value)))
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .with_context(|| format!("cannot start {}", command.get_program().display()))
}

/// The contents of a log file; empty if the file does not exist yet.
pub fn read_log(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
}

/// The last lines of a log file, for an error message.
pub fn log_tail(log: &Path) -> String {
    let text = read_log(log);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> ServerProcess {
        ServerProcess::spawn(Command::new("sh").args(["-c", script])).unwrap()
    }

    #[test]
    #[should_panic(expected = "the term never falls")]
    fn a_failed_assertion_fails_even_a_test_that_expects_an_exit() {
        let mut process = shell("echo 'broken invariant: the term never falls'; exit 1");
        process.wait_exit_blocking(TIMEOUT).unwrap();
    }

    #[test]
    fn an_early_exit_is_reported_with_the_log_and_gets_no_signal() {
        let mut process = shell("echo bad flag >&2; exit 2");
        let error = process
            .wait_for_log_blocking(READY)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("exit status: 2") && error.ends_with("bad flag"),
            "{error}"
        );
        assert!(
            process
                .signal(Signal::TERM)
                .unwrap_err()
                .to_string()
                .contains("already exited")
        );
    }

    #[tokio::test]
    async fn a_failed_test_prints_its_seed_and_the_log_of_its_member() {
        const MUST_FAIL: &str = "BALLAST_MUST_FAIL";
        if std::env::var_os(MUST_FAIL).is_some() {
            crate::seed::one();
            let mut member = crate::server::Server::prepare(&"echo", &["last words"]).unwrap();
            member.spawn().unwrap();
            member.wait_exit(TIMEOUT).await.unwrap();
            panic!("the test fails on purpose");
        }

        let output = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "--nocapture",
                std::thread::current().name().unwrap(),
            ])
            .envs([(MUST_FAIL, "1"), ("BALLAST_SEED", "42")])
            .output();
        let printed = String::from_utf8(output.unwrap().stderr).unwrap();
        for expected in ["BALLAST_SEED=42", "`echo --name=default`", "last words"] {
            assert!(printed.contains(expected), "{printed}");
        }
    }

    #[test]
    fn a_run_does_not_see_what_an_earlier_one_logged() {
        let log = NamedTempFile::new().unwrap();
        for word in ["first", "second"] {
            let mut echo = Command::new("echo");
            let mut process = ServerProcess::spawn_with_log(echo.arg(word), log.path()).unwrap();
            process.wait_exit_blocking(TIMEOUT).unwrap();
            assert_eq!(process.log().trim(), word);
        }
        assert_eq!(read_log(log.path()), "first\nsecond\n");
    }

    #[test]
    fn a_paused_process_is_stopped_and_is_killed_on_drop() {
        let process = shell("exec sleep 600");
        let (status, log) = (
            format!("/proc/{}/status", process.id()),
            process.log.clone(),
        );
        process.pause().unwrap();
        assert!(fs::read_to_string(&status).unwrap().contains("T (stopped)"));
        drop(process);
        assert!(!Path::new(&status).exists() && !log.exists());
    }
}
