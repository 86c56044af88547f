//! Records how far a cut-over has got, in a file beside the mirror's report.
//!
//! Promises: `Raised` is on disk before the write block is requested, and `Sealed` is gone before
//! the block is lifted. So a command that finds `Sealed` knows that no mirror or cut-over of this
//! copy has let the source accept a write since the comparison.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::tools::offline::staging;

/// The last step that a cut-over has recorded.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// The write block is about to be requested, or has been. The source may refuse writes.
    Raised,
    /// The source refused writes, and the copy was found equal to it.
    Sealed(Seal),
    /// The move to the way back is decided. A copy for Ballast stays at `Sealed`, and shows its
    /// decision by the new name of its folder.
    Done(Seal),
    /// The cut-over has failed for this reason. The source does not have this mirror's write block.
    Failed(String),
}

/// The state of a source that refused writes, at the moment when the copy was found equal to it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Seal {
    pub(crate) cluster_id: u64,
    /// The last revision of both the source and the copy.
    pub(crate) revision: i64,
    /// The member ID in the alarm that blocks the writes.
    pub(crate) alarm_id: u64,
    /// An index of the source's log. A member that has applied this entry has applied the alarm.
    pub(crate) index: u64,
    /// The members that must stop before the copy serves.
    pub(crate) members: Vec<IdAndName>,
    /// Whether the write block needs its guard, as on etcd 3.5.
    #[serde(default)]
    pub(crate) has_guard: bool,
    /// How the source was seen to be in service again after the move was decided.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) overtaken: Option<String>,
}

/// The ID and the name of a member of the source. Released files hold the two as a JSON array.
pub(crate) type IdAndName = (u64, String);

/// The file that holds the last [`Step`]. It does not exist before a cut-over, or after an abort.
pub(super) struct Journal {
    path: PathBuf,
}

impl Journal {
    pub(super) fn new(dir: &Path) -> Self {
        let path = dir.join("cutover.json");
        Self { path }
    }

    pub(super) fn load(&self) -> Result<Option<Step>> {
        let failed = || format!("read {}", self.path.display());
        match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => serde_json::from_slice(&read.with_context(failed)?).with_context(failed),
        }
    }

    /// Whether the source may have the write block of a cut-over that is not decided.
    pub(super) fn is_blocked(&self) -> Result<bool> {
        Ok(matches!(self.load()?, Some(Step::Raised | Step::Sealed(_))))
    }

    /// Replaces the recorded step, atomically and durably.
    pub(super) fn save(&self, step: &Step) -> Result<()> {
        staging::write(&self.path, &serde_json::to_string(step)?)
    }

    /// Goes back from `Sealed` to `Raised`, and leaves any other step as it is.
    pub(super) fn unseal(&self) -> Result<()> {
        if !matches!(self.load()?, Some(Step::Sealed(_))) {
            return Ok(());
        }

        // A full disk must not keep the write block from being lifted. Removing the file takes the
        // seal back too, but it comes last, because a later command would not know of the block.
        self.save_despite_full_disk(&Step::Raised)
            .or_else(|_| self.clear())
    }

    /// Like [`Self::save`], for the steps of a withdrawal.
    pub(super) fn save_despite_full_disk(&self, step: &Step) -> Result<()> {
        self.save(step)
            .or_else(|error| self.overwrite(step).map_err(|_| error))
    }

    /// Replaces the record in place. This is not atomic, but most file systems need no space for
    /// it. Blanks fill the rest, so that a single write leaves valid JSON.
    fn overwrite(&self, step: &Step) -> Result<()> {
        let mut file = File::options().write(true).open(&self.path)?;
        let width = file.metadata()?.len() as usize;
        let record = format!("{:width$}", serde_json::to_string(step)?);

        file.write_all(record.as_bytes())?;
        Ok(file.sync_data()?)
    }

    pub(super) fn clear(&self) -> Result<()> {
        staging::remove(&self.path)
    }
}

/// Returns the seal of the cut-over that has made `data_dir` a member's, if one has.
pub(crate) fn switched_inward(data_dir: &Path) -> Result<Option<Seal>> {
    // The rename that decides the move takes the journal along into `member`.
    let member = data_dir.join("member");
    Ok(match Journal::new(&member).load()? {
        Some(Step::Sealed(seal)) => Some(seal),
        _ => None,
    })
}

/// The seal of the cut-over to the copy in `data_dir`, if that cut-over is complete.
pub(crate) fn switched_back(data_dir: &Path) -> Result<Option<Seal>> {
    Ok(match Journal::new(data_dir).load()? {
        Some(Step::Done(seal)) => Some(seal),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_journal_that_cannot_be_replaced_gives_up_its_seal_and_remembers_the_block() {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::new(dir.path());
        let seal = Seal {
            cluster_id: 1,
            revision: 2,
            alarm_id: 3,
            index: 4,
            members: vec![(5, "a".to_owned())],
            has_guard: false,
            overtaken: None,
        };
        journal.save(&Step::Sealed(seal)).unwrap();
        // As on a full disk, no new file can be written.
        fs::create_dir(staging::part_of(&journal.path)).unwrap();

        journal.unseal().unwrap();
        assert_matches!(journal.load().unwrap(), Some(Step::Raised));

        let failed = Step::Failed("a reason that is longer than the seal".repeat(5));
        journal.save_despite_full_disk(&failed).unwrap();
        assert_matches!(journal.load().unwrap(), Some(Step::Failed(_)));
    }
}
