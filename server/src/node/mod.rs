//! Builds a member from its parts, starts it and stops it.
//!
//! etcd: server/embed/etcd.go, server/etcdserver/{bootstrap,server}.go.

mod host;
mod listeners;
mod open_store;
mod publish;
mod rehearse;
mod resources;
mod run;
mod start_over;
mod start_raft;
mod stop;

use std::sync::Arc;

use ballast_api::API_VERSION;
use ballast_storage::StorageError;

use crate::config::Config;
use crate::config::data_dir::{DataDir, DataDirError};
use crate::config::gates::GATES;
use crate::consensus::bootstrap::forcing::Forcing;
use crate::consensus::bootstrap::{self, BootstrapError};
use crate::consensus::raft::{End, entry};
use crate::consensus::replica::{LoadError, Replica};
use crate::jobs::corruption_check::alarms;
use crate::jobs::corruption_check::mutual::MutualCheck;
use crate::jobs::membership::{follow_members, probe_peers};
use crate::jobs::{self, auto_compaction, cluster_version, lease_expiry};
use crate::request::startup::{Stage, Startup};
use crate::request::{Context, Limits, MemberRules};
use crate::runtime::tasks::{Group, blocking};
use crate::serve::http::Http;
use crate::state::defrag::{self, Cause};
use crate::state::lease::Lessor;
use crate::telemetry::metrics::{self, GateState};
use crate::telemetry::spans::Exporter;
use crate::transport::net::connection_limit::{ConnectionLimit, TooFewFiles};
use crate::transport::net::url::Url;
use crate::transport::tls::TlsError;
use listeners::{Listeners, TlsSides};
use start_raft::start_raft;

pub use host::Host;
pub(crate) use open_store::open_store;
pub(crate) use rehearse::{rehearse_data, rehearse_log};
pub use resources::Resources;
pub use run::Ending;

/// Why a member does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Files(#[from] TooFewFiles),
    #[error("listen on {url}: {source}")]
    Listen { url: Url, source: std::io::Error },
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    Raft(#[from] crate::consensus::raft::StartError),
    #[error("--enable-distributed-tracing: {0}")]
    Tracing(String),
    #[error("{0}")]
    Auth(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Replica(#[from] LoadError),
    /// The cause is only text, so that no fault of etcd's files counts as damage to be discarded.
    #[error("--adopt-etcd-data: {0}")]
    Adoption(String),
    #[error(
        "the database of {bytes} bytes would take no write under a quota of {quota}: raise --quota-backend-bytes"
    )]
    OverQuota { bytes: u64, quota: u64 },
    #[error("checkInitialHashKV failed: {0}")]
    Corrupt(String),
    #[error("stopped while starting: {0}")]
    Stopped(String),
    #[error(transparent)]
    Ended(End),
    /// The member must [start over](Node::start_over), to join a founder that was restored.
    #[error("the member must give up the ID of an empty cluster")]
    StartOver,
}

/// A running member.
#[derive(Debug)]
pub struct Node {
    context: Arc<Context>,
    serving: Group,
    /// Serves peers. It stops after `serving`, because client requests may still depend on peers.
    peering: Group,
    spans: Option<Exporter>,
    /// Holds the lock on the data directory.
    data_dir: DataDir,
}

/// What a member that runs Raft still needs to become ready.
pub struct Unready {
    config: Config,
    startup: Arc<Startup>,
    check: Arc<MutualCheck>,
    clients: Listeners,
    connection_limit: ConnectionLimit,
    security: TlsSides,
    http: Arc<Http>,
}

