//! The server's validated [`Config`]. To add a flag or change a default, see `config/flags.rs`.
//!
//! `config/sources.rs` collects each flag's value from the command line, the environment or a file,
//! and `config/validate.rs` turns those values into a [`Config`].
//!
//! etcd: server/embed/config.go.

mod advertise;
pub mod auto_defrag;
mod default_route;
mod file;
pub mod flags;
pub mod gates;
pub mod initial_cluster;
pub mod memory;
pub mod options;
pub mod tls;
pub mod values;
mod yaml;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ballast_storage::backend::Kind;
use tracing_subscriber::filter::LevelFilter;

use crate::config::options::{CorruptionChecks, GRPC_OVERHEAD_BYTES, HttpAccess, WatchConfig};
use crate::logging::{self, LogFormat, Rotation, Target};
use crate::net::url::Url;
use crate::spans::{SAMPLING_RATE_MAX, Tracing};
use crate::tls::options::TlsOptions;
pub use auto_defrag::AutoDefrag;
use initial_cluster::InitialCluster;
pub use values::{Asked, Stop, Values};

/// etcd's default quota.
const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;
/// etcd warns about a larger quota.
const QUOTA_BYTES_ADVISED_MAX: u64 = 8 * 1024 * 1024 * 1024;
const ELECTION_MS_MAX: u64 = 50_000;
/// etcd warns about a larger request limit.
const REQUEST_BYTES_ADVISED_MAX: u64 = 10 * 1024 * 1024;
/// What gRPC takes when `--grpc-keepalive-min-time` is 0.
const KEEPALIVE_MIN_TIME_DEFAULT: Duration = Duration::from_mins(5);
/// The request timeout is this plus two election timeouts.
const REQUEST_TIMEOUT_BASE: Duration = Duration::from_secs(5);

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
    /// Refuse membership changes that would leave the running members without a quorum.
    pub strict_reconfig_check: bool,
    pub learners_max: usize,
    /// Keep the data, but make this member the only one in the cluster.
    pub force_new_cluster: bool,
    pub client_tls: TlsOptions,
    pub peer_tls: TlsOptions,

    pub heartbeat: Duration,
    pub election: Duration,
    /// The leader serves linearizable reads under its lease, without a quorum round trip.
    pub lease_reads: bool,
    pub snapshot_count: u64,
    pub snapshot_catchup_entries: u64,
    /// 0 keeps every segment.
    pub wals_max: u64,
    pub unsafe_no_fsync: bool,
    /// Serve data that has authentication enabled, to every client.
    pub unsafe_ignore_auth: bool,
    /// Lock the process's memory against swapping.
    pub memory_mlock: bool,
    /// Defragment before serving if that frees at least this much. None disables it.
    pub bootstrap_defrag_bytes: Option<u64>,

    /// None when the quota is switched off.
    pub quota_bytes: Option<u64>,
    /// The quota that Status and the metrics report. Negative when it is switched off.
    pub quota_reported: i64,
    /// None disables automatic defragmentation.
    pub auto_defrag: Option<AutoDefrag>,
    pub batch_interval: Duration,
    pub batch_limit: usize,
    pub compaction_batch_limit: usize,
    pub compaction_sleep: Duration,
    pub value_cache_bytes: u64,
    pub storage_engine: Kind,
    pub response_memory_bytes: u64,
    pub auto_compaction: AutoCompaction,

    pub txn_ops_max: usize,
    pub request_bytes_max: usize,
    pub concurrent_streams_max: u32,
    /// None when pings are switched off.
    pub keepalive_interval: Option<Duration>,
    pub keepalive_timeout: Duration,
    /// The minimum interval between a client's pings.
    pub keepalive_min_time: Duration,
    pub reuse_port: bool,
    pub reuse_address: bool,
    pub watch_progress_interval: Duration,
    /// How often the leader records the remaining TTL of long leases.
    pub lease_checkpoint_every: Duration,

    /// How often the leader checks whether a downgrade is complete. 0 disables the check.
    pub downgrade_check_every: Duration,
    /// How often the leader compares all members' data.
    pub corruption: CorruptionChecks,
    /// A request that takes longer is logged as slow.
    pub warn_request_after: Duration,
    pub warn_apply_after: Duration,
    /// None disables distributed tracing.
    pub tracing: Option<Tracing>,
    /// `--metrics=extensive`.
    pub extensive_metrics: bool,
    pub gates: Vec<&'static str>,
    pub log_level: LevelFilter,
    pub log_format: LogFormat,
    pub log_outputs: Vec<Target>,
    pub log_rotation: Option<Rotation>,
    pub http_access: HttpAccess,
    /// Serve the API as JSON over HTTP too.
    pub grpc_gateway: bool,
    /// To be logged once logging works.
    pub warnings: Vec<String>,
}

