//! Records how far a cut-over has got, in a file beside the mirror's report.
//!
//! Promises: `Raised` is on disk before the alarm is requested, and `Sealed` is gone before the
//! alarm is lifted. So a command that finds `Sealed` knows of no write that the copy lacks.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::tools::offline::staging;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// The source may refuse writes.
    Raised,
    Sealed(Seal),
    /// The way back was cut over to. A copy for Ballast shows that by its new name.
    Done(Seal),
    /// For this reason. The source does not have this mirror's alarm.
    Failed(String),
}

/// A source that refuses writes, at the moment when it equalled the copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Seal {
    pub(crate) cluster_id: u64,
    pub(crate) revision: i64,
    /// The member ID in the alarm, and an index of the source's log that includes the alarm.
    pub(crate) alarm_id: u64,
    pub(crate) index: u64,
    /// The ID and the name of each member.
    pub(crate) members: Vec<(u64, String)>,
}

pub(super) struct Journal(PathBuf);

impl Journal {
    pub(super) fn new(dir: &Path) -> Self {
        Self(dir.join("cutover.json"))
    }

    pub(super) fn load(&self) -> Result<Option<Step>> {
        let failed = || format!("read {}", self.0.display());
        match fs::read(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => serde_json::from_slice(&read.with_context(failed)?).with_context(failed),
        }
    }

    /// Whether the source may have the alarm of a cut-over that is not decided.
    pub(super) fn is_blocked(&self) -> Result<bool> {
        Ok(matches!(self.load()?, Some(Step::Raised | Step::Sealed(_))))
    }

    pub(super) fn save(&self, step: &Step) -> Result<()> {
        staging::write(&self.0, &serde_json::to_string(step)?)
    }

    /// Takes a seal back, also on a full disk.
    pub(super) fn unseal(&self) -> Result<()> {
        match self.load()? {
            Some(Step::Sealed(_)) => self.save(&Step::Raised).or_else(|_| self.clear()),
            _ => Ok(()),
        }
    }

    pub(super) fn clear(&self) -> Result<()> {
        staging::remove(&self.0)
    }
}