impl Node {
    /// Opens the data, starts Raft, and serves peers and probes.
    pub async fn start(
        mut config: Config,
        resources: Resources,
    ) -> Result<(Self, Unready), StartError> {
        let Resources {
            host,
            connection_limit,
            listeners,
            spans,
            auth,
            security,
            startup,
            early_answers,
        } = resources;

        startup.enter(Stage::ReadingLog);
        let data_dir = DataDir::open(&config.data_dir, config.wal_dir.as_deref())?;
        let wal = data_dir.wal.clone();
        blocking(move || entry::refuse_newer_log(&wal))
            .await
            .map_err(|error| StartError::Stopped(error.to_string()))??;
        startup.note_forcing(Forcing::decide(&mut config, &data_dir)?);

        startup.enter(Stage::ReadingDatabase);
        let store = open_store(&config, &data_dir.db, host.runner()).await?;
        startup.enter(Stage::FindingCluster);
        let dial = security.dial(&config, &*host);
        let identity = bootstrap::identity(&config, &dial, &store, &data_dir.db).await?;
        startup.enter(Stage::ReadingDatabase);
        if config.snap_db_placeholder {
            data_dir.create_snap_db_placeholder()?;
        }
        let lessor = Lessor::new(config.lease_checkpoint_interval());
        let replica = Replica::load_on(&identity, Arc::clone(&store), lessor, &*host.runner())?;
        metrics::start(
            identity.member_id,
            config.extensive_metrics,
            &gate_states(&config),
        );

        let raft = start_raft(
            &replica, &config, &identity, &*host, dial, &data_dir, &startup,
        );
        let raft = raft.await?;
        let rules = MemberRules {
            strict: config.strict_reconfig_check,
            learners_max: config.learners_max,
        };
        let tls = Arc::clone(&security.client);
        let context = Context::new(replica, raft, limits(&config), rules, &config, tls, auth);
        let node = Self {
            context,
            serving: Group::default(),
            peering: Group::default(),
            spans,
            data_dir,
        };
        let check = node.start_corruption_checks(&config)?;
        node.start_loops(&config);
        startup.enter(Stage::Following(Arc::downgrade(&node.context)));

        // Peers must reach this member before there can be a leader.
        let http = node.serve_peers(&*host, &security, &config, &startup)?;
        // Probes and scrapes must work while there is no leader.
        drop(early_answers);
        let (metrics, clients) = listeners.split();
        node.serve(metrics, &connection_limit, &security, &config, &http);

        let unready = Unready {
            config,
            startup,
            check,
            clients,
            connection_limit,
            security,
            http,
        };
        Ok((node, unready))
    }

    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// Returns once the member serves clients, unless it must stop or restart first.
    async fn become_ready(&self, unready: Unready) -> Result<(), StartError> {
        let Unready {
            config,
            startup,
            check,
            clients,
            connection_limit,
            security,
            http,
        } = unready;
        let mut clients = Some(clients);
        let mut open_to_clients = || {
            if let Some(clients) = clients.take() {
                self.serve(clients, &connection_limit, &security, &config, &http);
            }
        };

        tokio::select! {
            published = self.publish(&config) => published?,
            never = self.open_if_held_up(&mut open_to_clients) => match never {},
            end = self.failed() => return Err(StartError::Ended(end)),
            () = self.find_restored_founder() => return Err(StartError::StartOver),
        }
        // The store may have stopped for lost writes while this member was down.
        tokio::join!(check.compare_at_start(), self.context.ask_for_losses());

        self.load_data_limit();
        startup.enter(Stage::Ready);
        self.context.set_open_early(false);
        open_to_clients();
        tracing::info!(
            etcd_version = API_VERSION,
            ballast_version = env!("CARGO_PKG_VERSION"),
            "ready to serve client requests"
        );
        self.convert();
        Ok(())
    }

    /// A member whose data differs may never become ready, and may hold the only copy of some
    /// writes. It opens its client ports all the same, for Status and for a backup.
    async fn open_if_held_up(&self, open_to_clients: impl FnOnce()) -> ! {
        let mut verdicts = self.context.raft.verdicts().subscribe();
        let held_up = verdicts.wait_for(|verdict| verdict.holding_up_start().is_some());

        if held_up.await.is_ok() {
            self.context.set_open_early(true);
            open_to_clients();
        }
        std::future::pending().await
    }

    /// Resolves when the member cannot go on, and says why.
    async fn failed(&self) -> End {
        self.context.raft.lifetime.failed().await
    }