impl Config {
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
        self.gate("LeaseCheckpoint")
            .then_some(self.lease_checkpoint_every)
    }

    pub fn watch_config(&self) -> WatchConfig {
        WatchConfig {
            progress_interval: self.watch_progress_interval,
            fragment_bytes: self.request_bytes_max + GRPC_OVERHEAD_BYTES,
            election_timeout: self.election,
        }
    }

    /// True when the gate is on.
    pub fn gate(&self, name: &str) -> bool {
        self.gates.contains(&name)
    }

    /// Checks what was given and fills in the rest.
    pub fn from_values(values: &Values) -> Result<Self, String> {
        let name = values.text("name").to_owned();
        let mut warnings = first_warnings(values);
        let data_dir = match values.text("data-dir") {
            "" => {
                warnings.push(format!("'data-dir' was empty; using default {name}.etcd"));
                PathBuf::from(format!("{name}.etcd"))
            }
            dir => PathBuf::from(dir),
        };
        let bind = |flag| bind_urls(values, flag);
        let listen_client_urls = bind("listen-client-urls")?;
        let listen_client_http_urls = bind("listen-client-http-urls")?;
        if let Some(url) = listen_client_http_urls
            .iter()
            .find(|url| listen_client_urls.contains(url))
        {
            return Err(format!(
                "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
            ));
        }
        let advertise_client_urls =
            advertise::to_clients(values, &listen_client_urls, &mut warnings)?;
        let listen_peer_urls = bind("listen-peer-urls")?;
        let initial_cluster = advertise::to_peers(values, &listen_peer_urls, &mut warnings)?;
        let gates = gates(values)?;
        let peer_local_address = if gates.contains(&"SetMemberLocalAddr") {
            advertise::local_address(&initial_cluster.advertised, &mut warnings)
        } else {
            None
        };
        let (heartbeat, election) = timing(values)?;
        let quota_bytes = quota(values, &mut warnings);
        let request_bytes_max = values.u64("max-request-bytes");
        if request_bytes_max > REQUEST_BYTES_ADVISED_MAX {
            warnings.push(format!(
                "exceeded recommended request limit: {request_bytes_max} > {REQUEST_BYTES_ADVISED_MAX}"
            ));
        }
        let (log_outputs, log_rotation) = log_outputs(values)?;
        let (client_tls, peer_tls) = tls::from_values(values, &mut warnings)?;
        let mut config = Self {
            initial_cluster,
            initial_cluster_token: values.text("initial-cluster-token").to_owned(),
            strict_reconfig_check: values.bool("strict-reconfig-check"),
            learners_max: usize::try_from(values.i64("max-learners")).unwrap_or_default(),
            force_new_cluster: values.bool("force-new-cluster"),
            client_tls,
            peer_tls,
            name,
            data_dir,
            wal_dir: Some(values.text("wal-dir"))
                .filter(|dir| !dir.is_empty())
                .map(PathBuf::from),
            listen_client_urls,
            listen_client_http_urls,
            listen_metrics_urls: bind("listen-metrics-urls")?,
            listen_peer_urls,
            advertise_client_urls,
            peer_local_address,
            heartbeat,
            election,
            lease_reads: values.bool("leader-lease-reads"),
            // 0 is the default, as in etcd.
            snapshot_count: some_or(values.u64("snapshot-count"), 10_000),
            snapshot_catchup_entries: some_or(values.u64("snapshot-catchup-entries"), 5_000),
            wals_max: values.u64("max-wals"),
            unsafe_no_fsync: values.bool("unsafe-no-fsync"),
            unsafe_ignore_auth: values.bool("unsafe-ignore-auth"),
            memory_mlock: values.bool("memory-mlock"),
            bootstrap_defrag_bytes: match values.u64("bootstrap-defrag-threshold-megabytes") {
                0 => None,
                megabytes => Some(megabytes.saturating_mul(1024 * 1024)),
            },
            quota_bytes,
            quota_reported: match values.i64("quota-backend-bytes") {
                0 => QUOTA_BYTES_DEFAULT as i64,
                bytes => bytes,
            },
            auto_defrag: auto_defrag::parse(values.text("auto-defrag"))?,
            batch_interval: or_default(
                values.duration("backend-batch-interval"),
                Duration::from_millis(100),
            ),
            batch_limit: positive_or(values.i64("backend-batch-limit"), 10_000),
            compaction_batch_limit: positive_or(values.i64("compaction-batch-limit"), 1000),
            compaction_sleep: or_default(
                values.duration("compaction-sleep-interval"),
                Duration::from_millis(10),
            ),
            storage_engine: engine(values.text("storage-engine"))?,
            value_cache_bytes: values
                .bytes("value-cache-bytes")
                .unwrap_or_else(|| memory::value_cache_default(memory::limit())),
            response_memory_bytes: values
                .bytes("response-memory-bytes")
                .unwrap_or_else(|| memory::response_budget_default(memory::limit())),
            auto_compaction: auto_compaction(
                values.text("auto-compaction-mode"),
                values.text("auto-compaction-retention"),
                &mut warnings,
            )?,
            txn_ops_max: values.u64("max-txn-ops") as usize,
            request_bytes_max: request_bytes_max as usize,
            concurrent_streams_max: some_or(values.u64("max-concurrent-streams"), u32::MAX.into())
                as u32,
            // Either at 0 switches the pings off.
            keepalive_interval: Some(values.duration("grpc-keepalive-interval")).filter(|time| {
                !time.is_zero() && !values.duration("grpc-keepalive-timeout").is_zero()
            }),
            keepalive_timeout: values.duration("grpc-keepalive-timeout"),
            keepalive_min_time: or_default(
                values.duration("grpc-keepalive-min-time"),
                KEEPALIVE_MIN_TIME_DEFAULT,
            ),
            reuse_port: values.bool("socket-reuse-port"),
            reuse_address: values.bool("socket-reuse-address"),
            watch_progress_interval: or_default(
                values.duration("watch-progress-notify-interval"),
                Duration::from_mins(10),
            ),
            lease_checkpoint_every: or_default(
                values.duration("lease-checkpoint-interval"),
                Duration::from_mins(5),
            ),
            downgrade_check_every: values.duration("downgrade-check-time"),
            corruption: corruption(values, election)?,
            warn_request_after: or_default(
                values.duration("warning-unary-request-duration"),
                Duration::from_millis(300),
            ),
            warn_apply_after: values.duration("warning-apply-duration"),
            tracing: tracing(values)?,
            extensive_metrics: values.text("metrics") == "extensive",
            gates,
            log_level: logging::level_of(values.text("log-level")).unwrap_or(LevelFilter::ERROR),
            log_format: match values.text("log-format") {
                "console" => LogFormat::Console,
                _ => LogFormat::Json,
            },
            log_outputs,
            log_rotation,
            http_access: HttpAccess::new(values.text("cors"), values.text("host-whitelist")),
            grpc_gateway: values.bool("enable-grpc-gateway"),
            warnings: Vec::new(),
        };
        tls::check_urls(&config, &mut warnings)?;
        config.warnings = warnings;
        Ok(config)
    }
}

