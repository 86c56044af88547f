//! Reported problems with revisions in headers, pages, streams and progress, and with lease ids.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use tonic::Code;

use crate::harness::{Server, WatchStream, keys, prefix, put};

/// Puts `p/NNNN` for each number, a hundred to a revision.
pub(crate) async fn fill(server: &Server, numbers: impl Iterator<Item = usize>) {
    let op = |n| pb::RequestOp {
        request: Some(Op::RequestPut(put(format!("p/{n:04}"), "v"))),
    };
    let mut kv = server.kv().await;
    for puts in numbers.map(op).collect::<Vec<_>>().chunks(100) {
        kv.txn(pb::TxnRequest {
            success: puts.to_vec(),
            ..Default::default()
        })
        .await
        .unwrap();
    }
}

async fn compact(server: &Server, revision: i64) {
    server
        .kv()
        .await
        .compact(pb::CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .unwrap();
}

fn delete(key: &'static str, end: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    }
}

/// k3s-io/kine#255.
#[tokio::test]
async fn r04_every_header_has_the_current_revision() {
    let mut server = Server::start();
    fill(&server, 0..400).await;
    for compacted in [2, 3] {
        let mut kv = server.kv().await;
        let grant = pb::LeaseGrantRequest { ttl: 600, id: 0 };
        let mut headers = vec![
            kv.delete_range(delete("none", ""))
                .await
                .unwrap()
                .into_inner()
                .header,
            kv.txn(pb::TxnRequest::default())
                .await
                .unwrap()
                .into_inner()
                .header,
            server
                .leases()
                .await
                .lease_grant(grant)
                .await
                .unwrap()
                .into_inner()
                .header,
        ];
        for (start, revision, count_only) in
            [("p/", 3, false), ("none/", 0, false), ("p/", 0, true)]
        {
            let range = pb::RangeRequest {
                revision,
                count_only,
                ..prefix(start)
            };
            headers.push(kv.range(range).await.unwrap().into_inner().header);
        }
        assert!(
            headers.iter().all(|header| header.unwrap().revision == 5),
            "{headers:?}"
        );
        compact(&server, compacted).await;
        server.kill_and_restart();
    }
}

/// etcd-io/etcd#6887, #9726.
#[tokio::test]
async fn r07_negative_and_maximal_lease_ids_survive_a_restart() {
    let mut server = Server::start();
    let mut client = server.client().await;
    for id in [-2, i64::MAX] {
        client
            .lease
            .lease_grant(pb::LeaseGrantRequest { ttl: 600, id })
            .await
            .unwrap();
        client
            .kv
            .put(pb::PutRequest {
                lease: id,
                ..put(format!("l/{id}"), "v")
            })
            .await
            .unwrap();
    }
    server.restart();
    let mut client = server.client().await;
    client
        .lease
        .lease_revoke(pb::LeaseRevokeRequest { id: -2 })
        .await
        .unwrap();
    let left = client.kv.range(prefix("l/")).await.unwrap().into_inner();
    assert_eq!((left.count, left.kvs[0].lease), (1, i64::MAX));
}

/// etcd-io/etcd#16510.
#[tokio::test]
async fn r09_pages_of_an_old_revision_keep_their_keys_and_counts() {
    let mut server = Server::start();
    fill(&server, (0..600).step_by(2)).await;
    let original = server
        .kv()
        .await
        .range(prefix("p/"))
        .await
        .unwrap()
        .into_inner();
    let revision = original.header.unwrap().revision;
    fill(&server, (1..600).step_by(2)).await;
    server
        .kv()
        .await
        .delete_range(delete("p/0150", "p/0420"))
        .await
        .unwrap();
    let page = |at: usize| pb::RangeRequest {
        key: original.kvs[at].key.clone(),
        limit: 50,
        revision,
        ..prefix("p/")
    };
    for _ in 0..2 {
        for at in (0..300).step_by(50) {
            let found = server
                .kv()
                .await
                .range(page(at))
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                (found.count, &found.kvs[..]),
                (300 - at as i64, &original.kvs[at..at + 50])
            );
        }
        server.kill_and_restart();
    }
    compact(&server, revision + 1).await;
    refused(
        server.kv().await.range(page(0)).await,
        Code::OutOfRange,
        "etcdserver: mvcc: required revision has been compacted",
    );
}

/// k3s-io/kine#577.
#[tokio::test]
async fn r10_progress_of_a_quiet_watch_starts_at_the_current_revision_and_follows_it() {
    let mut server = Server::start_with(&["--watch-progress-notify-interval=100ms"]);
    for start in [1, 4] {
        let mut watch = WatchStream::open(&server).await;
        watch
            .create(pb::WatchCreateRequest {
                key: "quiet".into(),
                progress_notify: true,
                ..Default::default()
            })
            .await;
        watch.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let header = watch.next().await.header.unwrap();
        assert_eq!(
            (header.revision, header.leader_id),
            (start, header.member_id)
        );
        fill(&server, 0..300).await;
        let mut last = start;
        while last < start + 3 {
            let revision = watch.next().await.header.unwrap().revision;
            assert!(revision >= last);
            last = revision;
        }
        server.kill_and_restart();
    }
}

/// kubernetes/kubernetes#139692.
#[tokio::test]
async fn r11_a_range_stream_beside_a_writer_equals_the_range_at_its_revision() {
    let server = Server::start();
    fill(&server, (0..2000).step_by(2)).await;
    let read = async {
        let mut kv = server.kv().await;
        for _ in 0..5 {
            let mut parts = kv.range_stream(prefix("p/")).await.unwrap().into_inner();
            let (mut streamed, mut revision) = (Vec::new(), 0);
            while let Some(part) = parts.message().await.unwrap() {
                let part = part.range_response.unwrap();
                streamed.extend(keys(&part));
                revision = part.header.unwrap_or_default().revision;
            }
            let whole = kv
                .range(pb::RangeRequest {
                    revision,
                    ..prefix("p/")
                })
                .await
                .unwrap();
            assert_eq!(streamed, keys(whole.get_ref()));
        }
    };
    tokio::join!(read, fill(&server, (1..2000).step_by(2)));
}
