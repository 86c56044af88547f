//! Starts a server as a child that cannot outlive this process, and reads why it has failed.
//!
//! The child begins as `ballast mirror child`, which becomes the server's user, tries the real
//! folders as that user, and then executes the server. Doing that between fork and exec would need
//! unsafe code.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::fchown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow};
use rustix::process::{Signal, geteuid, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::{Server, User, user};

/// A longer line of a log is cut, so that it fits into a refusal.
const WORDS_MAX: usize = 500;

/// The paths that the real server will use, and the rehearsed one must not.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct RealPaths {
    /// The server creates files in these folders, and creates a folder that is missing.
    pub(crate) folders: Vec<PathBuf>,
    /// The server appends to these files, and creates a file that is missing.
    pub(crate) logs: Vec<PathBuf>,
    pub(crate) config_file: Option<PathBuf>,
}

/// What the child does before it executes the server. It is passed as one argument, in JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Prelude {
    user: Option<User>,
    paths: RealPaths,
    provided_folders: Vec<PathBuf>,
}

/// Starts `server` with its output in the file `log`. Dropping the child kills it.
pub(crate) fn start(server: &Server, paths: &RealPaths, log: &Path) -> Result<Child> {
    let log = File::create(log).with_context(|| format!("create {}", log.display()))?;
    let mut command = command(server, paths)?;
    let started = command.stdout(log.try_clone()?).stderr(log).spawn();
    started.with_context(|| format!("start {}", server.program.display()))
}

pub(super) fn command(server: &Server, paths: &RealPaths) -> Result<Command> {
    let prelude = serde_json::to_string(&Prelude {
        user: server.user.clone(),
        paths: paths.clone(),
        provided_folders: server.provided_folders.clone(),
    })?;

    let mut command = Command::new("/proc/self/exe");
    command
        .args(["mirror", "child", "--prelude", &prelude, "--"])
        .arg(&server.program)
        .args(&server.args)
        .env_clear()
        .envs(&server.variables)
        .stdin(Stdio::null())
        .kill_on_drop(true);

    // After `sudo -u`, a process may stand in a folder that it could not enter again.
    if !std::env::current_dir().is_ok_and(|own| own == server.working_dir) {
        command.current_dir(&server.working_dir);
    }
    Ok(command)
}

/// Runs in the child, and returns only with an error.
pub(crate) fn execute(prelude: Option<&str>, words: &[OsString]) -> Result<String> {
    let (program, args) = words.split_first().context("no program is named")?;
    let prelude = prelude.map(serde_json::from_str::<Prelude>).transpose()?;
    let prelude = prelude.unwrap_or_default();
    let lent_files = prelude.lend_files()?;

    // A change of user clears the signal, so the signal is set afterwards.
    if let Some(user) = &prelude.user {
        user.assume()?;
    }
    set_parent_process_death_signal(Some(Signal::KILL))?;
    prelude.probe(lent_files)?;

    let error = std::process::Command::new(program).args(args).exec();
    Err(error).with_context(|| format!("start {}", program.display()))
}

/// A temporary file of the server's user, in a folder that this user does not own yet.
struct LentFile<'a> {
    folder: &'a Path,
    file: File,
}

impl Prelude {
    /// Creates a file for the user in each provided folder, if this process is still root's. The
    /// folder itself keeps its owner, because a mirror of another user may be running in it.
    fn lend_files(&self) -> Result<Vec<LentFile<'_>>> {
        let Some(user) = self.user.as_ref().filter(|_| geteuid().is_root()) else {
            return Ok(Vec::new());
        };

        let mut lent = Vec::new();
        for folder in self
            .paths
            .folders
            .iter()
            .filter(|path| self.is_provided(path))
        {
            let file = temporary_file(folder).and_then(|file| {
                fchown(&file, Some(user.uid), Some(user.gid))?;
                Ok(file)
            });
            let file = file.map_err(|error| refusal("write to", folder, &error))?;
            lent.push(LentFile { folder, file });
        }
        Ok(lent)
    }

    fn is_provided(&self, path: &Path) -> bool {
        self.provided_folders
            .iter()
            .any(|folder| path.starts_with(folder))
    }

    /// Fails unless this process can use the real paths as the server will. Nothing is left behind.
    fn probe(&self, lent_files: Vec<LentFile<'_>>) -> Result<()> {
        for LentFile { folder, file } in lent_files {
            write_and_sync(file).map_err(|error| refusal("write to", folder, &error))?;
        }
        for folder in &self.provided_folders {
            // Nobody changes the folders above, so the user must be able to pass them already.
            if !folder
                .parent()
                .is_some_and(|parent| self.is_provided(parent))
            {
                let reached = folder.try_exists();
                reached.map_err(|error| refusal("reach", folder, &error))?;
            }
        }

        for folder in self
            .paths
            .folders
            .iter()
            .filter(|path| !self.is_provided(path))
        {
            let written = temporary_file(folder).and_then(write_and_sync);
            written.map_err(|error| refusal("write to", folder, &error))?;
        }
        for log in self
            .paths
            .logs
            .iter()
            .filter(|path| !self.is_provided(path))
        {
            let appended = match log.parent() {
                // The server creates the file, but not its folder.
                Some(folder) if !log.exists() => tempfile::tempfile_in(folder).map(drop),
                _ => File::options().append(true).open(log).map(drop),
            };
            appended.map_err(|error| refusal("write to", log, &error))?;
        }
        if let Some(file) = &self.paths.config_file {
            File::open(file).map_err(|error| refusal("read", file, &error))?;
        }
        Ok(())
    }
}

