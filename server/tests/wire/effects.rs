//! Checks that each flag has its effect on a running server.
//!
//! Flags about connections are in `connection.rs`, about log segments in
//! `e2e/tests/wire/reports.rs`.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::refused;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, ServerProcess, listen_flags};
use ballast_testkit::wait::{TIMEOUT, eventually};
use tonic::Code;

use crate::binary::ballast;
use crate::harness::{Server, get, prefix, put, spawn_ready};
use crate::http::http_get;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Sends a raw HTTP request. Returns the response's head, in lower case, and its body.
fn raw_request(port: u16, request: &str) -> (String, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    match response.split_once("\r\n\r\n") {
        Some((head, body)) => (head.to_ascii_lowercase(), body.to_owned()),
        None => (response, String::new()),
    }
}

fn raw_get(port: u16, path: &str) -> (String, String) {
    raw_request(
        port,
        &format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"),
    )
}

fn status(response: &(String, String)) -> &str {
    response.0.split(' ').nth(1).unwrap_or_default()
}

/// A gauge's or counter's value in a scrape.
fn metric(text: &str, name: &str) -> f64 {
    let line = text
        .lines()
        .find(|line| line.split(' ').next() == Some(name));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok())
        .unwrap_or_else(|| panic!("no {name}"))
}

#[tokio::test]
async fn force_new_cluster_keeps_what_the_member_has() {
    let mut server = Server::start();
    let mut kv = server.kv().await;
    for i in 0..20 {
        kv.put(put(format!("f/{i:02}"), "v")).await.unwrap();
    }
    let list = pb::MemberListRequest { linearizable: true };
    let before = server
        .cluster()
        .await
        .member_list(list)
        .await
        .unwrap()
        .into_inner();
    let hash = |revision| pb::HashKvRequest { revision };
    let hashed = server
        .maintenance()
        .await
        .hash_kv(hash(21))
        .await
        .unwrap()
        .into_inner();
    for round in 0..2 {
        server.restart_with(&["--force-new-cluster"]);
        let mut kv = server.kv().await;
        let response = kv.range(prefix("f/")).await.unwrap().into_inner();
        assert_eq!(
            (response.count, response.header.as_ref().unwrap().revision),
            (20 + round, 21 + round)
        );
        let after = server
            .cluster()
            .await
            .member_list(list)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(after.members, before.members);
        assert_eq!(
            after.header.unwrap().cluster_id,
            before.header.as_ref().unwrap().cluster_id
        );
        let again = server
            .maintenance()
            .await
            .hash_kv(hash(21))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(again.hash, hashed.hash);
        kv.put(put(format!("f/later{round}"), "v")).await.unwrap();
    }
    server.restart_with(&[]);
    let mut kv = server.kv().await;
    assert_eq!(kv.range(prefix("f/")).await.unwrap().into_inner().count, 22);
    assert!(!server.log().contains("forcing a new cluster"));
}

#[tokio::test]
async fn a_log_in_a_directory_of_its_own_is_found_again() {
    let dir = tempfile::tempdir().unwrap();
    let wal = dir.path().join("deep/wal");
    let flag = format!("--wal-dir={}", wal.display());
    let mut server = Server::start_with(&[&flag]);
    let mut kv = server.kv().await;
    kv.put(put("a", "v")).await.unwrap();
    let segments = |dir: &Path| {
        let names = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        names
            .filter(|name| name.to_string_lossy().ends_with(".wal"))
            .count()
    };
    assert_eq!(segments(&wal), 1);
    assert!(!server.data_dir().join("member/wal").exists());
    server.kill_and_restart();
    let mut kv = server.kv().await;
    assert_eq!(kv.range(get("a")).await.unwrap().into_inner().count, 1);
}

