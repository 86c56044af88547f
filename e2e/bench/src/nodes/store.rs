//! Runs the members of one store under mutual TLS, and connects to them.

use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use ballast_testkit::process::listen_flags;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tempfile::TempDir;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// A quota that no run reaches, and kubeadm's interval.
const FLAGS: [&str; 2] = [
    "--quota-backend-bytes=68719476736",
    "--watch-progress-notify-interval=5s",
];
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// A page of a list arrives as one message.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Running members. Dropping the value ends them and removes their data.
pub(super) struct Store {
    members: Members,
    endpoints: Vec<Endpoint>,
    _certificates: TempDir,
}

impl Store {
    /// Starts `count` members that may run on these cores, and waits until all of them serve.
    pub(super) async fn start(
        program: &Program,
        extra_flags: &[String],
        count: usize,
        cores: &CpuSet,
    ) -> Result<Self> {
        let certificates = tempfile::tempdir()?;
        let pki = Pki::create(certificates.path())?;
        pki.server("member", &["127.0.0.1"])?;
        pki.client("client", "kube-apiserver-etcd-client", &[])?;
        let read = |name| std::fs::read(pki.file(name));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt")?))
            .identity(Identity::from_pem(read("client.crt")?, read("client.key")?));
        let mut members = Members::prepare(Setup::new(program.clone(), &[]), count)?;
        let mut endpoints = Vec::new();
        for member in &mut members.all {
            let flags = [tls_flags(&member.server, &pki), extra_flags.to_vec()].concat();
            let flags: Vec<&str> = FLAGS
                .into_iter()
                .chain(flags.iter().map(String::as_str))
                .collect();
            member.server.set_flags(&flags);
            // A process inherits the cores of the thread that starts it.
            let own = sched_getaffinity(None)?;
            sched_setaffinity(None, cores)?;
            member.server.spawn()?;
            sched_setaffinity(None, &own)?;
            let url = format!("https://{}", member.server.endpoint());
            endpoints.push(Endpoint::from_shared(url)?.tls_config(tls.clone())?);
        }
        let store = Self {
            members,
            endpoints,
            _certificates: certificates,
        };
        for (number, server) in (0..).zip(store.servers()) {
            let serves = || async { Ok(Some(store.connect(number).await?.check_health().await?)) };
            let served = wait::wait_for("a linearizable read", START_TIMEOUT, serves).await;
            served.with_context(|| server.log_tail())?;
        }
        Ok(store)
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &StoreServer> {
        self.members.all.iter().map(|member| &member.server)
    }

    /// Opens a connection for this API server. The API servers take the members in turn.
    pub(super) async fn connect(&self, api_server: u64) -> Result<Client> {
        let endpoint = &self.endpoints[api_server as usize % self.endpoints.len()];
        let channel = endpoint.connect().await?;
        Ok(Client {
            kv: pb::kv_client::KvClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
            watch: pb::watch_client::WatchClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
            lease: pb::lease_client::LeaseClient::new(channel.clone()),
            maintenance: pb::maintenance_client::MaintenanceClient::new(channel.clone()),
            cluster: pb::cluster_client::ClusterClient::new(channel.clone()),
            channel,
        })
    }
}

/// The flags for TLS towards clients and peers. Their URLs replace the plain ones that precede them
/// on the member's command line.
fn tls_flags(server: &StoreServer, pki: &Pki) -> Vec<String> {
    let config = server.config();
    let peer = format!("https://{}", config.peer);
    let mut flags = listen_flags(&format!("https://{}", config.client), &peer).to_vec();
    flags.push(format!("--initial-advertise-peer-urls={peer}"));
    let initial = config.initial_cluster.iter();
    flags
        .extend(initial.map(|all| format!("--initial-cluster={}", all.replace("http:", "https:"))));
    for side in ["", "peer-"] {
        flags.push(format!("--{side}client-cert-auth=true"));
        for (flag, file) in [
            ("cert-file", "member.crt"),
            ("key-file", "member.key"),
            ("trusted-ca-file", "ca.crt"),
        ] {
            flags.push(format!("--{side}{flag}={}", pki.file(file).display()));
        }
    }
    flags
}
