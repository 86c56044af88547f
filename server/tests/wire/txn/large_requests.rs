//! Small requests that would make a member hold much memory, or work for a long time.

use std::process::Command;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::Event;
use ballast_testkit::client::{Client, refused};
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::listen_flags;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_request::RequestUnion;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Status};

use crate::binary::ballast;
use crate::harness::{Server, get, prefix, put, spawn_ready, txn};

/// Allows responses of 2 MiB.
const SMALL_BUDGET: &str = "--response-memory-bytes=4194304";
const SMALL_WRITES: &str = "--write-memory-bytes=2097152";
const LARGE_BYTES: usize = 512 << 10;

fn nested(requests: impl IntoIterator<Item = Request>) -> Request {
    Request::RequestTxn(txn(requests))
}

fn write() -> Request {
    Request::RequestPut(put("written", "v"))
}

fn delete(keys: &str, prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        prev_kv,
        ..crate::harness::delete_prefix(keys)
    }
}

/// One put for each of the large values.
fn put_each(options: &pb::PutRequest) -> Vec<Request> {
    let request = |n| pb::PutRequest {
        key: format!("large/{n}").into(),
        ..options.clone()
    };
    (0..8).map(request).map(Request::RequestPut).collect()
}

/// Writes 4 MiB, to `large/0` up to `large/7`.
async fn fill_large(server: &Server) {
    let mut kv = server.kv().await;
    for n in 0..8 {
        let request = put(format!("large/{n}"), vec![b'v'; LARGE_BYTES]);
        kv.put(request).await.unwrap();
    }
}

/// Puts of 1,000 empty keys under `many/{part}/`.
fn thousand(part: usize, lease: i64) -> pb::TxnRequest {
    let one = |n: usize| {
        let request = put(format!("many/{part}/{n}"), "");
        Request::RequestPut(pb::PutRequest { lease, ..request })
    };
    txn((0..10).map(|group| nested((100 * group..100 * (group + 1)).map(one))))
}

async fn fill_many(server: &Server) {
    let mut kv = server.kv().await;
    for part in 0..4 {
        kv.txn(thousand(part, 0)).await.unwrap();
    }
}

async fn last_index(server: &Server) -> u64 {
    server.wait_for_cluster_version().await;
    server.client().await.status().await.unwrap().raft_index
}

#[track_caller]
fn assert_exhausted<T>(result: Result<T, Status>, text: &str) {
    let status = result.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains(text), "{status}");
}

#[tokio::test]
async fn a_nested_transaction_that_only_reads_adds_no_log_entry() {
    let server = Server::start();
    let mut kv = server.kv().await;
    kv.put(put("a", "v")).await.unwrap();
    let before = last_index(&server).await;
    let deep = |range| txn([nested([nested([Request::RequestRange(range)])])]);
    let mut response = kv.txn(deep(get("a"))).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, 2);
    while let Some(Response::ResponseTxn(inner)) = response.responses[0].response.clone() {
        assert!(inner.succeeded);
        assert_eq!(inner.header, Some(pb::ResponseHeader::default()));
        response = inner;
    }
    let Some(Response::ResponseRange(range)) = &response.responses[0].response else {
        panic!("{response:?}");
    };
    assert_eq!(range.kvs[0].value, "v");
    let future = pb::RangeRequest {
        revision: 9,
        ..get("a")
    };
    let text = "etcdserver: mvcc: required revision is a future revision";
    refused(kv.txn(deep(future)).await, Code::OutOfRange, text);
    assert_eq!(last_index(&server).await, before);
}

