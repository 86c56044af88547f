//! Put, range and delete: bounds, counting, sizes, revisions.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::wait::TIMEOUT;
use pb::range_request::SortTarget;
use tonic::Code;

use crate::harness::{Server, fill, get, keys, prefix, put};

#[tokio::test]
async fn puts_and_deletes_get_etcds_revisions_and_versions() {
    let server = Server::start();
    let mut kv = server.kv().await;
    let header = kv
        .put(put("a", "1"))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap();
    assert_eq!(header.revision, 2);
    assert!(header.raft_term > 0 && header.cluster_id != 0 && header.member_id != 0);
    assert_eq!(header.leader_id, header.member_id);
    kv.put(put("a", "2")).await.unwrap();
    let response = kv.range(get("a")).await.unwrap().into_inner();
    let record = &response.kvs[0];
    assert_eq!(response.header.unwrap().revision, 3);
    assert_eq!(
        (
            record.create_revision,
            record.mod_revision,
            record.version,
            record.value.as_ref()
        ),
        (2, 3, 2, b"2".as_ref())
    );
    let old = pb::RangeRequest {
        revision: 2,
        ..get("a")
    };
    let response = kv.range(old).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value.as_ref(), b"1");
    assert_eq!(response.header.unwrap().revision, 3);
    let deleted = kv
        .delete_range(pb::DeleteRangeRequest {
            key: "a".into(),
            prev_kv: true,
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (1, 1));
    assert_eq!(deleted.header.unwrap().revision, 4);
    let again = kv
        .delete_range(pb::DeleteRangeRequest {
            key: "a".into(),
            ..Default::default()
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((again.deleted, again.header.unwrap().revision), (0, 4));
}

/// Reported in etcd-io/etcd#18267, #20745.
#[tokio::test]
async fn count_ignores_revision_filters_and_limit() {
    let server = Server::start();
    let mut kv = server.kv().await;
    let mut revisions = Vec::new();
    for key in ["c/1", "c/2", "c/3"] {
        let response = kv.put(put(key, "v")).await.unwrap().into_inner();
        revisions.push(response.header.unwrap().revision);
    }
    let last = pb::RangeRequest {
        min_mod_revision: revisions[2],
        ..prefix("c/")
    };
    let response = kv.range(last.clone()).await.unwrap().into_inner();
    assert_eq!(
        (response.kvs.len(), response.count, response.more),
        (1, 3, false)
    );
    let limited = pb::RangeRequest {
        min_mod_revision: revisions[1],
        limit: 1,
        ..prefix("c/")
    };
    let response = kv.range(limited).await.unwrap().into_inner();
    assert_eq!(
        (response.kvs.len(), response.count, response.more),
        (1, 3, true)
    );
    let counted = pb::RangeRequest {
        count_only: true,
        ..last
    };
    let response = kv.range(counted).await.unwrap().into_inner();
    assert_eq!((response.kvs.len(), response.count), (0, 3));
}

/// Reported in etcd-io/etcd#9833, #4697.
#[tokio::test]
async fn the_edges_of_the_key_space_are_ranges_too() {
    let server = Server::start();
    let mut kv = server.kv().await;
    for key in [&b"\0"[..], b"p\xfe", b"p\xff", b"p\xff\xff", b"q"] {
        kv.put(put(key, "v")).await.unwrap();
    }
    let range = |key: &'static [u8], end: &'static [u8]| pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    };
    let empty = "etcdserver: key is not provided";
    refused(
        kv.range(range(b"", b"")).await,
        Code::InvalidArgument,
        empty,
    );
    refused(
        kv.range(range(b"", b"\0")).await,
        Code::InvalidArgument,
        empty,
    );
    for (key, end, expected) in [
        (&b"\0"[..], &b"\0"[..], 5),
        (b"p\xff", b"q", 2),
        (b"\xff", b"\0", 0),
        (b"q", b"p", 0),
    ] {
        let response = kv.range(range(key, end)).await.unwrap().into_inner();
        assert_eq!(response.kvs.len(), expected, "{key:?} to {end:?}");
    }
    refused(kv.put(put("", "v")).await, Code::InvalidArgument, empty);
    refused(
        kv.delete_range(pb::DeleteRangeRequest::default()).await,
        Code::InvalidArgument,
        empty,
    );
    let compare = pb::TxnRequest {
        compare: vec![pb::Compare::default()],
        ..Default::default()
    };
    refused(kv.txn(compare).await, Code::InvalidArgument, empty);
}

/// Reported in etcd-io/etcd PR#7968, #10749.
#[tokio::test]
async fn oversized_requests_get_etcds_two_errors_and_the_connection_survives() {
    let server = Server::start();
    let mut kv = server.kv().await;
    kv.put(put("a", vec![b'x'; 1_400_000])).await.unwrap();
    refused(
        kv.put(put("a", vec![b'x'; 1_700_000])).await,
        Code::InvalidArgument,
        "etcdserver: request is too large",
    );
    let status = kv.put(put("a", vec![b'x'; 2_500_000])).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    let text = status.message();
    assert!(
        text.starts_with("grpc: received message larger than max (25000")
            && text.ends_with(" vs. 2097152)"),
        "{text}"
    );
    let response = kv.range(get("a")).await.unwrap().into_inner();
    assert_eq!(response.kvs[0].value.len(), 1_400_000);
}

#[tokio::test]
async fn ignore_value_requires_an_existing_key_and_no_value() {
    let server = Server::start();
    let mut kv = server.kv().await;
    let keep_value = pb::PutRequest {
        ignore_value: true,
        ..put("k", "")
    };
    refused(
        kv.put(keep_value.clone()).await,
        Code::InvalidArgument,
        "etcdserver: key not found",
    );
    kv.put(put("k", "kept")).await.unwrap();
    let response = kv
        .put(pb::PutRequest {
            prev_kv: true,
            ..keep_value
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(response.prev_kv.unwrap().mod_revision, 2);
    let response = kv.range(get("k")).await.unwrap().into_inner();
    assert_eq!(
        (response.kvs[0].value.as_ref(), response.kvs[0].version),
        (b"kept".as_ref(), 2)
    );
    let both = pb::PutRequest {
        ignore_value: true,
        ..put("k", "v")
    };
    refused(
        kv.put(both).await,
        Code::InvalidArgument,
        "etcdserver: value is provided",
    );
    let unknown_order = pb::RangeRequest {
        sort_order: 9,
        ..get("k")
    };
    refused(
        kv.range(unknown_order).await,
        Code::InvalidArgument,
        "etcdserver: invalid sort option",
    );
}

#[tokio::test]
async fn a_streamed_range_is_the_range_in_parts() {
    let server = Server::start();
    let mut kv = server.kv().await;
    // The keys are not written in their own order.
    for i in (0..35).map(|turn| turn * 13 % 35) {
        kv.put(put(format!("s/{i:02}"), "v")).await.unwrap();
    }
    let whole = kv.range(prefix("s/")).await.unwrap().into_inner();
    let targets = [SortTarget::Key, SortTarget::Mod];
    let cases = targets.map(|target| [0, -1, 1, 10, 20, 34].map(|limit| (target, limit)));
    for &(target, limit) in cases.as_flattened() {
        let request = pb::RangeRequest {
            limit,
            sort_target: target.into(),
            ..prefix("s/")
        };
        let mut parts = kv.range_stream(request.clone()).await.unwrap().into_inner();
        let mut found = pb::RangeResponse::default();
        while let Some(part) = parts.message().await.unwrap() {
            let part = part.range_response.unwrap();
            assert!(found.header.is_none(), "only the last part has a header");
            found.header = part.header;
            found.more = part.more;
            found.count = part.count;
            found.kvs.extend(part.kvs);
        }
        let expected = kv.range(request).await.unwrap().into_inner();
        assert_eq!(found, expected, "limit {limit}, by {target:?}");
    }
    assert_eq!(keys(&whole).len(), 35);
    let filtered = pb::RangeRequest {
        min_mod_revision: 1,
        ..prefix("s/")
    };
    refused(
        kv.range_stream(filtered).await,
        Code::Unimplemented,
        "RangeStream does not support revision filters",
    );
}

/// An unread stream must not hold a thread of the pool that also runs hashes, snapshots and TLS
/// handshakes.
#[tokio::test(flavor = "multi_thread")]
async fn unread_range_streams_do_not_block_other_clients() {
    // Room for all of them.
    let server = Server::start_with(&["--response-memory-bytes=8589934592"]);
    let mut kv = server.kv().await;
    for i in 0..300 {
        kv.put(put(format!("s/{i:03}"), vec![b'v'; 4096]))
            .await
            .unwrap();
    }
    let mut unread = Vec::new();
    for _ in 0..600 {
        unread.push(kv.range_stream(prefix("s/")).await.unwrap());
    }
    let mut other = server.maintenance().await;
    let hash = other.hash_kv(pb::HashKvRequest { revision: 0 });
    let hash = tokio::time::timeout(TIMEOUT, hash).await;
    hash.expect("the hash gets a thread").unwrap();
    drop(unread);
}

#[tokio::test]
async fn acknowledged_writes_survive_kill_and_stop() {
    let mut server = Server::start();
    let mut kv = server.kv().await;
    for i in 0..100 {
        kv.put(put(format!("d/{i:03}"), "v")).await.unwrap();
    }
    server.kill_and_restart();
    let mut kv = server.kv().await;
    let response = kv.range(prefix("d/")).await.unwrap().into_inner();
    assert_eq!(
        (response.count, response.header.unwrap().revision),
        (100, 101)
    );
    kv.put(put("d/last", "v")).await.unwrap();
    server.restart();
    let mut kv = server.kv().await;
    let response = kv.range(prefix("d/")).await.unwrap().into_inner();
    assert_eq!(
        (response.count, response.header.unwrap().revision),
        (101, 102)
    );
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

/// Reported in k3s-io/kine#255.
#[tokio::test]
async fn every_header_has_the_current_revision() {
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

/// Reported in etcd-io/etcd#16510.
#[tokio::test]
async fn pages_of_an_old_revision_keep_their_keys_and_counts() {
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

/// Reported in kubernetes/kubernetes#139692.
#[tokio::test]
async fn a_range_stream_beside_a_writer_equals_the_range_at_its_revision() {
    let server = Server::start();
    fill(&server, (0..2000).step_by(2)).await;
    let read = async {
        let mut kv = server.kv().await;
        // A negative revision means the current one too.
        for revision in [-1, 0, -1, 0, -1] {
            let request = pb::RangeRequest {
                revision,
                ..prefix("p/")
            };
            let mut parts = kv.range_stream(request).await.unwrap().into_inner();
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

/// A range or a delete from a client that writes its empty `range_end` out, which prost omits.
#[derive(Clone, prost::Message)]
struct WithEmptyEnd {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, optional, tag = "2")]
    range_end: Option<String>,
}

async fn call_with_empty_end<T>(server: &Server, path: &'static str, key: &str) -> T
where
    T: prost::Message + Default + 'static,
{
    let request = tonic::Request::new(WithEmptyEnd {
        key: key.to_owned(),
        range_end: Some(String::new()),
    });
    let path = http::uri::PathAndQuery::from_static(path);

    let mut grpc = tonic::client::Grpc::new(server.channel().await);
    grpc.ready().await.unwrap();
    let response = grpc.unary(request, path, tonic_prost::ProstCodec::default());
    response.await.unwrap().into_inner()
}

#[tokio::test]
async fn an_empty_range_end_on_the_wire_means_the_key_alone() {
    let server = Server::start();
    let mut kv = server.kv().await;
    for key in ["k1", "k2"] {
        kv.put(put(key, "v")).await.unwrap();
    }

    let read = call_with_empty_end(&server, "/etcdserverpb.KV/Range", "k1").await;
    assert_eq!(keys(&read), ["k1"]);

    let deleted: pb::DeleteRangeResponse =
        call_with_empty_end(&server, "/etcdserverpb.KV/DeleteRange", "k1").await;
    assert_eq!(deleted.deleted, 1);
    let left = kv.range(prefix("k")).await.unwrap().into_inner();
    assert_eq!(keys(&left), ["k2"]);
}

#[tokio::test]
async fn a_list_of_keys_has_the_lease_of_each_version() {
    let server = Server::start();
    let mut client = server.client().await;
    for id in [7, 8] {
        let grant = pb::LeaseGrantRequest { ttl: 600, id };
        client.lease.lease_grant(grant).await.unwrap();
    }
    for (key, lease) in [("k/kept", 7), ("k/moved", 7), ("k/none", 0), ("k/moved", 8)] {
        let request = pb::PutRequest {
            lease,
            ..put(key, "v")
        };
        client.kv.put(request).await.unwrap();
    }

    for (revision, expected) in [(0, [7, 8, 0]), (4, [7, 7, 0])] {
        let request = pb::RangeRequest {
            keys_only: true,
            revision,
            ..crate::harness::prefix("k/")
        };
        let kvs = client.kv.range(request).await.unwrap().into_inner().kvs;
        let leases: Vec<i64> = kvs.iter().map(|kv| kv.lease).collect();
        assert_eq!(leases, expected, "at revision {revision}");
        assert!(kvs.iter().all(|kv| kv.value.is_empty()));
    }
}
