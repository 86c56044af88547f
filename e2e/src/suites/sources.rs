//! Identifies the sources of a clone, and tells them from its prose.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use sha2::Digest as _;

use crate::host::command;

fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    command::stdout(Command::new("git").args(arguments).current_dir(root))
}

pub(super) fn head(root: &Path) -> Result<String> {
    Ok(git(root, &["rev-parse", "HEAD"])?.trim().to_owned())
}

/// Whether a change of this file can change a program or a test. Pages and results cannot.
pub(super) fn is_source(file: &str) -> bool {
    let is_page = Path::new(file).extension() == Some("md".as_ref());
    !is_page && !file.starts_with("docs/benchmarks/")
}

/// The files that differ between two commits. A renamed file is listed under both names.
pub(super) fn changed_files(root: &Path, from: &str, to: &str) -> Result<Vec<String>> {
    let diff = ["diff", "--name-only", "--no-renames", "-z", from, to, "--"];
    let names = git(root, &diff)
        .context("this clone may lack the commit; if it is shallow, run `git fetch --unshallow`")?;
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

/// The commit and, if the tree differs from it, a hash of the difference and of untracked files.
pub fn tree_id(root: &Path) -> Result<String> {
    let head = head(root)?;
    let mut difference = git(root, &["diff", "--no-ext-diff", "--binary", "HEAD"])?;
    let untracked = git(root, &["ls-files", "--others", "--exclude-standard", "-z"])?;
    for name in untracked.split_terminator('\0') {
        // The top folder has no sources, but people write the logs of their runs there.
        if name.contains('/') && root.join(name).is_file() {
            difference += name;
            difference += &git(root, &["hash-object", "--", name])?;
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
