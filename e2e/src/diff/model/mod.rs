//! Predicts etcd's response to each operation from a naive model of the store.
//!
//! The model keeps a full copy of the keyspace for every revision and a list of all changes. A
//! compaction only marks changes as removed, which HashKV needs to know. `make diff` also compares
//! real etcd with the model, which tests the model itself.
//!
//! etcd: the behaviour of server/etcdserver/txn, server/storage/mvcc and server/lease.

mod check;
mod hash;
mod kv;
mod watch;

use std::collections::BTreeMap;

use ballast_api::error::Error;
use ballast_api::mvccpb::KeyValue;
use ballast_api::{API_VERSION, CLUSTER_VERSION, etcdserverpb as pb};
use bytes::Bytes;
use prost::Message as _;

use super::op::{Op, REQUEST_BYTES_MAX};
use super::perform::{self, Answer, answered};
use super::watch::Plan;

/// How far etcd's gRPC message limit is above its request limit.
const MESSAGE_OVERHEAD_BYTES: usize = 512 * 1024;
const LEASE_TTL_SECS_MIN: i64 = 2;
const LEASE_TTL_SECS_MAX: i64 = 9_000_000_000;
const QUOTA_BYTES: i64 = 2 * 1024 * 1024 * 1024;

/// All keys at one revision.
type State = BTreeMap<Bytes, KeyValue>;
type RpcResult<T> = Result<T, tonic::Status>;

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

    fn state(&self) -> &State {
        self.states.last().expect("the model starts with a state")
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        header(self.head())
    }

    /// Applies the operation and returns its expected response.
    pub fn answer(&mut self, op: &Op) -> (Answer, Plan) {
        if let Op::Watch(steps) = op {
            return self.watch(steps);
        }
        let answer = self.unary(op);
        let answer = answer.unwrap_or_else(|status| Answer::refused(&status));
        (answer, Plan::default())
    }

    fn unary(&mut self, op: &Op) -> RpcResult<Answer> {
        check_size(op)?;
        Ok(match op {
            Op::Range(request) => answered(self.range(request)?),
            Op::RangeStream(request) => answered(self.range_stream(request)?),
            Op::Put(request) => answered(self.put(request)?),
            Op::Delete(request) => answered(self.delete(request)?),
            Op::Txn(request) => answered(self.txn(request)?),
            Op::EmptyEnd(request) => self.unary(&request.plain())?,
            Op::Compact(request) => answered(self.compact(request.revision)?),
            Op::Grant(request) => answered(self.grant(request)?),
            Op::ShortLease(request) => {
                let response = self.grant(request)?;
                self.leases.remove(&request.id);
                answered(response)
            }
            Op::Revoke(request) => answered(self.revoke(request.id)?),
            Op::KeepAlive(ids) => {
                let texts = ids.iter().map(|&id| {
                    let ttl = self.leases.get(&id).copied().unwrap_or(0);
                    let header = self.header();
                    answered(pb::LeaseKeepAliveResponse { header, id, ttl }).text
                });
                Answer::text(texts.collect::<Vec<_>>().join("\n    "))
            }
            Op::TimeToLive(request) => answered(self.time_to_live(request)),
            Op::Leases => answered(pb::LeaseLeasesResponse {
                header: self.header(),
                leases: self
                    .leases
                    .keys()
                    .map(|&id| pb::LeaseStatus { id })
                    .collect(),
            }),
            Op::HashKv(request) => answered(self.hash_kv(request.revision)?),
            Op::Hash => answered(pb::HashResponse {
                header: self.header(),
                hash: 0,
            }),
            Op::Status => answered(self.status()),
            Op::Alarms(_) => answered(pb::AlarmResponse {
                header: self.header(),
                alarms: Vec::new(),
            }),
            Op::Snapshot => perform::snapshot_text(&pb::SnapshotResponse {
                version: CLUSTER_VERSION.to_owned(),
                ..pb::SnapshotResponse::default()
            }),
            // etcd sends no header here.
            Op::Defragment => answered(pb::DefragmentResponse::default()),
            Op::Members(_) => answered(members()),
            Op::Downgrade(target) => answered(self.downgrade(target)?),
            Op::Restart { .. } => {
                self.hashes.forget();
                Answer::text(String::new())
            }
            Op::Watch(_) => unreachable!("`answer` handles watches"),
        })
    }

    fn grant(&mut self, request: &pb::LeaseGrantRequest) -> RpcResult<pb::LeaseGrantResponse> {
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

    fn revoke(&mut self, id: i64) -> RpcResult<pb::LeaseRevokeResponse> {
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

    fn time_to_live(&self, request: &pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse {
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

    fn compact(&mut self, revision: i64) -> RpcResult<pb::CompactionResponse> {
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

    fn status(&self) -> pb::StatusResponse {
        pb::StatusResponse {
            header: self.header(),
            version: API_VERSION.to_owned(),
            db_size: 1,
            leader: 1,
            db_size_in_use: 1,
            storage_version: CLUSTER_VERSION.to_owned(),
            db_size_quota: QUOTA_BYTES,
            downgrade_info: Some(pb::DowngradeInfo::default()),
            ..pb::StatusResponse::default()
        }
    }

    /// Accepts only a downgrade from 3.7 by one minor version.
    fn downgrade(&self, target: &str) -> RpcResult<pb::DowngradeResponse> {
        match target {
            "3.6" | "3.6.0" => Ok(pb::DowngradeResponse {
                header: self.header(),
                version: "3.7".to_owned(),
            }),
            "" | "three" => Err(Error::WrongDowngradeVersionFormat.into()),
            _ => Err(Error::InvalidDowngradeTargetVersion.into()),
        }
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the header field is optional")]
fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        revision,
        ..pb::ResponseHeader::default()
    })
}

/// The member list of a single member. Its header has no revision.
fn members() -> pb::MemberListResponse {
    pb::MemberListResponse {
        header: header(0),
        members: vec![pb::Member {
            id: 1,
            name: "default".to_owned(),
            peer_ur_ls: vec!["http://127.0.0.1:0".to_owned()],
            client_ur_ls: vec!["http://127.0.0.1:0".to_owned()],
            is_learner: false,
        }],
    }
}

/// Checks the message and request size limits. This is not exact to the byte, so scripts avoid
/// sizes near the limits.
fn check_size(op: &Op) -> RpcResult<()> {
    let bytes = match op {
        Op::Put(request) => request.encoded_len(),
        Op::Txn(request) => request.encoded_len(),
        _ => return Ok(()),
    };
    let message_max = REQUEST_BYTES_MAX + MESSAGE_OVERHEAD_BYTES;
    if bytes > message_max {
        return Err(tonic::Status::resource_exhausted(format!(
            "grpc: received message larger than max ({bytes} vs. {message_max})"
        )));
    }
    if bytes > REQUEST_BYTES_MAX {
        // Validation errors take precedence.
        match op {
            Op::Put(request) => check::put(request)?,
            Op::Txn(request) => check::txn(request)?,
            _ => {}
        }
        return Err(Error::RequestTooLarge.into());
    }
    Ok(())
}
