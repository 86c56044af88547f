//! Runs programs that outlive the harness, and records them on disk so that `down` can stop them.
//!
//! A record holds the process's start time beside its id, so that a later `down` never signals
//! another process that got the same id.
//! Not here: servers that end with their test (`ballast_testkit::process`).

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_testkit::process::{log_tail, spawn_unmanaged};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde::{Deserialize, Serialize};

use crate::host::netns::NetworkNamespace;
use crate::wait::wait_for_blocking;

/// A program to keep running.
pub struct Program {
    pub name: String,
    pub path: PathBuf,
    pub arguments: Vec<String>,
    pub environment: Vec<(String, String)>,
    pub namespace: Option<NetworkNamespace>,
}

impl Program {
    pub fn new(name: &str, path: PathBuf) -> Self {
        Self {
            name: name.to_owned(),
            path,
            arguments: Vec::new(),
            environment: Vec::new(),
            namespace: None,
        }
    }

    #[must_use]
    pub fn argument(mut self, argument: impl Into<String>) -> Self {
        self.arguments.push(argument.into());
        self
    }

    #[must_use]
    pub fn arguments<I: IntoIterator<Item = S>, S: Into<String>>(mut self, arguments: I) -> Self {
        self.arguments.extend(arguments.into_iter().map(Into::into));
        self
    }

    #[must_use]
    pub fn inside(mut self, namespace: &NetworkNamespace) -> Self {
        self.namespace = Some(namespace.clone());
        self
    }

    /// Starts the program. Its output goes to `<state>/log/<name>.log`, its record to
    /// `<state>/run/`.
    ///
    /// A running program of the same name is killed first, because its record is about to be
    /// overwritten.
    pub fn start(&self, state: &Path) -> Result<Process> {
        for older in recorded(state)? {
            if older.name() == self.name && older.alive() {
                older.kill()?;
            }
        }
        let logs = state.join("log");
        let records = state.join("run");
        fs::create_dir_all(&logs)?;
        fs::create_dir_all(&records)?;
        let log = logs.join(format!("{}.log", self.name));
        let mut command = self.command();
        command
            .envs(self.environment.iter().map(|(key, value)| (key, value)))
            // Ctrl-C at the terminal must reach only the harness.
            .process_group(0);
        let child = spawn_unmanaged(&mut command, &log)?;
        let record = Record {
            name: self.name.clone(),
            pid: child.id(),
            started: start_time(child.id()).context("the program exited immediately")?,
        };
        let path = records.join(format!("{}.json", self.name));
        serde_json::to_writer(File::create(&path)?, &record)?;
        Ok(Process {
            record,
            record_path: path,
            log,
        })
    }

    fn command(&self) -> Command {
        let mut command = if let Some(namespace) = &self.namespace {
            // nsenter execs the program, so the process id is the program's.
            let mut command = Command::new("nsenter");
            command.arg(namespace.nsenter()).arg("--").arg(&self.path);
            command
        } else {
            Command::new(&self.path)
        };
        command.args(&self.arguments);
        command
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    name: String,
    pid: u32,
    started: u64,
}

/// A program that was started, by this run or by an earlier one.
#[derive(Clone, Debug)]
pub struct Process {
    record: Record,
    record_path: PathBuf,
    log: PathBuf,
}

impl Process {
    pub fn name(&self) -> &str {
        &self.record.name
    }

    pub fn id(&self) -> u32 {
        self.record.pid
    }

    pub fn log(&self) -> &Path {
        &self.log
    }

    pub fn alive(&self) -> bool {
        // Reap the process if it is our child. For a process of an earlier run this fails
        // harmlessly.
        let _ = waitpid(Some(self.pid()), WaitOptions::NOHANG);
        start_time(self.record.pid) == Some(self.record.started)
    }

    /// Fails with the tail of the log if the program has exited.
    pub fn check(&self) -> Result<()> {
        if self.alive() {
            return Ok(());
        }
        bail!(
            "{} has exited; {}:\n{}",
            self.record.name,
            self.log.display(),
            log_tail(&self.log)
        )
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        if self.alive() {
            kill_process(self.pid(), signal)
                .with_context(|| format!("signalling {}", self.record.name))?;
        }
        Ok(())
    }

