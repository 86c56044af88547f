//! Defines the fixed script of edge cases that random operations rarely or never hit.
//!
//! Each group of operations is built when its turn comes, so that it can take the current revision
//! from the model.

mod txn;

use std::collections::VecDeque;

use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use pb::request_op::Request;

use super::empty_end::{EmptyEnd, Interval, Txn};
use super::model::Model;
use super::op::{Op, Step, op};

const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Returns a generator that yields the script's operations one by one.
pub fn edges() -> impl FnMut(&Model) -> Option<Op> {
    let mut groups = VecDeque::from(GROUPS);
    let mut queue = VecDeque::new();
    move |model| {
        while queue.is_empty() {
            queue.extend(groups.pop_front()?(model));
        }
        queue.pop_front()
    }
}

const GROUPS: [fn(&Model) -> Vec<Op>; 18] = [
    empty_store,
    compacting_nothing,
    odd_keys,
    odd_intervals,
    sorting,
    limits,
    streams,
    leases,
    keys_change_leases,
    ignore_value_and_lease,
    txn::duplicate_keys,
    txn::nested,
    txn::compares,
    compaction_on_a_deletion,
    compacting_everything_away,
    watches,
    sizes,
    empty_ends,
];

fn get(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        ..pb::RangeRequest::default()
    }
}

fn all() -> pb::RangeRequest {
    get(&b"\0"[..], &b"\0"[..])
}

fn at(revision: i64) -> pb::RangeRequest {
    pb::RangeRequest { revision, ..all() }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: value.into(),
        prev_kv: true,
        ..pb::PutRequest::default()
    }
}

fn leased(key: &'static str, lease: i64) -> Op {
    Op::Put(pb::PutRequest {
        lease,
        ..put(key, "leased")
    })
}

fn delete(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: true,
    }
}

fn delete_all() -> Op {
    Op::Delete(delete(&b"\0"[..], &b"\0"[..]))
}

fn compact(revision: i64) -> Op {
    Op::Compact(pb::CompactionRequest {
        revision,
        physical: true,
    })
}

fn hash(revision: i64) -> Op {
    Op::HashKv(pb::HashKvRequest { revision })
}

fn txn(success: Vec<Request>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: success.into_iter().map(op).collect(),
        ..pb::TxnRequest::default()
    }
}

fn watch(
    key: &'static str,
    range_end: &'static str,
    start_revision: i64,
) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.into(),
        range_end: range_end.into(),
        start_revision,
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    }
}

fn empty_store(_: &Model) -> Vec<Op> {
    let mut ops: Vec<Op> = [0, 1, 2, -1, i64::MIN, i64::MAX]
        .into_iter()
        .flat_map(|revision| [Op::Range(at(revision)), Op::RangeStream(at(revision))])
        .collect();
    ops.extend([0, 1, 2].map(hash));
    ops.extend([
        delete_all(),
        Op::Txn(pb::TxnRequest::default()),
        Op::Txn(txn(vec![Request::RequestDeleteRange(delete("none", ""))])),
        Op::Status,
        Op::Hash,
        Op::Members(pb::MemberListRequest { linearizable: true }),
        Op::Leases,
        Op::Snapshot,
        Op::Defragment,
    ]);
    ops
}

/// The earliest possible compactions (etcd-io/etcd#6567).
fn compacting_nothing(_: &Model) -> Vec<Op> {
    let mut ops: Vec<Op> = [-1, 2, i64::MAX, 0, 0, 1, 1].map(compact).to_vec();
    ops.extend([hash(0), hash(1), Op::Range(at(1)), Op::Range(at(0))]);
    ops.push(Op::Watch(vec![
        Step::Create(watch("x", "", 1)),
        Step::Write(Op::Put(put("x", "1"))),
    ]));
    ops
}

