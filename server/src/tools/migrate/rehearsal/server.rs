//! Describes how a server is started.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use rustix::process::geteuid;

use super::{User, user};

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

    pub(super) fn user_name(&self) -> String {
        let uid = self.user.as_ref().map(|user| user.uid);
        user::name_of(uid.unwrap_or(geteuid().as_raw()))
    }

    /// The environment without anything but `PATH`.
    pub(crate) fn path_variable(&self) -> BTreeMap<String, String> {
        let mut variables = self.variables.clone();
        variables.retain(|name, _| name == "PATH");
        variables
    }
}

/// Splits `NAME=value`, if `NAME` can be the name of a variable.
pub(super) fn assignment(word: &str) -> Option<(&str, &str)> {
    let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    word.split_once('=')
        .filter(|(name, _)| !name.is_empty() && name.chars().all(is_of_name))
}

/// Arguments and variables can hold passwords, so only the program is shown.
impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.program.display())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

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
