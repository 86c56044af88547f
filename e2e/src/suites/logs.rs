//! Keeps the output of one run of a suite in a file, and shows it.
//!
//! Promises: each run has a file of its own, which only a pass removes. So the log of a failure
//! outlasts later runs, and that of a run which was killed ends where the run did.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use k8s_openapi::jiff::Timestamp;

pub(super) struct SuiteLog {
    pub path: PathBuf,
    /// Stands at the end of what has been shown.
    reader: File,
}

impl SuiteLog {
    pub(super) fn create(folder: &Path, suite: &str) -> Result<Self> {
        let time = Timestamp::now().strftime("%Y%m%d-%H%M%S%.3f");
        let path = folder.join(format!("{suite}-{time}.log"));
        let reader = fs::create_dir_all(folder)
            .and_then(|()| File::create_new(&path))
            .with_context(|| format!("create {}", path.display()))?;
        Ok(Self { path, reader })
    }

    pub(super) fn writer(&self) -> io::Result<File> {
        File::options().append(true).open(&self.path)
    }

    /// Prints what has been written since the last call, with no other suite's lines between.
    pub(super) fn show_more(&self) {
        // A closed standard output is no reason to fail.
        let _ = io::copy(&mut &self.reader, &mut io::stdout().lock());
    }
}
