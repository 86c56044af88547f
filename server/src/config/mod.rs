//! The server's validated [`Config`]. To add a flag or change a default, see `config/flags.rs`.
//!
//! `config/sources.rs` collects each flag's value from the command line, the environment or a file,
//! and `config/validate.rs` turns those values into a [`Config`].
//!
//! etcd: server/embed/config.go.

mod advertise;
pub mod auth;
pub(crate) mod auto_defrag;
pub(crate) mod client_share;
pub(crate) mod data_dir;
mod default_route;
pub(crate) mod discovery;
pub(crate) mod file;
pub mod flags;
pub(crate) mod gates;
pub mod initial_cluster;
pub(crate) mod memory;
pub mod memory_plan;
pub(crate) mod nesting;
pub mod options;
pub mod prefix_quota;
mod retired;
pub(crate) mod retired_flags;
mod sources;
mod syntax;
pub(crate) mod tls;
pub(crate) mod units;
mod validate;
pub(crate) mod values;
mod yaml;

use std::ffi::OsString;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ballast_storage::backend::EngineKind;
use tracing_subscriber::filter::LevelFilter;

use crate::config::options::{
    ClientLimits, CorruptionChecks, GRPC_OVERHEAD_BYTES, HttpAccess, MemoryLock, WatchConfig,
};
use crate::runtime::logging::{LogFormat, Rotation, Target};
use crate::telemetry::spans::Tracing;
use crate::transport::caller::LimitedNames;
use crate::transport::net::url::Url;
use crate::transport::tls::options::TlsOptions;
pub use auto_defrag::AutoDefrag;
use gates::Gate;
use initial_cluster::InitialCluster;
pub(crate) use validate::{ELECTION_MS_MAX, QUOTA_BYTES_DEFAULT, quota_bytes_of};
pub use values::{Stop, Values};

/// The request timeout is this plus two election timeouts.
const REQUEST_TIMEOUT_BASE: Duration = Duration::from_secs(5);
/// Checks `--client-cert-auth` wherever it is set, and then prints the version.
const VERSION_WITH_CHECK: &str = "--version=check";

/// The policy for automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Off,
    /// Keep the history of this period.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

/// A server's configuration, validated.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag of its own")]
pub struct Config {
    pub name: String,
    pub data_dir: PathBuf,
    /// None keeps the WAL in the data directory.
    pub wal_dir: Option<PathBuf>,
    pub listen_client_urls: Vec<Url>,
    pub listen_client_http_urls: Vec<Url>,
    pub listen_metrics_urls: Vec<Url>,
    pub listen_peer_urls: Vec<Url>,
    pub advertise_client_urls: Vec<Url>,
    /// The source address of connections to peers; None leaves it to the kernel.
    pub peer_local_address: Option<IpAddr>,
    pub initial_cluster: InitialCluster,
    pub initial_cluster_token: String,
    /// If set, `initial_cluster` lists only this member.
    pub discovery: Option<discovery::Discovery>,
    /// Refuse membership changes that would leave the running members without a quorum.
    pub strict_reconfig_check: bool,
    pub learners_max: usize,
    /// Keep the data, but make this member the only one in the cluster.
    pub force_new_cluster: bool,
    pub client_tls: TlsOptions,
    pub peer_tls: TlsOptions,
    pub limited_names: LimitedNames,
    pub auth: auth::AuthOptions,

    pub heartbeat: Duration,
    pub election: Duration,
    /// The leader serves linearizable reads under its lease, without a quorum round trip.
    pub lease_reads: bool,
    pub snapshot_count: u64,
    pub snapshot_catchup_entries: u64,
    /// 0 keeps every segment. None if the flag is not given.
    pub wals_max: Option<u64>,
    pub unsafe_no_fsync: bool,
    pub memory_lock: MemoryLock,
    /// Defragment before serving if that frees at least this much. None disables it.
    pub bootstrap_defrag_bytes: Option<u64>,

    /// None when the quota is switched off.
    pub quota_bytes: Option<u64>,
    /// The quota that Status and the metrics report. Negative when it is switched off.
    pub quota_reported: i64,
    pub prefix_quotas: Vec<prefix_quota::PrefixQuota>,
    /// None disables automatic defragmentation.
    pub auto_defrag: Option<AutoDefrag>,
    pub client_share: Option<client_share::ClientShare>,
    pub batch_interval: Duration,
    pub batch_limit: usize,
    pub compaction_batch_limit: usize,
    pub compaction_sleep: Duration,
    /// The user has not chosen that pause, so a compaction may shorten it.
    pub adapts_compactions: bool,
    pub memory: memory_plan::MemoryPlan,
    pub storage_engine: EngineKind,
    pub auto_compaction: AutoCompaction,

