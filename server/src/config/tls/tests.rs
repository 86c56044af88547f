//! Tests the TLS flags, from the command line to a handshake between two members.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::config::testing::config;
use crate::transport::tls::tests::{Authority, handshake};
use crate::transport::tls::{Tls, TlsError};

impl Authority {
    /// Loads peer TLS from the flags in `line`, where `{}` stands for the certificate directory.
    fn peer(&self, line: &str) -> Result<Arc<Tls>, TlsError> {
        let dir = self.file("");
        let line = line.replace("{}", &dir.to_string_lossy());
        let config = config(&line).unwrap();
        Tls::load(
            config.peer_tls,
            &dir.join("data"),
            &["127.0.0.1".to_owned()],
        )
    }
}

const MUTUAL: &str = "--peer-cert-file {}/a.crt --peer-key-file {}/a.key --peer-trusted-ca-file {}/ca.crt --peer-client-cert-auth";

#[tokio::test]
async fn only_members_with_the_same_ca_connect() {
    let (ours, others) = (Authority::new(), Authority::new());
    for authority in [&ours, &others] {
        authority.issue("a", "a", &["127.0.0.1"]);
    }
    let (one, two) = (ours.peer(MUTUAL).unwrap(), ours.peer(MUTUAL).unwrap());
    assert_eq!(handshake(&one, &two).await, Ok(()));
    let stranger = others.peer(MUTUAL).unwrap();
    let (connecting, accepting) = handshake(&stranger, &two).await.unwrap_err();
    assert!(
        connecting.contains("signed by unknown authority"),
        "{connecting}"
    );
    assert_eq!(
        accepting,
        "remote error: tls: unknown certificate authority"
    );
    // A member without a certificate of its own is rejected.
    let anonymous = ours.peer("--peer-trusted-ca-file {}/ca.crt").unwrap();
    let (_, accepting) = handshake(&anonymous, &two).await.unwrap_err();
    assert_eq!(accepting, "tls: client didn't provide a certificate");
}

#[tokio::test]
async fn a_certificate_for_another_host_is_rejected() {
    let ours = Authority::new();
    ours.issue("a", "a", &["10.0.0.1"]);
    let (one, two) = (ours.peer(MUTUAL).unwrap(), ours.peer(MUTUAL).unwrap());
    let (_, accepting) = handshake(&one, &two).await.unwrap_err();
    assert_eq!(accepting, "remote error: tls: bad certificate");
}

#[tokio::test]
async fn only_allowed_names_are_let_in() {
    let ours = Authority::new();
    ours.issue("a", "a.example", &["127.0.0.1", "a.example"]);
    let plain = ours.peer(MUTUAL).unwrap();
    for (flags, expected) in [
        ("--peer-cert-allowed-cn b.example,a.example", Ok(())),
        ("--peer-cert-allowed-hostname a.example", Ok(())),
        (
            "--peer-cert-allowed-cn b.example",
            Err("client certificate authentication failed"),
        ),
        (
            "--peer-cert-allowed-hostname b.example",
            Err("client certificate authentication failed"),
        ),
    ] {
        let strict = ours.peer(&format!("{MUTUAL} {flags}")).unwrap();
        // The rule applies to both incoming and outgoing connections.
        let outcome = handshake(&plain, &strict).await;
        assert_eq!(
            outcome
                .map_err(|outcome| outcome.1)
                .as_ref()
                .map_err(String::as_str),
            expected.as_ref().map(|()| &()).map_err(|why| *why),
            "{flags}"
        );
        let outcome = handshake(&strict, &plain).await;
        assert_eq!(outcome.is_ok(), expected.is_ok(), "{flags}");
        if let Err((connecting, _)) = outcome {
            assert_eq!(connecting, "client certificate authentication failed");
        }
    }
}

#[tokio::test]
async fn members_with_auto_tls_connect() {
    let (one, two) = (Authority::new(), Authority::new());
    let (one, two) = (
        one.peer("--peer-auto-tls").unwrap(),
        two.peer("--peer-auto-tls").unwrap(),
    );
    assert_eq!(handshake(&one, &two).await, Ok(()));
}

#[tokio::test]
async fn renewed_files_are_used_and_broken_ones_are_not() {
    let ours = Authority::new();
    ours.issue("a", "a", &["10.0.0.1"]);
    let (one, two) = (ours.peer(MUTUAL).unwrap(), ours.peer(MUTUAL).unwrap());
    assert!(handshake(&one, &two).await.is_err());
    ours.issue("a", "a", &["127.0.0.1"]);
    assert_eq!(handshake(&one, &two).await, Ok(()));
    fs::write(ours.file("a.crt"), "half a cert").unwrap();
    assert_eq!(handshake(&one, &two).await, Ok(()));
    // The CA file is reloaded too.
    let others = Authority::new();
    others.issue("a", "a", &["127.0.0.1"]);
    let copy = |name: &str| fs::copy(others.file(name), ours.file(name));
    for name in ["ca.crt", "a.crt", "a.key"] {
        copy(name).unwrap();
    }
    let stranger = others.peer(MUTUAL).unwrap();
    assert_eq!(handshake(&stranger, &two).await, Ok(()));
}