/// Empty keys, and keys with the bytes 0x00 and 0xff (etcd-io/etcd#9833, #4697).
fn odd_keys(_: &Model) -> Vec<Op> {
    let keys: [&[u8]; 5] = [b"\0", b"p\xfe", b"p\xff", b"p\xff\xff", b"q"];
    let mut ops: Vec<Op> = keys.map(|key| Op::Put(put(key, "v"))).to_vec();
    ops.extend(
        [
            get("", ""),
            get("", &b"\0"[..]),
            all(),
            get(&b"p\xff"[..], "q"),
            get(&b"\xff"[..], &b"\0"[..]),
            get(&b"\0"[..], ""),
            get(&b"\0"[..], &b"\0\0"[..]),
        ]
        .into_iter()
        .flat_map(|range| [Op::Range(range.clone()), Op::RangeStream(range)]),
    );
    ops.extend([
        Op::Put(put("", "v")),
        Op::Delete(delete("", "")),
        Op::Delete(delete("", &b"\0"[..])),
        Op::Watch(vec![
            Step::Create(watch("", "\0", 1)),
            Step::Create(watch("", "", 1)),
            Step::Create(watch("", "b", 1)),
        ]),
    ]);
    ops
}

fn odd_intervals(_: &Model) -> Vec<Op> {
    let pairs = [
        ("q", "p"),
        ("q", "q"),
        ("q", "q\0"),
        ("zz", "\0"),
        ("a", "b"),
    ];
    let mut ops = Vec::new();
    for (key, end) in pairs {
        for count_only in [false, true] {
            ops.push(Op::Range(pb::RangeRequest {
                count_only,
                ..get(key, end)
            }));
        }
        ops.push(Op::RangeStream(get(key, end)));
        ops.push(Op::Watch(vec![Step::Create(watch(key, end, 2))]));
    }
    // Nothing is deleted, and the revision stays.
    ops.extend(
        [("q", "p"), ("p", "p"), ("zz", "\0")].map(|(key, end)| Op::Delete(delete(key, end))),
    );
    ops
}

fn sorting(model: &Model) -> Vec<Op> {
    let mut ops: Vec<Op> = [
        ("s/a", "2"),
        ("s/b", "1"),
        ("s/c", "2"),
        ("s/b", "2"),
        ("s/d", ""),
    ]
    .map(|(key, value)| Op::Put(put(key, value)))
    .to_vec();
    let head = model.head();
    for sort_order in -1..4 {
        for sort_target in -1..6 {
            let request = pb::RangeRequest {
                sort_order,
                sort_target,
                ..get("s/", "s0")
            };
            let few = pb::RangeRequest {
                limit: 2,
                keys_only: true,
                ..request.clone()
            };
            ops.extend([Op::Range(request.clone()), Op::Range(few)]);
            ops.push(Op::RangeStream(request));
        }
    }
    // Bounds that contradict each other, are negative, or are met exactly.
    for (min, max) in [
        (head + 2, head + 2),
        (head + 3, head + 1),
        (-1, -1),
        (0, head + 1),
    ] {
        ops.push(Op::Range(pb::RangeRequest {
            min_mod_revision: min,
            max_mod_revision: max,
            limit: 1,
            ..get("s/", "s0")
        }));
        ops.push(Op::Range(pb::RangeRequest {
            min_create_revision: min,
            max_create_revision: max,
            count_only: true,
            ..get("s/", "s0")
        }));
    }
    ops
}

fn limits(_: &Model) -> Vec<Op> {
    let mut ops = Vec::new();
    for limit in [0, 1, 3, 4, 5, -1, i64::MIN, i64::MAX] {
        for keys_only in [false, true] {
            let request = pb::RangeRequest {
                limit,
                keys_only,
                ..get("s/", "s0")
            };
            ops.extend([Op::Range(request.clone()), Op::RangeStream(request)]);
        }
    }
    ops
}

/// Streams more keys than fit in the first chunk.
fn streams(_: &Model) -> Vec<Op> {
    const KEYS: usize = 40;
    let mut ops: Vec<Op> = (0..KEYS)
        .map(|n| Op::Put(put(format!("st/{n:02}"), format!("{:02}", KEYS - n))))
        .collect();
    for limit in [0, 9, 10, 11, 29, 30, 31, 39, 40] {
        ops.push(Op::RangeStream(pb::RangeRequest {
            limit,
            ..get("st/", "st0")
        }));
    }
    ops
}

