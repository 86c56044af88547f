//! Limits a program's memory with a cgroup, as Kubernetes and systemd do. It needs root.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use tempfile::TempDir;

const CGROUPS: &str = "/sys/fs/cgroup";

/// Drop it after its programs have ended.
#[derive(Debug)]
pub struct MemoryLimit {
    cgroup: TempDir,
}

impl MemoryLimit {
    pub fn create(bytes: u64) -> Result<Self> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, file) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("{CGROUPS}/memory{path}"), "memory.limit_in_bytes"),
            // In v2, a cgroup that has processes cannot limit its children, unless it is the root.
            None => (CGROUPS.to_owned(), "memory.max"),
        };

        let cgroup = TempDir::with_prefix_in("ballast-", parent).context("create a cgroup")?;
        let limit = Self { cgroup };
        fs::write(limit.cgroup.path().join(file), bytes.to_string()).context(file)?;
        Ok(limit)
    }

    /// A process comes under the limit by writing its ID to this file.
    pub fn processes(&self) -> PathBuf {
        self.file("cgroup.procs")
    }

    /// One of the cgroup's files, most of which differ between v1 and v2.
    pub fn file(&self, name: &str) -> PathBuf {
        self.cgroup.path().join(name)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        // The files of a cgroup cannot be removed one by one.
        let _ = fs::remove_dir(self.cgroup.path());
    }
}
