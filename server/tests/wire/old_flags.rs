//! A member starts with what kubeadm and playbooks write for etcd 3.5, and obeys it.

use std::fs;
use std::path::Path;
use std::process::Command;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{ServerProcess, listen_flags};
use ballast_testkit::wait::TIMEOUT;

use crate::binary::ballast;
use crate::harness::{Server, WatchStream, spawn_ready};

fn member(dir: &Path, client_url: &str) -> Command {
    let mut command = ballast();
    command
        .arg("--data-dir")
        .arg(dir.join("data"))
        .args(listen_flags(client_url, &local_url(free_port())));
    command
}

#[track_caller]
fn assert_warned(log: &str, text: &str) {
    let mut warnings = log
        .lines()
        .filter(|line| line.contains(r#""level":"warn""#));
    assert!(warnings.any(|line| line.contains(text)), "{text}: {log}");
}

async fn is_gate_on(client_url: &str, gate: &str) -> bool {
    let (_, metrics) = get(&format!("{client_url}/metrics")).await.unwrap();
    let series = format!("etcd_server_feature_enabled{{name=\"{gate}\"");
    let line = metrics.lines().find(|line| line.starts_with(&series));
    line.expect(gate).ends_with(" 1")
}

#[tokio::test]
async fn the_old_flags_of_kubeadm_take_effect_and_name_their_successors() {
    let mut server = Server::start_with(&[
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=100ms",
        "--enable-v2=false",
        "--feature-gates=NonBlockingDefrag=false",
    ]);
    for warning in [
        "is deprecated; use InitialCorruptCheck=true in --feature-gates",
        "is deprecated; use --watch-progress-notify-interval",
        "--enable-v2 is ignored: there is no v2 API",
    ] {
        assert_warned(&server.log(), warning);
    }

    // The initial check runs only on a member that has data.
    server.restart();
    assert!(is_gate_on(&server.url(), "InitialCorruptCheck").await);
    assert!(!is_gate_on(&server.url(), "NonBlockingDefrag").await);

    // At the default interval, this progress would take ten minutes.
    let mut stream = WatchStream::open(&server).await;
    let request = pb::WatchCreateRequest {
        key: "k".into(),
        progress_notify: true,
        ..Default::default()
    };
    stream.create(request).await;
    assert!(stream.next().await.events.is_empty());
}

#[tokio::test]
async fn old_variables_take_effect_and_unusable_ones_do_not_stop_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let url = local_url(free_port());
    let mut command = member(dir.path(), &url);
    command.arg("--corrupt-check-time=1h").envs([
        ("ETCD_PROXY", "off"),
        ("ETCD_ENABLE_V2", "true"),
        ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "True"),
        ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "1m"),
        ("ETCD_EXPERIMENTAL_ENABLE_DISTRIBUTED_TRACING", "perhaps"),
        ("ETCD_EXPERIMENTAL_COMPACT_HASH_CHECK_TIME", "0s"),
        // The member starts whether or not the user of the test may lock memory.
        ("ETCD_EXPERIMENTAL_MEMORY_MLOCK", "true"),
    ]);
    let server = spawn_ready(command);

    assert!(is_gate_on(&url, "InitialCorruptCheck").await);
    for warning in [
        "ETCD_ENABLE_V2 is ignored: there is no v2 API",
        "use InitialCorruptCheck=true in ETCD_FEATURE_GATES",
        "CORRUPT_CHECK_TIME is ignored: its successor --corrupt-check-time is set too",
        "TRACING is ignored: invalid value",
        "HASH_CHECK_TIME is ignored: --compact-hash-check-time must be >0",
    ] {
        assert_warned(&server.log(), warning);
    }
}

#[tokio::test]
async fn the_old_options_of_a_file_take_effect() {
    let dir = tempfile::tempdir().unwrap();
    let (url, peer_url) = (local_url(free_port()), local_url(free_port()));
    let file = dir.path().join("etcd.yaml");
    let text = format!(
        "data-dir: {}
listen-client-urls: {url}
advertise-client-urls: {url}
listen-peer-urls: {peer_url}
enable-v2: true
proxy: 'off'
experimental-compact-hash-check-enabled: true
experimental-compact-hash-check-time: 60000000000
",
        dir.path().join("data").display()
    );
    fs::write(&file, text).unwrap();
    let mut command = ballast();
    command.arg("--config-file").arg(&file);
    let server = spawn_ready(command);

    assert!(is_gate_on(&url, "CompactHashCheck").await);
    assert_warned(&server.log(), "is deprecated; use CompactHashCheck=true");
}

#[test]
fn a_flag_that_cannot_be_used_stops_the_start_before_any_data_is_made() {
    for (flags, status, cause) in [
        ("--enable-v2", 1, "there is no v2 API"),
        (
            "--experimental-max-learners=2 --max-learners=2",
            1,
            "its successor --max-learners is set too",
        ),
        ("--experimental-max-learners=two", 2, "invalid value"),
        ("--experimental-nothing", 2, "flag provided but not defined"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = member(dir.path(), &local_url(free_port()));
        let mut server = ServerProcess::spawn(command.args(flags.split(' '))).unwrap();

        let exit = server.wait_exit_blocking(TIMEOUT).unwrap();
        assert_eq!(exit.code(), Some(status), "{flags}");
        assert!(server.log().contains(cause), "{}", server.log());
        assert!(!dir.path().join("data").exists());
    }
}