/// Extreme TTLs, and unknown or negative lease ids (etcd-io/etcd#9374, #14857, #19261).
fn leases(_: &Model) -> Vec<Op> {
    let grant = |id, ttl| Op::Grant(pb::LeaseGrantRequest { id, ttl });
    let revoke = |id| Op::Revoke(pb::LeaseRevokeRequest { id });
    let ttl = |id, keys| Op::TimeToLive(pb::LeaseTimeToLiveRequest { id, keys });
    let mut ops: Vec<Op> = [1, 0, -5, 2]
        .map(|ttl| Op::ShortLease(pb::LeaseGrantRequest { id: 40, ttl }))
        .to_vec();
    ops.extend([
        grant(41, LEASE_TTL_MAX),
        grant(43, LEASE_TTL_MAX + 1),
        grant(43, 86_400_000_000_000),
        grant(42, 1_000),
        grant(42, 1_000),
        // An invalid TTL is reported before a duplicate id.
        grant(42, LEASE_TTL_MAX + 1),
        grant(-42, 1_000),
        grant(i64::MAX, 1_000),
        Op::Leases,
        ttl(777, false),
        ttl(777, true),
        ttl(0, true),
        ttl(-42, true),
        Op::KeepAlive(vec![777, 42, 0, -42, 42]),
        revoke(777),
        revoke(0),
        revoke(-42),
        revoke(-42),
        Op::TimeToLive(pb::LeaseTimeToLiveRequest {
            id: 42,
            keys: false,
        }),
        leased("l/none", 777),
        leased("l/none", -1),
        leased("l/zero", 0),
    ]);
    ops
}

/// Keys that move between leases or lose theirs, across restarts (etcd-io/etcd#6102, #14758).
fn keys_change_leases(_: &Model) -> Vec<Op> {
    let grant = |id| Op::Grant(pb::LeaseGrantRequest { id, ttl: 10_000 });
    let ttl = |id| Op::TimeToLive(pb::LeaseTimeToLiveRequest { id, keys: true });
    let revoke = |id| Op::Revoke(pb::LeaseRevokeRequest { id });
    let keep = |key| {
        Op::Put(pb::PutRequest {
            ignore_lease: true,
            ..put(key, "again")
        })
    };
    let mut ops = vec![grant(1), grant(2)];
    ops.extend([
        leased("la/x", 1),
        leased("la/x", 0),
        leased("la/y", 1),
        leased("la/y", 2),
        leased("la/z", 1),
        keep("la/z"),
        leased("la/w", 1),
        Op::Delete(delete("la/w", "")),
        leased("la/w", 0),
        leased("la/v", 2),
        ttl(1),
        ttl(2),
        Op::Restart { kill: true },
        ttl(1),
        ttl(2),
        Op::Restart { kill: false },
        ttl(1),
        revoke(1),
        Op::Range(get("la/", "la0")),
        revoke(2),
        Op::Range(get("la/", "la0")),
        ttl(1),
        // A new lease with the same id has no keys.
        grant(1),
        ttl(1),
        revoke(1),
    ]);
    ops
}

fn ignore_value_and_lease(_: &Model) -> Vec<Op> {
    let keep = |key: &'static str, value, lease, flags: (bool, bool)| {
        Op::Put(pb::PutRequest {
            lease,
            ignore_value: flags.0,
            ignore_lease: flags.1,
            ..put(key, value)
        })
    };
    vec![
        keep("keep", "", 0, (true, false)),
        keep("keep", "", 0, (false, true)),
        Op::Put(put("keep", "1")),
        keep("keep", "x", 0, (true, false)),
        keep("keep", "", 42, (false, true)),
        keep("keep", "", 777, (true, false)),
        keep("keep", "", 42, (true, false)),
        keep("keep", "2", 0, (false, true)),
        keep("keep", "", 0, (true, true)),
        keep("keep", "", 0, (true, false)),
        Op::Range(get("keep", "")),
        Op::Delete(delete("keep", "")),
        keep("keep", "", 0, (true, true)),
        // A recreated key starts again at version 1.
        Op::Put(put("keep", "3")),
        Op::Range(get("keep", "")),
    ]
}

