//! Verifies a stopped member's WAL and database without changing them.
//!
//! Promises: nothing is opened for writing. A directory in use is refused, because its files would
//! change while they are read.
//!
//! Not here: the checks themselves (`ballast_storage::check`, `ballast_storage::wal::inspect`).

use std::fs::File;
use std::path::Path;

use ballast_storage::LogPosition;
use ballast_storage::check::{self, DatabaseFacts, Problems};
use ballast_storage::wal::{self, Identity, LogFacts, foreign};
use rustix::fs::{FlockOperation, flock};

use crate::config::data_dir::{self, DataDirError};
use crate::config::nesting;
use crate::consensus::raft::entry::refuse_newer_log;

/// Whether the log may lack the last records of which the member's other files know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogEnd {
    Complete,
    /// As in a directory that was copied file by file while its member ran.
    MayFallShort,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    pub(crate) database: Option<DatabaseFacts>,
    pub(crate) log: Option<LogFacts>,
}

impl Facts {
    /// Zero if neither the database nor the log records it.
    pub(crate) fn identity(&self) -> Identity {
        let recorded = self.database.as_ref().map(|database| database.identity);
        let recorded = recorded.filter(|identity| *identity != Identity::default());
        let logged = self.log.as_ref().map(|log| log.identity);
        recorded.or(logged).unwrap_or_default()
    }

    /// The last entry that the member holds, committed or not.
    pub(crate) fn last(&self) -> LogPosition {
        let applied = self.database.as_ref().map(|database| database.applied);
        let logged = self.log.as_ref().map(|log| log.last);
        applied.max(logged).unwrap_or_default()
    }
}

pub(crate) fn inspect(
    dir: &Path,
    wal_dir: Option<&Path>,
    log_end: LogEnd,
    problems: &mut Problems,
) -> Result<Facts, DataDirError> {
    nesting::check_before_reading(dir)?;
    foreign::check_data_dir(dir)?;
    let member = dir.join("member");
    if !member.is_dir() {
        data_dir::check(dir, None)?;
        return Err(DataDirError::NoMember {
            path: dir.to_owned(),
        });
    }
    let _lock = lock(dir, &member)?;
    let mut facts = Facts::default();
    match check::database(&member.join("db"), problems) {
        Ok(database) => facts.database = Some(database),
        Err(error) => problems.add(error.to_string()),
    }
    let wal_dir = wal_dir.map_or_else(|| member.join("wal"), Path::to_owned);
    let inspected = refuse_newer_log(&wal_dir).and_then(|()| match log_end {
        LogEnd::Complete => wal::inspect(&wal_dir),
        LogEnd::MayFallShort => wal::inspect_copy(&wal_dir),
    });
    match inspected {
        Ok(log) => facts.log = log,
        Err(error) => problems.add(error.to_string()),
    }

    if let (Some(database), Some(log)) = (&facts.database, &mut facts.log) {
        if log_end == LogEnd::MayFallShort && was_copied_later(database, log) {
            log.shortfall = Some(format!(
                "the log ends at entry {}, and the database at entry {}",
                log.last.index, database.applied.index
            ));
        } else {
            check::log_matches_database(database, log, problems);
        }
    }
    Ok(facts)
}

/// Such a database holds all that the log does, and more.
fn was_copied_later(database: &DatabaseFacts, log: &LogFacts) -> bool {
    database.identity == log.identity && database.applied.index > log.last.index
}

/// Takes a shared lock, which excludes a server but not other checks. A copied directory may have
/// no lock file.
pub(crate) fn lock(dir: &Path, member: &Path) -> Result<Option<File>, DataDirError> {
    let path = member.join("lock");
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(data_dir::io("open", &path)(error)),
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse {
            path: dir.to_owned(),
        }),
        Err(error) => Err(data_dir::io("lock", &path)(error.into())),
    }
}
