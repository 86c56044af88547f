//! `ballast snapshot save|status|verify|restore`: handles snapshot files in etcd's format.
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
mod restore;
mod save;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use ballast_storage::StorageError;
use ballast_storage::bolt::{self, Trailer};
use ballast_storage::check::Problems;
use clap::{Parser, Subcommand};

use super::client::ClientError;
use crate::logging;
pub(super) use inspect::human_bytes;
use inspect::{StatusArgs, Verify, run_status, run_verify};
use restore::{Restore, run_restore};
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
}

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    /// The arguments are invalid or contradict each other.
    #[error("{0}")]
    BadArgs(String),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{op} {path}: {source}")]
    Io {
        op: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("snapshot must be requested to one selected node, not multiple [{0}]")]
    SeveralEndpoints(String),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("sha256 checksum not found [bytes: {0}]")]
    NoChecksum(u64),
    #[error("snapshot missing hash but --skip-hash-check=false")]
    MissingHash,
    #[error("expected sha256 {expected}, got {got}")]
    WrongHash { expected: String, got: String },
    #[error("snapshot file integrity check failed. 1 errors found.\n{0}")]
    Damaged(StorageError),
    #[error("data-dir {0:?} not empty or could not be read")]
    DataDirNotEmpty(PathBuf),
    #[error("{} problems found:\n{}", .0.len(), .0.messages.join("\n"))]
    Problems(Problems),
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
        Command::Status(args) => run_status(&args),
        Command::Verify(args) => run_verify(&args),
        Command::Restore(args) => run_restore(&args),
    };
    match done {
        Ok(text) => {
            super::print(&text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            super::print_error(&format!("Error: {error}"));
            match error {
                Failure::BadArgs(_) | Failure::Client(ClientError::BadArgs(_)) => {
                    ExitCode::from(EXIT_BAD_ARGS)
                }
                _ => ExitCode::FAILURE,
            }
        }
    }
}

fn io(op: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Failure {
    let path = path.to_owned();
    move |source| Failure::Io { op, path, source }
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

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}
