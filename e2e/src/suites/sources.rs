//! Identifies the sources of a clone, and tells them from its prose.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use sha2::Digest as _;

use crate::host::command;

fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    command::stdout(Command::new("git").args(arguments).current_dir(root))
}

/// Runs a command that lists files, and has `-z` among its arguments.
fn listed_files(root: &Path, arguments: &[&str]) -> Result<Vec<String>> {
    let names = git(root, arguments)?;
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

pub(super) fn head(root: &Path) -> Result<String> {
    Ok(git(root, &["rev-parse", "HEAD"])?.trim().to_owned())
}

/// Whether a change of this file can change a program or a test. Pages and results cannot.
pub(super) fn is_source(file: &str) -> bool {
    let is_page = Path::new(file).extension() == Some("md".as_ref());
    !is_page && !file.starts_with("docs/benchmarks/") && file != "e2e/record.jsonl"
}

/// The tracked files whose changes are not committed.
pub(super) fn uncommitted_files(root: &Path) -> Result<Vec<String>> {
    listed_files(root, &["diff", "--name-only", "-z", "HEAD", "--"])
}

/// A hash of the sources as they are on disk. Commits, pages and results do not change it.
pub fn sources_id(root: &Path) -> Result<String> {
    let mut files = untracked_files(root)?;
    files.extend(listed_files(root, &["ls-files", "-z"])?);
    files.retain(|file| is_source(file) && root.join(file).is_file());
    files.sort();

    let mut hash = sha2::Sha256::new();
    for file in files {
        hash.update(&file);
        hash.update(sha2::Sha256::digest(std::fs::read(root.join(file))?));
    }
    Ok(hex::encode(hash.finalize()))
}

/// A short hash of the wanted files of a commit. A rebase alone does not change it.
pub(super) fn hash_of_files(
    root: &Path,
    commit: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<String> {
    let mut hash = sha2::Sha256::new();
    for entry in listed_files(root, &["ls-tree", "-r", "-z", commit])? {
        // The file's mode and the hash of its content stand before the tab.
        if entry
            .split_once('\t')
            .is_some_and(|(_, file)| is_wanted(file))
        {
            hash.update(&entry);
        }
    }
    Ok(hex::encode(&hash.finalize()[..6]))
}

/// The top folder is left out. It gets no new sources, but people write their logs there.
fn untracked_files(root: &Path) -> Result<Vec<String>> {
    let mut files = listed_files(root, &["ls-files", "--others", "--exclude-standard", "-z"])?;
    files.retain(|name| name.contains('/') && root.join(name).is_file());
    Ok(files)
}

pub(super) fn is_in_history(root: &Path, commit: &str) -> bool {
    git(root, &["merge-base", "--is-ancestor", commit, "HEAD"]).is_ok()
}

/// The files that differ between two commits. A renamed file is listed under both names.
pub(super) fn changed_files(root: &Path, from: &str, to: &str) -> Result<Vec<String>> {
    let diff = ["diff", "--name-only", "--no-renames", "-z", from, to, "--"];
    listed_files(root, &diff)
}

/// The commit and, if the tree differs from it, a hash of the difference and of untracked files.
pub fn tree_id(root: &Path) -> Result<String> {
    let head = head(root)?;
    let mut difference = git(root, &["diff", "--no-ext-diff", "--binary", "HEAD"])?;
    for name in untracked_files(root)? {
        difference += &name;
        difference += &git(root, &["hash-object", "--", &name])?;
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

    const FIRST_COMMIT: &str = "git init; git config diff.external true; mkdir src; touch src/old
         git config user.name test; git config user.email test@example.com
         git add src; git commit -m first";

    fn run_in(clone: &Path, script: &str) {
        let mut shell = Command::new("sh");
        shell
            .env_clear()
            .env("PATH", std::env::var("PATH").unwrap());
        command::stdout(shell.args(["-ec", script]).current_dir(clone)).unwrap();
    }

    #[test]
    fn every_change_of_the_sources_gives_another_id_and_a_growing_log_does_not() {
        for id in [tree_id, sources_id] {
            let clone = tempfile::tempdir().unwrap();
            let id_after = |script: &str| {
                run_in(clone.path(), script);
                id(clone.path()).unwrap()
            };

            let mut ids = [
                FIRST_COMMIT,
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

    #[test]
    fn a_commit_of_pages_and_results_keeps_the_id_of_the_sources() {
        let clone = tempfile::tempdir().unwrap();
        run_in(clone.path(), FIRST_COMMIT);
        let before = sources_id(clone.path()).unwrap();

        run_in(
            clone.path(),
            "mkdir -p docs/benchmarks e2e; touch README.md docs/benchmarks/1.json e2e/record.jsonl
             git add -A; git commit -m second",
        );
        assert_eq!(sources_id(clone.path()).unwrap(), before);
    }
}
