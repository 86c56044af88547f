//! `ballast defrag`: defragments a stopped member's database, optionally into another engine.
//!
//! Promises: a directory that is in use or has no database is refused. A crash leaves the old
//! database or the new one.
//!
//! Not here: the rewrite itself (`ballast_storage`), and online defragmentation (`defrag.rs` at the
//! crate's root).
//!
//! etcd: etcdutl/etcdutl/defrag_command.go.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use ballast_storage::StorageError;
use ballast_storage::backend::Kind;
use ballast_storage::backend::current;
use ballast_storage::mvcc::{DefragReport, Pace, Store, StoreOptions};
use clap::Parser;

use crate::data_dir::{DataDir, DataDirError};
use crate::logging;

/// The storage engine's cache. The value cache is disabled.
const ENGINE_CACHE_BYTES: u64 = 64 << 20;

#[derive(Debug, Parser)]
#[command(
    name = "ballast defrag",
    about = "Defragments the database of a stopped member",
    long_about = "Defragments the database of a stopped member, which returns unused space to the disk.\n\n\
        It needs disk space for a copy. A crash leaves the old database or the new one.\n\
        A running member defragments without a pause: see etcdctl defrag and --auto-defrag."
)]
struct Args {
    /// The data directory, which must not be in use.
    #[arg(long)]
    data_dir: PathBuf,
    /// The engine of the new database: redb or sled. Defaults to the current engine.
    #[arg(long, value_parser = super::storage_engine)]
    storage_engine: Option<Kind>,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("no database found")]
    NoDatabase,
}

pub(super) fn run(args: &[String]) -> ExitCode {
    let args = match super::parse::<Args>("ballast defrag", args, super::EXIT_USAGE) {
        Ok(args) => args,
        Err(code) => return code,
    };
    logging::start_default();
    let dir = args.data_dir.display();
    match defragment(&args.data_dir, args.storage_engine) {
        Ok(report) => {
            super::print(&format!(
                "defragmented {dir}: {} bytes before ({}), {} after ({})\n",
                report.before.allocated, report.from, report.after.allocated, report.to
            ));
            ExitCode::SUCCESS
        }
        Err(error) => {
            super::print_error(&format!("Error: Failed to defragment {dir} ({error})"));
            ExitCode::FAILURE
        }
    }
}

fn defragment(dir: &Path, engine: Option<Kind>) -> Result<DefragReport, Failure> {
    if !dir.join("member/db/CURRENT").exists() {
        return Err(Failure::NoDatabase);
    }
    let data_dir = DataDir::open(dir, None)?;
    let engine = engine.unwrap_or(current::find(&data_dir.db)?.0);
    let store = Store::open(StoreOptions {
        dir: data_dir.db.clone(),
        engine,
        value_cache_bytes: 0,
        engine_cache_bytes: ENGINE_CACHE_BYTES,
        compaction_batch_limit: 1_000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::ZERO,
        batch_limit: 1,
    })?;
    let report = store.defragment(Pace::Urgent)?;
    store.close()?;
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_a_database_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let error = defragment(dir.path(), None).unwrap_err();
        assert_eq!(error.to_string(), "no database found");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