fn first_warnings(values: &Values) -> Vec<String> {
    let mut warnings = values.warnings.clone();
    if let Some(path) = &values.from_file {
        warnings.push(format!(
            "loaded server configuration from {path}, other configuration command line flags and environment variables will be ignored if provided"
        ));
    }
    if values.text("name") == "default" {
        warnings.push(
            "it isn't recommended to use default name, please set a value for --name".to_owned(),
        );
    }
    if values.bool("enable-pprof") {
        warnings.push("--enable-pprof has no effect: there is no Go runtime; use perf".to_owned());
    }
    warnings
}

fn bind_urls(values: &Values, flag: &str) -> Result<Vec<Url>, String> {
    let urls = Url::parse_list(values.text(flag))?;
    for url in &urls {
        url.endpoint()?;
    }
    Ok(urls)
}

fn timing(values: &Values) -> Result<(Duration, Duration), String> {
    let heartbeat = values.u64("heartbeat-interval");
    let election = values.u64("election-timeout");
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".to_owned());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".to_owned());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_MS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {ELECTION_MS_MAX}ms"
        ));
    }
    Ok((
        Duration::from_millis(heartbeat),
        Duration::from_millis(election),
    ))
}

fn quota(values: &Values, warnings: &mut Vec<String>) -> Option<u64> {
    let quota = match values.i64("quota-backend-bytes") {
        0 => QUOTA_BYTES_DEFAULT,
        bytes => u64::try_from(bytes).ok()?,
    };
    if quota > QUOTA_BYTES_ADVISED_MAX {
        warnings.push(format!(
            "quota exceeds the maximum value: {quota} > {QUOTA_BYTES_ADVISED_MAX}"
        ));
    }
    Some(quota)
}