fn refusal(action: &str, path: &Path, error: &io::Error) -> anyhow::Error {
    let user = user::name_of(geteuid().as_raw());
    anyhow!("{user} cannot {action} {}: {error}", path.display())
}

/// Creates a nameless file in `folder`, or in the folder in which `folder` would be created.
fn temporary_file(folder: &Path) -> io::Result<File> {
    // A folder that cannot be examined counts as present, so that the attempt reports the reason.
    let is_present = |path: &&Path| path.try_exists().unwrap_or(true) || path.is_symlink();
    tempfile::tempfile_in(folder.ancestors().find(is_present).unwrap_or(folder))
}

fn write_and_sync(mut file: File) -> io::Result<()> {
    file.write_all(b"rehearsal")?;
    file.sync_data()
}

/// The line of a server's output that best says why it has ended.
pub(crate) fn last_words(log: &Path) -> String {
    telling_line(&read(log))
}

/// Why the server has last turned a connection away, which a client of TLS is not told.
pub(super) fn last_rejection(log: &Path) -> Option<String> {
    let text = read(log);
    // The rehearsal's own test of the port closes its connection without a word.
    let is_rejection = |line: &&str| line.contains("rejected connection") && !line.contains("EOF");
    text.lines().rfind(is_rejection).map(readable)
}

fn read(log: &Path) -> String {
    String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned()
}

/// Picks the line of `output` that says why a server has ended.
pub(crate) fn telling_line(output: &str) -> String {
    let lines = || output.lines().filter(|line| !line.trim().is_empty());
    let has_level = |line: &str, level: &str| {
        line.contains(&format!("\"level\":\"{level}\"")) || line.contains(&format!("\t{level}\t"))
    };

    // After a bad flag comes the usage, and after a panic come the stacks.
    let has_usage = lines().any(|line| line.to_lowercase().starts_with("usage"));
    let bad_flag = lines().next().filter(|_| has_usage);
    let fatal = lines().find(|line| {
        has_level(line, "fatal") || has_level(line, "panic") || line.starts_with("panic")
    });
    let error = lines().rfind(|line| has_level(line, "error"));

    let line = bad_flag.or(fatal).or(error).or(lines().next_back());
    line.map_or_else(|| "it printed nothing".to_owned(), readable)
}

/// Reduces a line in JSON to its message and its error, without the time and the stack.
fn readable(line: &str) -> String {
    let record: Value = serde_json::from_str(line).unwrap_or_default();
    let words = match (record["msg"].as_str(), record["error"].as_str()) {
        (Some(message), Some(error)) => format!("{message}: {error}"),
        _ => line.trim().trim_start_matches("Error: ").to_owned(),
    };
    format!("{words:.WORDS_MAX$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_found_among_usage_stacks_and_other_lines() {
        let info = r#"{"level":"info","msg":"closing"}"#;
        let fatal = r#"{"level":"fatal","msg":"failed","error":"no key","stacktrace":"main"}"#;
        for (output, expected) in [
            (
                "not defined: -x\nUsage:\n\n  etcd [flags]\n",
                "not defined: -x",
            ),
            (&format!("{info}\n{fatal}\n{info}\n"), "failed: no key"),
            ("panic: bad\n\ngoroutine 1:\nmain.main()\n", "panic: bad"),
            (
                "t\tinfo\tup\nt\terror\tdown\nt\tinfo\tend\n",
                "t\terror\tdown",
            ),
            ("Error: etcd cannot read /a\n", "etcd cannot read /a"),
            ("\n", "it printed nothing"),
        ] {
            assert_eq!(telling_line(output), expected);
        }
    }
}
