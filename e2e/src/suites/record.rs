//! Keeps the history of the suites in the cache, and identifies the sources that they ran on.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use sha2::Digest as _;

use super::history::{History, Outcome};
use crate::host::{command, paths};

/// The file with this machine's [`History`]. Concurrent runs share it.
pub(super) struct Record(PathBuf);

impl Record {
    pub(super) fn open() -> Result<Self> {
        Ok(Self(paths::cache()?.join("suites.json")))
    }

    pub(super) fn read(&self) -> Result<History> {
        let bytes = match std::fs::read(&self.0) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(History::default()),
            Err(error) => return Err(error).with_context(|| format!("read {}", self.0.display())),
        };
        serde_json::from_slice(&bytes).with_context(|| {
            let path = self.0.display();
            format!("{path} is damaged: repair it, or delete it to forget the earlier passes")
        })
    }

    pub(super) fn add(&self, outcome: &Outcome) -> Result<()> {
        let lock = File::create(self.0.with_extension("lock"))?;
        lock.lock()?;
        let mut known = self.read()?;
        known.add(outcome.clone());

        let new = self.0.with_extension("new");
        std::fs::write(&new, serde_json::to_vec_pretty(&known)?)
            .with_context(|| format!("write {}", new.display()))?;
        std::fs::rename(&new, &self.0).with_context(|| format!("write {}", self.0.display()))
    }
}

/// The commit and, if the tree differs from it, a hash of the difference and of untracked files.
pub fn tree_id(root: &Path) -> Result<String> {
    let git =
        |arguments: &[&str]| command::stdout(Command::new("git").args(arguments).current_dir(root));
    let head = git(&["rev-parse", "HEAD"])?.trim().to_owned();

    let mut difference = git(&["diff", "--no-ext-diff", "--binary", "HEAD"])?;
    let untracked = git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    for name in untracked.split_terminator('\0') {
        // The top folder has no sources, but people write the logs of their runs there.
        if name.contains('/') && root.join(name).is_file() {
            difference += name;
            difference += &git(&["hash-object", "--", name])?;
        }
    }

    if difference.is_empty() {
        return Ok(head);
    }
    Ok(format!(
        "{head}+{}",
        hex::encode(sha2::Sha256::digest(&difference))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_of_the_sources_gives_another_id_and_a_growing_log_does_not() {
        let clone = tempfile::tempdir().unwrap();
        let id_after = |script: &str| {
            let mut shell = Command::new("sh");
            shell
                .env_clear()
                .env("PATH", std::env::var("PATH").unwrap());
            command::stdout(shell.args(["-ec", script]).current_dir(&clone)).unwrap();
            tree_id(clone.path()).unwrap()
        };

        let mut ids = [
            "git init; git config diff.external true; mkdir src; touch src/old; git add src
             git -c user.name=test -c user.email=test@example.com commit -m first",
            "echo edit >src/old",
            "touch src/new run.log",
            "echo edit >src/new",
        ]
        .map(id_after)
        .to_vec();
        ids.dedup();
        assert_eq!(ids.len(), 4, "{ids:?}");
        assert_eq!(id_after("echo line >run.log"), ids[3]);
    }
}
