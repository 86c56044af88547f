//! Generates random scripts from a seed.
//!
//! Promises: a seed always gives the same script, because the generator consults only the model.
//! Keys are few, so that operations collide. A sorted range has at most twelve keys, because etcd's
//! sort is stable only up to twelve. Only the leases of `ShortLease` can expire during a run, and
//! no other operation uses them. Requests that crash etcd are avoided (`avoid_etcd_crash`).
//!
//! Not here: sending (`perform`), predicting (`model`), fixed edge cases (`edges`).

mod watch;

use std::collections::VecDeque;

use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use pb::compare::{CompareTarget, TargetUnion};
use pb::request_op::Request;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::model::Model;
use super::op::{Op, Step, TXN_OPS_MAX, op, prefix_end};

const KEYS: [&[u8]; 12] = [
    b"\0",
    b"a",
    b"a\0",
    b"a/1",
    b"a/b/c",
    b"b",
    b"b/1",
    b"c",
    b"d/x",
    b"e\xff",
    b"f",
    b"\xff\xff",
];
const VALUES: [&str; 6] = [
    "",
    "0",
    "1",
    "2",
    "ten",
    "a longer value, of more than thirty bytes",
];
const LEASES: std::ops::RangeInclusive<i64> = 101..=106;
/// Ids of the leases that may expire while the script runs.
const SHORT_LEASES: std::ops::RangeInclusive<i64> = 901..=903;
/// Depth of transactions inside transactions.
const NESTING_MAX: u32 = 3;
/// Elements up to which etcd's sort is stable.
const SORTED_KEYS_MAX: usize = 12;

/// Value sizes that fit, that exceed the request limit, and that exceed gRPC's message limit.
const VALUE_BYTES_MAX: usize = 60_000;
const TOO_LARGE_BYTES: usize = 70_000;
const MESSAGE_TOO_LARGE_BYTES: usize = 620_000;

/// A generator of random operations.
pub struct Script {
    random: StdRng,
    /// The remaining operations of a sequence, which come next.
    queued: VecDeque<Op>,
}

