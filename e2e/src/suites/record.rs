//! Remembers which suites have passed on which sources, and writes the report of a run.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use sha2::Digest as _;

use crate::host::{command, paths};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub suite: String,
    pub passed: bool,
    pub secs: u64,
    /// The [`tree_id`] of the sources that the suite ran on.
    pub tree: String,
}

/// The last outcome of every suite on this machine. Concurrent runs share the file.
pub(super) struct Record(PathBuf);

impl Record {
    pub(super) fn open() -> Result<Self> {
        Ok(Self(paths::cache()?.join("suites.json")))
    }

    pub(super) fn read(&self) -> Result<Vec<Outcome>> {
        let bytes = match std::fs::read(&self.0) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error).with_context(|| format!("read {}", self.0.display())),
        };
        serde_json::from_slice(&bytes).with_context(|| format!("parse {}", self.0.display()))
    }

    pub(super) fn add(&self, outcome: &Outcome) -> Result<()> {
        let lock = File::create(self.0.with_extension("lock"))?;
        lock.lock()?;
        let mut known = self.read()?;
        known.retain(|o| o.suite != outcome.suite);
        known.push(outcome.clone());
        let new = self.0.with_extension("new");
        std::fs::write(&new, serde_json::to_vec_pretty(&known)?)
            .with_context(|| format!("write {}", new.display()))?;
        std::fs::rename(&new, &self.0).with_context(|| format!("write {}", self.0.display()))
    }
}

/// Formats the outcomes of one run, all on `tree`, as Markdown.
pub(super) fn report(tree: &str, outcomes: &[Outcome]) -> String {
    let mut text = format!("# Suites on {tree}\n\n| suite | result | seconds |\n|---|---|---|\n");
    for outcome in outcomes {
        let result = if outcome.passed { "passed" } else { "failed" };
        text += &format!("| {} | {result} | {} |\n", outcome.suite, outcome.secs);
    }
    text
}

/// The commit and, if the tree differs from it, a hash of the difference.
pub fn tree_id(root: &Path) -> Result<String> {
    let git =
        |arguments: &[&str]| command::stdout(Command::new("git").args(arguments).current_dir(root));
    let head = git(&["rev-parse", "HEAD"])?.trim().to_owned();
    let difference = git(&["diff", "HEAD"])?;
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
    fn a_report_names_the_tree_and_has_a_row_for_each_outcome() {
        let outcomes = [("cases", true), ("diff", false)].map(|(suite, passed)| Outcome {
            suite: suite.to_owned(),
            passed,
            secs: 7,
            tree: "0123abcd".to_owned(),
        });
        let text = report("0123abcd", &outcomes);
        assert!(text.starts_with("# Suites on 0123abcd\n"), "{text}");
        assert!(
            text.ends_with("| cases | passed | 7 |\n| diff | failed | 7 |\n"),
            "{text}"
        );
    }
}