/// A retention without a unit is in hours or revisions, depending on the mode.
fn auto_compaction(
    mode: &str,
    retention: &str,
    warnings: &mut Vec<String>,
) -> Result<AutoCompaction, String> {
    let number = match retention {
        "" => Some(0),
        _ => retention.parse::<i64>().ok().filter(|number| *number >= 0),
    };
    let duration = |text: &str| {
        values::parse_duration(text)
            .ok_or_else(|| format!("error parsing --auto-compaction-retention \"{retention}\""))
    };
    let chosen = match (mode, number) {
        ("periodic", Some(hours)) => AutoCompaction::Periodic(duration(&format!("{hours}h"))?),
        ("periodic", None) => AutoCompaction::Periodic(duration(retention)?),
        ("revision", Some(revisions)) => AutoCompaction::Revision(revisions),
        ("revision", None) => {
            let revisions = duration(retention)?.as_nanos() as i64;
            warnings.push(format!(
                "--auto-compaction-retention={retention} keeps {revisions} revisions, one for each nanosecond, as in etcd; a duration needs --auto-compaction-mode=periodic"
            ));
            AutoCompaction::Revision(revisions)
        }
        ("", _) => return Err("undefined auto-compaction-mode".to_owned()),
        _ => return Err(format!("unknown auto-compaction-mode \"{mode}\"")),
    };
    Ok(match chosen {
        AutoCompaction::Periodic(Duration::ZERO) | AutoCompaction::Revision(0) => {
            AutoCompaction::Off
        }
        chosen => chosen,
    })
}

fn gates(values: &Values) -> Result<Vec<&'static str>, String> {
    let gates = gates::parse(values.text("feature-gates"))?;
    if gates.contains(&"LeaseCheckpointPersist") && !gates.contains(&"LeaseCheckpoint") {
        return Err("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".to_owned());
    }
    Ok(gates)
}