/// A compaction at the revision of a deletion (etcd-io/etcd#18089, #6567, #14325; kine#215).
fn compaction_on_a_deletion(model: &Model) -> Vec<Op> {
    let head = model.head();
    let deleted_at = head + 3;
    let mut ops = vec![
        Op::Put(put("kb/a", "1")),
        Op::Put(put("kb/b", "1")),
        Op::Delete(delete("kb/a", "")),
        hash(deleted_at),
        hash(deleted_at - 1),
        compact(deleted_at),
    ];
    let read_back = |ops: &mut Vec<Op>| {
        ops.push(Op::Watch(vec![
            Step::Create(watch("kb/", "kb0", deleted_at)),
            Step::Create(watch("kb/", "kb0", deleted_at - 1)),
            Step::Create(watch("kb/", "kb0", deleted_at + 1)),
        ]));
        for revision in [deleted_at - 1, deleted_at, deleted_at + 1, 0] {
            ops.push(Op::Range(at(revision)));
            ops.push(Op::RangeStream(at(revision)));
            ops.push(Op::Txn(txn(vec![Request::RequestRange(at(revision))])));
        }
        ops.extend([hash(0), hash(deleted_at - 1), hash(deleted_at + 1)]);
    };
    ops.push(hash(deleted_at));
    read_back(&mut ops);
    ops.extend([
        compact(deleted_at),
        compact(deleted_at - 1),
        compact(deleted_at + 1),
    ]);
    ops.push(Op::Restart { kill: false });
    read_back(&mut ops);
    ops.push(Op::Restart { kill: true });
    read_back(&mut ops);
    // Compact to a revision before the latest version of a live key.
    ops.extend([
        Op::Put(put("kb/b", "2")),
        Op::Put(put("kb/b", "3")),
        compact(deleted_at + 1),
        Op::Range(at(deleted_at + 1)),
        Op::Watch(vec![Step::Create(watch("kb/b", "", deleted_at + 1))]),
        hash(0),
    ]);
    ops
}

/// Hashes of an emptied store, which depend on the records that the previous compaction kept.
fn compacting_everything_away(model: &Model) -> Vec<Op> {
    let deleted_at = model.head() + 1;
    vec![
        delete_all(),
        hash(0),
        compact(deleted_at),
        hash(0),
        hash(deleted_at),
        Op::Range(all()),
        Op::Put(put("e/1", "v")),
        Op::Delete(delete("e/1", "")),
        compact(deleted_at + 1),
        hash(0),
        compact(deleted_at + 2),
        hash(deleted_at + 1),
        hash(0),
        Op::Restart { kill: true },
        hash(0),
        Op::Range(at(deleted_at + 2)),
        Op::Range(at(deleted_at + 1)),
        Op::Put(put("e/1", "v")),
    ]
}

fn watches(model: &Model) -> Vec<Op> {
    [
        watch_options(model),
        watches_across_compactions_and_transactions(model),
    ]
    .concat()
}

fn watch_options(model: &Model) -> Vec<Op> {
    let head = model.head();
    let create = |watch: pb::WatchCreateRequest| Step::Create(watch);
    let with_id = |watch_id| pb::WatchCreateRequest {
        watch_id,
        ..watch("o/", "o0", 0)
    };
    let filtered = |filters: &[i32]| pb::WatchCreateRequest {
        filters: filters.to_vec(),
        ..watch("o/", "o0", head)
    };
    let write = |key: &'static str| Step::Write(Op::Put(put(key, "v")));
    let erase = |key: &'static str| Step::Write(Op::Delete(delete(key, "")));
    vec![
        // Watch ids that are assigned, chosen, duplicated, canceled and reused.
        Op::Watch(vec![
            create(with_id(0)),
            create(with_id(1)),
            create(with_id(0)),
            create(with_id(1)),
            create(with_id(-7)),
            create(with_id(i64::MAX)),
            write("o/a"),
            Step::Cancel(1),
            Step::Cancel(1),
            Step::Cancel(99),
            create(with_id(1)),
            create(with_id(0)),
            erase("o/a"),
            Step::Progress,
            write("o/a"),
        ]),
        // Filters, of both kinds, doubled, unknown; live and from history.
        Op::Watch(vec![
            create(filtered(&[])),
            create(filtered(&[0])),
            create(filtered(&[1])),
            create(filtered(&[0, 1])),
            create(filtered(&[1, 1])),
            create(filtered(&[7])),
            write("o/b"),
            erase("o/b"),
            erase("o/none"),
        ]),
        // Start revisions that are invalid, compacted, current, in the future and never reached.
        Op::Watch(vec![
            create(watch("o/", "o0", -1)),
            create(watch("o/", "o0", i64::MIN)),
            create(watch("o/", "o0", 1)),
            create(watch("o/", "o0", model.compacted())),
            create(watch("o/", "o0", model.compacted() - 1)),
            create(watch("o/", "o0", head + 6)),
            create(watch("o/", "o0", head + 9)),
            create(watch("o/", "o0", i64::MAX)),
            create(watch("o/z", "o/a", 0)),
            create(watch("o/z", "o/z", 0)),
            write("o/c"),
            write("o/c"),
            write("o/c"),
            write("o/c"),
            Step::Cancel(0),
            Step::Cancel(1),
        ]),
    ]
}

