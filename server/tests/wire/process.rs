//! The server as a process: exit codes, refused starts and signals.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::process::Output;

use ballast_testkit::ports::{free_port, local_url};

use crate::binary::ballast;
use crate::harness::Server;

fn run(args: &[&str]) -> Output {
    ballast().args(args).output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn bad_flags_exit_with_code_2_and_are_named() {
    for args in [&["--nmae", "x"][..], &["--max-txn-ops=many"]] {
        let output = run(args);
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        let flag = args[0].trim_start_matches('-').split('=').next().unwrap();
        assert!(
            stderr(&output).contains(flag),
            "{args:?}: {}",
            stderr(&output)
        );
    }
    let output = run(&["--heartbeat-interval=0"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("--heartbeat-interval must be >0"));
}

#[test]
fn version_prints_etcds_version_and_ballasts_and_the_build() {
    let output = run(&["--version"]);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success());
    assert!(text.starts_with("etcd Version: 3.7.5\n"), "{text}");
    assert!(text.contains("Ballast Version: "), "{text}");

    let build = text.lines().find_map(|line| line.strip_prefix("Build: "));
    let is_known = matches!(build, Some("dev" | "release" | "dist" | "guided"));
    assert!(is_known, "{text}");
}

#[test]
fn a_directory_in_use_or_of_etcd_is_refused_with_the_reason() {
    let server = Server::start();
    let url = local_url(free_port());
    let peer_url = local_url(free_port());
    let start = |dir: &std::path::Path| {
        let dir = dir.to_str().unwrap();
        run(&[
            "--name",
            "one",
            "--data-dir",
            dir,
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
            "--listen-peer-urls",
            &peer_url,
        ])
    };
    let output = start(&server.data_dir());
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).contains("is in use by another process"),
        "{}",
        stderr(&output)
    );
    let etcd = tempfile::tempdir().unwrap();
    fs::create_dir_all(etcd.path().join("member/snap")).unwrap();
    // The magic number on bbolt's first page.
    let mut page = [0; 20];
    page[16..].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
    fs::write(etcd.path().join("member/snap/db"), page).unwrap();
    let output = start(etcd.path());
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).contains("ballast snapshot restore"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn the_server_exits_by_sigterm_and_its_data_directory_is_private() {
    let mut server = Server::start();
    let mode = fs::metadata(server.data_dir())
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o700);
    let status = server.stop();
    assert_eq!(status.signal(), Some(15), "{status:?}");
}
