//! Keeps what the administrator of one run did and read, and the logs of that run's processes.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Result;
use ballast_e2e::wait;
use tempfile::TempDir;

pub(super) struct Diary {
    began: Instant,
    text: RefCell<String>,
    logs: TempDir,
    log_count: Cell<usize>,
}

impl Diary {
    pub(super) fn new(seed: u64) -> Result<Self> {
        Ok(Self {
            began: wait::now(),
            text: RefCell::default(),
            logs: TempDir::with_prefix(format!("ballast-move-{seed}-logs-"))?,
            log_count: Cell::new(0),
        })
    }

    pub(super) fn note(&self, what: &str) {
        let secs = self.began.elapsed().as_secs_f64();
        let indented = what.trim_end().replace('\n', "\n         ");
        let mut text = self.text.borrow_mut();
        text.push_str(&format!("{secs:6.2} s {indented}\n"));
    }

    /// A path for the log of one more process. The files sort in the order of the starts.
    pub(super) fn new_log(&self, name: &str) -> PathBuf {
        let number = self.log_count.replace(self.log_count.get() + 1);
        self.logs.path().join(format!("{number:02}-{name}.log"))
    }

    pub(super) fn text(&self) -> String {
        self.text.borrow().clone()
    }

    pub(super) fn keep_logs(self) -> PathBuf {
        self.logs.keep()
    }
}
