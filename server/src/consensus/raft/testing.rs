//! Gives the tests of this folder a store, options, a minimal applier and a disk that they control.

use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use ballast_api::etcdserverpb::{InternalRaftRequest, PutResponse};
use ballast_api::{ClusterId, MemberId};
use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Store, StoreOptions};
use ballast_storage::runner::{Runner, Wait, Worker};
use ballast_storage::schema::{Table, meta};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::consensus::raft::RaftOptions;
use crate::state::apply::{Answer, Applied, Apply, GroupMember};

/// An applier that handles only puts.
#[derive(Debug)]
pub(super) struct PutApplier(pub(super) Arc<Store>);

impl Apply for PutApplier {
    fn apply(&self, at: LogPosition, request: &InternalRaftRequest) -> Applied {
        let mut txn = self.0.begin(at);
        if let Some(put) = &request.put {
            txn.put(put.key.clone(), put.value.clone(), 0).unwrap();
        }
        Applied {
            revision: txn.commit().revision,
            result: Ok(Answer::Put(PutResponse::default())),
        }
    }

    fn apply_empty(&self, at: LogPosition) {
        self.0.begin(at).commit();
    }

    fn apply_membership(&self, at: LogPosition, _members: &[GroupMember], stored: Bytes) {
        let mut txn = self.0.begin(at);
        txn.table_put(Table::Meta, meta::RAFT_MEMBERSHIP, stored);
        txn.commit();
    }
}

/// A disk that makes progress only when the test calls `work`.
#[derive(Default)]
pub(super) struct ManualDisk(Mutex<Vec<Box<dyn Worker>>>);

impl std::fmt::Debug for ManualDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ManualDisk")
    }
}

impl Runner for ManualDisk {
    fn start(&self, _: &str, worker: Box<dyn Worker>) -> std::io::Result<Option<JoinHandle<()>>> {
        self.0.lock().push(worker);
        Ok(None)
    }
}

impl ManualDisk {
    pub(super) fn work(&self) {
        for worker in &mut *self.0.lock() {
            worker.step(Wait::No);
        }
    }
}

pub(super) fn store(dir: &Path) -> Arc<Store> {
    Store::open(store_options(dir)).unwrap()
}

pub(super) fn store_options(dir: &Path) -> StoreOptions {
    StoreOptions {
        dir: dir.join("db"),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 20,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::from_millis(1),
        batch_interval: Duration::from_millis(10),
        batch_limit: 1000,
    }
}

pub(super) fn options(dir: &Path) -> RaftOptions {
    RaftOptions {
        snapshot_count: 50,
        catchup_entries: 10,
        ..RaftOptions::new(MemberId(7), ClusterId(0xc1), dir.join("wal"))
    }
}