#[tokio::test]
async fn a_response_beyond_the_budget_is_refused_before_anything_changes() {
    let server = Server::start_with(&[SMALL_BUDGET]);
    fill_large(&server).await;
    fill_many(&server).await;
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    let before = last_index(&server).await;
    let keys = pb::RangeRequest {
        keys_only: true,
        ..prefix("many/")
    };
    for range in [prefix("large/"), get("large/0"), keys] {
        let reads = nested(vec![Request::RequestRange(range); 12]);
        for request in [txn([reads.clone()]), txn([write(), reads])] {
            assert_exhausted(kv.txn(request).await, "--response-memory-bytes");
        }
    }
    let replace = put_each(&pb::PutRequest {
        prev_kv: true,
        ..Default::default()
    });
    assert_exhausted(kv.txn(txn(replace)).await, "--response-memory-bytes");
    let deleted = txn([Request::RequestDeleteRange(delete("large/", true))]);
    assert_exhausted(kv.txn(deleted).await, "--response-memory-bytes");
    assert_eq!(last_index(&server).await, before);

    // One range alone may exceed the budget, as it may outside a transaction.
    let all = Request::RequestRange(prefix("large/"));
    kv.txn(txn([all])).await.unwrap();
    // Each of these takes most of the budget, and so must give it back.
    for _ in 0..3 {
        let page = Request::RequestRange(pb::RangeRequest {
            limit: 2,
            ..prefix("large/")
        });
        let response = kv.txn(txn([page, write()])).await.unwrap().into_inner();
        let Some(Response::ResponseRange(range)) = &response.responses[0].response else {
            panic!("no range");
        };
        assert_eq!((range.kvs.len(), range.count), (2, 8));
    }
}

#[tokio::test]
async fn the_default_budget_fits_a_ulimit() {
    let (dir, url) = (tempfile::tempdir().unwrap(), local_url(free_port()));
    let mut command = Command::new("/bin/sh");
    command
        .env_clear()
        // Every thread's stack counts towards the limit.
        .env("TOKIO_WORKER_THREADS", "2")
        .args(["-c", r#"ulimit -d 409600 && exec "$0" "$@""#])
        .arg(ballast().get_program())
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .args(listen_flags(&url, &local_url(free_port())));
    let _server = spawn_ready(command);
    let mut kv = Client::connect(&url).await.unwrap().kv;
    kv.put(put("k", vec![b'v'; LARGE_BYTES])).await.unwrap();
    let reads = nested(vec![Request::RequestRange(get("k")); 120]);
    let response = kv.txn(txn([reads])).await;
    assert_exhausted(response, "would exceed 20");
}

#[tokio::test]
async fn a_response_that_outgrows_the_budget_late_is_dropped_and_the_write_is_reported() {
    let server = Server::start_with(&[SMALL_BUDGET]);
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    let reading_own_write = |key, times| {
        let first = Request::RequestPut(put(key, vec![b'v'; LARGE_BYTES]));
        let reads = nested(vec![Request::RequestRange(get(key)); times]);
        txn([first, reads, write()])
    };
    kv.txn(reading_own_write("fits", 3)).await.unwrap();
    let dropped = kv.txn(reading_own_write("too-large", 100)).await;
    assert_exhausted(dropped, "was applied at revision 3");
    let last = kv.range(get("written")).await.unwrap().into_inner();
    assert_eq!(last.kvs[0].mod_revision, 3);
}

#[tokio::test]
async fn a_write_that_every_member_could_not_hold_is_refused() {
    let server = Server::start_with(&[SMALL_WRITES]);
    fill_large(&server).await;
    fill_many(&server).await;
    let mut kv = server.kv().await;
    let long_key = put([b"long/".as_slice(), &vec![b'k'; 1 << 20]].concat(), "");
    kv.put(long_key).await.unwrap();
    let before = last_index(&server).await;
    for keys in ["many/", "long/"] {
        let deleted = kv.delete_range(delete(keys, false)).await;
        assert_exhausted(deleted, "--write-memory-bytes");
    }
    let part = |part| delete(&format!("many/{part}/"), false);
    let parts = nested((0..4).map(part).map(Request::RequestDeleteRange));
    let rewrite = put_each(&pb::PutRequest {
        ignore_value: true,
        ..Default::default()
    });
    for request in [txn([parts]), txn(rewrite)] {
        assert_exhausted(kv.txn(request).await, "--write-memory-bytes");
    }
    assert_eq!(last_index(&server).await, before);

    // A delete does not hold the values.
    for (request, keys) in [(part(0), 1000), (delete("large/", false), 8)] {
        let response = kv.delete_range(request).await.unwrap().into_inner();
        assert_eq!(response.deleted, keys);
    }
}

#[tokio::test]
async fn a_lease_takes_no_more_keys_than_its_revocation_can_hold() {
    let mut server = Server::start_with(&[SMALL_WRITES]);
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    server.leases().await.lease_grant(grant).await.unwrap();
    let mut kv = server.kv().await;
    let mut parts = 0;
    while kv.txn(thousand(parts, 7)).await.is_ok() {
        parts += 1;
        assert!(parts < 6, "the lease has no limit");
    }
    server.restart();
    let mut kv = server.kv().await;
    assert_exhausted(kv.txn(thousand(parts, 7)).await, "--write-memory-bytes");
    // Its own keys can still be written, and deleted ones make room.
    kv.txn(thousand(0, 7)).await.unwrap();
    kv.delete_range(delete("many/0/", false)).await.unwrap();
    kv.txn(thousand(parts, 7)).await.unwrap();
}

#[tokio::test]
async fn a_transaction_that_would_occupy_every_member_for_long_is_refused() {
    let server = Server::start();
    fill_large(&server).await;
    let mut kv = server.kv().await;
    let pb::RangeRequest { key, range_end, .. } = prefix("large/");
    let compare = pb::Compare {
        key,
        range_end,
        target: CompareTarget::Value.into(),
        result: CompareResult::NotEqual.into(),
        target_union: Some(TargetUnion::Value("other".into())),
    };
    let compares = Request::RequestTxn(pb::TxnRequest {
        compare: vec![compare; 60],
        ..Default::default()
    });
    kv.txn(txn([compares.clone(), write()])).await.unwrap();
    let repeated = nested(vec![compares; 10]);
    for request in [txn([repeated.clone()]), txn([repeated, write()])] {
        assert_exhausted(kv.txn(request).await, "too often");
    }

    let mut wide = Request::RequestRange(get("k"));
    for _ in 0..3 {
        wide = nested(vec![wide; 30]);
    }
    let text = "etcdserver: too many operations in txn request";
    let request = txn([wide, write()]);
    refused(kv.txn(request).await.map(drop), Code::InvalidArgument, text);
}

/// The events that a watcher with gzip and `prev_kv` gets, until it has `wanted` or is cancelled.
/// Returns the reason for that too.
async fn watch_with_gzip(
    server: &Server,
    create: pb::WatchCreateRequest,
    wanted: usize,
) -> (Vec<Event>, String) {
    let request_union = Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        prev_kv: true,
        ..create
    }));
    let watch = server.client().await.watch;
    let gzip = watch.send_compressed(CompressionEncoding::Gzip);
    let mut gzip = gzip.accept_compressed(CompressionEncoding::Gzip);
    let requests = futures::stream::iter([pb::WatchRequest { request_union }]);
    let mut stream = gzip.watch(requests).await.unwrap().into_inner();

    let mut events = Vec::new();
    while events.len() < wanted {
        let response = stream.message().await.unwrap().unwrap();
        if response.canceled {
            return (events, response.cancel_reason);
        }
        events.extend(response.events);
    }
    (events, String::new())
}

