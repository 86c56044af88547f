//! A copy of a store that is being rebuilt in a scratch directory, without a server.
//!
//! No lease expires in it and no quota or message limit applies. Each revision is written through
//! the store's own code, and the records that result are compared with the archived ones.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use ballast_api::mvccpb::Event;
use ballast_api::mvccpb::event::EventType;
use ballast_archive::report::Restored;
use ballast_archive::tables::Tables;
use ballast_storage::mvcc::{
    Compaction, DATA_TABLES, RestoreOptions, RestoreReport, Store, restore_with_progress,
};
use ballast_storage::schema::{Table, auth};
use bytes::Bytes;
use jiff::Timestamp;

use super::scratch::Scratch;
use crate::config::memory;
use crate::config::memory_plan::MemoryPlan;
use crate::runtime::progress::Progress;
use crate::serve::rpc::archive::feed;
use crate::tools::offline::{database, snapshot_file};

/// Only the owner may read a store.
const FILE_MODE: u32 = 0o600;

#[derive(Debug)]
pub(super) struct StoreCopy {
    store: Arc<Store>,
    /// These reach the database only with [`Self::settle`].
    pub(super) tables: Tables,
    compaction: Option<Compaction>,
    /// With a larger index, writes wait for a running compaction.
    large_index_bytes: u64,
    /// Dropped after the store.
    _scratch: Scratch,
}

impl StoreCopy {
    /// Loads a snapshot that was taken at the log's `index`.
    pub(super) fn load(snapshot: &Path, index: u64, scratch: Scratch) -> Result<Self> {
        let db = scratch.path().join("db");
        snapshot_file::read_verified(snapshot, |file| {
            let progress = Progress::bytes("loading the snapshot", Some(file.size()));
            let mut advance = |bytes| progress.advance(bytes);
            Ok(restore_with_progress(
                &file,
                &db,
                &RestoreOptions::default(),
                &mut advance,
            )?)
        })?;

        Self::of(database::open(&db)?, index, scratch)
    }

    /// Takes over a store that lies in `scratch`, and holds the log up to `index`.
    pub(super) fn of(store: Arc<Store>, index: u64, scratch: Scratch) -> Result<Self> {
        let mut tables = Tables {
            index,
            ..Tables::default()
        };
        for table in DATA_TABLES {
            let rows = store.table(table)?.into_iter();
            let rows = rows.map(|(key, value)| ((table.prefix(), key), value));
            tables.rows.extend(rows);
        }
        Ok(Self {
            store,
            tables,
            compaction: None,
            large_index_bytes: MemoryPlan::within(memory::limit()).index_max() / 2,
            _scratch: scratch,
        })
    }

    #[cfg(test)]
    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(super) fn revision(&self) -> i64 {
        self.store.view().revision()
    }

    pub(super) fn compact_revision(&self) -> i64 {
        self.store.view().compact_revision()
    }

    pub(super) fn keys(&self) -> u64 {
        self.store.view().usage(b"\0", b"\0").live.into()
    }

    /// What the copy holds, as if it came from no timeline and kept its revision.
    pub(super) fn describe(&self, cluster_id: String, time: Timestamp) -> Restored {
        let rows = |table: Table| self.tables.table(table.prefix());
        Restored {
            cluster_id,
            time,
            revision: self.revision(),
            start_revision: self.revision(),
            keys: self.keys(),
            leases: rows(Table::Lease).count() as u64,
            users: rows(Table::AuthUser).count() as u64,
            auth_enabled: rows(Table::Auth)
                .any(|(key, value)| key == auth::ENABLED && value == auth::ON),
            ..Restored::default()
        }
    }

    /// The digest of the current revision; empty if it is compacted.
    pub(super) fn digest(&self) -> Result<Bytes> {
        match self.store.cursor(self.revision()) {
            Ok(mut cursor) => Ok(feed::digest_until(&mut cursor, self.revision())?),
            Err(_) => Ok(Bytes::new()),
        }
    }

    /// Writes the events of the next revision. Returns whether they came out as they were archived.
    pub(super) fn apply(&mut self, events: &[Event]) -> Result<bool> {
        // A replay outruns its compactions, and would hold keys that no member held at one time.
        if self.compaction.is_some() && self.store.index_bytes() > self.large_index_bytes {
            self.wait_for_compaction()?;
            self.compaction = None;
        }

        let mut txn = self.store.begin(self.store.applied());
        for event in events {
            let kv = event.kv.clone().unwrap_or_default();
            match event.r#type() {
                EventType::Put => drop(txn.put(kv.key, kv.value, kv.lease)?),
                EventType::Delete => drop(txn.delete_range(&kv.key, &[])?),
            }
        }
        let written = txn.commit().events;
        if let Some(failure) = self.store.failure() {
            return Err(failure.into());
        }
        Ok(written.iter().map(Event::from).eq(events.iter().cloned()))
    }

    /// Repeats a compaction of the store, so that the copy takes no more space than it did.
    pub(super) fn compact(&mut self, revision: i64) -> Result<()> {
        if revision > self.compact_revision() {
            let mut txn = self.store.begin(self.store.applied());
            self.compaction = Some(txn.compact(revision)?);
            txn.commit();
        }
        Ok(())
    }

    /// HashKV at the current revision.
    pub(super) fn hash(&self) -> Result<u32> {
        Ok(database::current_hash(&self.store)?.hash)
    }

    /// The leases that keys name and the tables lack, as keys of their table.
    pub(super) fn missing_leases(&self) -> BTreeSet<Bytes> {
        let leased = self.store.leased_keys().into_iter();
        let ids: BTreeSet<i64> = leased.map(|(_, lease)| lease).collect();
        let keys = ids
            .iter()
            .map(|id| Bytes::copy_from_slice(&id.to_be_bytes()));
        let has = |key: &Bytes| {
            self.tables
                .rows
                .contains_key(&(Table::Lease.prefix(), key.clone()))
        };
        keys.filter(|key| !has(key)).collect()
    }

    /// Puts the tables into the store, and waits for its last compaction.
    fn settle(&self) -> Result<()> {
        for table in DATA_TABLES {
            database::replace_table(&self.store, table, self.tables.table(table.prefix()))?;
        }
        self.wait_for_compaction()
    }

    fn wait_for_compaction(&self) -> Result<()> {
        if let Some(compaction) = &self.compaction {
            self.store.flush()?;
            compaction.wait()?;
        }
        Ok(())
    }

    /// Writes a snapshot in etcd's format, and removes the copy.
    pub(super) fn write_snapshot(self, path: &Path) -> Result<File> {
        self.settle()?;
        let mut file = create_private(path)?;
        snapshot_file::write(&self.store, &mut file, path, "writing the snapshot")?;
        Ok(file)
    }

    /// Creates a member's database in `db`, as `ballast snapshot restore` would from a snapshot of
    /// the copy.
    pub(super) fn into_database(
        self,
        db: &Path,
        options: &RestoreOptions,
    ) -> Result<RestoreReport> {
        self.settle()?;
        let progress = Progress::bytes("building the database", Some(self.store.data_bytes()));
        let mut advance = |bytes| progress.advance(bytes);
        Ok(self.store.restore_into(db, options, &mut advance)?)
    }
}

pub(super) fn create_private(path: &Path) -> Result<File> {
    let mut options = OpenOptions::new();
    let options = options.write(true).create_new(true).mode(FILE_MODE);
    options
        .open(path)
        .with_context(|| format!("create {}", path.display()))
}
