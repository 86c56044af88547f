//! Client behaviour that grpc-go accepts: gzip, large metadata, deadlines, IPv4 and IPv6.
//!
//! Tests that write raw HTTP/2 frames are in `connection.rs`.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::ports::free_port;
use ballast_testkit::{machine, skip};
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use pb::watch_request::RequestUnion;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Code, Request, Status};

use crate::harness::{Server, get, put};

const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The generated clients share no trait.
macro_rules! gzip {
    ($client:expr) => {
        $client.send_compressed(Gzip).accept_compressed(Gzip)
    };
}

/// Opens a call with the given header, sends no message, and returns the status that ends it.
async fn silent_call(server: &Server, path: &str, name: &str, value: &[u8]) -> Result<(), Status> {
    let client = Client::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http();
    let body = stream::pending::<Result<http_body::Frame<bytes::Bytes>, Status>>();
    let request = http::Request::post(server.url() + path)
        .header("content-type", "application/grpc")
        .header(name, value);
    let response = client.request(request.body(StreamBody::new(body)).unwrap());
    let (head, body) = response.await.unwrap().into_parts();
    if let Some(status) = Status::from_header_map(&head.headers) {
        return Err(status);
    }
    let body = body.collect().await.unwrap();
    Status::from_header_map(body.trailers().unwrap()).map_or(Ok(()), Err)
}

#[tokio::test]
async fn answers_are_compressed_when_the_request_was_and_only_then() {
    let server = Server::start();
    let mut kv = gzip!(server.kv().await);
    // Large enough to need a share of the budget for responses.
    let value = vec![b'v'; 1_400_000];
    kv.put(put("k", value.clone())).await.unwrap();
    let response = kv.range(get("k")).await.unwrap();
    assert_eq!(response.metadata().get("grpc-encoding").unwrap(), "gzip");
    assert!(response.into_inner().kvs[0].value == value);
    refused(
        kv.range(get("")).await,
        Code::InvalidArgument,
        "etcdserver: key is not provided",
    );
    refused(
        kv.put(put("k", vec![0; 3 << 20])).await,
        Code::ResourceExhausted,
        "grpc: received message after decompression larger than max 2097152",
    );
    let mut accepting = server.kv().await.accept_compressed(Gzip);
    let response = accepting.range(get("k")).await.unwrap();
    assert!(response.metadata().get("grpc-encoding").is_none());
}

#[tokio::test]
async fn streams_take_gzip() {
    let server = Server::start();
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        ..Default::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
    let mut watch = gzip!(pb::watch_client::WatchClient::new(server.channel().await));
    let mut events = watch.watch(requests).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().created);
    server.kv().await.put(put("k", "v")).await.unwrap();
    assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);

    let mut leases = gzip!(server.leases().await);
    leases
        .lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 1 })
        .await
        .unwrap();
    let requests = stream::iter([1, 2].map(|id| pb::LeaseKeepAliveRequest { id }));
    let responses = leases
        .lease_keep_alive(requests)
        .await
        .unwrap()
        .into_inner();
    let ttls: Vec<_> = responses
        .map_ok(|response| response.ttl)
        .try_collect()
        .await
        .unwrap();
    assert_eq!(ttls, [600, 0]);

    let mut maintenance = gzip!(server.maintenance().await);
    let pieces = maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap();
    let pieces: Vec<_> = pieces.into_inner().try_collect().await.unwrap();
    assert_eq!(pieces.last().unwrap().blob.len(), 32, "the checksum");
}

#[tokio::test]
async fn an_unknown_method_is_refused_in_grpcs_words() {
    let server = Server::start();
    for service in [
        "etcdserverpb.KV",
        "etcdserverpb.Lease",
        "etcdserverpb.Watch",
    ] {
        refused(
            silent_call(&server, &format!("/{service}/Nothing"), "te", b"trailers").await,
            Code::Unimplemented,
            &format!("unknown method Nothing for service {service}"),
        );
    }
}

#[tokio::test]
async fn encoding_version_and_deadline_are_enforced_in_etcds_words() {
    let server = Server::start();
    for path in [RANGE, WATCH] {
        refused(
            silent_call(&server, path, "grpc-encoding", b"snappy").await,
            Code::Unimplemented,
            r#"grpc: Decompressor is not installed for grpc-encoding "snappy""#,
        );
        refused(
            silent_call(&server, path, "client-api-version", b"\xff").await,
            Code::InvalidArgument,
            "etcdserver: invalid client api version",
        );
        refused(
            silent_call(&server, path, "grpc-timeout", b"50m").await,
            Code::DeadlineExceeded,
            "context deadline exceeded",
        );
    }
}

#[tokio::test]
async fn metadata_may_take_sixteen_mebibytes() {
    let server = Server::start_with(&["--request-receive-timeout=10m"]);
    for (bytes, served) in [(16 << 20, false), ((16 << 20) - 1024, true)] {
        let mut request = Request::new(get("k"));
        request
            .metadata_mut()
            .insert("client-api-version", "a".repeat(bytes).parse().unwrap());
        let response = server.kv().await.range(request).await;
        assert_eq!(response.is_ok(), served, "{bytes}: {response:?}");
    }
    let (_, metrics) = crate::http::http_get(&server, "/metrics").await;
    assert!(metrics.len() < 1 << 20, "the value became a label");
}

/// Uses the metrics listener, so that no store is open to the network. All listeners are opened by
/// the same code.
#[tokio::test]
async fn a_wildcard_address_is_reached_by_both_families() {
    let (mut hosts, mut listens) = (vec!["127.0.0.1"], vec![&["0.0.0.0"][..], &["[::]"]]);
    if machine::has_ipv6() {
        hosts.push("[::1]");
        listens.extend([&["0.0.0.0", "[::1]"][..], &["0.0.0.0", "[::]"]]);
    } else {
        skip::report("only IPv4 was tested: the machine has no IPv6");
    }
    for listen in listens {
        let port = free_port();
        let urls: Vec<_> = listen
            .iter()
            .map(|host| format!("http://{host}:{port}"))
            .collect();
        let _server = Server::start_with(&["--listen-metrics-urls", &urls.join(",")]);
        for host in &hosts {
            let (status, _) = ballast_testkit::http::get(&format!("http://{host}:{port}/livez"))
                .await
                .unwrap();
            assert_eq!(status, 200, "{listen:?} by {host}");
        }
    }
}
