//! Changes a database that no server has open: replaces a table, or assigns it to a new member.
//!
//! Promises: the database's log position stays as it is, so that a new database remains the state
//! before its cluster's first entry.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use ballast_storage::backend::current;
use ballast_storage::mvcc::{HashKv, Store, StoreOptions};
use ballast_storage::schema::Table;
use ballast_text::counted;
use bytes::Bytes;

use super::target::Target;
use crate::config::memory;
use crate::config::memory_plan::MemoryPlan;
use crate::consensus::bootstrap::{Identity, save_identity};

pub(crate) const AUTH_TABLES: [Table; 3] = [Table::Auth, Table::AuthUser, Table::AuthRole];

/// Opens the existing database in `dir`, with small caches.
pub(crate) fn open(dir: &Path) -> Result<Arc<Store>> {
    let memory = MemoryPlan::within(memory::limit());
    let store = Store::open(StoreOptions {
        dir: dir.to_owned(),
        engine: current::find(dir)?.0,
        value_cache_bytes: 0,
        engine_cache_bytes: 2 * memory.engine_cache(),
        compaction_batch_limit: 10_000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::from_secs(1),
        batch_limit: 10_000,
    })?;
    store.set_log_synced(store.applied().index);

    // A tool outruns the database. It gets the buffers of a member with the same memory.
    store.limit_pending(memory.pending_writes());
    store.limit_recent(memory.recent_writes());
    Ok(store)
}

/// Replaces the contents of a small table in one transaction.
pub(crate) fn replace_table(
    store: &Store,
    table: Table,
    entries: impl IntoIterator<Item = (Bytes, Bytes)>,
) -> Result<()> {
    let mut old: BTreeMap<_, _> = store.table(table)?.into_iter().collect();
    let mut txn = store.begin(store.applied());
    for (key, value) in entries {
        if old.remove(&key).as_ref() != Some(&value) {
            txn.table_put(table, &key, value);
        }
    }
    for key in old.keys() {
        txn.table_delete(table, key);
    }
    txn.commit();
    Ok(())
}

/// Makes the database that of `target` and closes it. `hash` is its current HashKV. Returns a
/// summary, which is the same for every member that got the same data.
pub(crate) fn assign(store: &Store, hash: HashKv, target: &Target) -> Result<String> {
    let leases = store.table(Table::Lease)?;
    let mut sum = leases
        .iter()
        .fold(hash.hash, |sum, (id, _)| crc32c::crc32c_append(sum, id));
    for table in AUTH_TABLES {
        for (_, value) in store.table(table)? {
            sum = crc32c::crc32c_append(sum, &value);
        }
    }
    let contents = [hash.hash_revision, hash.compact_revision, sum.into()];
    let cluster_id = target.cluster_id(&contents.map(i64::cast_unsigned));
    replace_table(store, Table::Alarm, [])?;
    replace_table(store, Table::Member, [])?;
    let identity = Identity {
        cluster_id,
        member_id: target.member_id,
        founds: true,
        known: target.members.clone(),
    };
    save_identity(store, &identity);
    store.close()?;
    Ok(format!(
        "revision {}, hash {}, {}, cluster ID {cluster_id}",
        hash.hash_revision,
        hash.hash,
        counted(leases.len(), "lease")
    ))
}

/// The hash at the current revision. Asking for 0 would find the stored hash of a `compact 0`.
pub(crate) fn current_hash(store: &Store) -> Result<HashKv> {
    Ok(store.hash_kv(-1)?)
}
