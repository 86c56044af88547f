//! Certificates on a member that is configured as kubeadm does it.

use std::fs;

use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::version::TLS12;
use tokio::net::TcpStream;

use super::issued;
use crate::authority::Authority;
use crate::harness::Server;

/// The client URL is repeated when the node's address is the loopback address.
const KUBEADM: &str = "
    --advertise-client-urls=https://127.0.0.1:{port} --client-cert-auth=true
    --feature-gates=InitialCorruptCheck=true --initial-cluster=one=https://127.0.0.1:{peer_port}
    --initial-advertise-peer-urls=https://127.0.0.1:{peer_port}
    --listen-client-urls=https://127.0.0.1:{port},https://127.0.0.1:{port}
    --listen-peer-urls=https://127.0.0.1:{peer_port} --peer-client-cert-auth=true
    --peer-cert-file={ca}/server.crt --peer-key-file={ca}/server.key
    --peer-trusted-ca-file={ca}/ca.crt --snapshot-count=10000 --trusted-ca-file={ca}/ca.crt
    --watch-progress-notify-interval=5s";

/// Returns the member and its metrics URL.
fn start(authority: &Authority) -> (Server, String) {
    let metrics = local_url(free_port());
    let flags = format!("{KUBEADM} --listen-metrics-urls={metrics}");
    (
        authority.start(&flags.split_whitespace().collect::<Vec<_>>()),
        metrics,
    )
}

/// Reported in kubernetes/kubeadm#3240.
#[tokio::test]
async fn kubeadms_flags_start_and_restart_a_member() {
    let authority = issued();
    let (mut server, metrics) = start(&authority);
    server.restart();
    for probe in ["readyz", "livez"] {
        assert_eq!(get(&format!("{metrics}/{probe}")).await.unwrap().0, 200);
    }
    authority
        .client(Some("client"))
        .put(server.port)
        .await
        .unwrap();
}

/// Reported in etcd-io/etcd#8268, #10637, #9653.
#[tokio::test]
async fn only_peers_must_match_their_address_and_renewals_and_plain_metrics_work() {
    let authority = issued();
    authority.issue("elsewhere", "elsewhere", &["10.9.9.9"]);
    let (server, metrics) = start(&authority);
    let client = authority.client_with(Some("elsewhere"), &[], &[&TLS12]);
    client.put(server.port).await.unwrap();
    assert_eq!(
        client
            .get(server.peer_port, "/version")
            .await
            .unwrap_or_default(),
        ""
    );
    eventually("both addresses are logged", || async {
        server
            .log()
            .contains("valid for 10.9.9.9, not 127.0.0.1")
            .then_some(())
    })
    .await;

    authority.issue("server", "renewed", &["127.0.0.1"]);
    let socket = TcpStream::connect(("127.0.0.1", server.port))
        .await
        .unwrap();
    let stream = client.over(socket).await.unwrap();
    let renewed = CertificateDer::from_pem_slice(&fs::read(authority.file("server.crt")).unwrap());
    assert_eq!(
        stream.get_ref().1.peer_certificates().unwrap(),
        [renewed.unwrap()]
    );
    for path in ["metrics", "health"] {
        assert_eq!(get(&format!("{metrics}/{path}")).await.unwrap().0, 200);
    }
}
