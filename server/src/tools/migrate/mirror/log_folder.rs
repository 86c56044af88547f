//! Puts the log of the way back into the folder that etcd's `--wal-dir` names.
//!
//! The copy's log has the writes since its base. An etcd that looked for its log elsewhere would
//! start without them, and say nothing.
//!
//! Promises: until the move is decided, `member/wal` stays the copy's log, and the folder holds a
//! copy of it that a note identifies. Afterwards `member/wal` is a link to the folder, so that etcd
//! finds the same log with the flag and without it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context as _, Result};
use ballast_storage::dirs;

use super::Report;
use crate::tools::migrate::etcd_wal::FIRST_SEGMENT;
use crate::tools::offline::staging;

/// Whether the log in `wal_dir` is that of an undecided cut-over to this copy.
pub(super) fn is_of(wal_dir: &Path, report: &Report) -> bool {
    wal_dir.join(note_of(report)).exists()
}

/// Copies the log of the way back in `data_dir` into `wal_dir`, over that of an earlier attempt.
pub(super) fn fill(wal_dir: &Path, data_dir: &Path, report: &Report) -> Result<()> {
    // The note comes first, so that whatever a kill leaves here is known to be this copy's.
    let note = wal_dir.join(note_of(report));
    fs::write(&note, "").with_context(|| format!("write {}", note.display()))?;
    dirs::sync(wal_dir)?;

    let segment = wal_dir.join(FIRST_SEGMENT);
    let part = staging::part_of(&segment);
    staging::remove(&part)?;
    staging::copy(&data_dir.join("member/wal").join(FIRST_SEGMENT), &part)?;
    dirs::sync(&part)?;
    staging::rename(&part, &segment)
}

/// Makes the folder's log the only one, once the move is decided. It can be repeated.
pub(super) fn settle(wal_dir: &Path, data_dir: &Path, report: &Report) -> Result<()> {
    if !is_of(wal_dir, report) {
        return Ok(());
    }

    let own_log = data_dir.join("member/wal");
    if !own_log.is_symlink() {
        staging::remove(&own_log)?;
        symlink(wal_dir, &own_log).with_context(|| format!("link {}", own_log.display()))?;
        dirs::sync(&data_dir.join("member"))?;
    }
    staging::remove(&wal_dir.join(note_of(report)))
}

fn note_of(report: &Report) -> String {
    format!("way-back-{:08x}", report.mirror_id)
}
