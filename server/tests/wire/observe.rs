//! The member's log: slow requests, redaction of values, rate limits and the log level.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::ports::free_port;
use ballast_testkit::wait::eventually;
use base64::Engine;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::harness::{Server, get, put};

/// A value that cannot appear in the log by chance.
const SECRET: &str = "Zk3-not-for-any-log-9Qx";

fn op(request: pb::request_op::Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

/// Sends every kind of request that carries or returns a value.
async fn send_requests_with_secret(server: &Server) {
    let mut kv = server.kv().await;
    let mut leases = server.leases().await;
    for key in ["log/a", "log/b"] {
        kv.put(put(key, SECRET)).await.unwrap();
    }
    let before = pb::PutRequest {
        prev_kv: true,
        ..put("log/a", SECRET)
    };
    kv.put(before).await.unwrap();
    kv.range(get("log/a")).await.unwrap();
    kv.range(crate::harness::prefix("log/")).await.unwrap();
    let compare = pb::Compare {
        target: pb::compare::CompareTarget::Value as i32,
        key: "log/a".into(),
        target_union: Some(pb::compare::TargetUnion::Value(SECRET.into())),
        ..Default::default()
    };
    let inner = pb::TxnRequest {
        success: vec![op(pb::request_op::Request::RequestPut(put(
            "log/d", SECRET,
        )))],
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        compare: vec![compare.clone()],
        success: vec![
            op(pb::request_op::Request::RequestPut(put("log/c", SECRET))),
            op(pb::request_op::Request::RequestTxn(inner)),
        ],
        ..Default::default()
    };
    kv.txn(txn).await.unwrap();
    let reading = pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(pb::request_op::Request::RequestRange(get("log/a")))],
        ..Default::default()
    };
    kv.txn(reading).await.unwrap();
    let on_unknown_lease = pb::PutRequest {
        lease: 4242,
        ..put("log/e", SECRET)
    };
    kv.put(on_unknown_lease).await.unwrap_err();
    leases
        .lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 7 })
        .await
        .unwrap();
    leases
        .lease_revoke(pb::LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    let deleting = pb::DeleteRangeRequest {
        key: "log/a".into(),
        prev_kv: true,
        ..Default::default()
    };
    kv.delete_range(deleting).await.unwrap();
}

/// etcd: PR#9821 and the tests of its redaction.
#[tokio::test]
async fn slow_requests_and_applies_are_logged_without_values() {
    let server = Server::start_with(&[
        "--log-level=debug",
        "--warning-unary-request-duration=1ns",
        "--warning-apply-duration=1ns",
    ]);
    send_requests_with_secret(&server).await;
    let (_, metrics) = crate::http::http_get(&server, "/metrics").await;
    let slow = metrics
        .lines()
        .find_map(|line| line.strip_prefix("etcd_server_slow_apply_total "))
        .unwrap();
    assert!(slow.parse::<f64>().unwrap() >= 8.0, "{slow}");
    // The deletion came last.
    let last = r#"delete_range:<key:\"log/a\" prev_kv:true > "#;
    let log = eventually("the last request is logged", || async {
        let log = server.log();
        let logged = |message: &str| {
            log.lines()
                .any(|line| line.contains(message) && line.contains(last.trim_end()))
        };
        (logged("request stats") && logged("apply request took too long")).then_some(log)
    })
    .await;
    let line = |message: &str, part: &str| {
        let wanted = format!(r#""msg":"{message}""#);
        assert!(
            log.lines()
                .any(|line| line.contains(&wanted) && line.contains(part)),
            "no {message} with {part} in\n{log}"
        );
    };
    line("request stats", "/etcdserverpb.KV/Put");
    line("request stats", r#"key:\"log/a\" value_size:23"#);
    line("request stats", r#""remote":"127.0.0.1:"#);
    line("request stats", "/etcdserverpb.KV/Range");
    line("request stats", "/etcdserverpb.Lease/LeaseGrant");
    line(
        "apply request took too long",
        r#"put:<key:\"log/b\" value_size:23"#,
    );
    line("apply request took too long", "read-only range ");
    line("apply request took too long", "read-only txn ");
    line(
        "apply request took too long",
        "lease_revoke:<id:0000000000000007>",
    );
    let bytes = SECRET.as_bytes();
    let numbers: Vec<String> = bytes.iter().map(ToString::to_string).collect();
    for hidden in [
        SECRET.to_owned(),
        base64::prelude::BASE64_STANDARD.encode(bytes),
        hex::encode(bytes),
        numbers.join(", "),
    ] {
        let leak = log.lines().find(|line| line.contains(&hidden));
        assert!(leak.is_none(), "{leak:?}");
    }
}

#[tokio::test]
async fn a_flood_of_slow_requests_does_not_flood_the_log() {
    let mut server = Server::start_with(&["--warning-unary-request-duration=1ns"]);
    let mut kv = server.kv().await;
    let begin = tokio::time::Instant::now();
    for _ in 0..500 {
        kv.range(get("nothing")).await.unwrap();
    }
    let seconds_begun = begin.elapsed().as_secs() as usize + 1;
    server.kill();
    let logged = server.log().matches("request stats").count();
    assert!(
        (20..=20 * seconds_begun).contains(&logged),
        "{logged} lines in {seconds_begun} s"
    );
}

async fn log_level(port: u16, set: Option<&str>) -> (u16, String) {
    let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
    let request = http::Request::builder()
        .method(if set.is_some() { "PUT" } else { "GET" })
        .uri(format!("http://127.0.0.1:{port}/debug/log-level"))
        .body(Full::from(set.unwrap_or_default().to_owned()))
        .unwrap();
    let response = client.request(request).await.unwrap();
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.to_vec()).unwrap())
}

#[tokio::test]
async fn the_log_level_can_be_changed_at_run_time() {
    let port = free_port();
    let metrics = format!("--listen-metrics-urls=http://127.0.0.1:{port}");
    let server = Server::start_with(&[&metrics, "--warning-unary-request-duration=1ns"]);
    let level = |name: &str| (200, format!("{{\"level\":\"{name}\"}}\n"));
    assert_eq!(log_level(port, None).await, level("info"));
    assert_eq!(
        log_level(port, Some(r#"{"level":"error"}"#)).await,
        level("error")
    );
    let logged = || server.log().matches("request stats").count();
    let before = logged();
    let mut kv = server.kv().await;
    kv.range(get("a")).await.unwrap();
    assert_eq!(logged(), before, "warnings are below the level");
    assert_eq!(
        log_level(port, Some(r#"{"level":"debug"}"#)).await,
        level("debug")
    );
    eventually("warnings are logged again", || async {
        kv.clone().range(get("a")).await.unwrap();
        (logged() > before).then_some(())
    })
    .await;
    assert_eq!(log_level(port, Some("loud")).await.0, 400);
    assert_eq!(log_level(port, None).await, level("debug"));
    // The client port does not serve this endpoint.
    let (status, _) = crate::http::http_get(&server, "/debug/log-level").await;
    assert_eq!(status, 404);
}
