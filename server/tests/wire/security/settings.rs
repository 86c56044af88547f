//! Tests that `--client-cert-auth` is refused where it would keep nobody out, and only there.

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::listen_flags;

use crate::authority::Authority;
use crate::binary::ballast;
use crate::harness::put;

/// The pod of a member, as the operator builds it for a store with TLS.
const MEMBER_POD: &str = include_str!("../../../../operator/tests/golden/pod-placed.yaml");

#[test]
fn client_cert_auth_without_a_ca_file_or_tls_is_refused_at_the_start_and_in_a_preflight() {
    let authority = Authority::new();
    let (plain, peer) = (local_url(free_port()), local_url(free_port()));
    let secure = plain.replace("http", "https");
    let secure_metrics = format!("--listen-metrics-urls=https://127.0.0.1:{}", free_port());

    let with_ca = "--trusted-ca-file=ca.crt";
    for (url, flags, words) in [
        (&secure, vec![], "needs --trusted-ca-file"),
        (&plain, vec![with_ca], "needs an https URL"),
        (&plain, vec![with_ca, &secure_metrics], "needs an https URL"),
    ] {
        for preflight in [None, Some("--version")] {
            let mut command = ballast();
            command.current_dir(authority.file(""));
            command.args(["--data-dir=data", "--auto-tls", "--client-cert-auth"]);
            command.args(listen_flags(url, &peer)).args(&flags);
            let output = command.args(preflight).output().unwrap();

            let printed = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(1), "{printed}");
            assert!(printed.contains(words), "{printed}");
            assert!(!authority.file("data").exists());
        }
    }
}

#[test]
fn the_flags_of_the_operator_pass_its_preflight_without_their_files() {
    let lines = MEMBER_POD.lines().map(str::trim);
    let flags: Vec<_> = lines
        .filter(|line| line.starts_with("- --"))
        .map(|line| line.trim_start_matches("- "))
        .collect();
    assert!(flags.contains(&"--client-cert-auth"), "{flags:?}");

    let output = ballast().args(flags).arg("--version").output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn the_version_alone_is_printed_whatever_the_variables_are() {
    let mut command = ballast();
    command
        .env("ETCD_CLIENT_CERT_AUTH", "true")
        .arg("--version");
    assert!(command.output().unwrap().status.success());
}

#[test]
fn the_check_before_an_upgrade_reads_flags_variables_and_files() {
    let authority = Authority::new();
    let text = "client-transport-security:\n  client-cert-auth: true\n";
    std::fs::write(authority.file("open.yml"), text).unwrap();
    let check = |flag: Option<&str>, variable: Option<(&str, &str)>| {
        let mut command = ballast();
        command.current_dir(authority.file("")).envs(variable);
        command.args(flag).arg("--version=check").output().unwrap()
    };

    let needs_ca = "needs --trusted-ca-file";
    for (flag, variable, words) in [
        (Some("--client-cert-auth"), None, needs_ca),
        (Some("--config-file=open.yml"), None, needs_ca),
        (None, Some(("ETCD_CLIENT_CERT_AUTH", "true")), needs_ca),
        (None, Some(("ETCD_CONFIG_FILE", "open.yml")), needs_ca),
        (None, Some(("ETCD_CONFIG_FILE", "absent.yml")), "absent.yml"),
    ] {
        let output = check(flag, variable);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success(), "{output:?}");
        assert!(printed.contains(words), "{printed}");
    }
    assert!(check(None, Some(("ETCD_NAME", "sound"))).status.success());
}

#[tokio::test]
async fn other_certificate_flags_beside_plain_urls_still_start() {
    let authority = Authority::new();
    authority.issue("server", "server", &["127.0.0.1"]);
    let server = authority.start(&[
        "--trusted-ca-file={ca}/ca.crt",
        "--peer-cert-file={ca}/server.crt",
        "--peer-key-file={ca}/server.key",
        "--peer-trusted-ca-file={ca}/ca.crt",
        "--peer-client-cert-auth",
    ]);
    server.kv().await.put(put("k", "v")).await.unwrap();
}
