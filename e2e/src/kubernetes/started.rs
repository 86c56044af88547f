//! Notes the clusters that a child process starts, so that its parent can remove them.
//!
//! A cluster's processes are outside the child's process group, and so outlive its kill.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;

use anyhow::{Context as _, Result};
use tempfile::NamedTempFile;

/// Names a file, to which each cluster adds a line with its name.
const VARIABLE: &str = "BALLAST_STARTED_CLUSTERS";

pub struct StartedClusters(NamedTempFile);

impl StartedClusters {
    /// Has the command, and every program that it starts, note their clusters.
    pub fn of(command: &mut Command) -> Result<Self> {
        let list = NamedTempFile::new()?;
        command.env(VARIABLE, list.path());
        Ok(Self(list))
    }

    pub fn names(&self) -> Result<BTreeSet<String>> {
        let list = fs::read_to_string(self.0.path())?;
        Ok(list.lines().map(str::to_owned).collect())
    }
}

/// Call this before the cluster has anything that would need to be removed.
pub(super) fn note(cluster: &str) -> Result<()> {
    let Some(path) = std::env::var_os(VARIABLE) else {
        return Ok(());
    };
    let line = format!("{cluster}\n");
    File::options()
        .append(true)
        .open(&path)
        .and_then(|mut list| list.write_all(line.as_bytes()))
        .with_context(|| format!("write {}", path.display()))
}