fn watches_across_compactions_and_transactions(model: &Model) -> Vec<Op> {
    let create = Step::Create;
    let write = |key: &'static str| Step::Write(Op::Put(put(key, "v")));
    vec![
        // A compaction does not affect watchers that are up to date.
        Op::Watch(vec![
            create(watch("o/", "o0", 0)),
            write("o/d"),
            write("o/d"),
            Step::Write(compact(model.compacted() + 1)),
            create(watch("o/", "o0", model.compacted())),
            create(watch("o/", "o0", model.compacted() + 1)),
            write("o/d"),
        ]),
        // One transaction is one revision, whatever it writes.
        Op::Watch(vec![
            create(watch("o/", "o0", 0)),
            create(watch("o/e", "", 0)),
            Step::Write(Op::Txn(txn(vec![
                Request::RequestPut(put("o/e", "1")),
                Request::RequestPut(put("o/f", "1")),
                Request::RequestDeleteRange(delete("o/c", "o/e")),
            ]))),
            Step::Write(Op::Txn(txn(vec![
                Request::RequestTxn(txn(vec![Request::RequestPut(put("o/g", "1"))])),
                Request::RequestTxn(txn(vec![Request::RequestDeleteRange(delete("o/g", ""))])),
            ]))),
            create(watch("o/", "o0", model.head() + 1)),
        ]),
    ]
}

/// Requests around the size limits (etcd-io/etcd#10749).
fn sizes(_: &Model) -> Vec<Op> {
    let put_of_size = |bytes: usize| put("size", vec![b's'; bytes]);
    let mut ops: Vec<Op> = [60_000, 70_000, 500_000, 620_000, 3_000_000]
        .into_iter()
        .flat_map(|bytes| {
            [
                Op::Put(put_of_size(bytes)),
                Op::Txn(txn(vec![Request::RequestPut(put_of_size(bytes))])),
                // An invalid request is reported as invalid, even if it is also too large.
                Op::Put(pb::PutRequest {
                    ignore_value: true,
                    ..put_of_size(bytes)
                }),
            ]
        })
        .collect();
    ops.extend([Op::Range(get("size", "")), Op::Delete(delete("size", ""))]);
    ops
}

/// Other keys follow each key here, so an empty end that was read as "to the end" would show.
fn empty_ends(_: &Model) -> Vec<Op> {
    let puts = ["end/1", "end/2", "end/3"].map(|key| Op::Put(put(key, "v")));
    let calls = [
        EmptyEnd::Range(Interval::of("end/0")),
        EmptyEnd::Range(Interval::of("end/1")),
        EmptyEnd::RangeStream(Interval::of("end/1")),
        EmptyEnd::Txn(Txn::take_unless("end/1", "end/0")),
        EmptyEnd::Delete(Interval::of("end/0")),
        EmptyEnd::Delete(Interval::of("end/2")),
    ];

    let mut ops = Vec::from(puts);
    ops.extend(calls.map(Op::EmptyEnd));
    ops.push(Op::Range(get("end/", "end0")));
    ops
}
