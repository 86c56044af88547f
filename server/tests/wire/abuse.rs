//! Clients that connect too often, never read, send slowly, nest deeply or stream for ever.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_api::v3electionpb::LeaderRequest;
use ballast_api::v3electionpb::election_client::ElectionClient;
use ballast_server::serve::rpc::wire::messages::framed;
use ballast_testkit::dynamic::Session;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use futures::{Stream, StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper_util::rt::TokioExecutor;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use prost::Message as _;
use tokio_tungstenite::tungstenite;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use crate::connection::connect;
use crate::harness::{OpenFiles, Server, WatchStream, get, put};
use crate::memory::peak_mib;

const SMALL_BUDGET: &str = "--connection-memory-bytes=16777216";
/// A field of both warnings. Timing decides whether a connection goes for its size or its stall.
const EVICTED: &str = "held-bytes";
const PUT: &str = "/etcdserverpb.KV/Put";

fn request(
    server: &Server,
    path: &str,
    chunks: impl Stream<Item = Vec<u8>> + Send + 'static,
) -> http::Request<tonic::body::Body> {
    let body = StreamBody::new(
        chunks.map(|chunk| Ok::<_, Status>(Frame::data(bytes::Bytes::from(chunk)))),
    );
    let kind = if path.starts_with("/v3/") {
        "application/json"
    } else {
        "application/grpc"
    };
    let request =
        http::Request::post(format!("{}{path}", server.url())).header("content-type", kind);
    request.body(tonic::body::Body::new(body)).unwrap()
}

/// Sends a body to a gRPC or JSON path, and returns the status message or the JSON.
async fn outcome(
    server: &Server,
    path: &str,
    chunks: impl Stream<Item = Vec<u8>> + Send + 'static,
) -> String {
    let client = hyper_util::client::legacy::Client::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http();
    let (head, body) = client
        .request(request(server, path, chunks))
        .await
        .unwrap()
        .into_parts();
    let body = body.collect().await.unwrap();
    match Status::from_header_map(body.trailers().unwrap_or(&head.headers)) {
        Some(status) => status.message().to_owned(),
        None => String::from_utf8_lossy(&body.to_bytes()).into_owned(),
    }
}

async fn wait_for_eviction(server: &Server) {
    eventually("an eviction", || async {
        server.log().contains(EVICTED).then_some(())
    })
    .await;
}

#[track_caller]
fn assert_peak_below(server: &Server, mib: u64) {
    let peak = peak_mib(server);
    assert!(peak < mib, "the peak was {peak} MiB, and {mib} are allowed");
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_connections_are_refused_while_earlier_clients_and_probes_are_served() {
    // With few files, the test closes most of the refused connections at once.
    let files = OpenFiles::reserve().await;
    let (admitted, held) = match files {
        OpenFiles::Plenty => (1000, 10_000),
        OpenFiles::Scarce { .. } => (200, 400),
    };

    let metrics = local_url(free_port());
    let server = Server::start_with(&[
        &format!("--max-client-connections={admitted}"),
        &format!("--listen-metrics-urls={metrics}"),
    ]);
    let mut early = server.kv().await;
    early.put(put("k", "v")).await.unwrap();
    let before = peak_mib(&server);
    let open = |_| {
        let mut stream = connect(&server);
        // Leaves no port in TIME_WAIT. A refused connection may be closed already.
        let _ = socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO));
        let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        stream
    };
    let mut flood: Vec<TcpStream> = (0..held).map(open).collect();
    (held..10_000).map(open).for_each(drop);
    early.put(put("k", "v")).await.unwrap();
    let health = ballast_testkit::http::get(&format!("{metrics}/health")).await;
    assert_eq!(health.unwrap().0, 200);
    assert_peak_below(&server, before + 100);

    let late_put = || async {
        let mut client = ballast_testkit::client::Client::at(&server.url()).unwrap();
        client.kv.put(put("k", "v")).await
    };
    flood.truncate(2 * admitted);
    let refusal = eventually("a refusal with its reason", || async {
        late_put()
            .await
            .err()
            .filter(|status| status.message().contains("too many client connections"))
    })
    .await;
    assert_eq!(refusal.code(), Code::Unavailable);
    drop(flood);
    eventually("a new client is served", || async { late_put().await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_never_reads_is_disconnected_and_others_are_not() {
    let server = Server::start_with(&[SMALL_BUDGET]);
    let mut other = server.kv().await;
    other.put(put("k", vec![7; 900_000])).await.unwrap();
    let mut watch = WatchStream::open(&server).await;
    let before = peak_mib(&server);
    // Unbounded, the responses would take 1.8 GB.
    let mut unread = Vec::new();
    for _ in 0..4 {
        let channel = server.channel().await;
        let calls = (0..500).map(|_| {
            let range = stream::iter([framed(false, &get("k").encode_to_vec()).to_vec()]);
            tower::ServiceExt::oneshot(
                channel.clone(),
                request(&server, "/etcdserverpb.KV/Range", range),
            )
        });
        unread.push((futures::future::join_all(calls).await, channel));
    }
    wait_for_eviction(&server).await;
    assert!(
        !watch
            .create(pb::WatchCreateRequest::default())
            .await
            .canceled
    );
    assert_peak_below(&server, before + 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_watches_of_history_cannot_fill_the_memory() {
    let mut server = Server::start_with(&[SMALL_BUDGET]);
    // The responses are tiny, but each deletion keeps its whole revision in memory.
    for number in 1..=40 {
        let requests = [
            pb::request_op::Request::RequestPut(put(format!("k{number}"), vec![7; 1_000_000])),
            pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: format!("k{}", number - 1).into(),
                ..Default::default()
            }),
        ];
        let txn = pb::TxnRequest {
            success: requests
                .map(|request| pb::RequestOp {
                    request: Some(request),
                })
                .into(),
            ..Default::default()
        };
        server.kv().await.txn(txn).await.unwrap();
    }
    server.restart();

    let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        filters: vec![pb::watch_create_request::FilterType::Noput.into()],
        start_revision: 1,
        ..Default::default()
    });
    let endpoint = Endpoint::new(server.url()).unwrap();
    let endpoint = endpoint.initial_stream_window_size(1);
    let unread = parking_lot::Mutex::new(Vec::new());
    eventually("an eviction", || async {
        let mut client = WatchClient::new(endpoint.connect_lazy());
        let request_union = Some(create.clone());
        let watch = client.watch(stream::iter([pb::WatchRequest { request_union }]));
        let responses = watch.await;
        unread.lock().push((client, responses));
        assert!(unread.lock().len() < 200, "no connection was closed");
        server.log().contains(EVICTED).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_cannot_fill_the_memory() {
    // This body does not announce its length, so it cannot be made to wait for a turn.
    let body = "POST /v3/kv/put HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nfffff\r\n{\"key\":\"";
    for start in ["GET / HTTP/1.1\r\nLong: ", body] {
        let server = Server::start_with(&[SMALL_BUDGET]);
        let unfinished = [start.as_bytes(), &vec![b'A'; 900_000]].concat();
        let mut streams: Vec<_> = (0..25).map(|_| connect(&server)).collect();
        for stream in &mut streams {
            // Fails if this connection is the one that is evicted.
            let _ = stream.write_all(&unfinished);
        }
        wait_for_eviction(&server).await;
        server.kv().await.put(put("k", "v")).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_of_a_known_length_cannot_fill_the_memory() {
    let server = Server::start_with(&[SMALL_BUDGET, "--request-receive-timeout=3s"]);
    let mut other = server.kv().await;
    other.put(put("k", "v")).await.unwrap();
    let before = peak_mib(&server);

    // Read at once, these would take 180 MB. Timing decides which wait and which are closed.
    let start = b"POST /v3/kv/put HTTP/1.1\r\nContent-Length: 2000000\r\n\r\n{\"key\":\"";
    let unfinished = [start, &vec![b'A'; 900_000][..]].concat();
    let _files = OpenFiles::reserve().await;
    let mut streams: Vec<_> = (0..200).map(|_| connect(&server)).collect();
    for stream in &mut streams {
        let _ = stream.write_all(&unfinished);
    }
    other.put(put("k", "v")).await.unwrap();

    // The member has had all the requests before it, once it gives up on the first.
    let _ = streams[0].read_to_end(&mut Vec::new());
    assert_peak_below(&server, before + 100);
}

#[tokio::test]
async fn a_ping_does_not_hide_an_unfinished_websocket_message() {
    use tungstenite::protocol::frame::Frame;
    use tungstenite::protocol::frame::coding::{Data, OpCode};

    let server = Server::start_with(&[SMALL_BUDGET]);
    let open = |_| {
        let (mut socket, _) =
            tungstenite::client("ws://127.0.0.1/v3/watch", connect(&server)).unwrap();
        let start = Frame::message(vec![b' '; 900_000], OpCode::Data(Data::Text), false);
        // These fail if this connection is the one that is evicted.
        let _ = socket.send(tungstenite::Message::Frame(start));
        let _ = socket.send(tungstenite::Message::Ping("".into()));
        let _ = socket.read();
        socket
    };
    let _sockets: Vec<_> = (0..25).map(open).collect();
    wait_for_eviction(&server).await;
}

#[tokio::test]
async fn observers_with_long_names_are_refused() {
    let server = Server::start_with(&[SMALL_BUDGET]);
    let mut election = ElectionClient::new(server.channel().await);
    let mut observers = Vec::new();
    for _ in 0..10 {
        let name = vec![7; 500_000].into();
        observers.push(election.observe(LeaderRequest { name }).await);
    }
    assert!(observers[0].is_ok() && observers[9].is_err());
}

#[tokio::test]
async fn a_name_that_no_snapshot_could_hold_is_refused() {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let session = Session::at(&server.url()).unwrap();
    for method in ["Auth/UserAdd", "Auth/RoleAdd"] {
        let add = |bytes| session.call(method, serde_json::json!({"name": "n".repeat(bytes)}));
        add(32_768).await.unwrap();
        assert_eq!(add(32_769).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let snapshot = server
        .maintenance()
        .await
        .snapshot(pb::SnapshotRequest {})
        .await;
    let mut parts = snapshot.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_trickles_in_times_out_but_an_idle_stream_does_not() {
    let server = Server::start_with(&["--request-receive-timeout=3s"]);
    let mut idle = WatchStream::open(&server).await;
    idle.create(pb::WatchCreateRequest::default()).await;
    let half_a_header =
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x09\x01\x04\0\0\0\x01";
    let stalled = [&b""[..], b"PRI *", half_a_header].map(|sent| {
        let mut stream = connect(&server);
        stream.write_all(sent).unwrap();
        stream
    });
    let long_message = &[0, 0, 1, 0, 0][..];
    let calls = [
        (PUT, long_message),
        ("/etcdserverpb.Watch/Watch", long_message),
        ("/v3/kv/put", b" "),
        ("/v3/kv/put", b"{}"),
        ("/v3/watch", b"{"),
    ];
    let calls = calls.map(|(path, start)| {
        let trickle = stream::repeat(())
            .then(|()| tokio::time::sleep(Duration::from_millis(100)))
            .map(|()| vec![b' ']);
        outcome(&server, path, stream::iter([start.to_vec()]).chain(trickle))
    });
    for message in futures::future::join_all(calls).await {
        assert!(message.contains("did not arrive within 3s"), "{message}");
    }
    for mut stream in stalled {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    assert!(
        !idle
            .create(pb::WatchCreateRequest::default())
            .await
            .canceled
    );
}

#[test]
fn an_idle_http1_connection_outlives_those_with_half_a_request() {
    let server = Server::start_with(&["--request-receive-timeout=2s"]);
    let ask = |stream: &mut TcpStream| {
        stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").unwrap();
        let mut byte = [0];
        while byte != *b"}" {
            stream.read_exact(&mut byte).unwrap();
        }
    };
    let [mut idle, mut reused] = [(); 2].map(|()| {
        let mut stream = connect(&server);
        ask(&mut stream);
        stream
    });

    let mut new = connect(&server);
    for stream in [&mut reused, &mut new] {
        stream.write_all(b"GET /vers").unwrap();
    }
    for mut stream in [reused, new] {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }

    ask(&mut idle);
}

#[tokio::test]
async fn deep_and_wide_requests_are_refused() {
    let server = Server::start();
    let mut nested = Vec::new();
    // `RequestOp.request_txn` inside `TxnRequest.success`.
    for tag in [4, 2].repeat(5_000) {
        prost::encoding::bytes::encode(tag, &std::mem::take(&mut nested), &mut nested);
    }
    let deep = r#"{"success":[{"request_txn":"#.repeat(5_000) + "{}" + &"}]}".repeat(5_000);
    let wide = format!(r#"{{"success":[{}{{}}]}}"#, "{},".repeat(300_000));
    for (path, body, cause) in [
        (
            "/etcdserverpb.KV/Txn",
            framed(false, &nested).to_vec(),
            "recursion limit",
        ),
        ("/v3/kv/txn", deep.into_bytes(), "recursion limit"),
        (
            "/v3/kv/txn",
            wide.into_bytes(),
            "more than 250000 JSON values",
        ),
    ] {
        let message = outcome(&server, path, stream::iter([body])).await;
        assert!(message.contains(cause), "{message}");
    }
}

#[tokio::test]
async fn endless_bodies_watchers_and_streams_are_refused() {
    let server = Server::start_with(&[
        "--connection-memory-bytes=8000000",
        "--max-request-bytes=1000",
    ]);
    for (path, start) in [
        ("/v3/kv/put", "{"),
        ("/v3/kv/put", "{}"),
        ("/v3/watch", " "),
    ] {
        let endless = stream::iter([start.into()]).chain(stream::repeat(vec![b' '; 16_000]));
        let message = outcome(&server, path, endless).await;
        assert!(message.contains("JSON request is larger than"), "{message}");
    }

    let mut watch = WatchStream::open(&server).await;
    let create = pb::WatchCreateRequest {
        key: vec![7; 100_000].into(),
        ..Default::default()
    };
    let mut reason = String::new();
    for _ in 0..50 {
        reason = watch.create(create.clone()).await.cancel_reason;
    }
    assert!(reason.contains("--connection-memory-bytes"), "{reason}");
    drop(watch);

    let mut client = server.client().await;
    let mut streams = Vec::new();
    for _ in 0..500 {
        streams.push(client.watch.watch(stream::empty()).await);
    }
    assert_eq!(
        streams.pop().unwrap().unwrap_err().code(),
        Code::ResourceExhausted
    );
    drop(streams);
    eventually("the connection is usable again", || async {
        client.check_health().await.ok()
    })
    .await;
}