impl Script {
    pub fn new(seed: u64) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            queued: VecDeque::new(),
        }
    }

    pub fn next(&mut self, model: &Model) -> Op {
        if let Some(op) = self.queued.pop_front() {
            return op;
        }
        match self.random.random_range(0..1_000) {
            0..249 => Op::Put(self.put(model)),
            249..319 => Op::Delete(self.delete()),
            319..509 => Op::Range(self.range(model)),
            509..549 => Op::RangeStream(self.range_stream(model)),
            549..749 => Op::Txn(self.any_txn(model)),
            749..769 => Op::Compact(self.compact(model)),
            769..809 => Op::Grant(self.grant()),
            809..829 => Op::Revoke(pb::LeaseRevokeRequest { id: self.lease() }),
            829..849 => Op::KeepAlive((0..self.number(1..4)).map(|_| self.lease()).collect()),
            849..879 => Op::TimeToLive(pb::LeaseTimeToLiveRequest {
                id: self.lease(),
                keys: self.chance(2),
            }),
            879..889 => Op::Leases,
            889..893 => Op::ShortLease(pb::LeaseGrantRequest {
                id: self.random.random_range(SHORT_LEASES),
                ttl: self.random.random_range(-5..3),
            }),
            893..918 => Op::HashKv(self.hash_kv(model)),
            918..922 => Op::Hash,
            922..930 => Op::Status,
            930..938 => Op::Alarms(pb::AlarmRequest {
                alarm: self.random.random_range(0..3),
                member_id: if self.chance(2) { 0 } else { 5 },
                ..pb::AlarmRequest::default()
            }),
            938..942 => Op::Snapshot,
            942..946 => Op::Defragment,
            946..954 => Op::Members(pb::MemberListRequest {
                linearizable: self.chance(2),
            }),
            954..958 => Op::Downgrade(
                ["3.6.0", "3.6", "3.5.0", "3.7.0", "4.0", "three", ""][self.below(7)].to_owned(),
            ),
            958..993 => Op::Watch(self.watch(model)),
            993..999 => self.burst(model),
            _ => Op::Restart {
                kill: self.chance(2),
            },
        }
    }

    /// True once in `n` times.
    fn chance(&mut self, n: u32) -> bool {
        self.random.random_range(0..n) == 0
    }

    fn below(&mut self, n: usize) -> usize {
        self.random.random_range(0..n)
    }

    fn number(&mut self, range: std::ops::Range<usize>) -> usize {
        self.random.random_range(range)
    }

    fn key(&mut self) -> Bytes {
        // Sometimes an empty key, which most requests reject.
        if self.chance(60) {
            return Bytes::new();
        }
        Bytes::from_static(KEYS[self.below(KEYS.len())])
    }

    fn value(&mut self) -> Bytes {
        VALUES[self.below(VALUES.len())].into()
    }

    /// A value for a put outside a transaction: rarely a large one, or one over a limit.
    fn any_value(&mut self) -> Bytes {
        match self.random.random_range(0..1_200) {
            0..6 => vec![b'x'; self.number(20_000..VALUE_BYTES_MAX)].into(),
            6..10 => vec![b'x'; TOO_LARGE_BYTES].into(),
            10..12 => vec![b'x'; MESSAGE_TOO_LARGE_BYTES].into(),
            _ => self.value(),
        }
    }

    fn lease(&mut self) -> i64 {
        if self.chance(80) {
            return 0;
        }
        self.random.random_range(LEASES)
    }

    /// A key and an end: one key, a prefix, from a key on, all, two keys in either order, nothing.
    fn interval(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = match self.random.random_range(0..20) {
            0..7 => Bytes::new(),
            7..11 => prefix_end(&key),
            11..13 => Bytes::from_static(b"\0"),
            13..15 => return (Bytes::from_static(b"\0"), Bytes::from_static(b"\0")),
            15 => key.clone(),
            16 => [&key[..], &b"\0"[..]].concat().into(),
            _ => self.key(),
        };
        (key, end)
    }

    /// Returns 0 half of the time, else a revision that may be readable, compacted or in the
    /// future.
    fn revision(&mut self, model: &Model) -> i64 {
        let (head, compacted) = (model.head(), model.compacted());
        match self.random.random_range(0..40) {
            0..20 => 0,
            20..34 => self.random.random_range(compacted.max(1)..=head),
            34..36 => compacted,
            36 => head,
            37 => self.random.random_range(-2..1),
            _ => self.random.random_range((compacted - 3).max(0)..=head + 3),
        }
    }

    /// A number to compare revisions with.
    fn bound(&mut self, model: &Model) -> i64 {
        if self.chance(20) {
            return -1;
        }
        // Favor recent revisions, which most live keys have.
        let oldest = if self.chance(2) {
            1
        } else {
            (model.head() - 12).max(1)
        };
        self.random.random_range(oldest..=model.head() + 1)
    }

    fn range(&mut self, model: &Model) -> pb::RangeRequest {
        let mut request = self.plain_range(model);
        if self.chance(3) {
            request.sort_order = self.random.random_range(0..3);
            request.sort_target = self.random.random_range(0..5);
            if self.chance(30) {
                request.sort_order = 3;
            }
            if self.chance(30) {
                request.sort_target = 5;
            }
        }
        for at in 0..4 {
            if self.chance(12) {
                let bound = self.bound(model);
                *[
                    &mut request.min_mod_revision,
                    &mut request.max_mod_revision,
                    &mut request.min_create_revision,
                    &mut request.max_create_revision,
                ][at] = bound;
            }
        }
        if model.keys_in(&request) > SORTED_KEYS_MAX {
            (request.sort_order, request.sort_target) = (0, 0);
        }
        request
    }

    /// A request for RangeStream, sometimes with options that it does not support.
    fn range_stream(&mut self, model: &Model) -> pb::RangeRequest {
        if self.chance(8) {
            let mut request = self.range(model);
            // With a sort target and no order, etcd repeats some keys and leaves out others.
            if request.sort_order == 0 {
                request.sort_target = 0;
            }
            return request;
        }
        let mut request = self.plain_range(model);
        if self.chance(4) {
            // Ascending by key is the natural order, which RangeStream accepts.
            request.sort_order = 1;
        }
        request
    }

    fn plain_range(&mut self, model: &Model) -> pb::RangeRequest {
        let (key, range_end) = self.interval();
        let mut request = pb::RangeRequest {
            key,
            range_end,
            revision: self.revision(model),
            serializable: self.chance(4),
            keys_only: self.chance(6),
            count_only: self.chance(8),
            ..pb::RangeRequest::default()
        };
        if self.chance(3) {
            request.limit = self.random.random_range(1..6);
        } else if self.chance(20) {
            request.limit = [-1, -5, 100, i64::MAX][self.below(4)];
        }
        request
    }

    fn put(&mut self, model: &Model) -> pb::PutRequest {
        let value = self.any_value();
        let mut request = self.small_put(model);
        if !request.ignore_value {
            request.value = value;
        }
        request
    }

    fn small_put(&mut self, model: &Model) -> pb::PutRequest {
        let mut request = pb::PutRequest {
            key: self.key(),
            value: self.value(),
            prev_kv: self.chance(2),
            ignore_value: self.chance(10),
            ignore_lease: self.chance(10),
            ..pb::PutRequest::default()
        };
        if self.chance(3) {
            request.lease = self.lease();
            // Often pick an existing lease, or most leased puts would be rejected.
            if self.chance(2)
                && let Some(lease) = model.any_lease(self.below(64))
            {
                request.lease = lease;
            }
        }
        // An `ignore_*` flag together with its field is an error, so keep that rare.
        if request.ignore_value && !self.chance(5) {
            request.value = Bytes::new();
        }
        if request.ignore_lease && !self.chance(5) {
            request.lease = 0;
        }
        request
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, mut range_end) = self.interval();
        // Emptying the store again and again would leave little to compare.
        if range_end == b"\0"[..] && !self.chance(6) {
            range_end = Bytes::new();
        }
        pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: self.chance(2),
        }
    }

    fn grant(&mut self) -> pb::LeaseGrantRequest {
        let id = self.random.random_range(LEASES);
        let ttl = match self.random.random_range(0..20) {
            0 => 9_000_000_000,
            1 => 9_000_000_001,
            2 => i64::MAX,
            _ => self.random.random_range(1_000..100_000),
        };
        pb::LeaseGrantRequest { id, ttl }
    }

    fn compact(&mut self, model: &Model) -> pb::CompactionRequest {
        let (head, compacted) = (model.head(), model.compacted());
        let revision = match self.random.random_range(0..8) {
            0 => self.random.random_range((compacted - 2).max(-1)..=head + 2),
            1 => head,
            // Compacting at the revision of a deletion is the error-prone case.
            2 | 3 => model.last_deletion().clamp(compacted, head),
            _ => self.random.random_range(compacted..=head),
        };
        pb::CompactionRequest {
            revision,
            physical: self.chance(2),
        }
    }

    fn hash_kv(&mut self, model: &Model) -> pb::HashKvRequest {
        let revision = self.revision(model).max(0);
        pb::HashKvRequest {
            revision: if model.hash_is_certain(revision) {
                revision
            } else {
                0
            },
        }
    }

    fn any_txn(&mut self, model: &Model) -> pb::TxnRequest {
        let mut txn = match self.random.random_range(0..100) {
            0..25 => self.read_only(model),
            25..27 => self.too_many(model),
            27..29 => self.deep(),
            _ => self.txn(model, NESTING_MAX),
        };
        avoid_etcd_crash(&mut txn);
        txn
    }

    fn txn(&mut self, model: &Model, depth: u32) -> pb::TxnRequest {
        let compare = (0..self.number(0..4))
            .map(|_| self.compare(model))
            .collect();
        let success = self.ops(model, depth);
        let failure = self.ops(model, depth);
        pb::TxnRequest {
            compare,
            success,
            failure,
        }
    }

    fn ops(&mut self, model: &Model, depth: u32) -> Vec<pb::RequestOp> {
        let count = self.number(0..4);
        (0..count)
            .map(|_| {
                if self.chance(150) {
                    return pb::RequestOp { request: None };
                }
                op(match self.random.random_range(0..10) {
                    0..4 => Request::RequestPut(self.small_put(model)),
                    4..6 => Request::RequestRange(self.range(model)),
                    6..8 => Request::RequestDeleteRange(self.delete()),
                    _ if depth > 0 => Request::RequestTxn(self.txn(model, depth - 1)),
                    _ => Request::RequestPut(self.small_put(model)),
                })
            })
            .collect()
    }

    fn read_only(&mut self, model: &Model) -> pb::TxnRequest {
        let serializable = self.chance(3);
        let mut ranges = || -> Vec<pb::RequestOp> {
            (0..self.number(0..4))
                .map(|_| {
                    let mut range = self.range(model);
                    range.serializable |= serializable;
                    // Make most ranges valid, since one invalid range fails the transaction.
                    if !self.chance(10) {
                        range.revision = range.revision.clamp(0, model.head());
                        if range.revision < model.compacted() {
                            range.revision = 0;
                        }
                        (range.sort_order, range.sort_target) =
                            (range.sort_order % 3, range.sort_target % 5);
                    }
                    op(Request::RequestRange(range))
                })
                .collect()
        };
        let (success, failure) = (ranges(), ranges());
        pb::TxnRequest {
            compare: (0..self.number(0..3))
                .map(|_| self.compare(model))
                .collect(),
            success,
            failure,
        }
    }

    fn too_many(&mut self, model: &Model) -> pb::TxnRequest {
        let count = self.number(TXN_OPS_MAX - 1..TXN_OPS_MAX + 3);
        let mut txn = pb::TxnRequest::default();
        if self.chance(2) {
            txn.compare = (0..count).map(|_| self.compare(model)).collect();
        } else {
            let ranges = (0..count).map(|_| op(Request::RequestRange(self.range(model))));
            txn.success = ranges.collect();
        }
        txn
    }

    /// A put nested about as deep as `--max-txn-ops` allows.
    fn deep(&mut self) -> pb::TxnRequest {
        let mut txn = pb::TxnRequest {
            success: vec![op(Request::RequestPut(pb::PutRequest {
                key: "deep".into(),
                ..pb::PutRequest::default()
            }))],
            ..pb::TxnRequest::default()
        };
        for _ in 0..self.number(TXN_OPS_MAX - 3..TXN_OPS_MAX + 2) {
            txn = pb::TxnRequest {
                success: vec![op(Request::RequestTxn(txn))],
                ..pb::TxnRequest::default()
            };
        }
        self.queued.push_back(Op::Delete(pb::DeleteRangeRequest {
            key: "deep".into(),
            ..pb::DeleteRangeRequest::default()
        }));
        txn
    }

    fn compare(&mut self, model: &Model) -> pb::Compare {
        let key = self.key();
        let range_end = if self.chance(4) {
            let (_, end) = self.interval();
            end
        } else {
            Bytes::new()
        };
        // Often compare with the key's current state, so that both branches are taken.
        let now = model.current(&key).unwrap_or_default();
        let use_current = self.chance(2);
        let number = self.bound(model);
        let (target, union) = match self.random.random_range(0..5) {
            0 => (
                CompareTarget::Version,
                TargetUnion::Version(if use_current { now.version } else { number % 5 }),
            ),
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(if use_current {
                    now.create_revision
                } else {
                    number
                }),
            ),
            2 => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(if use_current {
                    now.mod_revision
                } else {
                    number
                }),
            ),
            3 => (
                CompareTarget::Value,
                TargetUnion::Value(if use_current && now.value.len() < 100 {
                    now.value
                } else {
                    self.value()
                }),
            ),
            _ => (
                CompareTarget::Lease,
                TargetUnion::Lease(if use_current { now.lease } else { self.lease() }),
            ),
        };
        let mut compare = pb::Compare {
            result: self.random.random_range(0..4),
            target: target.into(),
            key,
            range_end,
            target_union: Some(union),
        };
        if use_current && self.chance(2) {
            compare.result = 0;
        }
        match self.random.random_range(0..100) {
            0 => compare.target_union = None,
            1 => compare.target_union = Some(TargetUnion::Lease(number)),
            2 => compare.result = 9,
            3 => compare.target = 9,
            _ => {}
        }
        compare
    }

    /// Writes and then deletes more data than fits in one chunk of RangeStream or one watch
    /// response.
    fn burst(&mut self, model: &Model) -> Op {
        let all = (Bytes::from_static(b"z/"), Bytes::from_static(b"z0"));
        let delete = Op::Delete(pb::DeleteRangeRequest {
            key: all.0.clone(),
            range_end: all.1.clone(),
            prev_kv: self.chance(2),
        });
        let put = |n: usize, value: Bytes| pb::PutRequest {
            key: format!("z/{n:02}").into(),
            value,
            ..pb::PutRequest::default()
        };
        if self.chance(6) {
            let value = Bytes::from(vec![b'y'; 30_000]);
            let puts = (0..24).map(|n| Step::Write(Op::Put(put(n % 3, value.clone()))));
            let create = Step::Create(pb::WatchCreateRequest {
                key: all.0,
                range_end: all.1,
                start_revision: 0,
                fragment: true,
                prev_kv: self.chance(3),
                ..pb::WatchCreateRequest::default()
            });
            // Watch the puts live, then again from history.
            self.queued
                .push_back(Op::Watch(vec![Step::Create(pb::WatchCreateRequest {
                    key: "z/".into(),
                    range_end: "z0".into(),
                    start_revision: model.head() + 1,
                    fragment: true,
                    ..pb::WatchCreateRequest::default()
                })]));
            self.queued.push_back(delete);
            return Op::Watch(std::iter::once(create).chain(puts).collect());
        }
        let count = self.number(11..45);
        for first in (0..count).step_by(TXN_OPS_MAX) {
            let ops = (first..count.min(first + TXN_OPS_MAX))
                .map(|n| op(Request::RequestPut(put(n, VALUES[n % VALUES.len()].into()))));
            self.queued.push_back(Op::Txn(pb::TxnRequest {
                success: ops.collect(),
                ..pb::TxnRequest::default()
            }));
        }
        for _ in 0..3 {
            let request = pb::RangeRequest {
                key: all.0.clone(),
                range_end: all.1.clone(),
                limit: if self.chance(2) {
                    0
                } else {
                    self.random.random_range(1..50)
                },
                keys_only: self.chance(3),
                count_only: self.chance(4),
                ..pb::RangeRequest::default()
            };
            self.queued.push_back(Op::RangeStream(request.clone()));
            self.queued.push_back(Op::Range(pb::RangeRequest {
                sort_order: self.random.random_range(0..3),
                ..request
            }));
        }
        self.queued.push_back(delete);
        self.queued.pop_front().expect("the queue was just filled")
    }
}

