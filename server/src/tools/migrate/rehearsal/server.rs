//! Describes how a server is started, and asks its program what it is.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::geteuid;
use tokio::time::timeout;

use super::child::{self, RealPaths};
use super::{PATIENCE, Settings, User, user};

/// A server as its service manager, or its kubelet, will start it.
#[derive(Clone)]
pub(crate) struct Server {
    /// A name without a slash is looked up on the `PATH` of `variables`.
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    /// The whole environment.
    pub(crate) variables: BTreeMap<String, String>,
    /// None stands for the user of this process.
    pub(crate) user: Option<User>,
    pub(crate) working_dir: PathBuf,
    /// These folders will be created and given to the server's user before it starts, by systemd or
    /// by a cut-over. Until then they may be missing, or somebody else's.
    pub(crate) provided_folders: Vec<PathBuf>,
}

/// What a program says about itself.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) is_ballast: bool,
    version: String,
}

impl Server {
    /// Describes `program` as the caller's shell would start it, without arguments.
    pub(crate) fn of_program(program: PathBuf) -> Result<Self> {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        Ok(Self {
            program,
            args: Vec::new(),
            variables: variables.collect(),
            user: None,
            working_dir: std::env::current_dir().context("find the working directory")?,
            provided_folders: Vec::new(),
        })
    }

    /// Reads a command line in the words of a shell, which may begin with `NAME=value`.
    pub(crate) fn of_command(line: &str) -> Result<Self> {
        // shlex would make an empty word of a line's continuation between two blanks.
        let line = line.replace("\\\n", "");
        let words = shlex::split(&line).context("the server's command line has an open quote")?;
        let mut words = words.into_iter();

        let mut assigned = BTreeMap::new();
        let program = loop {
            let word = words
                .next()
                .context("the server's command line names no program")?;
            match assignment(&word) {
                Some((name, value)) => assigned.insert(name.to_owned(), value.to_owned()),
                None if word == "env" || word == "exec" => continue,
                None => break word,
            };
        };
        ensure!(
            !program.starts_with('-'),
            "the server's command line must begin with its program, not with {program}"
        );

        let mut server = Self::of_program(program.into())?;
        server.args = words.collect();
        server.variables.extend(assigned);
        Ok(server)
    }

    pub(crate) fn settings(&self) -> Result<Settings> {
        Settings::of(self)
    }

    pub(super) fn user_name(&self) -> String {
        let uid = self.user.as_ref().map(|user| user.uid);
        user::name_of(uid.unwrap_or(geteuid().as_raw()))
    }

    /// Fails unless the program is etcd or Ballast itself.
    ///
    /// A wrapper may add settings of its own or drop the rehearsal's, and would then start the
    /// server on its real data. So a script is not even asked for its version.
    pub(crate) async fn identify(&self) -> Result<Program> {
        let program = self.program.display();
        let advice = "give the command line of the server that it starts, or rehearse nothing with \
                      --skip-rehearsal";
        ensure!(
            !self.is_script(),
            "{program} is a script, so its settings cannot be replaced: {advice}"
        );

        let asking = Self {
            args: vec!["--version".to_owned()],
            variables: self.path_variable(),
            ..self.clone()
        };
        let answer = child::command(&asking, &RealPaths::default())?.output();
        let answer = timeout(PATIENCE, answer)
            .await
            .with_context(|| format!("{program} --version does not end"))?
            .with_context(|| format!("start {program} in {}", self.working_dir.display()))?;
        if !answer.status.success() {
            bail!(child::telling_line(&String::from_utf8_lossy(
                &answer.stderr
            )));
        }

        Program::of_version(&String::from_utf8_lossy(&answer.stdout))
            .with_context(|| format!("{program} is neither etcd nor Ballast: {advice}"))
    }

    /// The environment without anything but `PATH`.
    pub(crate) fn path_variable(&self) -> BTreeMap<String, String> {
        let mut variables = self.variables.clone();
        variables.retain(|name, _| name == "PATH");
        variables
    }

    fn is_script(&self) -> bool {
        let has_folder = self.program.components().count() > 1;
        let folders: Vec<PathBuf> = match self.variables.get("PATH") {
            Some(path) if !has_folder => std::env::split_paths(path).collect(),
            _ => vec![PathBuf::new()],
        };
        let in_folder = |folder: &PathBuf| self.working_dir.join(folder).join(&self.program);
        let found = folders.iter().map(in_folder).find(|path| path.is_file());
        found.is_some_and(|path| !is_binary(&path))
    }
}

/// A program that may be executed but not read is a binary, because a script would not run.
fn is_binary(path: &Path) -> bool {
    let mut magic = [0; 4];
    match File::open(path) {
        Ok(mut file) => file.read_exact(&mut magic).is_ok() && &magic == b"\x7fELF",
        Err(_) => true,
    }
}

/// Splits `NAME=value`, if `NAME` can be the name of a variable.
pub(super) fn assignment(word: &str) -> Option<(&str, &str)> {
    let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    word.split_once('=')
        .filter(|(name, _)| !name.is_empty() && name.chars().all(is_of_name))
}

impl Program {
    fn of_version(output: &str) -> Option<Self> {
        let version_of = |label| output.lines().find_map(|line| line.strip_prefix(label));
        let ballast = version_of("Ballast Version: ");
        Some(Self {
            is_ballast: ballast.is_some(),
            version: ballast.or(version_of("etcd Version: "))?.trim().to_owned(),
        })
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.is_ballast { "Ballast" } else { "etcd" };
        write!(f, "{name} {}", self.version)
    }
}

/// Arguments and variables can hold passwords, so only the program is shown.
impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.program.display())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_is_read_as_a_shell_reads_it() {
        let line = "env ETCD_NAME='a b' /bin/etcd \\\n --data-dir \"/x y\" --feature-gates=A=true";
        let server = Server::of_command(line).unwrap();
        assert_eq!(server.program, Path::new("/bin/etcd"));
        assert_eq!(
            server.args,
            ["--data-dir", "/x y", "--feature-gates=A=true"]
        );
        assert_eq!(server.variables["ETCD_NAME"], "a b");

        for bad in ["", "A=1", "etcd 'open", "--name=a"] {
            assert!(Server::of_command(bad).is_err(), "{bad}");
        }
    }
}
