//! Keeps the keys from leaving through the peer protocol, and records it when they do.

use std::fs;

use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::{ballastpeerpb as peerpb, etcdserverpb as pb};
use ballast_testkit::client::peer_request;
use ballast_testkit::dynamic::Session;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use futures::stream;
use peerpb::change_members_request::Change;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::json;
use tonic::Code;
use tonic::transport::Channel;

use super::Secured;
use crate::auth::{AUDIT, audit_lines};
use crate::authority::Authority;
use crate::harness::Server;

const FAILURES: &str = "etcd_network_peer_sent_failures_total{";
const PEER_TLS: [&str; 4] = [
    "--listen-peer-urls=https://127.0.0.1:{peer_port}",
    "--peer-cert-file={ca}/server.crt",
    "--peer-key-file={ca}/server.key",
    "--peer-trusted-ca-file={ca}/ca.crt",
];

impl Secured {
    async fn with_peer_tls(more: &[&str]) -> Self {
        Self::start(&[&PEER_TLS, more].concat()).await
    }

    fn peer(&self, certificate: &str) -> PeerClient<Channel> {
        let url = format!("https://127.0.0.1:{}", self.server.peer_port);
        let session = Session::with_certificate(&url, &self.authority.file(""), certificate);
        PeerClient::new(session.unwrap().channel)
    }
}

async fn header(server: &Server) -> pb::ResponseHeader {
    let status = server.client().await.status().await;
    status.unwrap().header.unwrap()
}

#[tokio::test]
async fn a_member_that_requires_peer_certificates_refuses_a_plaintext_peer_url() {
    let store = Secured::with_peer_tls(&["--peer-client-cert-auth"]).await;
    let (operator, header) = (
        store.certificate("maintenance"),
        header(&store.server).await,
    );
    let plain = local_url(free_port());
    let secure = plain.replace("http", "https");
    let socket = format!("unix://{}", store.authority.file("socket").display());
    for urls in [json!([plain]), json!([secure, plain]), json!([socket])] {
        let add = json!({"peerURLs": urls, "isLearner": true});
        let update = json!({"peerURLs": urls, "ID": header.member_id});
        for (method, request) in [("Cluster/MemberAdd", add), ("Cluster/MemberUpdate", update)] {
            let refusal = operator.call(method, request).await.unwrap_err();
            assert_eq!(refusal.code(), Code::InvalidArgument, "{refusal}");
            assert!(refusal.message().contains("has no TLS"), "{refusal}");
        }
    }
    let change = Some(Change::Add(pb::MemberAddRequest {
        peer_ur_ls: vec![plain],
        is_learner: true,
    }));
    let forwarded = peer_request(peerpb::ChangeMembersRequest { change }, 0xabc, &header);
    let refusal = store.peer("server").change_members(forwarded).await;
    assert!(refusal.unwrap_err().message().contains("has no TLS"));

    let add = json!({"peerURLs": [secure], "isLearner": true});
    operator.call("Cluster/MemberAdd", add).await.unwrap();
}

#[tokio::test]
async fn a_member_that_requires_peer_certificates_does_not_connect_without_tls() {
    let store = Secured::with_peer_tls(&[]).await;
    let learner = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    learner.set_nonblocking(true).unwrap();
    let url = format!("http://{}", learner.local_addr().unwrap());
    let add = json!({"peerURLs": [url], "isLearner": true});
    store.plain.call("Cluster/MemberAdd", add).await.unwrap();
    let metrics = format!("{}/metrics", store.server.url());
    eventually("a failed attempt to reach the learner", || async {
        let (_, page) = ballast_testkit::http::get(&metrics).await.unwrap();
        let failures = page.lines().find(|line| line.starts_with(FAILURES));
        failures.filter(|line| !line.ends_with(" 0")).map(drop)
    })
    .await;
    learner.accept().unwrap_err();
    let log = store.server.log();
    assert!(log.contains("without a TLS peer URL"), "{log}");
    assert!(log.contains("both the http:// and the https://"), "{log}");
}

#[test]
fn a_peer_port_that_accepts_every_client_certificate_is_warned_of() {
    let (ours, other) = (Authority::new(), Authority::new());
    ours.issue("server", "server", &["127.0.0.1"]);
    let pem = |authority: &Authority| authority.issuer.pem();
    fs::write(ours.file("other.crt"), pem(&other)).unwrap();
    fs::write(ours.file("both.crt"), pem(&other) + &pem(&ours)).unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let intermediate = params.signed_by(
        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        &ours.issuer,
    );
    fs::write(ours.file("below.crt"), intermediate.unwrap().pem()).unwrap();
    for (client_ca, flag, warns) in [
        ("ca", "--peer-client-cert-auth", true),
        ("both", "--peer-client-cert-auth", true),
        ("below", "--peer-client-cert-auth", true),
        ("other", "--peer-client-cert-auth", false),
        ("ca", "--peer-cert-allowed-cn=server", false),
        ("ca", "--peer-cert-allowed-hostname=127.0.0.1", false),
    ] {
        let trusted = format!("--trusted-ca-file={{ca}}/{client_ca}.crt");
        let log = ours
            .start(&[&PEER_TLS[..], &[&trusted, flag]].concat())
            .log();
        let warned = log.contains("set --peer-cert-allowed-cn");
        assert_eq!(warned, warns, "{client_ca} {flag}: {log}");
    }
}

