//! Responses that are sent in pieces: they are whole, from one revision, and hold up nobody.

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use base64::prelude::*;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use pb::response_op::Response;
use serde_json::{Value, json};
use tonic::codec::CompressionEncoding;
use tonic::transport::Endpoint;
use tonic::{Code, Streaming};

use crate::gateway::post;
use crate::harness::{Server, WatchStream, delete_prefix, fill, get, prefix, put, txn};

const VALUES: u8 = 24;
const VALUE_BYTES: usize = 300_000;

/// Puts large values behind a thousand small ones, and returns all as single reads give them.
async fn filled(server: &Server) -> Vec<KeyValue> {
    fill(server, 0..1000).await;
    let mut kv = server.kv().await;
    let mut all = kv.range(prefix("p/")).await.unwrap().into_inner().kvs;
    for n in 0..VALUES {
        let key = format!("p/large{n:02}");
        kv.put(put(key.clone(), vec![n; VALUE_BYTES]))
            .await
            .unwrap();
        all.extend(kv.range(prefix(&key)).await.unwrap().into_inner().kvs);
    }
    all
}

/// Begins a list whose client reads nothing until it is asked to.
pub(crate) async fn frozen_list(server: &Server) -> Streaming<pb::RangeResponse> {
    frozen(server, "/etcdserverpb.KV/Range").await
}

async fn frozen<T: prost::Message + Default + 'static>(
    server: &Server,
    path: &str,
) -> Streaming<T> {
    let endpoint = Endpoint::new(server.url()).unwrap();
    let channel = endpoint.initial_stream_window_size(1 << 16).connect().await;
    let mut grpc = tonic::client::Grpc::new(channel.unwrap()).max_decoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let path = path.parse().unwrap();
    let (request, codec) = (
        tonic::Request::new(prefix("p/")),
        tonic_prost::ProstCodec::default(),
    );
    let response = grpc.server_streaming(request, path, codec).await;
    response.unwrap().into_inner()
}

fn range_of(op: &pb::ResponseOp) -> &pb::RangeResponse {
    match &op.response {
        Some(Response::ResponseRange(range)) => range,
        _ => panic!("not a range"),
    }
}

#[tokio::test]
async fn a_large_list_is_the_same_in_a_range_a_transaction_a_stream_and_with_gzip() {
    let server = Server::start_with(&["--response-memory-bytes=2097152"]);
    let all = filled(&server).await;
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    let gzip = kv.clone().send_compressed(CompressionEncoding::Gzip);
    for mut kv in [
        kv.clone(),
        gzip.accept_compressed(CompressionEncoding::Gzip),
    ] {
        let limit = all.len() - 1;
        let request = pb::RangeRequest {
            limit: limit as i64,
            ..prefix("p/")
        };
        let page = kv.range(request).await.unwrap().into_inner();
        assert!(page.kvs == all[..limit] && page.more && page.count == all.len() as i64);
        assert_ne!(page.header.unwrap().member_id, 0);
    }

    let inner = Request::RequestTxn(txn([Request::RequestRange(prefix("p/"))]));
    let request = txn([inner, Request::RequestRange(get("p/0000"))]);
    let responses = kv.txn(request).await.unwrap().into_inner().responses;
    let Some(Response::ResponseTxn(inner)) = &responses[0].response else {
        panic!("not a transaction");
    };
    assert!(inner.succeeded && range_of(&inner.responses[0]).kvs == all);
    assert_eq!(range_of(&responses[1]).kvs, all[..1]);

    // A part must end before a large value that follows many small ones.
    for limit in [0, -1] {
        let mut kv = server.kv().await.max_decoding_message_size(1 << 20);
        let request = pb::RangeRequest {
            limit,
            ..prefix("p/")
        };
        let mut parts = kv.range_stream(request).await.unwrap().into_inner();
        let mut streamed = Vec::new();
        while let Some(part) = parts.message().await.unwrap() {
            streamed.extend(part.range_response.unwrap().kvs);
        }
        assert!(streamed == all, "limit {limit}");
    }

    let sort_target = pb::range_request::SortTarget::Value.into();
    let sorted = pb::RangeRequest {
        sort_target,
        ..prefix("p/")
    };
    let mut parts = kv.range_stream(sorted.clone()).await.unwrap().into_inner();
    let refusal = parts.message().await.unwrap_err();
    assert!(
        refusal
            .message()
            .contains("a sorted RangeStream would hold")
    );

    let refused = kv.range(sorted).await;
    assert!(
        refused
            .unwrap_err()
            .message()
            .contains("a sort by value would hold")
    );
}

#[tokio::test]
async fn the_gateway_converts_the_pieces_of_a_range_and_of_a_transaction() {
    let server = Server::start();
    let all = filled(&server).await;
    let range = json!({ "key": BASE64_STANDARD.encode("p/"), "range_end": "AA==", "limit": 1008 });
    let request = json!({ "success": [{ "request_range": range }, { "request_txn": {} }] });
    let (_, alone) = post(&server, "kv/range", &range.to_string()).await;
    let (_, within) = post(&server, "kv/txn", &request.to_string()).await;
    let responses = &within[0]["responses"];
    assert_eq!(responses[1]["response_txn"]["succeeded"], true);
    let value = |kv: &Value| {
        BASE64_STANDARD
            .decode(kv["value"].as_str().unwrap())
            .unwrap()
    };
    for list in [&alone[0], &responses[0]["response_range"]] {
        let values = list["kvs"].as_array().unwrap().iter().map(value);
        assert!(values.eq(all[..1008].iter().map(|kv| kv.value.to_vec())));
        assert_eq!(
            (&list["more"], &list["count"]),
            (&json!(true), &json!("1024"))
        );
    }
}

