//! Transactions: compares, atomicity, nesting and limits.

mod large_requests;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use tonic::Code;

use crate::harness::{Server, get, prefix, put};

fn compare(target: CompareTarget, result: CompareResult, operand: TargetUnion) -> pb::Compare {
    pb::Compare {
        key: "cmp/none".into(),
        target: target as i32,
        result: result as i32,
        target_union: Some(operand),
        range_end: "".into(),
    }
}

fn put_op(request: pb::PutRequest) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(Request::RequestPut(request)),
    }
}

fn range_op(request: pb::RangeRequest) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(Request::RequestRange(request)),
    }
}

/// Reported in etcd-io/etcd#19678.
#[tokio::test]
async fn a_value_compare_on_a_missing_key_is_false() {
    let server = Server::start();
    let mut kv = server.kv().await;
    let value = || TargetUnion::Value("x".into());
    for range_end in ["", "cmp0"] {
        for (compare, expected) in [
            (
                compare(CompareTarget::Value, CompareResult::NotEqual, value()),
                false,
            ),
            (
                compare(CompareTarget::Value, CompareResult::Equal, value()),
                false,
            ),
            (
                compare(CompareTarget::Value, CompareResult::Less, value()),
                false,
            ),
            (
                compare(CompareTarget::Value, CompareResult::Greater, value()),
                false,
            ),
            (
                compare(
                    CompareTarget::Version,
                    CompareResult::Equal,
                    TargetUnion::Version(0),
                ),
                true,
            ),
            (
                compare(
                    CompareTarget::Lease,
                    CompareResult::Greater,
                    TargetUnion::Lease(0),
                ),
                false,
            ),
        ] {
            let request = pb::TxnRequest {
                compare: vec![pb::Compare {
                    range_end: range_end.into(),
                    ..compare
                }],
                ..Default::default()
            };
            let response = kv.txn(request.clone()).await.unwrap().into_inner();
            assert_eq!(response.succeeded, expected, "{request:?}");
        }
    }
}

/// Reported in etcd-io/etcd#4656.
#[tokio::test]
async fn a_write_that_names_an_unknown_lease_writes_nothing() {
    let server = Server::start();
    let mut kv = server.kv().await;
    let text = "etcdserver: requested lease not found";
    let leased = |key: &'static str| pb::PutRequest {
        lease: 999,
        ..put(key, "v")
    };
    let unknown = pb::PutRequest {
        lease: 0x3e7,
        ..put("ls/1", "v")
    };
    refused(kv.put(unknown).await, Code::NotFound, text);
    let txn = pb::TxnRequest {
        success: vec![put_op(put("ls/2", "v")), put_op(leased("ls/3"))],
        ..Default::default()
    };
    refused(kv.txn(txn).await, Code::NotFound, text);
    let response = kv.range(prefix("ls/")).await.unwrap().into_inner();
    assert_eq!((response.count, response.header.unwrap().revision), (0, 1));
    kv.put(put("ls/2", "v")).await.unwrap();
}

#[tokio::test]
async fn the_writes_of_a_txn_share_a_revision_and_its_reads_see_them() {
    let server = Server::start();
    let mut kv = server.kv().await;
    kv.put(put("t/1", "old")).await.unwrap();
    let inner = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: "t/1".into(),
            target: CompareTarget::Value as i32,
            result: CompareResult::Equal as i32,
            // Compares see the state before the transaction, at every depth.
            target_union: Some(TargetUnion::Value("old".into())),
            range_end: "".into(),
        }],
        success: vec![put_op(put("t/3", "v"))],
        failure: vec![],
    };
    let txn = pb::TxnRequest {
        success: vec![
            put_op(put("t/1", "new")),
            range_op(get("t/1")),
            pb::RequestOp {
                request: Some(Request::RequestTxn(inner)),
            },
        ],
        ..Default::default()
    };
    let response = kv.txn(txn).await.unwrap().into_inner();
    assert_eq!(response.header.as_ref().unwrap().revision, 3);
    let Some(Response::ResponseRange(read)) = &response.responses[1].response else {
        panic!("{response:?}");
    };
    assert_eq!(
        (read.kvs[0].value.as_ref(), read.kvs[0].mod_revision),
        (b"new".as_ref(), 3)
    );
    let Some(Response::ResponseTxn(nested)) = &response.responses[2].response else {
        panic!("{response:?}");
    };
    assert!(nested.succeeded);
    let third = kv.range(get("t/3")).await.unwrap().into_inner();
    assert_eq!(third.kvs[0].mod_revision, 3);
}