#[test]
fn bad_files_are_named_with_their_flags() {
    let ours = Authority::new();
    ours.issue("a", "a", &["127.0.0.1"]);
    ours.issue("b", "b", &["127.0.0.1"]);
    let dir = ours.file("");
    fs::write(dir.join("empty"), "").unwrap();
    for (line, expected) in [
        (
            "--peer-cert-file {}/none --peer-key-file {}/a.key",
            "--peer-cert-file {}/none: No such file or directory (os error 2)",
        ),
        (
            "--peer-cert-file {}/a.crt --peer-key-file {}/none",
            "--peer-key-file {}/none: No such file",
        ),
        (
            "--peer-cert-file {}/empty --peer-key-file {}/a.key",
            "--peer-cert-file {}/empty contains no certificate in PEM",
        ),
        (
            "--peer-cert-file {}/a.crt --peer-key-file {}/empty",
            "--peer-key-file {}/empty contains no private key in PEM",
        ),
        (
            "--peer-cert-file {}/a.crt --peer-key-file {}/b.key",
            "--peer-cert-file and --peer-key-file {}/a.crt and {}/b.key cannot be used together",
        ),
        (
            "--peer-cert-file {}/a.crt --peer-key-file {}/a.key --peer-trusted-ca-file {}/empty",
            "--peer-trusted-ca-file {}/empty contains no certificate",
        ),
        (
            "--peer-client-cert-file {}/a.crt --peer-client-key-file {}/b.key",
            "--peer-client-cert-file and --peer-client-key-file",
        ),
    ] {
        let why = ours.peer(line).unwrap_err().to_string();
        let expected = expected.replace("{}", &dir.to_string_lossy());
        assert!(why.starts_with(&expected), "{why}");
    }
}

#[test]
fn flags_and_urls_that_do_not_fit_are_refused_in_etcds_words() {
    for (line, expected) in [
        (
            "--cert-file /c",
            "KeyFile and CertFile must both be present[key: , cert: /c] (--cert-file, --key-file)",
        ),
        (
            "--peer-client-key-file /k",
            "ClientKeyFile and ClientCertFile must both be present or both absent[key: /k, cert: ] (--peer-client-cert-file, --peer-client-key-file)",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://127.0.0.1:1",
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            "--listen-metrics-urls https://127.0.0.1:1",
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            "--listen-peer-urls https://127.0.0.1:1",
            "cannot listen on TLS for 127.0.0.1:1: KeyFile and CertFile are not presented",
        ),
        (
            "--peer-cert-allowed-cn a --peer-cert-allowed-hostname b",
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns=[\"a\"], hostnames=[\"b\"])",
        ),
        (
            "--auto-tls --self-signed-cert-validity 0",
            "selfSignedCertValidity is invalid,it should be greater than 0",
        ),
        (
            "--peer-auto-tls --peer-client-cert-auth",
            "--peer-auto-tls generates a self-signed certificate",
        ),
    ] {
        let why = config(line).unwrap_err();
        assert!(why.starts_with(expected), "{line}: {why}");
    }
    let line = "--auto-tls --cert-file /c --key-file /k --client-cert-auth --trusted-ca-file /a \
                --listen-client-http-urls https://127.0.0.1:1";
    let config = config(line).unwrap();
    for expected in [
        "ignoring client auto TLS since certs given",
        "scheme is http or unix while key and cert files are present; ignoring key and cert files",
        "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth",
    ] {
        assert!(
            config
                .warnings
                .iter()
                .any(|warning| warning.contains(expected)),
            "{:?}",
            config.warnings
        );
    }
    assert_eq!(
        config.client_tls.cert_file.as_deref(),
        Some(Path::new("/c"))
    );
}

#[test]
fn a_reachable_peer_port_without_certificates_is_warned_of_if_clients_need_one() {
    let warns = |line: &str| {
        let warnings = config(line).unwrap().warnings;
        warnings.concat().contains("but peers do not")
    };
    let (clients, open) = (
        "--trusted-ca-file=ca",
        "--listen-peer-urls=http://0.0.0.0:1",
    );
    assert!(warns(&format!("{clients} {open}")));
    assert!(!warns(clients) && !warns(open));
    assert!(!warns(&format!(
        "{clients} {open} --peer-trusted-ca-file=ca"
    )));
}
