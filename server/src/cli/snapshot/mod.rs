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
mod prove;
mod restore;
mod restore_prefix;
mod save;

use anyhow::Result;

use super::args::BadArgs;
use crate::client::ClientError;
use inspect::{StatusArgs, Verify, run_status, run_verify};
use prove::{Prove, run_prove};
use restore::{Restore, run_restore};
use restore_prefix::{RestorePrefix, run_restore_prefix};
use save::{Save, run_save};

/// Saves, inspects and restores snapshots in etcd's format
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Saves a snapshot of a running member to a file.
    Save(Save),
    /// Checks a file and prints its hash, revision, total keys, size and version.
    Status(StatusArgs),
    /// Verifies a file's hash, its pages, and the consistency of its records.
    Verify(Verify),
    /// Restores a file in a scratch directory, checks the result, and reports the time.
    Prove(Prove),
    /// Creates a member's data directory from a file.
    Restore(Restore),
    /// Writes the keys of one prefix from a file into a running store.
    RestorePrefix(RestorePrefix),
}

pub(super) fn run(command: &Command) -> Result<String> {
    let done = match command {
        Command::Save(args) => run_save(args),
        Command::Status(args) => run_status(args),
        Command::Verify(args) => run_verify(args),
        Command::Prove(args) => run_prove(args),
        Command::Restore(args) => run_restore(args),
        Command::RestorePrefix(args) => run_restore_prefix(args),
    };
    // As in etcdctl, bad connection flags have the status of any other bad argument.
    done.map_err(|error| match error.downcast_ref() {
        Some(ClientError::BadArgs(why)) => BadArgs(why.clone()).into(),
        _ => error,
    })
}
