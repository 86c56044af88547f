//! The JSON gateway: streams, limits and access control.
//!
//! `e2e/tests/wire/gateway.rs` compares its responses with etcd's.

use ballast_testkit::ports::free_port;
use ballast_testkit::wait::eventually;
use base64::prelude::*;
use futures::{SinkExt, StreamExt};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{ClientRequestBuilder, Message};

use crate::authority::Authority;
use crate::harness::{Server, put};
use crate::http::http_get;

/// The key "k".
const KEY: &str = r#"{"key":"aw=="}"#;
const WATCH_KEY: &str = r#"{"create_request":{"key":"aw=="}}"#;

async fn open(
    port: u16,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> http::Response<Incoming> {
    let mut request = http::Request::post(format!("http://127.0.0.1:{port}/v3/{path}"));
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let client = Client::builder(TokioExecutor::new()).build_http();
    client
        .request(request.body(body.to_owned()).unwrap())
        .await
        .unwrap()
}

/// Returns the HTTP status and the JSON objects of the body.
pub(crate) async fn post(server: &Server, path: &str, body: &str) -> (u16, Vec<Value>) {
    let (head, body) = open(server.port, path, &[], body).await.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    let objects = serde_json::Deserializer::from_slice(&body).into_iter();
    (head.status.as_u16(), objects.map(Result::unwrap).collect())
}

async fn next_line(body: &mut Incoming) -> Value {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        line.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    serde_json::from_slice(&line).unwrap()
}

async fn no_watch_is_left(server: &Server) {
    eventually("the watch ends with its client", || async {
        let (_, metrics) = http_get(server, "/metrics").await;
        metrics
            .contains("\netcd_debugging_mvcc_watch_stream_total 0\n")
            .then_some(())
    })
    .await;
}

/// Reported in patroni/patroni#3382.
#[tokio::test]
async fn one_client_takes_a_leader_key_and_keeps_its_lease() {
    let server = Server::start();
    let (_, granted) = post(&server, "lease/grant", r#"{"TTL":600}"#).await;
    let id = granted[0]["ID"].as_str().unwrap();
    let take = json!({
        "compare": [{"target": "CREATE", "key": "aw==", "create_revision": "0"}],
        "success": [{"request_put": {"key": "aw==", "lease": id}}],
    });
    for succeeded in [Some(&json!(true)), None] {
        let (status, response) = post(&server, "kv/txn", &take.to_string()).await;
        assert_eq!((status, response[0].get("succeeded")), (200, succeeded));
    }
    let (_, kept) = post(&server, "lease/keepalive", &json!({"ID": id}).to_string()).await;
    assert_eq!(kept[0]["result"]["TTL"], "600");
    let error = json!({"code": 5, "message": "etcdserver: requested lease not found"});
    assert_eq!(
        post(&server, "kv/put", r#"{"key":"aw==","lease":77}"#).await,
        (404, vec![error])
    );
}

#[tokio::test]
async fn a_watch_sends_a_line_for_each_response_until_either_side_ends() {
    let mut server = Server::start();
    let mut lines = open(server.port, "watch", &[], WATCH_KEY).await.into_body();
    assert_eq!(next_line(&mut lines).await["result"]["created"], true);
    server.kv().await.put(put("k", "v")).await.unwrap();
    assert_eq!(
        next_line(&mut lines).await["result"]["events"][0]["kv"]["value"],
        "dg=="
    );
    drop(lines);
    no_watch_is_left(&server).await;

    let late = open(server.port, "watch", &[("Grpc-Timeout", "50m")], "").await;
    assert_eq!(late.status(), 504);
    let (status, broken) = post(&server, "watch", r#"{"create_request":7}"#).await;
    assert_eq!((status, &broken[0]["error"]["code"]), (400, &json!(3)));

    let mut lines = open(server.port, "watch", &[], WATCH_KEY).await.into_body();
    next_line(&mut lines).await;
    server.stop();
    assert_eq!(next_line(&mut lines).await["error"]["code"], 14);
}

#[tokio::test]
async fn a_websocket_carries_requests_and_answers_in_turn() {
    async fn connect(server: &Server, path: &str) -> WebSocketStream<TcpStream> {
        let stream = TcpStream::connect(("127.0.0.1", server.port))
            .await
            .unwrap();
        let url = format!("ws://127.0.0.1/v3/{path}");
        tokio_tungstenite::client_async(url, stream)
            .await
            .unwrap()
            .0
    }
    async fn next(socket: &mut WebSocketStream<TcpStream>) -> Value {
        serde_json::from_slice(&socket.next().await.unwrap().unwrap().into_data()).unwrap()
    }
    let server = Server::start();
    let mut watch = connect(&server, "watch").await;
    watch.send(WATCH_KEY.into()).await.unwrap();
    assert_eq!(next(&mut watch).await["result"]["created"], true);

    let mut unary = connect(&server, "kv/put").await;
    unary.send(KEY.into()).await.unwrap();
    assert_eq!(next(&mut unary).await["header"]["revision"], "2");
    assert!(unary.next().await.unwrap().unwrap().is_close());

    assert_eq!(
        next(&mut watch).await["result"]["events"][0]["kv"]["mod_revision"],
        "2"
    );

    // A large response comes in fragments, and is still one message.
    let value = BASE64_STANDARD.encode(vec![7; 200_000]);
    post(
        &server,
        "kv/put",
        &json!({"key": "aw==", "value": value}).to_string(),
    )
    .await;
    assert!(next(&mut watch).await["result"]["events"][0]["kv"]["value"] == value);
    let mut unary = connect(&server, "kv/range").await;
    unary.send(KEY.into()).await.unwrap();
    assert!(next(&mut unary).await["kvs"][0]["value"] == value);

    watch.send(r#"{"cancel_request":{}}"#.into()).await.unwrap();
    assert_eq!(next(&mut watch).await["result"]["canceled"], true);
    watch.send(Message::Ping("there?".into())).await.unwrap();
    assert!(watch.next().await.unwrap().unwrap().is_pong());
    watch.close(None).await.unwrap();
    assert!(watch.next().await.unwrap().unwrap().is_close());
    no_watch_is_left(&server).await;
}

#[tokio::test]
async fn large_answers_come_whole_and_give_their_budget_back() {
    let server = Server::start_with(&["--response-memory-bytes=2097152"]);
    let value = BASE64_STANDARD.encode(vec![7; 1_200_000]);
    post(
        &server,
        "kv/put",
        &json!({"key": "aw==", "value": value}).to_string(),
    )
    .await;
    for _ in 0..2 {
        assert!(post(&server, "kv/range", KEY).await.1[0]["kvs"][0]["value"] == value);
    }
    let (_, pieces) = post(&server, "maintenance/snapshot", "").await;
    let blob = |piece: &Value| {
        BASE64_STANDARD
            .decode(piece["result"]["blob"].as_str().unwrap())
            .unwrap()
    };
    let mut blobs: Vec<_> = pieces.iter().map(blob).collect();
    assert_eq!(
        blobs.pop().unwrap(),
        Sha256::digest(blobs.concat()).to_vec()
    );
}

#[tokio::test]
async fn bad_json_is_refused_with_its_cause_and_changes_nothing() {
    let server = Server::start();
    let deep = format!("{}1{}", r#"{"a":"#.repeat(10_000), "}".repeat(10_000));
    for (body, cause) in [
        ("key=k", "invalid character 'k'"),
        (r#"{"key":"aw==""#, "unexpected EOF"),
        (r#"{"key":"aw==","key":"bA=="}"#, r#"duplicate field "key""#),
        (r#"{"prev_kv":true,"prevKv":false}"#, "duplicate field"),
        (r#"{"key":"not base64!"}"#, "invalid base64"),
        ("{\"key\":\"aw==\",\n\"lease\":true}", "at line 2"),
        (&deep, "recursion limit"),
    ] {
        let (status, response) = post(&server, "kv/put", body).await;
        assert!(
            status == 400 && response[0]["message"].as_str().unwrap().contains(cause),
            "{response:?}"
        );
    }
    assert_eq!(
        post(&server, "kv/range", KEY).await.1[0]["header"]["revision"],
        "1"
    );
}

#[tokio::test]
async fn the_gateway_is_only_on_client_urls_and_for_allowed_hosts_and_origins() {
    let (http, metrics) = (free_port(), free_port());
    let mut server = Server::start_with(&[
        &format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
        "--host-whitelist=127.0.0.1",
        "--cors=http://page.example",
    ]);
    for (port, headers, status) in [
        (http, &[][..], 200),
        (http, &[("Origin", "http://page.example")], 200),
        (http, &[("Origin", "http://other.example")], 403),
        (http, &[("Host", "other.example")], 421),
        (server.port, &[], 415),
        (server.port, &[("Content-Type", "application/grpc")], 415),
        (server.peer_port, &[], 404),
        (
            server.peer_port,
            &[("Content-Type", "application/grpc")],
            404,
        ),
        (metrics, &[], 404),
    ] {
        assert_eq!(
            open(port, "kv/put", headers, KEY).await.status(),
            status,
            "{headers:?}"
        );
    }
    server.restart_with(&["--enable-grpc-gateway=false"]);
    assert_eq!(open(server.port, "kv/put", &[], KEY).await.status(), 404);
}

#[tokio::test]
async fn a_plain_http_url_does_not_bypass_client_certificates() {
    let authority = Authority::new();
    authority.issue("server", "server", &["127.0.0.1"]);
    let http = free_port();
    let _server = Server::start_with(&[
        "--listen-client-urls=https://127.0.0.1:{port}",
        &format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        &format!("--cert-file={}", authority.file("server.crt").display()),
        &format!("--key-file={}", authority.file("server.key").display()),
        &format!("--trusted-ca-file={}", authority.file("ca.crt").display()),
    ]);
    for headers in [&[][..], &[("Upgrade", "websocket")]] {
        assert_eq!(open(http, "kv/range", headers, KEY).await.status(), 403);
    }
    assert_eq!(
        ballast_testkit::http::get(&format!("http://127.0.0.1:{http}/health"))
            .await
            .unwrap()
            .0,
        200
    );
}

#[tokio::test]
async fn a_response_that_is_converted_in_pieces_has_the_same_json() {
    let server = Server::start();
    crate::harness::fill(&server, 0..5000).await;
    let range = json!({"key": "AA==", "range_end": "AA==", "limit": 4999});
    let (_, whole) = post(&server, "kv/range", &range.to_string()).await;
    let txn = json!({"success": [{"request_range": range}, {"request_txn": {}}]});
    let (_, nested) = post(&server, "kv/txn", &txn.to_string()).await;
    assert_eq!(nested[0]["succeeded"], true);
    assert!(nested[0]["responses"][1]["response_txn"].is_object());
    for found in [&whole[0], &nested[0]["responses"][0]["response_range"]] {
        assert_eq!(
            (&found["count"], &found["more"]),
            (&json!("5000"), &json!(true))
        );
        assert_eq!(found["header"]["revision"], "51");
        let keys = found["kvs"]
            .as_array()
            .unwrap()
            .iter()
            .map(|kv| kv["key"].as_str().unwrap());
        assert!(keys.eq((0..4999).map(|n| BASE64_STANDARD.encode(format!("p/{n:04}")))));
    }
}

#[tokio::test]
async fn a_websocket_takes_its_token_from_the_subprotocols() {
    let server = Server::start_with(&["--bcrypt-cost=4"]);
    let root = r#"{"name":"root","password":"p"}"#;
    post(&server, "auth/user/add", root).await;
    post(
        &server,
        "auth/user/grant",
        r#"{"user":"root","role":"root"}"#,
    )
    .await;
    post(&server, "auth/enable", "").await;
    let (_, login) = post(&server, "auth/authenticate", root).await;
    for (token, expected) in [
        (login[0]["token"].as_str().unwrap(), "revision"),
        ("forged", "invalid auth token"),
    ] {
        let request = ClientRequestBuilder::new("ws://127.0.0.1/v3/kv/put".parse().unwrap());
        let request = request.with_sub_protocol("Bearer").with_sub_protocol(token);
        let stream = TcpStream::connect(("127.0.0.1", server.port))
            .await
            .unwrap();
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream)
            .await
            .unwrap();
        socket.send(KEY.into()).await.unwrap();
        let response = socket.next().await.unwrap().unwrap().to_string();
        assert!(response.contains(expected), "{response}");
    }
}

#[tokio::test]
async fn a_whole_number_may_be_written_in_any_form_and_keeps_every_digit() {
    let server = Server::start();
    for (written, id) in [
        (r#""30.0""#, Some("30")),
        (r#""1e3""#, Some("1000")),
        (r#""-1.50E+1""#, Some("-15")),
        ("4200e-2", Some("42")),
        ("7.5878900000000001e18", Some("7587890000000000100")),
        ("7587890000000000123.0", Some("7587890000000000123")),
        ("9223372036854775808.0", None),
        ("2.5", None),
        (r#""2.5""#, None),
        (r#""1e999999999999""#, None),
        (r#""1e""#, None),
        (r#"".0""#, None),
        (r#"" 1.0""#, None),
        (r#""""#, None),
    ] {
        let body = format!(r#"{{"TTL":60,"ID":{written}}}"#);
        let (status, answer) = post(&server, "lease/grant", &body).await;
        let expected = (if id.is_some() { 200 } else { 400 }, id);
        assert_eq!((status, answer[0]["ID"].as_str()), expected, "{written}");
    }
    // Base64 that looks like a number stays as it is.
    for key in ["10e1", "aw=="] {
        post(&server, "kv/put", &json!({"key": key}).to_string()).await;
    }
    let last = r#"{"a\"1.0":"\\","key":"AA==","range_end":"AA==","sort_order":2.0,"limit":"1.0"}"#;
    let (_, found) = post(&server, "kv/range", last).await;
    assert_eq!(found[0]["kvs"][0]["key"], "10e1", "{found:?}");
}

#[tokio::test]
async fn a_websocket_takes_a_token_from_a_subprotocol_or_from_a_cookie_of_its_own_host() {
    let server = Server::start_with(&["--bcrypt-cost=4", "--cors=*"]);
    let session = ballast_testkit::dynamic::Session::at(&server.url()).unwrap();
    let token = session.enable_auth().await.unwrap().token.unwrap();
    let cookie = ("Cookie", format!("theme=dark; token={token}"));
    let origin = |origin: &str| ("Origin", origin.to_owned());
    let protocols = |list: &str| ("Sec-WebSocket-Protocol", format!("{list}, {token}"));
    for (headers, is_root) in [
        (vec![protocols("Bearer")], true),
        (vec![protocols("json, Bearer")], true),
        (vec![cookie.clone()], true),
        (vec![cookie.clone(), origin("http://127.0.0.1:8080")], true),
        (vec![cookie.clone(), origin("http://other.test")], false),
        (vec![cookie.clone(), origin("null")], false),
        (vec![("Cookie", format!("csrftoken={token}"))], false),
    ] {
        let mut request = ClientRequestBuilder::new("ws://127.0.0.1/v3/kv/range".parse().unwrap());
        for (name, value) in &headers {
            request = request.with_header(*name, value);
        }
        let stream = TcpStream::connect(("127.0.0.1", server.port)).await;
        let opened = tokio_tungstenite::client_async(request, stream.unwrap()).await;
        let mut socket = opened.unwrap().0;
        socket.send(KEY.into()).await.unwrap();
        let answer = socket.next().await.unwrap().unwrap().into_text().unwrap();
        assert_eq!(answer.contains("header"), is_root, "{headers:?}: {answer}");
    }
}