#[tokio::test]
async fn without_fsync_nothing_is_synced_while_writing() {
    let syncs = |args: &'static [&'static str]| async move {
        let server = Server::start_with(args);
        let mut kv = server.kv().await;
        kv.put(put("a", "v")).await.unwrap();
        let count = "etcd_disk_wal_fsync_duration_seconds_count";
        let before = metric(&http_get(&server, "/metrics").await.1, count);
        for _ in 0..50 {
            kv.put(put("a", "v")).await.unwrap();
        }
        metric(&http_get(&server, "/metrics").await.1, count) - before
    };
    assert!(syncs(&[]).await >= 50.0);
    // The mark that the start wrote is synced when the log is first idle, which may be in between.
    assert!(syncs(&["--unsafe-no-fsync"]).await <= 1.0);
}

#[tokio::test]
async fn requests_are_as_large_as_the_flag_says() {
    let server = Server::start_with(&["--max-request-bytes", "1000"]);
    let mut kv = server.kv().await;
    kv.put(put("a", vec![0; 900])).await.unwrap();
    refused(
        kv.put(put("a", vec![0; 1001])).await,
        Code::InvalidArgument,
        "etcdserver: request is too large",
    );
    let error = kv.put(put("a", vec![0; 530_000])).await.unwrap_err();
    assert!(error.message().ends_with(" vs. 525288)"), "{error:?}");
    let large = Server::start_with(&["--max-request-bytes", "20000000"]);
    let mut kv = large.kv().await;
    kv.put(put("a", vec![0; 12_000_000])).await.unwrap();
    assert!(large.log().contains("exceeded recommended request limit"));
}

#[tokio::test]
async fn the_minimum_lease_ttl_follows_the_election_timeout() {
    let server = Server::start_with(&["--election-timeout", "3000", "--heartbeat-interval", "300"]);
    let mut leases = server.leases().await;
    let grant = pb::LeaseGrantRequest { ttl: 1, id: 0 };
    assert_eq!(leases.lease_grant(grant).await.unwrap().into_inner().ttl, 5);
}

#[tokio::test]
async fn history_is_compacted_a_period_after_it_was_written() {
    let server = Server::start_with(&["--auto-compaction-retention", "2s"]);
    let mut kv = server.kv().await;
    let begin = tokio::time::Instant::now();
    for i in 0..5 {
        kv.put(put("a", i.to_string())).await.unwrap();
    }
    let old = pb::RangeRequest {
        revision: 3,
        ..get("a")
    };
    let reader = kv.clone();
    eventually("the history is compacted", || {
        let (mut kv, old) = (reader.clone(), old.clone());
        async move {
            let error = kv.range(old).await.err()?;
            assert_eq!(error.message(), COMPACTED);
            Some(())
        }
    })
    .await;
    // The compactor checks ten times per period, and may be one check early.
    let kept = begin.elapsed();
    assert!(kept >= Duration::from_millis(1800), "kept for {kept:?}");
    let head = pb::RangeRequest {
        revision: 6,
        ..get("a")
    };
    assert_eq!(kv.range(head).await.unwrap().into_inner().count, 1);
}

#[tokio::test]
async fn compaction_uses_the_configured_batch_limit_and_sleep_interval() {
    const REVISIONS: i64 = 200;
    let server = Server::start_with(&[
        "--compaction-batch-limit",
        "10",
        "--compaction-sleep-interval",
        "60ms",
    ]);
    let mut kv = server.kv().await;
    for i in 0..REVISIONS {
        kv.put(put("a", i.to_string())).await.unwrap();
    }
    let begin = tokio::time::Instant::now();
    let request = pb::CompactionRequest {
        revision: REVISIONS,
        physical: true,
    };
    kv.compact(request).await.unwrap();
    // Twenty batches have nineteen pauses between them.
    let took = begin.elapsed();
    assert!(took >= Duration::from_millis(19 * 60), "it took {took:?}");
}

#[tokio::test]
async fn two_servers_share_a_port_when_both_ask_for_it() {
    let port = free_port();
    let dir = tempfile::tempdir().unwrap();
    let command = |name: &str, flags: &[&str]| {
        let mut command = ballast_at(port);
        command
            .args(["--name", name, "--data-dir"])
            .arg(dir.path().join(name))
            .args(flags);
        command
    };
    let share = ["--socket-reuse-port", "--socket-reuse-address"];
    let _first = spawn_ready(command("first", &share));
    let _second = spawn_ready(command("second", &share));
    let alone = command("third", &[]).output().unwrap();
    assert_eq!(alone.status.code(), Some(1));
    let error = String::from_utf8_lossy_owned(alone.stderr);
    assert!(error.contains("Address already in use"), "{error}");
}

