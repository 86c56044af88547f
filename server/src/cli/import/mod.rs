//! `ballast import`: creates a data directory from etcd's, from a snapshot or kine's file.
//!
//! Promises: every key keeps its revisions. The source is only read, and is refused while its
//! server runs. What is left out is named in the output.
//!
//! Not here: a source that keeps running (`mirror.rs`).

mod etcd;
mod kine;
mod old_state;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::AlarmMember;
use ballast_storage::backend::Kind;
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::{RestoreOptions, Store, restore};
use ballast_storage::schema::Table;
use bytes::Bytes;
use prost::Message as _;

use super::target::{Staging, TargetArgs};
use super::{offline, snapshot};

/// Creates a data directory from etcd's or kine's data, with the same revisions
#[derive(Debug, clap::Parser)]
pub(super) struct Args {
    /// The data directory of a stopped etcd, a snapshot, or the SQLite file of a stopped kine.
    source: PathBuf,
    /// etcd's --wal-dir, if it had one.
    #[arg(long)]
    source_wal_dir: Option<PathBuf>,
    /// Leave out buckets and entries that this release does not know, instead of refusing them.
    #[arg(long)]
    skip_unknown: bool,
    /// The engine of the database: redb or sled.
    #[arg(long, value_parser = super::storage_engine, default_value_t)]
    storage_engine: Kind,
    #[command(flatten)]
    target: TargetArgs,
}

pub(super) fn run(args: &Args) -> Result<String> {
    let target = args.target.resolve()?;
    let source = &args.source;
    let is_dir = is_data_dir(source, args.source_wal_dir.as_deref())?;
    let mut import = Import {
        staging: Staging::temporary(&target.data_dir)?,
        options: RestoreOptions {
            engine: args.storage_engine,
            skip_unknown: args.skip_unknown,
            ..RestoreOptions::default()
        },
        notes: Vec::new(),
    };
    let store = if is_dir {
        etcd::load(source, args.source_wal_dir.as_deref(), &mut import)?
    } else if kine::is_sqlite(source) {
        kine::load(source, &mut import).with_context(|| source.display().to_string())?
    } else {
        import.load(&snapshot::open_verified(source)?)?
    };
    for (alarm, _) in store.table(Table::Alarm)? {
        let alarm = AlarmMember::decode(alarm)?;
        let (kind, member) = (alarm.alarm().as_str_name(), alarm.member_id);
        import.notes.push(format!(
            "warning: dropped the alarm {kind} of member {member:x}"
        ));
    }
    let summary = offline::assign(&store, offline::current_hash(&store)?, &target)?;
    import.staging.publish()?;
    import.notes.push(format!("imported {summary}\n"));
    Ok(import.notes.join("\n"))
}

/// Whether a source is a directory rather than a file.
pub(super) fn is_data_dir(source: &Path, wal_dir: Option<&Path>) -> Result<bool> {
    let found = source
        .metadata()
        .with_context(|| format!("open {}", source.display()))?;
    ensure!(
        found.is_dir() || wal_dir.is_none(),
        "--source-wal-dir needs a data directory, but {} is a file",
        source.display()
    );
    Ok(found.is_dir())
}

/// An import in progress.
struct Import {
    staging: Staging,
    options: RestoreOptions,
    /// The lines of the output.
    notes: Vec<String>,
}

impl Import {
    /// Builds the database from one of etcd's, and opens it.
    fn load(&mut self, file: &BoltFile) -> Result<Arc<Store>> {
        let dir = self.staging.join("db");
        let report = restore(file, &dir, &self.options)?;
        let unknown = report.unknown.iter();
        self.notes
            .extend(unknown.map(|name| format!("not imported, unknown: {name}")));
        let store = offline::open(&dir)?;
        // The alarms stay until the log is replayed, because they decide which entries are refused.
        let alarms = report.dropped_alarms.iter();
        let alarms = alarms.map(|alarm| (alarm.encode_to_vec().into(), Bytes::new()));
        offline::replace_table(&store, Table::Alarm, alarms)?;
        Ok(store)
    }
}