/// The log targets, and the rotation settings if rotation is enabled.
fn log_outputs(values: &Values) -> Result<(Vec<Target>, Option<Rotation>), String> {
    let mut texts: Vec<&str> = values.text("log-outputs").split(',').collect();
    texts.sort_unstable();
    texts.dedup();
    if texts.len() > 1 && texts.contains(&"default") {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned());
    }
    let mut targets = Vec::new();
    for text in texts {
        targets.push(match text {
            "default" | "stderr" | "" => Target::Stderr,
            "stdout" => Target::Stdout,
            "systemd/journal" => Target::Journal,
            path => Target::File(path.strip_prefix("file://").unwrap_or(path).into()),
        });
    }
    if !values.bool("enable-log-rotation") {
        return Ok((targets, None));
    }
    let files = targets
        .iter()
        .filter(|target| matches!(target, Target::File(_)))
        .count();
    if files != 1 {
        return Err(
            "--log-outputs requires a single file path when --log-rotate-config-json is defined"
                .to_owned(),
        );
    }
    let rotation = Rotation::parse(values.text("log-rotation-config-json"))?;
    Ok((targets, Some(rotation)))
}

fn corruption(values: &Values, election: Duration) -> Result<CorruptionChecks, String> {
    let compactions = values.duration("compact-hash-check-time");
    if compactions.is_zero() {
        return Err("--compact-hash-check-time must be >0 (set to 0s)".to_owned());
    }
    let gates = gates::parse(values.text("feature-gates"))?;
    Ok(CorruptionChecks {
        every: Some(values.duration("corrupt-check-time")).filter(|time| !time.is_zero()),
        compactions_every: gates.contains(&"CompactHashCheck").then_some(compactions),
        patience: REQUEST_TIMEOUT_BASE + 2 * election,
    })
}

fn some_or(given: u64, default: u64) -> u64 {
    if given == 0 { default } else { given }
}

fn tracing(values: &Values) -> Result<Option<Tracing>, String> {
    if !values.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    let sampling_rate = values.i64("distributed-tracing-sampling-rate");
    if sampling_rate < 0 {
        return Err("tracing sampling rate must be positive".to_owned());
    }
    if sampling_rate > SAMPLING_RATE_MAX {
        return Err(format!(
            "tracing sampling rate must be less than {SAMPLING_RATE_MAX}"
        ));
    }
    Ok(Some(Tracing {
        address: values.text("distributed-tracing-address").to_owned(),
        service_name: values.text("distributed-tracing-service-name").to_owned(),
        instance_id: values.text("distributed-tracing-instance-id").to_owned(),
        sampling_rate,
    }))
}

fn or_default(given: Duration, default: Duration) -> Duration {
    if given.is_zero() { default } else { given }
}

fn positive_or(given: i64, default: usize) -> usize {
    usize::try_from(given)
        .ok()
        .filter(|given| *given > 0)
        .unwrap_or(default)
}