    /// Sends SIGTERM, then SIGKILL after the grace period, and removes the record.
    pub fn stop(&self, grace: Duration) -> Result<()> {
        self.signal(Signal::TERM)?;
        let gone = || Ok((!self.alive()).then_some(()));
        if wait_for_blocking(&format!("{} exits", self.record.name), grace, gone).is_err() {
            return self.kill();
        }
        self.remove_record()
    }

    /// Sends SIGKILL and removes the record.
    pub fn kill(&self) -> Result<()> {
        self.signal(Signal::KILL)?;
        wait_for_blocking(
            &format!("{} is gone", self.record.name),
            Duration::from_secs(20),
            || Ok((!self.alive()).then_some(())),
        )?;
        self.remove_record()
    }

    fn remove_record(&self) -> Result<()> {
        match fs::remove_file(&self.record_path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn pid(&self) -> Pid {
        Pid::from_raw(self.record.pid.cast_signed()).expect("a recorded process id is not zero")
    }
}

/// All processes recorded under this state folder, running or not, oldest first.
pub fn recorded(state: &Path) -> Result<Vec<Process>> {
    let mut processes = Vec::new();
    let entries = match fs::read_dir(state.join("run")) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(processes),
        Err(error) => return Err(error.into()),
    };
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        // Skip a record that a crash truncated.
        let Ok(record) = serde_json::from_slice::<Record>(&fs::read(&path)?) else {
            continue;
        };
        let log = state.join("log").join(format!("{}.log", record.name));
        processes.push(Process {
            record,
            record_path: path,
            log,
        });
    }
    processes.sort_by_key(|process| process.record.started);
    Ok(processes)
}

/// The process's start time in clock ticks since boot; `None` if it has ended.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name in parentheses may contain any character, so split after it.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let (state, threads, started) = (*fields.first()?, *fields.get(17)?, fields.get(19)?);

    // The state is that of the main thread. The ports stay in use until the last thread has ended.
    if matches!(state, "Z" | "X") && matches!(threads, "0" | "1") {
        return None;
    }
    started.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recorded_program_is_found_again_and_stopped() {
        let state = tempfile::tempdir().expect("a temporary folder");
        let started = Program::new("sleeper", "/bin/sleep".into())
            .argument("60")
            .start(state.path())
            .expect("sleep starts");
        let found = recorded(state.path()).expect("the records can be read");
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].id(), started.id());
        assert!(found[0].alive());
        found[0].stop(Duration::from_secs(5)).expect("sleep stops");
        assert!(!started.alive());
        assert!(
            recorded(state.path())
                .expect("the records can be read")
                .is_empty()
        );
    }

    #[test]
    fn a_program_is_alive_until_its_last_thread_has_ended() {
        const SOURCE: &str = "#include <pthread.h>
            #include <unistd.h>
            static void *linger(void *unused) { sleep(60); return unused; }
            int main(void) {
                pthread_t thread;
                pthread_create(&thread, 0, linger, 0);
                pthread_exit(0);
            }";
        let state = tempfile::tempdir().expect("a temporary folder");
        let (source, program) = (state.path().join("linger.c"), state.path().join("linger"));
        fs::write(&source, SOURCE).expect("the source can be written");
        let mut compiler = Command::new("cc");
        compiler.args(["-pthread", "-o"]).args([&program, &source]);
        assert!(compiler.status().expect("cc starts").success());

        let started = Program::new("linger", program)
            .start(state.path())
            .expect("the program starts");
        let is_zombie = || {
            let status = fs::read_to_string(format!("/proc/{}/status", started.id()))?;
            Ok(status.contains("(zombie)").then_some(()))
        };
        wait_for_blocking("the main thread ends", Duration::from_secs(20), is_zombie)
            .expect("the main thread ends");

        assert!(started.alive());
        started.kill().expect("the program can be killed");
        assert!(!started.alive());
    }

    #[test]
    fn a_record_of_another_start_time_is_not_taken_for_the_program() {
        let state = tempfile::tempdir().expect("a temporary folder");
        let started = Program::new("sleeper", "/bin/sleep".into())
            .argument("60")
            .start(state.path())
            .expect("sleep starts");
        let mut other = started.clone();
        other.record.started += 1;
        assert!(!other.alive());
        other
            .signal(Signal::KILL)
            .expect("signalling an exited process is not an error");
        assert!(started.alive());
        started.kill().expect("sleep can be killed");
    }
}