/// Waits for a server whose log is not on its standard error.
async fn wait_serving(port: u16) {
    eventually("the port accepts connections", || async move {
        let stream = tokio::net::TcpStream::connect(("127.0.0.1", port)).await;
        stream.ok().map(drop)
    })
    .await;
    // The port is bound long before it is served.
    assert_eq!(status(&raw_get(port, "/version")), "200");
}

/// A command for a server that listens for clients on `port`.
fn ballast_at(port: u16) -> Command {
    let mut command = ballast();
    command.args(listen_flags(&local_url(port), &local_url(free_port())));
    command
}

fn logging_to(dir: &Path, port: u16, outputs: &str) -> Command {
    let mut command = ballast_at(port);
    command
        .arg("--data-dir")
        .arg(dir.join("data"))
        .args(["--log-outputs", outputs]);
    command
}

#[tokio::test]
async fn log_lines_go_to_the_named_files_and_full_files_are_rotated() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b) = (dir.path().join("a.log"), dir.path().join("b.log"));
    let port = free_port();
    let outputs = format!("{},{}", a.display(), b.display());
    let running = ServerProcess::spawn(&mut logging_to(dir.path(), port, &outputs)).unwrap();
    wait_serving(port).await;
    eventually("both files have the ready line", || async {
        let is_ready = |path: &Path| {
            let text = fs::read_to_string(path).unwrap();
            text.contains("\"msg\":\"ready to serve client requests\"")
        };
        (is_ready(&a) && is_ready(&b)).then_some(())
    })
    .await;
    drop(running);

    let full = dir.path().join("full.log");
    fs::write(&full, vec![b'x'; 1 << 20]).unwrap();
    let port = free_port();
    let mut command = logging_to(dir.path(), port, full.to_str().unwrap());
    command.args([
        "--enable-log-rotation",
        "--log-rotation-config-json",
        r#"{"maxsize": 1}"#,
    ]);
    let _running = ServerProcess::spawn(&mut command).unwrap();
    wait_serving(port).await;
    let rotated = fs::read_dir(dir.path()).unwrap().filter(|entry| {
        let name = entry.as_ref().unwrap().file_name();
        name.to_string_lossy().starts_with("full-")
    });
    assert_eq!(rotated.count(), 1);
    assert!(fs::metadata(&full).unwrap().len() < 1 << 20);
}

#[tokio::test]
async fn each_listener_has_its_own_endpoints() {
    let (http, metrics) = (free_port(), free_port());
    let server = Server::start_with(&[
        &format!("--listen-client-http-urls=http://127.0.0.1:{http}"),
        &format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"),
    ]);
    server.kv().await.put(put("a", "v")).await.unwrap();
    let status_at = |port: u16, path: &str| status(&raw_get(port, path)).to_owned();
    for (path, client, http_only, metrics_only, peer) in [
        ("/health", "415", "200", "200", "404"),
        ("/metrics", "415", "200", "200", "404"),
        ("/readyz", "415", "200", "200", "404"),
        ("/version", "415", "200", "404", "200"),
        ("/members", "415", "404", "404", "200"),
    ] {
        let found = (
            status_at(server.port, path),
            status_at(http, path),
            status_at(metrics, path),
            status_at(server.peer_port, path),
        );
        let expected = (
            client.to_owned(),
            http_only.to_owned(),
            metrics_only.to_owned(),
            peer.to_owned(),
        );
        assert_eq!(found, expected, "{path}");
    }
    let (head, body) = raw_get(server.peer_port, "/members");
    assert!(
        head.contains("x-etcd-cluster-id: cdf818194e3a8c32"),
        "{head}"
    );
    let members: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(
        members,
        serde_json::json!([{
            "id": 0x8e9e_05c5_2164_694d_u64,
            "peerURLs": ["http://localhost:2380"],
            "name": "one",
            "clientURLs": [server.url()],
        }])
    );
}

