//! Reads all that a stopped member holds: its database, and its whole log.
//!
//! Promises: the member's files are only read, and no server can open them meanwhile. Damaged data
//! is refused. Entries that the member did not know to be committed are replayed too, because
//! another member may have acknowledged them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_storage::check::Problems;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::dump;

use super::check::{self, Facts, LogEnd};
use super::replay::Replay;
use super::{database, staging};
use crate::config::data_dir::{DataDirError, MIRRORING, RESTORING};
use crate::config::nesting;
use crate::consensus::raft::entry::command_of;
use crate::runtime::progress::Progress;

/// The data directory that `path` is, or whose folder `member` it is.
pub(crate) fn data_dir_at(path: &Path) -> Option<&Path> {
    if path.ends_with("member") && path.join("db").is_dir() {
        return path.parent();
    }
    let folders = ["member", MIRRORING, RESTORING];
    let is_data_dir = folders.iter().any(|name| path.join(name).is_dir());
    is_data_dir.then_some(path)
}

/// A member whose data has passed its check.
#[derive(Debug)]
pub(crate) struct Stopped {
    pub(crate) facts: Facts,
    db: PathBuf,
    _lock: Option<File>,
}

impl Stopped {
    /// `wal_dir` is the member's, if that is outside `dir`.
    pub(crate) fn open(dir: &Path, wal_dir: Option<&Path>, log_end: LogEnd) -> Result<Self> {
        nesting::check_before_reading(dir)?;
        let (member, shown) = (dir.join("member"), dir.display());
        ensure!(
            member.is_dir(),
            "{shown} holds no member; a mirror must be cut over first, and a restore must finish"
        );
        let lock = match check::lock(dir, &member) {
            Err(DataDirError::InUse { .. }) => bail!("{shown} is in use: stop ballast first"),
            locked => locked?,
        };
        let mut problems = Problems::default();
        let facts = check::inspect(dir, wal_dir, log_end, &mut problems)?;
        ensure!(
            problems.is_empty(),
            "{shown} fails its check; use another member, the archive or a snapshot:\n{}",
            problems.messages.join("\n")
        );
        ensure!(
            facts.log.is_some() || (facts.last().index == 0 && wal_dir.is_none()),
            "{} has no log: pass the member's --wal-dir as --source-wal-dir",
            wal_dir.unwrap_or(&member.join("wal")).display()
        );
        Ok(Self {
            facts,
            db: member.join("db"),
            _lock: lock,
        })
    }

    /// The path of a file in the member's folder.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.db.with_file_name(name)
    }

    /// Says what the log lacks at its end, if anything.
    pub(crate) fn shortfall_warning(&self) -> Option<String> {
        let log = self.facts.log.as_ref()?;
        Some(format!(
            "warning: the end of {} is missing: {}. That is normal in a copy of a running member, \
             and the writes up to there are restored. If this is no such copy, its disk has lost \
             writes, which another member or the archive may still hold",
            log.dir.display(),
            log.shortfall.as_ref()?
        ))
    }

    /// When the log was last written, or the database if there is no log.
    pub(crate) fn written(&self) -> Result<SystemTime> {
        let dir = self.facts.log.as_ref().map_or(&self.db, |log| &log.dir);
        let failed = || format!("list {}", dir.display());
        let mut newest = SystemTime::UNIX_EPOCH;
        for entry in fs::read_dir(dir).with_context(failed)? {
            let modified = entry.and_then(|entry| entry.metadata()?.modified());
            newest = newest.max(modified.with_context(failed)?);
        }
        Ok(newest)
    }

    /// Copies the database to the new directory `db`, and replays the log on the copy.
    pub(crate) fn replay(&self, db: &Path) -> Result<Arc<Store>> {
        staging::copy(&self.db, db)?;
        let store = database::open(db)?;
        let Some(log) = &self.facts.log else {
            return Ok(store);
        };
        let (replay, mut last) = (Replay::new(&store)?, store.applied());
        let progress = Progress::items("replaying", "log entries", None);
        dump::entries(&log.dir, &mut |entry| {
            // An entry of an earlier term was replaced by an installed snapshot.
            if entry.position > last {
                let next = last.index + 1;
                last = entry.position;
                ensure!(
                    last.index == next,
                    "{} lacks entry {next}",
                    log.dir.display()
                );
                if let Some(command) = command_of(&entry)? {
                    replay.apply(&command.0);
                }
                progress.advance(1);
            }
            Ok(())
        })?;
        match store.failure() {
            Some(failure) => Err(failure.into()),
            None => Ok(store),
        }
    }
}