/// A range end of one zero byte covers the put's key, yet passes the check for overlaps. It passes
/// etcd's check too, and etcd then exits in the middle of the transaction.
#[tokio::test]
async fn a_txn_fails_whole_if_its_put_needs_a_key_that_it_deletes() {
    let server = Server::start();
    let mut kv = server.kv().await;
    for key in ["a", "z"] {
        kv.put(put(key, "1")).await.unwrap();
    }
    let delete = pb::RequestOp {
        request: Some(Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "a".into(),
            range_end: "\0".into(),
            ..Default::default()
        })),
    };
    let keep = put_op(pb::PutRequest {
        ignore_value: true,
        ..put("z", "")
    });
    let nested = pb::RequestOp {
        request: Some(Request::RequestTxn(pb::TxnRequest {
            success: vec![keep.clone()],
            ..Default::default()
        })),
    };
    for after in [keep, nested] {
        let request = pb::TxnRequest {
            success: vec![delete.clone(), after],
            ..Default::default()
        };
        refused(
            kv.txn(request).await,
            Code::InvalidArgument,
            "etcdserver: key not found",
        );
        let left = kv.range(prefix("a")).await.unwrap().into_inner();
        assert_eq!((left.count, left.header.unwrap().revision), (1, 3));
    }
}

#[tokio::test]
async fn an_invalid_txn_is_refused_and_writes_nothing() {
    let server = Server::start_with(&["--max-txn-ops", "2"]);
    let mut kv = server.kv().await;
    let puts = |keys: &[&'static str]| pb::TxnRequest {
        success: keys.iter().map(|key| put_op(put(*key, "v"))).collect(),
        ..Default::default()
    };
    refused(
        kv.txn(puts(&["a", "b", "c"])).await,
        Code::InvalidArgument,
        "etcdserver: too many operations in txn request",
    );
    refused(
        kv.txn(puts(&["a", "a"])).await,
        Code::InvalidArgument,
        "etcdserver: duplicate key given in txn request",
    );
    kv.txn(puts(&["a", "b"])).await.unwrap();
    let future = pb::TxnRequest {
        success: vec![
            put_op(put("a", "x")),
            range_op(pb::RangeRequest {
                revision: 1000,
                ..get("a")
            }),
        ],
        ..Default::default()
    };
    refused(
        kv.txn(future).await,
        Code::OutOfRange,
        "etcdserver: mvcc: required revision is a future revision",
    );
    let response = kv.range(get("a")).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value.as_ref(), b"v");
}

#[tokio::test]
async fn read_only_requests_add_no_log_entry() {
    let server = Server::start();
    let mut kv = server.kv().await;
    kv.put(put("a", "v")).await.unwrap();
    let index = || async {
        let mut maintenance = server.maintenance().await;
        let response = maintenance.status(pb::StatusRequest {}).await.unwrap();
        response.into_inner().raft_index
    };
    server.wait_for_cluster_version().await;
    let before = index().await;
    let reads = pb::TxnRequest {
        compare: vec![pb::Compare {
            key: "a".into(),
            ..compare(
                CompareTarget::Version,
                CompareResult::Equal,
                TargetUnion::Version(1),
            )
        }],
        success: vec![range_op(get("a")), range_op(prefix("a"))],
        failure: vec![range_op(get("b"))],
    };
    for serializable in [false, true] {
        let mut txn = reads.clone();
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            if let Some(Request::RequestRange(range)) = &mut op.request {
                range.serializable = serializable;
            }
        }
        let response = kv.txn(txn).await.unwrap().into_inner();
        assert!(response.succeeded);
        assert_eq!(response.header.unwrap().revision, 2);
        kv.range(pb::RangeRequest {
            serializable,
            ..get("a")
        })
        .await
        .unwrap();
    }
    assert_eq!(index().await, before);
    let write = pb::TxnRequest {
        success: vec![put_op(put("b", "v"))],
        ..reads
    };
    kv.txn(write).await.unwrap();
    assert_eq!(index().await, before + 1);
}