    fn load_data_limit(&self) {
        let context = &self.context;
        if let Some(quota) = context.limits.quota_bytes {
            let (path, held) = (self.data_dir.quota_baseline(), context.store.data_bytes());
            context.data_limit.load(&path, quota, held);
        }
    }

    fn start_corruption_checks(&self, config: &Config) -> Result<Arc<MutualCheck>, StorageError> {
        let (context, checks) = (|| Arc::clone(&self.context), config.corruption);
        let Group { tasks, stop } = &self.serving;

        let path = self.data_dir.mismatches();
        let mutual = MutualCheck::load(context(), path, checks.stops_on_mismatch)?;
        tasks.spawn(Arc::clone(&mutual).run(stop.clone()));
        tasks.spawn(alarms::run(context(), checks, stop.clone()));
        Ok(mutual)
    }

    fn start_loops(&self, config: &Config) {
        // Before the jobs start, because a loss holds back some of them.
        let context = &self.context;
        let revision = context.store.view().revision();
        context.losses.open(self.data_dir.losses(), revision);

        let (context, serving) = (|| Arc::clone(context), &self.serving);
        serving.run(probe_peers(context()));
        serving
            .tasks
            .spawn(follow_members(context(), serving.stop.clone()));
        serving.run(lease_expiry::follow_leadership(context(), config.election));
        serving.run(lease_expiry::revoke_expired(context()));
        if config.lease_checkpoint_interval().is_some() {
            serving.run(lease_expiry::checkpoint_remaining(context()));
        }

        serving.run(jobs::auth::run(context()));
        serving.run(jobs::reminders::run(context()));
        serving.run(jobs::sampling::run(context()));
        serving.run(jobs::losses::run(context()));
        serving.run(jobs::slowness::run(context()));
        serving.run(cluster_version::run(
            context(),
            config.downgrade_check_interval,
        ));
        serving.run(auto_compaction::run(context(), config.auto_compaction));
        serving.tasks.spawn(defrag::run_automatically(
            Arc::clone(&self.context.defragmenter),
            config.auto_defrag,
            serving.stop.clone(),
        ));
    }

    /// Starts converting the database in the background if it is not in the engine that
    /// `--storage-engine` names. Shutdown abandons the conversion, and the next start repeats it.
    fn convert(&self) {
        let store = Arc::clone(&self.context.store);
        let Some(to) = store.converts_to() else {
            return;
        };
        let from = store.engine();
        tracing::warn!(
            %from, %to,
            "converting the database to the engine of --storage-engine in the background"
        );
        let defragmenter = Arc::clone(&self.context.defragmenter);
        // Shutdown does not wait for this task: closing the store ends it.
        tokio::spawn(async move {
            match defragmenter.run(Cause::Engine).await {
                Ok(report) => tracing::info!(
                    %from, %to,
                    size_before = report.before.allocated,
                    size_after = report.after.allocated,
                    took = ?report.took,
                    "converted the database"
                ),
                Err(error) => tracing::warn!(
                    %from, %to, %error,
                    "failed to convert the database; the next defragmentation or start will retry"
                ),
            }
        });
    }
}

fn limits(config: &Config) -> Limits {
    Limits {
        memory: config.memory,
        receive_timeout: config.client_limits.receive_timeout,
        txn_ops_max: config.txn_ops_max,
        request_bytes_max: config.request_bytes_max,
        quota_bytes: config.quota_bytes,
        quota_reported: config.quota_reported,
        prefix_quotas: config.prefix_quotas.clone(),
        request_timeout: config.request_timeout(),
        lease_ttl_secs_min: config.lease_ttl_secs_min(),
        slow_request: config.warn_request_after,
        slow_apply: config.warn_apply_after,
        client_share: config.client_share,
    }
}

fn gate_states(config: &Config) -> Vec<GateState> {
    GATES
        .iter()
        .map(|gate| GateState {
            name: gate.name,
            stage: gate.stage.label(),
            enabled: config.gate(*gate),
        })
        .collect()
}
