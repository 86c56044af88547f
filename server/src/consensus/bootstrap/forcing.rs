//! Lets `--force-new-cluster` act once, however long it stays in a member's settings.
//!
//!     flag   record   this start
//!     set    none     forces, and then writes the record
//!     set    exists   ignores the flag
//!     unset  any      removes the record
//!
//! Releases before 0.5.0 wrote no record, so on their data a flag may be left over. It acts there
//! only after a start without it, which leaves a second file.
//!
//! Promises: the record is durable before the member serves a client or a peer. After a crash
//! before that, the next start forces again, and no member can have been added in between.
//!
//! Not here: the forcing itself (`bootstrap/mod.rs`, `raft/open.rs`).
//!
//! etcd forces at every start, and so drops the members that were added since, with their writes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use ballast_storage::wal::Wal;
use ballast_storage::{StorageError, dirs};

use crate::config::Config;
use crate::config::data_dir::DataDir;
use crate::consensus::raft::origin;

/// The way through a second loss of the quorum.
pub(crate) const TO_FORCE_AGAIN: &str = "to force a new cluster again, start this member once without \
    --force-new-cluster, stop it although it is not ready, and start it with the flag";

/// What `--force-new-cluster` does at this start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Forcing {
    NotAsked,
    Due,
    /// The flag is left over from an earlier start.
    Ignored,
}

impl Forcing {
    /// Takes a flag that has already acted, or may have, out of `config`.
    pub(crate) fn decide(config: &mut Config, locked: &DataDir) -> Result<Self, StorageError> {
        let path = record_path(&config.data_dir);
        match (config.force_new_cluster, exists(&path)?) {
            (false, false) => Ok(Self::NotAsked),
            (false, true) => {
                fs::remove_file(&path).map_err(|error| StorageError::io("remove", &path, error))?;
                dirs::sync(&path.with_file_name(""))?;
                Ok(Self::NotAsked)
            }
            (true, true) => {
                config.force_new_cluster = false;
                tracing::warn!(
                    advice = TO_FORCE_AGAIN,
                    "ignoring --force-new-cluster, which was already set at the previous start; remove it from the settings"
                );
                Ok(Self::Ignored)
            }
            (true, false) if may_have_acted(&config.data_dir, locked)? => {
                record(config)?;
                config.force_new_cluster = false;
                tracing::warn!(
                    advice = TO_FORCE_AGAIN,
                    "ignoring --force-new-cluster, which may be left over from a release before 0.5.0; remove it from the settings"
                );
                Ok(Self::Ignored)
            }
            (true, false) => {
                // An empty member has nothing to force. If it crashed with its new member list and
                // no record, its next start would drop the other founders.
                if !locked.db.exists() {
                    record(config)?;
                }
                Ok(Self::Due)
            }
        }
    }
}

/// Lets the next start ignore a flag that may be left over. A tool must call this before it gives
/// the database an origin, which would hide that no later release has started on it.
pub(crate) fn record_if_left_over(data_dir: &Path, locked: &DataDir) -> Result<(), StorageError> {
    if may_have_acted(data_dir, locked)? {
        create(&record_path(data_dir))?;
    }
    Ok(())
}

/// Whether the member's last start may have had the flag without recording that.
fn may_have_acted(data_dir: &Path, locked: &DataDir) -> Result<bool, StorageError> {
    // A forced start would have removed the mark of a rollback.
    let has_run = Wal::exists(&locked.wal)? && !exists(&locked.rolled_back())?;
    Ok(has_run && !keeps_records(data_dir)?)
}

/// Whether a release that records the flag has started on this data.
fn keeps_records(data_dir: &Path) -> Result<bool, StorageError> {
    let origin = data_dir.join("member/db").join(origin::FILE);
    Ok(exists(&origin)? || exists(&unforced_path(data_dir))?)
}

/// Records that the flag has acted, or else that a missing record can be trusted from now on.
pub(crate) fn record(config: &Config) -> Result<(), StorageError> {
    if config.force_new_cluster {
        create(&record_path(&config.data_dir))
    } else if keeps_records(&config.data_dir)? {
        Ok(())
    } else {
        create(&unforced_path(&config.data_dir))
    }
}

/// Whether a start with the flag would ignore it.
pub(crate) fn has_acted(data_dir: &Path) -> bool {
    record_path(data_dir).exists()
}

fn exists(path: &Path) -> Result<bool, StorageError> {
    path.try_exists()
        .map_err(|error| StorageError::io("find", path, error))
}

/// The file is empty, so it cannot be torn.
fn create(path: &Path) -> Result<(), StorageError> {
    File::create(path).map_err(|error| StorageError::io("create", path, error))?;
    dirs::sync(path)?;
    dirs::sync(&path.with_file_name(""))
}

fn record_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/forced")
}

fn unforced_path(data_dir: &Path) -> PathBuf {
    data_dir.join("member/unforced")
}