    pub txn_ops_max: usize,
    pub request_bytes_max: usize,
    pub concurrent_streams_max: u32,
    pub client_limits: ClientLimits,
    /// None when pings are switched off.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
    /// The minimum interval between a client's pings.
    pub keepalive_min_time: Duration,
    pub reuse_port: bool,
    pub watch_progress_interval: Duration,
    /// How often the leader records the remaining TTL of long leases.
    pub lease_checkpoint_period: Duration,

    /// How often the leader checks whether a downgrade is complete. 0 disables the check.
    pub downgrade_check_interval: Duration,
    /// How often the leader compares all members' data.
    pub corruption: CorruptionChecks,
    /// A request that takes longer is logged as slow.
    pub warn_request_after: Duration,
    /// An apply that takes longer is logged as slow.
    pub warn_apply_after: Duration,
    /// None disables distributed tracing.
    pub tracing: Option<Tracing>,
    /// `--metrics=extensive`.
    pub extensive_metrics: bool,
    /// The enabled feature gates.
    pub gates: Vec<Gate>,
    pub log_level: LevelFilter,
    /// None leaves the choice to the outputs.
    pub log_format: Option<LogFormat>,
    pub log_outputs: Vec<Target>,
    pub log_rotation: Option<Rotation>,
    pub http_access: HttpAccess,
    /// Serve the API as JSON over HTTP too.
    pub grpc_gateway: bool,
    /// Exit with a status for each class of failure.
    pub detailed_exit_status: bool,
    /// Make `member/snap/db` a file.
    pub snap_db_placeholder: bool,
    /// Import the data directory in place if it is etcd's.
    pub adopt_etcd_data: bool,
    pub pprof: bool,
    /// To be logged once logging works.
    pub warnings: Vec<String>,
}

impl Config {
    /// Reads the command line (without the program's name), the environment and any file they name.
    pub fn load(args: &[String], env: &[(OsString, OsString)]) -> Result<Self, Stop> {
        let values = Values::from_args(args)?;
        if !values.asks_for_version {
            return Self::from_values(&values.complete(env)?).map_err(Stop::BadConfig);
        }

        // The operator tries a member's flags with `--version` before it stops the member. That
        // pod lacks the member's files and memory, so most other checks could fail without cause.
        // A bare `--version` must work in any environment, so variables alone need the long form.
        let is_explicit_check = args.iter().any(|arg| arg == VERSION_WITH_CHECK);
        if is_explicit_check || args.len() > 1 {
            match values.complete(env) {
                Ok(values) => tls::check_client_cert_auth(&values).map_err(Stop::BadConfig)?,
                Err(stop) if is_explicit_check => return Err(stop),
                Err(_) => {}
            }
        }
        Err(Stop::Version)
    }

    /// Reads a member's flags for a tool, which serves no clients. `ETCD_` variables configure
    /// servers only.
    pub(crate) fn load_for_tool(args: &[String]) -> Result<Self, Stop> {
        let values = Values::from_args(args)?;
        if values.asks_for_version {
            return Err(Stop::Version);
        }

        let mut values = values.complete(&[])?;
        values.is_for_tool = true;
        Self::from_values(&values).map_err(Stop::BadConfig)
    }

    /// True when a client URL serves gRPC only to clients with a certificate.
    pub(crate) fn clients_need_certificates(&self) -> bool {
        self.client_tls.requires_certificates()
            && self.listen_client_urls.iter().any(Url::is_secure)
    }

    /// How long a request may wait for its response, by etcd's formula.
    pub fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT_BASE + 2 * self.election
    }

    /// etcd's minimum TTL: 1.5 election timeouts, rounded up to a second.
    pub fn lease_ttl_secs_min(&self) -> i64 {
        let millis = self.election.as_millis() * 3 / 2;
        millis.div_ceil(1000) as i64
    }

    /// None when the gate is off. A restart then resets every lease to its full TTL, which is
    /// etcd's default.
    pub fn lease_checkpoint_interval(&self) -> Option<Duration> {
        self.gate(gates::LEASE_CHECKPOINT)
            .then_some(self.lease_checkpoint_period)
    }

    pub fn watch_config(&self) -> WatchConfig {
        WatchConfig {
            progress_interval: self.watch_progress_interval,
            fragment_bytes: self.request_bytes_max + GRPC_OVERHEAD_BYTES,
            election_timeout: self.election,
        }
    }

    /// True when the gate is on.
    pub fn gate(&self, gate: Gate) -> bool {
        self.gates.contains(&gate)
    }
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