#[tokio::test]
async fn a_watcher_with_gzip_gets_all_previous_values_of_a_revision_or_is_cancelled() {
    let server = Server::start_with(&[SMALL_BUDGET]);
    fill_large(&server).await;
    let mut kv = server.client().await.kv;
    let small = kv.put(put("large/small", "v")).await.unwrap().into_inner();
    kv.delete_range(delete("large/", false)).await.unwrap();

    let pb::RangeRequest { key, range_end, .. } = prefix("large/");
    let all = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: small.header.unwrap().revision,
        ..Default::default()
    };
    let (events, reason) = watch_with_gzip(&server, all.clone(), 10).await;
    assert_eq!(events.len(), 1, "only the revision before the delete");
    assert!(reason.contains("watch with fragment"), "{reason}");

    // Each fragment is small enough, and so is the response for a single key.
    let in_fragments = pb::WatchCreateRequest {
        fragment: true,
        ..all.clone()
    };
    let one_key = pb::WatchCreateRequest {
        key: "large/small".into(),
        range_end: "".into(),
        ..all
    };
    for (create, wanted) in [(in_fragments, 10), (one_key, 2)] {
        let (events, reason) = watch_with_gzip(&server, create, wanted).await;
        assert_eq!((events.len(), reason.as_str()), (wanted, ""));
        assert!(events[1..].iter().all(|event| event.prev_kv.is_some()));
    }
}