#[tokio::test]
async fn a_slow_reader_gets_its_revision_although_it_is_deleted_and_compacted() {
    let server = Server::start_with(&["--value-cache-bytes=0"]);
    let all = filled(&server).await;
    let mut list = frozen_list(&server).await;
    let mut kv = server.kv().await;
    let deleted = kv.delete_range(delete_prefix("p/")).await.unwrap();
    let (revision, physical) = (deleted.into_inner().header.unwrap().revision, false);
    kv.compact(pb::CompactionRequest { revision, physical })
        .await
        .unwrap();
    assert!(list.message().await.unwrap().unwrap().kvs == all);
}

#[tokio::test]
async fn a_frozen_reader_makes_way_for_another_and_is_told_to_retry() {
    let server = Server::start_with(&["--response-memory-bytes=4194304"]);
    let all = filled(&server).await;
    let mut frozen = frozen_list(&server).await;
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    assert!(kv.range(prefix("p/")).await.unwrap().into_inner().kvs == all);
    assert_eq!(
        frozen.message().await.unwrap_err().code(),
        Code::Unavailable
    );
}

#[tokio::test]
async fn a_frozen_range_stream_makes_way_and_is_whole_or_ends_with_an_error() {
    let server = Server::start_with(&["--response-memory-bytes=4194304"]);
    let all = filled(&server).await;
    let mut parts: Streaming<pb::RangeStreamResponse> =
        frozen(&server, "/etcdserverpb.KV/RangeStream").await;
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    assert!(kv.range(prefix("p/")).await.unwrap().into_inner().kvs == all);

    // It is cut off only if it had stopped within a part.
    let mut streamed = Vec::new();
    while let Ok(part) = parts.message().await {
        match part {
            Some(part) => streamed.extend(part.range_response.unwrap().kvs),
            None => return assert!(streamed == all),
        }
    }
    assert!(all.starts_with(&streamed));
}

#[tokio::test]
async fn a_delete_beyond_the_budget_gives_all_previous_values_to_its_caller_and_to_watchers() {
    let server = Server::start_with(&["--response-memory-bytes=2097152"]);
    let all = filled(&server).await;
    let watch_from = async |start_revision, fragment| {
        let mut watch = WatchStream::open_limited(&server, usize::MAX).await;
        let pb::RangeRequest { key, range_end, .. } = prefix("p/");
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            fragment,
            prev_kv: true,
            ..Default::default()
        };
        watch.create(request).await;
        watch
    };
    let live = [watch_from(0, false).await, watch_from(0, true).await];
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    let request = pb::DeleteRangeRequest {
        prev_kv: true,
        ..delete_prefix("p/")
    };
    let deleted = kv.delete_range(request.clone()).await.unwrap().into_inner();
    assert!(deleted.prev_kvs == all && deleted.deleted == all.len() as i64);
    let again = kv.delete_range(request).await.unwrap().into_inner();
    assert_eq!((again.deleted, again.prev_kvs.len()), (0, 0));

    let resumed = watch_from(deleted.header.unwrap().revision, false).await;
    for mut watch in live.into_iter().chain([resumed]) {
        let mut previous = Vec::new();
        while previous.len() < all.len() {
            let events = watch.next().await.events.into_iter();
            previous.extend(events.map(|event| event.prev_kv.unwrap()));
        }
        assert!(previous == all);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delete_returns_its_values_although_a_compaction_follows_at_once() {
    let server = Server::start_with(&[]);
    let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
    for round in 0..20 {
        let mut revision = 0;
        for n in 0..5 {
            let written = kv.put(put(format!("p/{n}"), vec![round; VALUE_BYTES]));
            revision = written.await.unwrap().into_inner().header.unwrap().revision + 1;
        }

        // Each compaction fails until the delete has made its revision.
        let compact = |mut kv: KvClient<_>| async move {
            let physical = false;
            let request = pb::CompactionRequest { revision, physical };
            while let Err(status) = kv.compact(request).await
                && status.message().contains("future revision")
            {}
        };
        let compactions = futures::future::join_all(vec![kv.clone(); 16].into_iter().map(compact));
        let request = pb::DeleteRangeRequest {
            prev_kv: true,
            ..delete_prefix("p/")
        };
        let (deleted, _) = tokio::join!(kv.delete_range(request), compactions);

        let values = deleted.unwrap().into_inner().prev_kvs.into_iter();
        let whole = values.filter(|previous| previous.value == vec![round; VALUE_BYTES]);
        assert_eq!(whole.count(), 5);
    }
}

#[tokio::test]
async fn a_watch_that_resumes_over_deletes_gets_their_previous_values_in_steps() {
    let mut server = Server::start_with(&["--memory-bytes=134217728"]);
    let all = filled(&server).await;
    let mut kv = server.kv().await;
    for n in 0..VALUES {
        kv.delete_range(delete_prefix(&format!("p/large{n:02}")))
            .await
            .unwrap();
    }
    let start_revision = all.last().unwrap().mod_revision + 1;
    // First from the recent commits in memory, then from the database.
    for _ in 0..2 {
        let mut watch = WatchStream::open_limited(&server, 3 << 20).await;
        let pb::RangeRequest { key, range_end, .. } = prefix("p/");
        let prev_kv = true;
        let request = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            prev_kv,
            ..Default::default()
        };
        watch.create(request).await;
        let mut previous = Vec::new();
        while previous.len() < VALUES.into() {
            let events = watch.next().await.events.into_iter();
            previous.extend(events.map(|event| event.prev_kv.unwrap()));
        }
        assert!(previous == all[1000..]);
        drop(watch);
        server.kill_and_restart();
    }
}
