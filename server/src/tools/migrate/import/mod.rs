//! Creates a data directory from etcd's, from a snapshot or kine's file.
//!
//! Promises: every key keeps its revisions. The source is only read, and is refused while its
//! server runs. What is left out is named in the output.
//!
//! Not here: a source that keeps running (`mirror/`).

pub(crate) mod adopt;
mod etcd;
mod kine;
mod old_state;
mod original;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use ballast_api::MemberId;
use ballast_api::etcdserverpb::AlarmMember;
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::{RestoreOptions, Store, restore_with_progress};
use ballast_storage::schema::Table;
use bytes::Bytes;
use prost::Message as _;

use self::etcd::EtcdDir;
use super::is_data_dir;
use crate::runtime::progress::Progress;
use crate::tools::offline::staging::Staging;
use crate::tools::offline::target::Target;
use crate::tools::offline::{database, snapshot_file};

/// Returns a report for the user. `wal_dir` is etcd's, if that is outside `source`.
pub(crate) fn import(
    source: &Path,
    wal_dir: Option<&Path>,
    options: RestoreOptions,
    target: &Target,
) -> Result<String> {
    let is_dir = is_data_dir(source, wal_dir)?;
    let mut import = Import {
        staging: Staging::temporary(&target.data_dir)?,
        options,
        notes: Vec::new(),
    };
    let store = if is_dir {
        EtcdDir::open(source, wal_dir)?.load(&mut import)?
    } else if kine::is_sqlite(source) {
        kine::load(source, &mut import).with_context(|| source.display().to_string())?
    } else {
        import.load(&snapshot_file::open_verified(source)?)?
    };
    let summary = import.assign(&store, target)?;
    import.staging.publish()?;
    import.notes.push(format!("imported {summary}\n"));
    Ok(import.notes.join("\n"))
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
        let progress = Progress::bytes("importing", Some(file.size()));
        let advance = &mut |bytes| progress.advance(bytes);
        let report = restore_with_progress(file, &dir, &self.options, advance)?;
        let unknown = report.unknown.iter();
        self.notes
            .extend(unknown.map(|name| format!("not imported, unknown: {name}")));
        let store = database::open(&dir)?;
        // The alarms stay until the log is replayed, because they decide which entries are refused.
        let alarms = report.dropped_alarms.iter();
        let alarms = alarms.map(|alarm| (alarm.encode_to_vec().into(), Bytes::new()));
        database::replace_table(&store, Table::Alarm, alarms)?;
        Ok(store)
    }

    /// Makes the database that of `target`, and returns its summary.
    fn assign(&mut self, store: &Store, target: &Target) -> Result<String> {
        for alarm in alarms(store)? {
            let (kind, member) = (alarm.alarm().as_str_name(), MemberId(alarm.member_id));
            self.notes.push(format!(
                "warning: dropped the alarm {kind} of member {member}"
            ));
        }
        database::assign(store, database::current_hash(store)?, target)
    }
}

fn alarms(store: &Store) -> Result<Vec<AlarmMember>> {
    let rows = store.table(Table::Alarm)?.into_iter();
    rows.map(|(key, _)| Ok(AlarmMember::decode(key)?)).collect()
}
