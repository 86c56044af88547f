//! `ballast snapshot`: saves, inspects and restores snapshot files in etcd's format.
//!
//! Promises: flags, output and errors are those of etcdctl and etcdutl. A truncated or modified
//! file is refused before anything is written. A saved file or a restored directory gets its final
//! name only when it is complete and synced.
//!
//! Not here: the file format (`ballast_storage::bolt`), and building a database from it
//! (`ballast_storage::mvcc::restore`).
//!
//! etcd: client/v3/snapshot, etcdutl/etcdutl/snapshot_command.go, etcdutl/snapshot/v3_snapshot.go.

mod inspect;
mod packed;
mod restore;
mod restore_prefix;
mod save;
mod save_prefix;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use ballast_storage::Revision;
use ballast_storage::StorageError;
use ballast_storage::bolt::etcd::{self, MetaEntry};
use ballast_storage::bolt::{self, BoltFile, Trailer};
use ballast_storage::check::Problems;
use clap::{Parser, Subcommand};

use super::client::ClientError;
use crate::logging;
pub(super) use inspect::human_bytes;
use inspect::{StatusArgs, Verify, run_status, run_verify};
use packed::refuse_packed;
use restore::{Restore, run_restore};
use restore_prefix::{RestorePrefix, run_restore_prefix};
pub(super) use save::download;
use save::{Save, run_save};

/// etcdutl's exit status for invalid arguments (cobrautl.ExitBadArgs).
const EXIT_BAD_ARGS: u8 = 128;

#[derive(Debug, Parser)]
#[command(
    name = "ballast snapshot",
    about = "Saves, inspects and restores snapshots in etcd's format"
)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Saves a snapshot of a running member to a file.
    Save(Save),
    /// Checks a file and prints its hash, revision, total keys, size and version.
    Status(StatusArgs),
    /// Verifies a file's hash, its pages, and the consistency of its records.
    Verify(Verify),
    /// Creates a member's data directory from a file.
    Restore(Restore),
    /// Writes the keys of one prefix from a file into a running store.
    RestorePrefix(RestorePrefix),
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The arguments are invalid or contradict each other.
    #[error("{0}")]
    BadArgs(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("snapshot must be requested to one selected node, not multiple [{0}]")]
    SeveralEndpoints(String),
    #[error("sha256 checksum not found [bytes: {0}]")]
    NoChecksum(u64),
    #[error("snapshot missing hash but --skip-hash-check=false")]
    MissingHash,
    #[error("expected sha256 {expected}, got {got}")]
    WrongHash { expected: String, got: String },
    #[error("snapshot file integrity check failed. 1 errors found.\n{0}")]
    Damaged(StorageError),
    #[error("{} problems found:\n{}", .0.len(), .0.messages.join("\n"))]
    Problems(Problems),
    #[error("{} is packed with {}: unpack it first", .0.display(), .1)]
    Packed(PathBuf, &'static str),
    #[error("wal-dir {0:?} exists")]
    WalDirExists(PathBuf),
}

pub(super) fn run(args: &[String]) -> ExitCode {
    let args = match super::parse::<Args>("ballast snapshot", args, EXIT_BAD_ARGS) {
        Ok(args) => args,
        Err(code) => return code,
    };
    logging::start_default();
    let done = match args.command {
        Command::Save(args) => run_save(&args),
        Command::Status(args) => run_status(&args).map_err(Into::into),
        Command::Verify(args) => run_verify(&args).map_err(Into::into),
        Command::Restore(args) => run_restore(&args),
        Command::RestorePrefix(args) => run_restore_prefix(&args),
    };
    match done {
        Ok(text) => {
            super::print(&text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            super::print_error(&format!("Error: {}", super::with_causes(&error)));
            match (error.downcast_ref(), error.downcast_ref()) {
                (Some(Failure::BadArgs(_)), _) | (_, Some(ClientError::BadArgs(_))) => {
                    ExitCode::from(EXIT_BAD_ARGS)
                }
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Opens a file that is a snapshot and has the right hash.
pub(super) fn open_verified(path: &Path) -> anyhow::Result<BoltFile> {
    refuse_packed(path)?;
    let file = open_complete(path)?;
    match check_hash(path, false) {
        Err(Failure::MissingHash) => bail!(
            "{} has no hash: it is truncated, or is etcd's database without its log",
            path.display()
        ),
        checked => checked.with_context(|| format!("{} is damaged", path.display()))?,
    }
    Ok(file)
}

/// Opens a file that has all of its pages, with or without a hash.
fn open_complete(path: &Path) -> anyhow::Result<BoltFile> {
    let not_a_snapshot = || format!("{} is not a complete snapshot", path.display());
    let file = BoltFile::open(path).with_context(not_a_snapshot)?;
    file.bucket(etcd::KEY.as_bytes())?
        .with_context(not_a_snapshot)?;
    Ok(file)
}

/// The revision at which a store starts from this file: that of its last record or compaction.
pub(super) fn revision_of(file: &BoltFile) -> anyhow::Result<i64> {
    let mut revision = compact_revision_of(file)?.max(1);
    for entry in file.scan(etcd::KEY)? {
        if let Some((at, _)) = Revision::from_bytes(&entry?.0) {
            revision = revision.max(at.main);
        }
    }
    Ok(revision)
}

/// The revision of the last compaction, finished or not; 0 for none.
pub(super) fn compact_revision_of(file: &BoltFile) -> anyhow::Result<i64> {
    let mut revision = 0;
    for (key, value) in file.entries(etcd::META)? {
        if let MetaEntry::ScheduledCompact(at) | MetaEntry::FinishedCompact(at) =
            etcd::meta_entry(&key, &value).map_err(anyhow::Error::msg)?
        {
            revision = revision.max(at);
        }
    }
    Ok(revision)
}

/// Verifies the SHA-256 hash at the end of the file.
fn check_hash(file: &Path, skip: bool) -> Result<(), Failure> {
    if skip {
        return Ok(());
    }
    match bolt::verify_trailer(file)? {
        Trailer::Good => Ok(()),
        Trailer::Missing => Err(Failure::MissingHash),
        Trailer::Bad { expected, got } => Err(Failure::WrongHash {
            expected: hex::encode(expected),
            got: hex::encode(got),
        }),
    }
}
