//! Asks a server's program what it is.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::time::timeout;

use super::child::{self, RealPaths};
use super::{PATIENCE, Server};

/// What a program says about itself.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) is_ballast: bool,
    version: String,
}

impl Server {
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
