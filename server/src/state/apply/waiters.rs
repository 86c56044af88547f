//! Decides whether apply reads the keys and values of a response: ranges and `prev_kv`.
//!
//! Promises: they are read only on the member where a caller waits, and only while its budget has
//! room. Other members, and a member that replays its log, read none of them.
//!
//! Not here: the checks of a range's revision, which every member makes (`txn.rs`).
//!
//! etcd: skipRangeExecution in server/etcdserver/txn/txn.go, which has no budget.

use std::collections::HashMap;
use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use ballast_storage::mvcc::{Cursor, Store, View};
use parking_lot::Mutex;

/// The memory for one response.
pub trait Room: Send + Sync + std::fmt::Debug {
    /// Makes room for `bytes` more, without waiting. After one refusal the response is incomplete.
    fn extend(&self, bytes: u64) -> bool;
}

/// What a caller waits for.
#[derive(Clone, Debug)]
pub enum Wanted {
    /// At most one value, which is no larger than the request that wrote it.
    OneValue,
    Within(Arc<dyn Room>),
    /// The store as it was before a delete, from which the caller reads the values itself.
    StoreBefore(Arc<Mutex<Option<StoreBefore>>>),
}

/// A view that stays readable although the very next entry may compact its revision.
#[derive(Debug)]
pub struct StoreBefore {
    pub view: Arc<View>,
    /// Delays the deletion of the view's records. The newest revision always has a cursor.
    _cursor: Option<Cursor>,
}

/// The callers on this member whose response reads from the store, by request ID.
#[derive(Debug, Default)]
pub struct Waiters(Mutex<HashMap<u64, Wanted>>);

impl Waiters {
    pub fn add(&self, request: &pb::InternalRaftRequest, wanted: Wanted) -> Waiter<'_> {
        let id = id_of(request);
        self.0.lock().insert(id, wanted);
        Waiter { waiters: self, id }
    }
}

/// A caller waits until this is dropped.
#[derive(Debug)]
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    id: u64,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.waiters.0.lock().remove(&self.id);
    }
}

fn id_of(request: &pb::InternalRaftRequest) -> u64 {
    request.header.as_ref().map_or(0, |header| header.id)
}

/// Admits the reads of one entry.
#[derive(Debug)]
pub(crate) struct Reads<'a> {
    /// Taken at the first read. Most entries have none, and need no lookup.
    waiters: Option<&'a Waiters>,
    id: u64,
    wanted: Option<Wanted>,
}

impl<'a> Reads<'a> {
    pub(crate) fn of(waiters: &'a Waiters, request: &pb::InternalRaftRequest) -> Self {
        Self {
            waiters: Some(waiters),
            id: id_of(request),
            wanted: None,
        }
    }

    /// Hands the store as it is now to a caller that waits for it.
    pub(super) fn keep_store(&mut self, store: &Store) {
        self.look_up();
        if let Some(Wanted::StoreBefore(kept)) = &self.wanted {
            let view = store.view();
            let cursor = store.cursor(view.revision() + 1).ok();
            *kept.lock() = Some(StoreBefore {
                view,
                _cursor: cursor,
            });
        }
    }

    fn look_up(&mut self) {
        if let Some(waiters) = self.waiters.take() {
            self.wanted = waiters.0.lock().get(&self.id).cloned();
        }
    }

    /// Whether to make a read of `bytes`.
    pub(super) fn admit(
        &mut self,
        bytes: impl FnOnce() -> Result<u64, ReadError>,
    ) -> Result<bool, ReadError> {
        self.look_up();
        if let Some(Wanted::Within(room)) = &self.wanted
            && !room.extend(bytes()?)
        {
            self.wanted = None;
        }
        Ok(self.wanted.is_some())
    }
}