/// Replaces open-ended deletions by prefix deletions in a transaction that also puts.
///
/// etcd's check for duplicate keys treats an open-ended range as empty, so it lets a transaction
/// delete and put the same key. etcd then crashes on a put with `ignore_value`, or on a read after
/// a compaction at that revision. `edges` covers the harmless case.
fn avoid_etcd_crash(txn: &mut pb::TxnRequest) {
    fn puts(txn: &pb::TxnRequest) -> bool {
        let mut ops = txn.success.iter().chain(&txn.failure);
        ops.any(|op| match &op.request {
            Some(Request::RequestPut(_)) => true,
            Some(Request::RequestTxn(inner)) => puts(inner),
            _ => false,
        })
    }
    fn bound(txn: &mut pb::TxnRequest) {
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match &mut op.request {
                Some(Request::RequestDeleteRange(delete)) if delete.range_end == b"\0"[..] => {
                    delete.range_end = prefix_end(&delete.key);
                    if delete.range_end == b"\0"[..] {
                        delete.range_end = Bytes::new();
                    }
                }
                Some(Request::RequestTxn(inner)) => bound(inner),
                _ => {}
            }
        }
    }
    if puts(txn) {
        bound(txn);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_script() {
        let script = |seed| {
            let (mut script, mut model) = (Script::new(seed), Model::default());
            (0..300)
                .map(|_| {
                    let op = script.next(&model);
                    crate::diff::model::answer(&mut model, &op);
                    format!("{op:?}")
                })
                .collect::<Vec<_>>()
        };
        assert_eq!(script(7), script(7));
        assert_ne!(script(7), script(8));
    }
}
