//! Runs the members of one store under mutual TLS, connects to them, and restarts them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use ballast_testkit::process::listen_flags;
use futures::future::try_join_all;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use tempfile::TempDir;
use tokio::sync::Mutex;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::common_flags::{self, CommonNames};
use super::{Endpoints, borrowed, has_flag};

const COMMON_NAMES: CommonNames = CommonNames {
    member: "member",
    operator: "operator",
    backup: "backup",
};
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// A page of a list arrives as one message.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Running members. Dropping the value ends them and removes their data.
pub(crate) struct Store {
    members: Members,
    endpoints: Vec<Endpoint>,
    /// By member: whether clients send it calls.
    serving: Arc<[AtomicBool]>,
    /// For each client of all endpoints, its connection to each member.
    connections: Mutex<Vec<Vec<Client>>>,
    _certificates: TempDir,
}

impl Store {
    /// Starts `count` members, and waits until all of them serve.
    pub(crate) async fn start(
        program: &Program,
        extra_flags: &[&str],
        count: usize,
    ) -> Result<Self> {
        Self::start_on(program, extra_flags, count, &sched_getaffinity(None)?).await
    }

    /// The same, with members that may run only on these cores.
    pub(crate) async fn start_on(
        program: &Program,
        extra_flags: &[&str],
        count: usize,
        cores: &CpuSet,
    ) -> Result<Self> {
        let certificates = tempfile::tempdir()?;
        let pki = Pki::create(certificates.path())?;
        pki.server(COMMON_NAMES.member, &["127.0.0.1"])?;
        for ending in ["crt", "key"] {
            let file = |name| pki.file(&format!("{name}.{ending}"));
            std::fs::rename(file(COMMON_NAMES.member), file("tls"))?;
        }
        pki.client("client", "kube-apiserver-etcd-client", &[])?;
        let read = |name| std::fs::read(pki.file(name));
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(read("ca.crt")?))
            .identity(Identity::from_pem(read("client.crt")?, read("client.key")?));

        let mut members = Members::prepare(Setup::new(program.clone(), &[]), count)?;
        let mut endpoints = Vec::new();
        for member in &mut members.all {
            let mut flags = tls_flags(&member.server, &certificates.path().to_string_lossy());
            flags.extend(super::flags(program, extra_flags));
            member.server.set_flags(&borrowed(&flags));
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
            serving: (0..count).map(|_| AtomicBool::new(false)).collect(),
            connections: Mutex::default(),
            _certificates: certificates,
        };
        for member in 0..count {
            store.wait_serving(member).await?;
        }
        Ok(store)
    }

    async fn wait_serving(&self, member: usize) -> Result<()> {
        let serves = || async { Ok(Some(self.connect(member).await?.check_health().await?)) };
        let served = wait::wait_for("a linearizable read", START_TIMEOUT, serves).await;
        served.with_context(|| self.members[member].log_tail())?;

        // The Go client reconnects in the background, so no call of its own waits for a handshake.
        for connections in &*self.connections.lock().await {
            let connects = || async { Ok(Some(connections[member].status().await?)) };
            wait::wait_for("a client reconnects", START_TIMEOUT, connects).await?;
        }
        self.serving[member].store(true, Relaxed);
        Ok(())
    }

    pub(crate) fn servers(&self) -> impl Iterator<Item = &StoreServer> {
        self.members.all.iter().map(|member| &member.server)
    }

    pub(crate) fn pids(&self) -> Result<Vec<u32>> {
        self.servers().map(StoreServer::pid).collect()
    }

    pub(crate) async fn leader(&self) -> Result<usize> {
        wait::wait_for("a leader", START_TIMEOUT, || async {
            for member in 0..self.endpoints.len() {
                let status = self.connect(member).await?.status().await?;
                if status
                    .header
                    .is_some_and(|header| header.member_id == status.leader)
                {
                    return Ok(Some(member));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Restarts the members as the operator does: each after all have served for `soak`, and the
    /// leader last, once it has handed over.
    pub(crate) async fn roll(&mut self, soak: Duration) -> Result<()> {
        let (leader, count) = (self.leader().await?, self.endpoints.len());
        for member in (1..=count).map(|step| (leader + step) % count) {
            tokio::time::sleep(soak).await;
            if self.leader().await? == member {
                self.hand_over(member, (member + 1) % count).await?;
            }

            self.serving[member].store(false, Relaxed);
            self.members[member].stop().await?;
            self.members[member].spawn()?;
            self.wait_serving(member).await?;
        }
        Ok(())
    }

    async fn hand_over(&self, leader: usize, successor: usize) -> Result<()> {
        let status = self.connect(successor).await?.status().await?;
        let request = pb::MoveLeaderRequest {
            target_id: status.header.context("no response header")?.member_id,
        };
        let mut maintenance = self.connect(leader).await?.maintenance;
        tokio::time::timeout(START_TIMEOUT, maintenance.move_leader(request)).await??;
        Ok(())
    }

    /// Opens a connection to each member. `first_turn` decides which of them gets the first call.
    pub(crate) async fn connect_all(&self, first_turn: usize) -> Result<Endpoints> {
        let connections = (0..self.endpoints.len()).map(|member| self.connect(member));
        let clients = try_join_all(connections).await?;
        self.connections.lock().await.push(clients.clone());
        Ok(Endpoints {
            clients,
            serving: Arc::clone(&self.serving),
            turn: first_turn.into(),
        })
    }

    pub(crate) async fn connect(&self, member: usize) -> Result<Client> {
        let channel = self.endpoints[member].connect().await?;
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
fn tls_flags(server: &StoreServer, folder: &str) -> Vec<String> {
    let config = server.config();
    let peer = format!("https://{}", config.peer);
    let mut flags = listen_flags(&format!("https://{}", config.client), &peer).to_vec();
    flags.push(format!("--initial-advertise-peer-urls={peer}"));
    let initial = config.initial_cluster.iter();
    flags
        .extend(initial.map(|all| format!("--initial-cluster={}", all.replace("http:", "https:"))));
    let mutual = common_flags::tls(folder, &COMMON_NAMES);
    flags.extend(mutual.filter(|flag| has_flag(server.program(), flag)));
    flags
}
