//! Keeps this machine's history of the suites in the cache. Concurrent runs share the file.

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::history::{History, Outcome};
use super::list::Suite;
use super::results::{Ended, Results, narrowing_variable};
use super::sources::tree_id;
use crate::host::paths;
use crate::progress::say;

pub(super) struct HistoryFile {
    path: PathBuf,
    /// Identifies the sources of this run.
    tree: String,
}

impl HistoryFile {
    pub(super) fn open() -> Result<Self> {
        Ok(Self {
            path: paths::cache()?.join("suites.json"),
            tree: tree_id(&paths::repository())?,
        })
    }

    fn read(&self) -> Result<History> {
        let path = self.path.display();
        let bytes = match std::fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(History::default()),
            Err(error) => return Err(error).with_context(|| format!("read {path}")),
        };
        serde_json::from_slice(&bytes).with_context(|| {
            format!("{path} is damaged: repair it, or delete it to forget the earlier passes")
        })
    }
}

impl Results for HistoryFile {
    fn due(&self, suites: &[Suite]) -> Result<Vec<Suite>> {
        Ok(self.read()?.due(suites, &self.tree))
    }

    fn expected_time(&self, suite: &Suite) -> Result<Duration> {
        Ok(self.read()?.expected_time(suite))
    }

    fn seed(&self, _: &Suite) -> Result<Option<u64>> {
        Ok(None)
    }

    fn add(&self, ended: &Ended) -> Result<()> {
        if let Some(variable) = narrowing_variable(std::env::vars_os()) {
            let name = ended.suite.name;
            say(&format!(
                "With {variable}, this run does not count as a whole run of {name}."
            ));
            return Ok(());
        }

        let lock = File::create(self.path.with_extension("lock"))?;
        lock.lock()?;
        let mut history = self.read()?;
        history.add(Outcome {
            suite: ended.suite.name.to_owned(),
            passed: ended.passed,
            secs: ended.took.as_secs(),
            tree: self.tree.clone(),
        });

        let new = self.path.with_extension("new");
        std::fs::write(&new, serde_json::to_vec_pretty(&history)?)
            .and_then(|()| std::fs::rename(&new, &self.path))
            .with_context(|| format!("write {}", self.path.display()))
    }

    fn report(&self, suites: &[Suite]) -> Result<String> {
        Ok(self.read()?.report(suites, &self.tree))
    }
}
