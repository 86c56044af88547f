//! The HTTP endpoints on the client port.

use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{ServerProcess, listen_flags};
use ballast_testkit::wait::eventually;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use crate::binary::ballast;
use crate::harness::{Server, put};

/// Returns the status and the body.
pub(crate) async fn http_get(server: &Server, path: &str) -> (u16, String) {
    get(&format!("{}{path}", server.url())).await.unwrap()
}

#[tokio::test]
async fn health_and_version_read_as_etcds() {
    let server = Server::start();
    for (path, status, body) in [
        ("/health", 200, r#"{"health":"true","reason":""}"#),
        (
            "/health?serializable=true",
            200,
            r#"{"health":"true","reason":""}"#,
        ),
        ("/livez", 200, "ok\n"),
        ("/readyz", 200, "ok\n"),
        ("/livez?verbose", 200, "[+]serializable_read ok\nok\n"),
        ("/readyz/data_corruption", 200, "ok\n"),
        ("/readyz/nothing", 404, "404 page not found\n"),
        ("/debug/requests", 404, "404 page not found\n"),
        ("/nothing", 404, "404 page not found\n"),
    ] {
        let response = http_get(&server, path).await;
        assert_eq!((response.0, response.1.as_str()), (status, body), "{path}");
    }
    let (_, readyz) = http_get(&server, "/readyz?verbose&exclude=non_learner").await;
    assert!(
        readyz.contains("[+]linearizable_read ok") && !readyz.contains("non_learner"),
        "{readyz}"
    );
    server.wait_for_cluster_version().await;
    let (_, version) = http_get(&server, "/version").await;
    let version: serde_json::Value = serde_json::from_str(&version).unwrap();
    assert_eq!(version["etcdserver"], "3.7.5");
    assert_eq!(version["etcdcluster"], "3.7.0");
}

#[tokio::test]
async fn metrics_count_what_was_done() {
    let server = Server::start();
    let mut kv = server.kv().await;
    for _ in 0..3 {
        kv.put(put("a", "v")).await.unwrap();
    }
    let (status, text) = http_get(&server, "/metrics").await;
    assert_eq!(status, 200);
    for line in [
        "etcd_mvcc_put_total 3",
        "etcd_server_has_leader 1",
        "etcd_server_is_leader 1",
        "etcd_debugging_mvcc_current_revision 4",
        "etcd_server_quota_backend_bytes 2147483648",
        r#"grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 3"#,
        r#"etcd_server_version{server_version="3.7.5"} 1"#,
    ] {
        assert!(
            text.lines().any(|found| found == line),
            "no {line} in\n{text}"
        );
    }
}

#[tokio::test]
async fn metrics_answer_any_method_and_health_only_get() {
    let server = Server::start();
    let client = Client::builder(TokioExecutor::new()).build_http();
    for method in ["HEAD", "POST"] {
        for (path, status) in [("/metrics", 200), ("/health", 405)] {
            let request = http::Request::builder()
                .method(method)
                .uri(server.url() + path);
            let response = client.request(request.body(String::new()).unwrap()).await;
            assert_eq!(response.unwrap().status(), status, "{method} {path}");
        }
    }
}

#[tokio::test]
async fn at_the_debug_level_a_page_sums_up_the_calls() {
    let server = Server::start_with(&["--log-level=debug"]);
    let mut kv = server.kv().await;
    kv.put(put("a", "v")).await.unwrap();
    kv.put(put("", "v")).await.unwrap_err();
    let (_, page) = http_get(&server, "/debug/requests").await;
    assert!(
        page.contains("/etcdserverpb.KV/Put active=0 OK=1 InvalidArgument=1\n"),
        "{page}"
    );
}

#[tokio::test]
async fn before_the_first_leader_the_storage_version_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let [client, peer, absent] = [(); 3].map(|()| local_url(free_port()));
    let mut command = ballast();
    command
        .arg(format!("--data-dir={}", dir.path().display()))
        .args(listen_flags(&client, &peer))
        .args(["--initial-advertise-peer-urls", &peer])
        .arg(format!("--initial-cluster=default={peer},absent={absent}"));
    let _running = ServerProcess::spawn(&mut command).unwrap();
    let url = format!("{peer}/version");
    let (_, version) =
        eventually("the peer port responds", || async { get(&url).await.ok() }).await;
    assert!(
        version.contains(r#""etcdcluster":"not_decided","storage":"unknown""#),
        "{version}"
    );
}

/// `e2e/tests/wire/pprof.rs` reads the profiles with Go's tool.
#[tokio::test]
async fn profiles_are_served_only_with_enable_pprof() {
    let mut server = Server::start();
    assert_eq!(http_get(&server, "/debug/pprof/").await.0, 404);
    server.restart_with(&["--enable-pprof"]);
    for (path, status, text) in [
        ("", 200, "CPU profile"),
        ("heap?debug=1", 200, "bytes  value cache"),
        ("profile?seconds=-1", 400, "seconds must be from 1 to 300"),
        ("goroutine", 404, "Unknown profile"),
    ] {
        let response = http_get(&server, &format!("/debug/pprof/{path}")).await;
        assert!(
            response.0 == status && response.1.contains(text),
            "{response:?}"
        );
    }
    let profile = || Box::pin(http_get(&server, "/debug/pprof/profile?seconds=300"));
    let (refused, _) = futures::future::select(profile(), profile())
        .await
        .factor_first();
    assert_eq!(refused, (500, "cpu profiling already in use\n".to_owned()));
}

fn healthy_body(path: &str) -> String {
    match path {
        "/health" => r#"{"health":"true","reason":""}"#.to_owned(),
        _ => "ok\n".to_owned(),
    }
}

/// Reported in etcd-io/etcd#13144.
#[tokio::test]
async fn health_asks_for_no_credentials() {
    let mut server = Server::start();
    for restarted in [false, true] {
        if restarted {
            server.restart();
        }
        // No retry: the server is healthy as soon as it logs that it is ready.
        for path in ["/health", "/livez", "/readyz"] {
            assert_eq!(
                http_get(&server, path).await,
                (200, healthy_body(path)),
                "{path}"
            );
        }
    }
}