#[test]
fn cors_origins_and_the_host_whitelist_are_enforced() {
    let request_from = |port: u16, method: &str, host: &str, origin: &str| {
        raw_request(
            port,
            &format!(
                "{method} /version HTTP/1.1\r\nHost: {host}\r\nOrigin: {origin}\r\nConnection: close\r\n\r\n"
            ),
        )
    };
    let open = Server::start_with(&["--cors=*"]);
    let response = request_from(open.port, "GET", "evil.example", "http://page.example");
    assert_eq!(status(&response), "200");
    assert!(
        response.0.contains("access-control-allow-origin: *"),
        "{}",
        response.0
    );
    let closed = Server::start_with(&[
        "--cors=http://page.example",
        "--host-whitelist=good.example,::1",
    ]);
    for (host, code) in [
        ("good.example", "200"),
        ("good.example:2379", "200"),
        ("[::1]:2379", "200"),
        ("evil.example", "421"),
    ] {
        let response = request_from(closed.port, "GET", host, "http://page.example");
        assert_eq!(status(&response), code, "{host}");
        let allowed = response
            .0
            .contains("access-control-allow-origin: http://page.example");
        assert_eq!(allowed, code == "200", "{host}: {}", response.0);
    }
    let other_origin = request_from(closed.port, "GET", "good.example", "http://other.example");
    assert!(
        !other_origin.0.contains("access-control-allow-origin"),
        "{}",
        other_origin.0
    );
    let preflight = request_from(
        closed.port,
        "OPTIONS",
        "good.example",
        "http://page.example",
    );
    assert_eq!(status(&preflight), "200");
    assert!(
        preflight
            .0
            .contains("access-control-allow-methods: post, get, options, put, delete"),
        "{}",
        preflight.0
    );
}

#[tokio::test]
async fn a_start_defragments_only_above_the_bootstrap_threshold() {
    let mut server = Server::start();
    let mut kv = server.kv().await;
    // Interleave the keys that stay with those that go, or the engine truncates its file by itself.
    for i in 0..40 {
        let key = format!("{}/{i:02}", if i % 8 == 7 { "k" } else { "b" });
        kv.put(put(key, vec![7; 1_000_000])).await.unwrap();
    }
    let all = pb::DeleteRangeRequest {
        key: "b/".into(),
        range_end: "b0".into(),
        ..Default::default()
    };
    let deleted = kv.delete_range(all).await.unwrap().into_inner();
    let head = deleted.header.unwrap().revision;
    kv.compact(pb::CompactionRequest {
        revision: head,
        physical: true,
    })
    .await
    .unwrap();
    for (threshold, shrinks) in [("500", false), ("5", true)] {
        server.restart_with(&["--bootstrap-defrag-threshold-megabytes", threshold]);
        let mut maintenance = server.maintenance().await;
        let error = maintenance.status(pb::StatusRequest {}).await.unwrap();
        let size = error.into_inner().db_size;
        assert_eq!(size < 12_000_000, shrinks, "{threshold}: {size}");
        let mut kv = server.kv().await;
        let counted = pb::RangeRequest {
            count_only: true,
            ..prefix("k/")
        };
        assert_eq!(kv.range(counted).await.unwrap().into_inner().count, 5);
    }
}

#[tokio::test]
async fn memory_is_locked_or_the_start_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = logging_to(dir.path(), free_port(), "stderr");
    let mut server = ServerProcess::spawn(command.arg("--memory-mlock")).unwrap();
    // Whether locking is permitted depends on the user that runs the test.
    if server.wait_for_log(READY).await.is_err() {
        let error = server.log();
        assert!(
            error.contains("--memory-mlock: cannot lock memory"),
            "{error}"
        );
        return;
    }
    let status = fs::read_to_string(format!("/proc/{}/status", server.id())).unwrap();
    let locked = status
        .lines()
        .find_map(|line| line.strip_prefix("VmLck:"))
        .and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
    assert!(locked.is_some_and(|kib| kib > 1024), "{locked:?}");
}
