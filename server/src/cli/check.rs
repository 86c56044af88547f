//! `ballast check DIR`: verifies a stopped member's WAL and database without changing them.
//!
//! Promises: nothing is opened for writing, and each problem is printed with its location. A
//! directory in use is refused, because its files would change while they are read.
//!
//! Not here: the checks themselves (`ballast_storage::check`, `ballast_storage::wal::inspect`).

use std::fmt::Write as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ballast_storage::check::{self, DatabaseFacts, Problems};
use ballast_storage::wal::{self, LogFacts, foreign};
use clap::Parser;
use rustix::fs::{FlockOperation, flock};

use crate::data_dir::{DataDirError, RESTORING};
use crate::raft::entry::refuse_newer_log;

#[derive(Debug, Parser)]
#[command(
    name = "ballast check",
    about = "Verifies the data of a stopped member without changing it",
    long_about = "Verifies the data of a stopped member without changing it.\n\n\
        It checks every record and checksum of the log and the database, the consistency of\n\
        revisions, versions, leases and counters, and that the log matches the database.\n\
        Each problem is printed with its location. Exit code: 0 no problems, 1 otherwise."
)]
struct Args {
    /// The data directory, which must not be in use.
    dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    #[arg(long)]
    wal_dir: Option<PathBuf>,
}

pub(super) fn run(args: &[String]) -> ExitCode {
    let args = match super::parse::<Args>("ballast check", args, super::EXIT_USAGE) {
        Ok(args) => args,
        Err(code) => return code,
    };
    let dir = args.dir.display();
    let mut problems = Problems::default();
    let facts = match inspect(&args.dir, args.wal_dir.as_deref(), &mut problems) {
        Ok(facts) => facts,
        Err(error) => {
            super::print_error(&format!("Error: cannot check {dir}: {error}"));
            return ExitCode::FAILURE;
        }
    };
    super::print(&summary(&facts));
    for problem in &problems.messages {
        super::print(&format!("problem: {problem}\n"));
    }
    if problems.is_empty() {
        super::print(&format!("no problems found in {dir}\n"));
        return ExitCode::SUCCESS;
    }
    super::print(&format!("{} problems found in {dir}\n", problems.len()));
    ExitCode::FAILURE
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    database: Option<DatabaseFacts>,
    pub(super) log: Option<LogFacts>,
}

pub(super) fn inspect(
    dir: &Path,
    wal_dir: Option<&Path>,
    problems: &mut Problems,
) -> Result<Facts, DataDirError> {
    foreign::check_data_dir(dir)?;
    let member = dir.join("member");
    if !member.is_dir() {
        return Err(if dir.join(RESTORING).exists() {
            DataDirError::InterruptedRestore {
                path: dir.to_owned(),
            }
        } else {
            DataDirError::Io {
                op: "open",
                path: member,
                source: std::io::ErrorKind::NotFound.into(),
            }
        });
    }
    let _lock = lock(dir, &member)?;
    let mut facts = Facts::default();
    match check::database(&member.join("db"), problems) {
        Ok(database) => facts.database = Some(database),
        Err(error) => problems.add(error.to_string()),
    }
    let wal_dir = wal_dir.map_or_else(|| member.join("wal"), Path::to_owned);
    match refuse_newer_log(&wal_dir).and_then(|()| wal::inspect(&wal_dir)) {
        Ok(log) => facts.log = log,
        Err(error) => problems.add(error.to_string()),
    }
    if let (Some(database), Some(log)) = (&facts.database, &facts.log) {
        check::log_matches_database(database, log, problems);
    }
    Ok(facts)
}

/// Takes a shared lock, which excludes a server but not other checks. A copied directory may have
/// no lock file.
pub(super) fn lock(dir: &Path, member: &Path) -> Result<Option<File>, DataDirError> {
    let path = member.join("lock");
    let file = match File::open(&path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(DataDirError::Io {
                op: "open",
                path,
                source,
            });
        }
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse {
            path: dir.to_owned(),
        }),
        Err(error) => Err(DataDirError::Io {
            op: "lock",
            path,
            source: error.into(),
        }),
    }
}

/// Describes the log and the database, in one line each.
fn summary(facts: &Facts) -> String {
    let mut text = String::new();
    if let Some(log) = &facts.log {
        let _ = write!(
            text,
            "log      {}: {} segments, entries after {} up to {}",
            log.dir.display(),
            log.segments,
            log.purged.index,
            log.last.index
        );
        if let Some((path, offset)) = &log.torn {
            let _ = write!(
                text,
                "; unacknowledged torn write at byte {offset} of {}, which the next start truncates",
                path.display()
            );
        }
        text.push('\n');
    } else {
        text.push_str("log      missing or unreadable\n");
    }
    match &facts.database {
        Some(database) => {
            let compaction = match (database.compact_revision, database.is_compacting) {
                (-1, _) => "never compacted".to_owned(),
                (revision, false) => format!("compacted at {revision}"),
                (revision, true) => {
                    format!("compacted at {revision}, which the next start completes")
                }
            };
            let _ = writeln!(
                text,
                "database {}: revision {}, {compaction}, {} records, {} keys, {} leases, applied {}",
                database.path.display(),
                database.revision,
                database.records,
                database.keys,
                database.leases,
                database.applied.index
            );
        }
        None => text.push_str("database missing or unreadable\n"),
    }
    text
}