#[tokio::test]
async fn a_download_through_the_peer_port_is_audited() {
    let store = Secured::with_peer_tls(&[AUDIT]).await;
    let (header, before) = (header(&store.server).await, audit_lines(&store).len());
    let request = peerpb::FetchSnapshotRequest { format: 3 };
    let mut peer = store.peer("user");
    peer.fetch_snapshot(request).await.unwrap_err();
    let parts = peer.fetch_snapshot(peer_request(request, 0xabc, &header));
    let mut parts = parts.await.unwrap().into_inner();
    while parts.message().await.unwrap().is_some() {}

    let lines = audit_lines(&store).split_off(before);
    let fields = ["event", "method", "common_name", "request", "code"];
    let summaries = lines.iter().map(|line| {
        assert!(line["remote"].as_str().unwrap().starts_with("127.0.0.1:"));
        fields.map(|name| line[name].as_str().unwrap()).join("|")
    });
    assert_eq!(
        summaries.collect::<Vec<_>>(),
        [
            "denied|FetchSnapshot|user||Unauthenticated",
            "action|FetchSnapshot|user|member:abc|Ok"
        ]
    );
}

/// Whether the member sends its store to this caller, who may have a token too.
async fn gives_copy(store: &Secured, mut peer: PeerClient<Channel>, token: Option<&str>) -> bool {
    let listed = peer.members(peerpb::MembersRequest {}).await.unwrap();
    let receiver = pb::ResponseHeader {
        cluster_id: listed.get_ref().cluster_id,
        member_id: listed.get_ref().member_id,
        ..Default::default()
    };
    let mut request = peer_request(peerpb::FetchSnapshotRequest { format: 3 }, 0xabc, &receiver);
    if let Some(token) = token {
        let token = token.parse().unwrap();
        request.metadata_mut().insert("token", token);
    }

    match peer.fetch_snapshot(request).await {
        Ok(mut parts) => parts.get_mut().message().await.unwrap().is_some(),
        Err(refusal) => {
            let log = store.server.log();
            assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}\n{log}");
            false
        }
    }
}

#[tokio::test]
async fn a_plain_peer_port_gives_no_copy_while_clients_need_a_certificate() {
    let store = Secured::start(&[]).await;
    let url = local_url(store.server.peer_port);
    let peer = PeerClient::new(Session::at(&url).unwrap().channel);
    assert!(!gives_copy(&store, peer.clone(), None).await);

    store.set_auth(true).await;
    let root = store.plain.login("root").await.unwrap();
    assert!(!gives_copy(&store, peer, root.token.as_deref()).await);
}

#[tokio::test]
async fn with_one_ca_a_member_gives_a_copy_for_its_own_certificate_but_not_for_a_users() {
    let store = Secured::with_peer_tls(&[]).await;
    store.set_auth(true).await;
    assert!(gives_copy(&store, store.peer("server"), None).await);
    assert!(!gives_copy(&store, store.peer("user"), None).await);

    // Replication needs no such copy, so a cluster can refuse it too.
    let url = format!("https://127.0.0.1:{}", free_port());
    let add = json!({"peerURLs": [url], "isLearner": true});
    let root = store.certificate("root");
    root.call("Cluster/MemberAdd", add).await.unwrap();
    assert!(gives_copy(&store, store.peer("server"), None).await);
    assert!(!gives_copy(&store, store.peer("user"), None).await);
}

#[tokio::test]
async fn a_peer_certificate_with_an_allowed_name_gets_a_copy_without_a_user() {
    let store = Secured::with_peer_tls(&["--peer-cert-allowed-cn=server,second"]).await;
    store.set_auth(true).await;
    store.authority.issue("second", "second", &[]);
    assert!(gives_copy(&store, store.peer("second"), None).await);
}

#[tokio::test]
async fn a_peer_message_may_exceed_the_request_limit_but_not_without_bound() {
    let server = Server::start();
    let header = header(&server).await;
    let mut peer = PeerClient::new(Session::at(&local_url(server.peer_port)).unwrap().channel);
    for (bytes, is_read) in [(8 << 20, true), (66 << 20, false)] {
        let proposals = vec![peerpb::Proposal {
            number: 1,
            request: vec![0; bytes].into(),
        }];
        let batches = stream::iter([peerpb::Proposals { proposals }]);
        let refusals = peer.propose(peer_request(batches, 0xabc, &header)).await;
        // A proposal that was read is refused, because it is no command.
        let refusal = refusals.unwrap().into_inner().message().await;
        assert_eq!(matches!(refusal, Ok(Some(_))), is_read, "{refusal:?}");
    }
    assert!(server.log().contains("peer message that is too large"));
}