fn engine(name: &str) -> Result<Kind, String> {
    Kind::named(name).ok_or_else(|| format!("unknown storage engine {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(line: &str) -> Result<Config, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        match Values::from_args(&args) {
            Ok(Asked::Run(values)) => Config::from_values(&values),
            other => Err(format!("{other:?}")),
        }
    }

    #[test]
    fn defaults_are_etcds() {
        let config = config("").unwrap();
        assert_eq!(config.quota_bytes, Some(QUOTA_BYTES_DEFAULT));
        assert_eq!(config.request_timeout(), Duration::from_secs(7));
        assert_eq!(config.lease_ttl_secs_min(), 2);
        assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(config.auto_compaction, AutoCompaction::Off);
        assert!(
            config
                .initial_cluster
                .members()
                .unwrap()
                .contains_key("default")
        );
    }

    #[test]
    fn contradictions_are_refused_in_etcds_words() {
        for (line, expected) in [
            (
                "--listen-client-urls http://127.0.0.1:1",
                "--advertise-client-urls is required",
            ),
            (
                "--heartbeat-interval 300",
                "--election-timeout[1000ms] should be at least as 5 times",
            ),
            ("--election-timeout 60000", "is too long"),
            (
                "--listen-client-urls http://example.com:1 --advertise-client-urls http://example.com:1",
                "expected IP in URL for binding",
            ),
            (
                "--auto-compaction-mode hourly",
                "unknown auto-compaction-mode",
            ),
            (
                "--enable-distributed-tracing --distributed-tracing-sampling-rate 1000001",
                "tracing sampling rate must be less than 1000000",
            ),
            (
                "--compact-hash-check-time 0s",
                "--compact-hash-check-time must be >0 (set to 0s)",
            ),
            (
                "--feature-gates LeaseCheckpoint=false,LeaseCheckpointPersist=true",
                "requires enabling feature gate LeaseCheckpoint",
            ),
            (
                "--listen-metrics-urls https://127.0.0.1:1",
                "must be provided for metrics secure url",
            ),
            (
                "--listen-client-urls http://127.0.0.1:1 --advertise-client-urls http://127.0.0.1:1 --listen-client-http-urls http://127.0.0.1:1",
                "cannot bind both --listen-client-urls and --listen-client-http-urls",
            ),
            (
                "--log-outputs default,/l",
                "multi logoutput for \"default\" is not supported yet",
            ),
            (
                "--enable-log-rotation --log-outputs stderr",
                "requires a single file path",
            ),
            (
                "--enable-log-rotation --log-outputs /a,/b",
                "requires a single file path",
            ),
            (
                "--enable-log-rotation --log-outputs /a --log-rotation-config-json {",
                "improperly formatted log rotation config",
            ),
        ] {
            let why = config(line).unwrap_err();
            assert!(why.contains(expected), "{line}: {why}");
        }
    }

    #[test]
    fn zero_selects_etcds_default() {
        let config = config(
            "--snapshot-count 0 --snapshot-catchup-entries 0 --grpc-keepalive-min-time 0 --grpc-keepalive-timeout 0 --max-concurrent-streams 0",
        )
        .unwrap();
        assert_eq!(
            (config.snapshot_count, config.snapshot_catchup_entries),
            (10_000, 5_000)
        );
        assert_eq!(config.keepalive_min_time, KEEPALIVE_MIN_TIME_DEFAULT);
        assert_eq!(config.keepalive_interval, None);
        assert_eq!(config.concurrent_streams_max, u32::MAX);
    }

    #[test]
    fn log_outputs_lists_every_target() {
        let config =
            config("--log-outputs stderr,/l/a.log,stdout,systemd/journal --enable-log-rotation")
                .unwrap();
        assert_eq!(
            config.log_outputs,
            [
                Target::File("/l/a.log".into()),
                Target::Stderr,
                Target::Stdout,
                Target::Journal
            ]
        );
        assert_eq!(config.log_rotation, Some(Rotation::default()));
    }

    #[test]
    fn retention_is_hours_a_duration_or_revisions() {
        for (mode, retention, expected) in [
            (
                "periodic",
                "1",
                AutoCompaction::Periodic(Duration::from_secs(3600)),
            ),
            (
                "periodic",
                "5m",
                AutoCompaction::Periodic(Duration::from_secs(300)),
            ),
            ("revision", "1000", AutoCompaction::Revision(1000)),
            ("revision", "0", AutoCompaction::Off),
            ("periodic", "", AutoCompaction::Off),
        ] {
            assert_eq!(
                auto_compaction(mode, retention, &mut Vec::new()),
                Ok(expected),
                "{mode} {retention}"
            );
        }
        let mut warnings = Vec::new();
        for bad in ["1d", "-1", "9999999999999999"] {
            assert!(auto_compaction("periodic", bad, &mut warnings).is_err());
        }
        assert_eq!(
            auto_compaction("revision", "1h", &mut warnings),
            Ok(AutoCompaction::Revision(3_600_000_000_000))
        );
        assert!(warnings[0].contains("a duration needs --auto-compaction-mode=periodic"));
    }

    #[test]
    fn the_default_initial_cluster_uses_the_members_name() {
        let config = config("--name a --initial-advertise-peer-urls http://h:1").unwrap();
        assert_eq!(config.initial_cluster.text, "a=http://h:1");
    }
}
