//! Tests that a request from a web page is refused on every port, unless `--cors` allows it.

use ballast_testkit::ports::free_port;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::Secured;
use crate::harness::Server;

const PUT: &str = "POST /v3/kv/put HTTP/1.1";
const KEY: &str = r#"{"key":"aw=="}"#;
const WEBSOCKET: &str = "GET /v3/watch HTTP/1.1\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";

/// Returns the status code. `head` is the request line and any other headers.
async fn send(port: u16, head: &str, host: &str, origin: &str) -> u16 {
    let body = if head == PUT { KEY } else { "" };
    let length = body.len();
    let request = format!(
        "{head}\r\nHost: {host}\r\nOrigin: {origin}\r\nContent-Length: {length}\r\n\r\n{body}"
    );

    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut start = *b"HTTP/1.1 000";
    stream.read_exact(&mut start).await.unwrap();
    str::from_utf8(&start[9..]).unwrap().parse().unwrap()
}

#[tokio::test]
async fn by_default_no_port_serves_the_origin_of_a_web_page() {
    let metrics = free_port();
    let server =
        Server::start_with(&[&format!("--listen-metrics-urls=http://127.0.0.1:{metrics}")]);
    for (port, head) in [
        (server.port, PUT),
        (server.port, WEBSOCKET),
        (server.port, "OPTIONS /v3/kv/put HTTP/1.1"),
        (server.port, "GET /metrics HTTP/1.1"),
        (metrics, "PUT /debug/log-level HTTP/1.1"),
        (server.peer_port, "GET /members HTTP/1.1"),
    ] {
        let code = send(port, head, "127.0.0.1", "https://page.example").await;
        assert_eq!(code, 403, "{head}");
    }

    let status = server.client().await.status().await.unwrap();
    assert_eq!(status.header.unwrap().revision, 1);
}

#[tokio::test]
async fn without_tls_the_servers_own_origin_is_served_only_for_an_address_or_localhost() {
    let server = Server::start();
    for (host, origin, is_served) in [
        ("127.0.0.1:2379", "http://127.0.0.1:2379", true),
        ("[::1]:2379", "http://[::1]:2379", true),
        ("localhost:2379", "ws://LOCALHOST:2379", true),
        ("localhost:2379", "http://localhost:8080", false),
        ("localhost:2379", "http://localhost", false),
        ("page.example:2379", "http://page.example:2379", false),
        ("localhost.example", "http://localhost.example", false),
        ("127.0.0.1.example", "http://127.0.0.1.example", false),
        ("127.0.0.1:2379", "null", false),
        ("127.0.0.1:2379", "", false),
    ] {
        let expected = if is_served { [200, 101] } else { [403, 403] };
        let found = [
            send(server.port, PUT, host, origin).await,
            send(server.port, WEBSOCKET, host, origin).await,
        ];
        assert_eq!(found, expected, "{origin} at {host}");
    }
}

#[tokio::test]
async fn under_tls_the_servers_own_origin_is_served_for_any_name() {
    let store = Secured::start(&[]).await;
    for (origin, code) in [("https://page.example", 403), ("https://store", 200)] {
        let head = format!("{PUT}\r\nOrigin: {origin}");
        assert_eq!(store.https("user", &head, KEY).await, code, "{origin}");
    }

    let range = store.plain.call("KV/Range", json!({"key": "k"})).await;
    assert_eq!(range.unwrap()["kvs"][0]["version"], "1");
}
