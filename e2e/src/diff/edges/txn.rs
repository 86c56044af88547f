//! Defines the edge cases of transactions: duplicate keys, nesting and compares.

use ballast_api::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use super::{delete, get, put, txn};
use crate::diff::model::Model;
use crate::diff::op::{Op, TXN_OPS_MAX, op};

pub(super) fn duplicate_keys(_: &Model) -> Vec<Op> {
    let p = |key: &'static str| Request::RequestPut(put(key, "w"));
    let d = |key: &'static str, end: &'static str| Request::RequestDeleteRange(delete(key, end));
    let n = |then: Vec<Request>, otherwise: Vec<Request>| {
        Request::RequestTxn(pb::TxnRequest {
            failure: otherwise.into_iter().map(op).collect(),
            ..txn(then)
        })
    };
    let lists = vec![
        vec![p("w/a"), p("w/b")],
        vec![p("w/a"), p("w/a")],
        vec![p("w/a"), d("w/a", "")],
        vec![d("w/a", ""), p("w/a")],
        vec![p("w/b"), d("w/a", "w/c")],
        vec![p("w/c"), d("w/a", "w/c")],
        vec![p("w/a"), d("w/a", "w/a")],
        vec![p("w/b"), d("w/c", "w/a")],
        // etcd's check for duplicate keys ignores open-ended ranges. This one deletes nothing.
        vec![d("zzz", "\0"), p("zzzz")],
        vec![d("w/a", "w/c"), d("w/b", "w/d")],
        vec![p("w/a"), n(vec![p("w/a")], vec![])],
        vec![n(vec![p("w/a")], vec![p("w/a")])],
        vec![n(vec![p("w/a")], vec![]), n(vec![], vec![p("w/a")])],
        vec![n(vec![p("w/e")], vec![]), n(vec![d("w/e", "")], vec![])],
        vec![n(vec![d("w/e", "")], vec![]), n(vec![p("w/e")], vec![])],
        vec![d("w/a", ""), n(vec![], vec![p("w/a")])],
        vec![p("w/b"), n(vec![d("w/a", "w/c")], vec![])],
        vec![n(
            vec![n(vec![p("w/f")], vec![])],
            vec![n(vec![p("w/f")], vec![])],
        )],
        vec![n(vec![p("w/f"), n(vec![p("w/f")], vec![])], vec![])],
        vec![Request::RequestPut(pb::PutRequest {
            ignore_lease: true,
            ..put("w/none", "")
        })],
        vec![p("w/g"), Request::RequestPut(put("", "v"))],
        vec![p("w/g"), d("", "")],
        vec![p("w/g"), Request::RequestRange(get("", ""))],
        vec![
            p("w/g"),
            Request::RequestPut(pb::PutRequest {
                lease: 777,
                ..put("w/h", "")
            }),
        ],
    ];
    let mut ops = Vec::new();
    for list in lists {
        ops.push(Op::Txn(txn(list.clone())));
        ops.push(Op::Txn(pb::TxnRequest {
            compare: vec![pb::Compare {
                key: "w/none".into(),
                target: CompareTarget::Version.into(),
                result: CompareResult::Greater.into(),
                ..pb::Compare::default()
            }],
            success: Vec::new(),
            failure: list.into_iter().map(op).collect(),
        }));
    }
    ops.push(Op::Txn(pb::TxnRequest {
        success: vec![pb::RequestOp { request: None }],
        ..pb::TxnRequest::default()
    }));
    ops.push(Op::Range(get("w/", "w0")));
    ops
}

pub(super) fn nested(model: &Model) -> Vec<Op> {
    let p = |n: usize| Request::RequestPut(put(format!("n/{n:02}"), "v"));
    let range = |revision| {
        Request::RequestRange(pb::RangeRequest {
            revision,
            ..get("n/", "n0")
        })
    };
    let mut ops = Vec::new();
    // Each level of nesting uses up one of the allowed operations.
    for depth in [
        TXN_OPS_MAX - 2,
        TXN_OPS_MAX - 1,
        TXN_OPS_MAX,
        TXN_OPS_MAX + 1,
        40,
    ] {
        let mut deep = txn(vec![p(0)]);
        for _ in 0..depth {
            deep = txn(vec![Request::RequestTxn(deep)]);
        }
        ops.push(Op::Txn(deep));
    }
    for count in [TXN_OPS_MAX, TXN_OPS_MAX + 1] {
        ops.push(Op::Txn(txn((0..count).map(p).collect())));
        ops.push(Op::Txn(txn(vec![Request::RequestTxn(txn((1..count)
            .map(p)
            .collect()))])));
    }
    // Reads between writes, at revisions before, at and after the transaction's own.
    let head = model.head();
    for revision in [0, -1, 1, head, head + 1_000] {
        ops.push(Op::Txn(txn(vec![
            range(revision),
            Request::RequestDeleteRange(delete("n/", "n0")),
            range(revision),
            Request::RequestTxn(txn(vec![p(50), range(revision)])),
            p(51),
            range(revision),
        ])));
        ops.push(Op::Txn(txn(vec![range(revision)])));
    }
    ops.push(Op::Delete(delete("n/", "n0")));
    ops
}

/// Every compare target with every result and operand (etcd-io/etcd#19678).
pub(super) fn compares(_: &Model) -> Vec<Op> {
    let mut ops = vec![Op::Put(put("c/a", "")), Op::Put(put("c/b", "1"))];
    let operands = [
        None,
        Some(TargetUnion::Version(1)),
        Some(TargetUnion::CreateRevision(1)),
        Some(TargetUnion::ModRevision(-1)),
        Some(TargetUnion::Value("".into())),
        Some(TargetUnion::Value("1".into())),
        Some(TargetUnion::Lease(0)),
    ];
    for (key, range_end) in [
        ("c/none", ""),
        ("c/a", ""),
        ("c/a", "c0"),
        ("c/c", "c/a"),
        ("c/", "\0"),
    ] {
        for target in -1..6 {
            for result in -1..5 {
                let compare = operands.clone().map(|target_union| pb::Compare {
                    result,
                    target,
                    key: key.into(),
                    range_end: range_end.into(),
                    target_union,
                });
                // Nested transactions report one result per operand in a single request.
                let each = compare.map(|compare| {
                    Request::RequestTxn(pb::TxnRequest {
                        compare: vec![compare],
                        ..pb::TxnRequest::default()
                    })
                });
                ops.push(Op::Txn(txn(each.to_vec())));
            }
        }
    }
    ops.push(Op::Txn(pb::TxnRequest {
        compare: vec![pb::Compare::default()],
        ..pb::TxnRequest::default()
    }));
    ops.push(Op::Delete(delete("c/", "c0")));
    ops
}
