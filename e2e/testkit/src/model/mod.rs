//! A naive model of the store, which predicts responses and events without the server's code.
//!
//! The model keeps a full copy of the keyspace for every revision and a list of all changes. A
//! compaction only marks changes as removed, which HashKV needs to know. `make diff` compares real
//! etcd with the model, which tests the model itself. The simulation feeds it the members' log.
//!
//! etcd: the behaviour of server/etcdserver/txn, server/storage/mvcc and server/lease.

pub mod check;
mod hash;
mod kv;

use std::collections::BTreeMap;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::event::EventType;
use ballast_api::mvccpb::{Event, KeyValue};
use prost::bytes::Bytes;

pub use kv::contains;

/// The `--max-txn-ops` that the model assumes.
pub const TXN_OPS_MAX: usize = 16;
/// The `--max-request-bytes` that the model assumes.
pub const REQUEST_BYTES_MAX: usize = 65_536;
const LEASE_TTL_SECS_MIN: i64 = 2;
const LEASE_TTL_SECS_MAX: i64 = 9_000_000_000;

/// All keys at one revision.
type State = BTreeMap<Bytes, KeyValue>;
pub type RpcResult<T> = Result<T, tonic::Status>;

/// One change of one key.
#[derive(Clone, Debug)]
struct Change {
    main: i64,
    sub: i64,
    deletion: bool,
    /// For a deletion, only the key and the mod revision, as in its event.
    kv: KeyValue,
    /// Whether a compaction has removed this change.
    removed: bool,
}

/// The expected state of a store.
#[derive(Debug)]
pub struct Model {
    /// The keyspace by revision. Index 0 is unused, and revision 1 is empty.
    states: Vec<State>,
    changes: Vec<Change>,
    compacted: i64,
    /// Seconds granted, by id.
    leases: BTreeMap<i64, i64>,
    hashes: hash::Hashes,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            states: vec![State::new(), State::new()],
            changes: Vec::new(),
            compacted: -1,
            leases: BTreeMap::new(),
            hashes: hash::Hashes::default(),
        }
    }
}

/// An uncommitted transaction or single write.
struct PendingTxn {
    state: State,
    changes: Vec<Change>,
    head: i64,
}

impl PendingTxn {
    fn revision(&self) -> i64 {
        self.head + i64::from(!self.changes.is_empty())
    }
}

impl Model {
    pub fn head(&self) -> i64 {
        self.states.len() as i64 - 1
    }

    /// Returns the compact revision, or -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The revision of the last deletion, or the head.
    pub fn last_deletion(&self) -> i64 {
        let mut changes = self.changes.iter().rev();
        let last = changes.find(|change| change.deletion);
        last.map_or(self.head(), |change| change.main)
    }

    pub fn current(&self, key: &[u8]) -> Option<KeyValue> {
        self.state().get(key).cloned()
    }

    /// One of the leases, if there are any.
    pub fn any_lease(&self, at: usize) -> Option<i64> {
        let ids: Vec<i64> = self.leases.keys().copied().collect();
        (!ids.is_empty()).then(|| ids[at % ids.len()])
    }

    pub fn lease_ids(&self) -> impl Iterator<Item = i64> {
        self.leases.keys().copied()
    }

    /// Counts the keys in a request's range, ignoring its limit and filters.
    pub fn keys_in(&self, request: &pb::RangeRequest) -> usize {
        let revision = request.revision.min(self.head());
        let state = &self.states[if revision <= 0 { self.head() } else { revision } as usize];
        kv::within(state, &request.key, &request.range_end).count()
    }

    /// Whether HashKV at `revision` is predictable. After a restart a member may or may not have a
    /// compaction's stored hash.
    pub fn hash_is_certain(&self, revision: i64) -> bool {
        self.hashes.certain(revision)
    }

    /// The seconds that a lease was granted, if it exists.
    pub fn granted_ttl(&self, id: i64) -> Option<i64> {
        self.leases.get(&id).copied()
    }

    /// Forgets what a member keeps only in memory.
    pub fn restart(&mut self) {
        self.hashes.forget();
    }

    fn state(&self) -> &State {
        self.states.last().expect("the model starts with a state")
    }

    pub fn header(&self) -> Option<pb::ResponseHeader> {
        header(self.head())
    }

    pub fn grant(&mut self, request: &pb::LeaseGrantRequest) -> RpcResult<pb::LeaseGrantResponse> {
        if request.ttl > LEASE_TTL_SECS_MAX {
            return Err(Error::LeaseTTLTooLarge.into());
        }
        if self.leases.contains_key(&request.id) {
            return Err(Error::LeaseExist.into());
        }
        let ttl = request.ttl.max(LEASE_TTL_SECS_MIN);
        self.leases.insert(request.id, ttl);
        Ok(pb::LeaseGrantResponse {
            header: self.header(),
            id: request.id,
            ttl,
            error: String::new(),
        })
    }

    pub fn revoke(&mut self, id: i64) -> RpcResult<pb::LeaseRevokeResponse> {
        if self.leases.remove(&id).is_none() {
            return Err(Error::LeaseNotFound.into());
        }
        let mut work = self.work();
        for key in self.keys_of(id) {
            work.delete(&key, &[]);
        }
        self.commit(work);
        Ok(pb::LeaseRevokeResponse {
            header: self.header(),
        })
    }

    fn keys_of(&self, lease: i64) -> Vec<Bytes> {
        let all = self.state().iter();
        all.filter(|(_, kv)| kv.lease == lease)
            .map(|(key, _)| key.clone())
            .collect()
    }

    pub fn time_to_live(
        &self,
        request: &pb::LeaseTimeToLiveRequest,
    ) -> pb::LeaseTimeToLiveResponse {
        let granted = self.leases.get(&request.id);
        pb::LeaseTimeToLiveResponse {
            header: self.header(),
            id: request.id,
            ttl: granted.map_or(-1, |_| 0),
            granted_ttl: granted.copied().unwrap_or(0),
            keys: if request.keys && granted.is_some() {
                self.keys_of(request.id)
            } else {
                Vec::new()
            },
        }
    }

    pub fn compact(&mut self, revision: i64) -> RpcResult<pb::CompactionResponse> {
        if revision <= self.compacted {
            return Err(Error::Compacted.into());
        }
        if revision > self.head() {
            return Err(Error::FutureRev.into());
        }
        let before = std::mem::replace(&mut self.compacted, revision);
        self.remove_compacted(before);
        Ok(pb::CompactionResponse {
            header: self.header(),
        })
    }

    /// The events from revision `start` on, as a watcher of all keys would get them now.
    pub fn events(&self, start: i64, prev_kv: bool) -> impl Iterator<Item = Event> {
        let first = self.changes.partition_point(|change| change.main < start);
        let changes = self.changes[first..].iter();
        changes.map(move |change| self.event(change, prev_kv))
    }

    fn event(&self, change: &Change, prev_kv: bool) -> Event {
        let kind = if change.deletion {
            EventType::Delete
        } else {
            EventType::Put
        };
        // `prev_kv` is read at the previous revision, unless that is compacted.
        let before = change.main - 1;
        let created = !change.deletion && change.kv.create_revision == change.main;
        let readable = prev_kv && !created && before >= self.compacted;
        Event {
            r#type: kind.into(),
            kv: Some(change.kv.clone()),
            prev_kv: readable
                .then(|| self.states[before as usize].get(&change.kv.key).cloned())
                .flatten(),
        }
    }
}

/// A response header with only a revision.
pub fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..pb::ResponseHeader::default()
    })
}
