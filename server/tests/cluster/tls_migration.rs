//! Moves three members from plaintext to mutual TLS and back on the same ports, under load.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use pb::kv_client::KvClient;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::authority::Authority;
use crate::harness::Cluster;

const BOTH: [&str; 2] = ["http", "https"];
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

/// A writer that uses whichever member and scheme answers.
struct Load {
    clients: Vec<KvClient<Channel>>,
    acknowledged: RefCell<Vec<String>>,
    stopped: Cell<bool>,
}

impl Load {
    fn new(cluster: &Cluster, authority: &Authority) -> Self {
        let read = |name| std::fs::read(authority.file(name)).unwrap();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt")))
            .identity(Identity::from_pem(read("tls.crt"), read("tls.key")));
        let clients = cluster.members.iter().flat_map(|member| {
            let secure = Endpoint::from_shared(urls(&member.client_url(), &["https"])).unwrap();
            let secure = secure.tls_config(tls.clone()).unwrap().connect_lazy();
            [member.kv(), KvClient::new(secure)]
        });
        Self {
            clients: clients.collect(),
            acknowledged: RefCell::default(),
            stopped: Cell::new(false),
        }
    }

    async fn run(&self) {
        let attempts = self.clients.iter().cycle().enumerate();
        for (number, client) in attempts.take_while(|_| !self.stopped.get()) {
            let key = format!("k{number}");
            let request = pb::PutRequest {
                key: key.clone().into(),
                ..Default::default()
            };
            if client.clone().put(request).await.is_ok() {
                self.acknowledged.borrow_mut().push(key);
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }

    async fn wait_for_progress(&self) {
        let count = || self.acknowledged.borrow().len();
        let target = count() + 3;
        eventually("writes", || async { (count() >= target).then_some(()) }).await;
    }
}

/// The address of an http URL under each of `schemes`.
fn urls(url: &str, schemes: &[&str]) -> String {
    let each = schemes.iter().map(|scheme| url.replacen("http", scheme, 1));
    each.collect::<Vec<_>>().join(",")
}

fn tls_flags(authority: &Authority) -> Vec<String> {
    let mut flags = vec![
        "--peer-cert-allowed-cn=member".to_owned(),
        "--peer-skip-client-san-verification".to_owned(),
    ];
    let file = |name| authority.file(name).display().to_string();
    for side in ["", "peer-"] {
        flags.extend([
            format!("--{side}cert-file={}", file("tls.crt")),
            format!("--{side}key-file={}", file("tls.key")),
            format!("--{side}trusted-ca-file={}", file("ca.crt")),
            format!("--{side}client-cert-auth"),
        ]);
    }
    flags
}

/// Restarts each member in turn to listen with `schemes` and advertise the first of them.
async fn roll(cluster: &mut Cluster, load: &Load, schemes: &[&str], tls: &[String]) {
    for index in 0..cluster.members.len() {
        cluster.stop(index).await;
        load.wait_for_progress().await;
        let member = &cluster.members[index];
        let (client, peer) = (member.client_url(), member.peer_url());
        let probes = local_url(free_port());
        let flags = [
            format!("--listen-client-urls={}", urls(&client, schemes)),
            format!("--listen-peer-urls={}", urls(&peer, schemes)),
            format!("--advertise-client-urls={}", urls(&client, &schemes[..1])),
            format!(
                "--initial-advertise-peer-urls={}",
                urls(&peer, &schemes[..1])
            ),
            format!("--listen-metrics-urls={probes}"),
        ];
        cluster.run_with(index, "existing", &[&flags[..], tls].concat());
        for path in ["livez", "readyz"] {
            let url = format!("{probes}/{path}");
            eventually(path, || async {
                (get(&url).await.ok()?.0 == 200).then_some(())
            })
            .await;
        }
    }
}

async fn update_peer_urls(cluster: &Cluster, load: &Load, scheme: &str) {
    for member in &cluster.members.all {
        let request = pb::MemberUpdateRequest {
            id: member.id().await,
            peer_ur_ls: vec![urls(&member.peer_url(), &[scheme])],
        };
        let update = || async { member.cluster().member_update(request.clone()).await.ok() };
        eventually("a member update", update).await;
        load.wait_for_progress().await;
    }
}

#[tokio::test]
async fn a_cluster_moves_to_tls_and_back_without_losing_a_write() {
    let authority = Authority::new();
    authority.issue("tls", "member", &["127.0.0.1"]);
    let tls = tls_flags(&authority);
    let mut cluster = Cluster::start(3, &[]).await;
    let load = Load::new(&cluster, &authority);
    let migration = async {
        roll(&mut cluster, &load, &BOTH, &tls).await;
        update_peer_urls(&cluster, &load, "https").await;
        roll(&mut cluster, &load, &["https"], &tls).await;
        for member in &cluster.members.all {
            member.status().await.unwrap_err();
            get(&format!("{}/version", member.peer_url()))
                .await
                .unwrap_err();
        }
        roll(&mut cluster, &load, &["https", "http"], &tls).await;
        update_peer_urls(&cluster, &load, "http").await;
        roll(&mut cluster, &load, &["http"], &[]).await;
        load.stopped.set(true);
    };
    tokio::join!(load.run(), migration);

    cluster.wait_for_equal_hashes().await;
    let all = pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let stored = cluster.members[0].kv().range(all).await.unwrap();
    for key in load.acknowledged.take() {
        assert!(
            stored.get_ref().kvs.iter().any(|kv| kv.key == key),
            "{key} is lost"
        );
    }
}
