//! The table of all server flags and their defaults: add a flag or change a default here.
//!
//! A row gives a flag its `ETCD_` variable, its option in configuration files and its line in
//! `--help`. To use the value, add a field to `Config` and set it in `config/validate.rs`. Update
//! docs/reference/configuration.md too; a test compares it with this table.
//!
//! Not here: the flags that etcd 3.7 has dropped (`config/retired`).
//!
//! etcd: server/embed/config.go (AddFlags), server/etcdmain/config.go.

use Effect::{Ignored, Used};
use Form::{
    AutoDefrag, AutoUint, Bool, Choice, ClientShare, Duration, Gates, Int, PrefixQuotas, Text,
    Uint, Uint32, Urls,
};

/// Declares a constant for each row and lists them in [`FLAGS`]. Code refers to a flag by its
/// constant, so a misspelt name does not compile.
macro_rules! flags {
    ($($constant:ident = $flag:expr;)*) => {
        $(pub const $constant: &Flag = &$flag;)*
        /// Every flag of etcd 3.7, in etcd's order, followed by Ballast's own.
        pub const FLAGS: &[&Flag] = &[$($constant),*];
    };
}

// Each row is `flag(name, default, form, effect)`. Values are in Go's syntax.
flags! {
    // Member.
    NAME = flag("name", "default", Text, Used);
    DATA_DIR = flag("data-dir", "", Text, Used);
    WAL_DIR = flag("wal-dir", "", Text, Used);
    LISTEN_PEER_URLS = flag("listen-peer-urls", "http://localhost:2380", Urls, Used);
    LISTEN_CLIENT_URLS = flag("listen-client-urls", "http://localhost:2379", Urls, Used);
    LISTEN_CLIENT_HTTP_URLS = flag("listen-client-http-urls", "", Urls, Used);
    LISTEN_METRICS_URLS = flag("listen-metrics-urls", "", Urls, Used);
    MAX_SNAPSHOTS = flag("max-snapshots", "5", Uint, Ignored);
    MAX_WALS = flag("max-wals", "5", Uint, Used);
    SNAPSHOT_COUNT = flag("snapshot-count", "10000", Uint, Used);
    SNAPSHOT_CATCHUP_ENTRIES = flag("snapshot-catchup-entries", "5000", Uint, Used);
    HEARTBEAT_INTERVAL = flag("heartbeat-interval", "100", Uint, Used);
    ELECTION_TIMEOUT = flag("election-timeout", "1000", Uint, Used);
    INITIAL_ELECTION_TICK_ADVANCE = flag("initial-election-tick-advance", "true", Bool, Ignored);
    QUOTA_BACKEND_BYTES = flag("quota-backend-bytes", "0", Int, Used);
    BACKEND_BBOLT_FREELIST_TYPE =
        flag("backend-bbolt-freelist-type", "map", Choice(&["array", "map"]), Ignored);
    BACKEND_BATCH_INTERVAL =
        flag("backend-batch-interval", "0s", Duration, Used).zero_means("100ms");
    BACKEND_BATCH_LIMIT = flag("backend-batch-limit", "0", Int, Used).zero_means("10000");
    MAX_TXN_OPS = flag("max-txn-ops", "128", Uint, Used);
    MAX_REQUEST_BYTES = flag("max-request-bytes", "1572864", Uint, Used);
    MAX_CONCURRENT_STREAMS = flag("max-concurrent-streams", "4294967295", Uint32, Used);
    GRPC_KEEPALIVE_MIN_TIME =
        flag("grpc-keepalive-min-time", "5s", Duration, Used).zero_means("5m");
    GRPC_KEEPALIVE_INTERVAL = flag("grpc-keepalive-interval", "2h", Duration, Used);
    GRPC_KEEPALIVE_TIMEOUT = flag("grpc-keepalive-timeout", "20s", Duration, Used);
    SOCKET_REUSE_PORT = flag("socket-reuse-port", "false", Bool, Used);
    SOCKET_REUSE_ADDRESS = flag("socket-reuse-address", "false", Bool, Ignored);
    RAFT_READ_TIMEOUT = flag("raft-read-timeout", "5s", Duration, Ignored);
    RAFT_WRITE_TIMEOUT = flag("raft-write-timeout", "5s", Duration, Ignored);
    MEMORY_MLOCK = flag("memory-mlock", "false", Bool, Used);

    // Cluster.
    INITIAL_ADVERTISE_PEER_URLS =
        flag("initial-advertise-peer-urls", "http://localhost:2380", Urls, Used);
    ADVERTISE_CLIENT_URLS = flag("advertise-client-urls", "http://localhost:2379", Urls, Used);
    INITIAL_CLUSTER = flag("initial-cluster", "default=http://localhost:2380", Text, Used);
    INITIAL_CLUSTER_STATE =
        flag("initial-cluster-state", "new", Choice(&["new", "existing"]), Used);
    INITIAL_CLUSTER_TOKEN = flag("initial-cluster-token", "etcd-cluster", Text, Used);
    STRICT_RECONFIG_CHECK = flag("strict-reconfig-check", "true", Bool, Used);
    PRE_VOTE = flag("pre-vote", "true", Bool, Ignored);
    MAX_LEARNERS = flag("max-learners", "1", Int, Used);
    DISCOVERY_TOKEN = flag("discovery-token", "", Text, Used);
    DISCOVERY_ENDPOINTS = flag("discovery-endpoints", "", Text, Used);
    DISCOVERY_DIAL_TIMEOUT = flag("discovery-dial-timeout", "2s", Duration, Used);
    DISCOVERY_REQUEST_TIMEOUT = flag("discovery-request-timeout", "5s", Duration, Used);
    DISCOVERY_KEEPALIVE_TIME = flag("discovery-keepalive-time", "2s", Duration, Ignored);
    DISCOVERY_KEEPALIVE_TIMEOUT = flag("discovery-keepalive-timeout", "6s", Duration, Ignored);
    DISCOVERY_INSECURE_TRANSPORT = flag("discovery-insecure-transport", "true", Bool, Used);
    DISCOVERY_INSECURE_SKIP_TLS_VERIFY =
        flag("discovery-insecure-skip-tls-verify", "false", Bool, Used);
    DISCOVERY_CERT = flag("discovery-cert", "", Text, Used);
    DISCOVERY_KEY = flag("discovery-key", "", Text, Used);
    DISCOVERY_CACERT = flag("discovery-cacert", "", Text, Used);
    DISCOVERY_USER = flag("discovery-user", "", Text, Used);
    DISCOVERY_PASSWORD = flag("discovery-password", "", Text, Used);
    DISCOVERY_SRV = flag("discovery-srv", "", Text, Used);
    DISCOVERY_SRV_NAME = flag("discovery-srv-name", "", Text, Used);
    DISCOVERY_FALLBACK = flag("discovery-fallback", "exit", Choice(&["exit"]), Ignored);
    AUTO_COMPACTION_RETENTION = flag("auto-compaction-retention", "0", Text, Used);
    AUTO_COMPACTION_MODE = flag("auto-compaction-mode", "periodic", Text, Used);
    V2_DEPRECATION = flag("v2-deprecation", "write-only",
        Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), Ignored);

    // Security.
    CERT_FILE = flag("cert-file", "", Text, Used);
    KEY_FILE = flag("key-file", "", Text, Used);
    CLIENT_CERT_FILE = flag("client-cert-file", "", Text, Used);
    CLIENT_KEY_FILE = flag("client-key-file", "", Text, Used);
    CLIENT_CERT_AUTH = flag("client-cert-auth", "false", Bool, Used);
    CLIENT_CRL_FILE = flag("client-crl-file", "", Text, Used);
    CLIENT_CERT_ALLOWED_HOSTNAME = flag("client-cert-allowed-hostname", "", Text, Used);
    TRUSTED_CA_FILE = flag("trusted-ca-file", "", Text, Used);
    AUTO_TLS = flag("auto-tls", "false", Bool, Used);
    PEER_CERT_FILE = flag("peer-cert-file", "", Text, Used);
    PEER_KEY_FILE = flag("peer-key-file", "", Text, Used);
    PEER_CLIENT_CERT_FILE = flag("peer-client-cert-file", "", Text, Used);
    PEER_CLIENT_KEY_FILE = flag("peer-client-key-file", "", Text, Used);
    PEER_CLIENT_CERT_AUTH = flag("peer-client-cert-auth", "false", Bool, Used);
    PEER_TRUSTED_CA_FILE = flag("peer-trusted-ca-file", "", Text, Used);
    PEER_CERT_ALLOWED_CN = flag("peer-cert-allowed-cn", "", Text, Used);
    PEER_CERT_ALLOWED_HOSTNAME = flag("peer-cert-allowed-hostname", "", Text, Used);
    PEER_AUTO_TLS = flag("peer-auto-tls", "false", Bool, Used);
    PEER_CRL_FILE = flag("peer-crl-file", "", Text, Used);
    PEER_SKIP_CLIENT_SAN_VERIFICATION =
        flag("peer-skip-client-san-verification", "false", Bool, Used);
    SELF_SIGNED_CERT_VALIDITY = flag("self-signed-cert-validity", "1", Uint, Used);
    CIPHER_SUITES = flag("cipher-suites", "", Text, Used);
    TLS_MIN_VERSION = flag("tls-min-version", "TLS1.2", Text, Used);
    TLS_MAX_VERSION = flag("tls-max-version", "", Text, Used);
    CORS = flag("cors", "*", Text, Used);
    HOST_WHITELIST = flag("host-whitelist", "*", Text, Used);

    // Auth.
    AUTH_TOKEN = flag("auth-token", "simple", Text, Used);
    BCRYPT_COST = flag("bcrypt-cost", "10", Uint, Used);
    AUTH_TOKEN_TTL = flag("auth-token-ttl", "300", Uint, Used);

    // Observability.
    ENABLE_PPROF = flag("enable-pprof", "false", Bool, Used);
    METRICS = flag("metrics", "basic", Choice(&["basic", "extensive"]), Used);
    LOGGER = flag("logger", "zap", Choice(&["zap"]), Ignored);
    LOG_OUTPUTS = flag("log-outputs", "default", Text, Used);
    LOG_LEVEL = flag("log-level", "info",
        Choice(&["debug", "info", "warn", "error", "dpanic", "panic", "fatal"]), Used);
    LOG_FORMAT = flag("log-format", "json", Choice(&["json", "console"]), Used);
    ENABLE_LOG_ROTATION = flag("enable-log-rotation", "false", Bool, Used);
    LOG_ROTATION_CONFIG_JSON = flag("log-rotation-config-json", LOG_ROTATION_DEFAULT, Text, Used);
    WARNING_UNARY_REQUEST_DURATION =
        flag("warning-unary-request-duration", "300ms", Duration, Used);
    WARNING_APPLY_DURATION = flag("warning-apply-duration", "100ms", Duration, Used);
    ENABLE_DISTRIBUTED_TRACING = flag("enable-distributed-tracing", "false", Bool, Used);
    DISTRIBUTED_TRACING_ADDRESS = flag("distributed-tracing-address", "localhost:4317", Text, Used);
    DISTRIBUTED_TRACING_SERVICE_NAME = flag("distributed-tracing-service-name", "etcd", Text, Used);
    DISTRIBUTED_TRACING_INSTANCE_ID = flag("distributed-tracing-instance-id", "", Text, Used);
    DISTRIBUTED_TRACING_SAMPLING_RATE = flag("distributed-tracing-sampling-rate", "0", Int, Used);

    // Tuning.
    ENABLE_GRPC_GATEWAY = flag("enable-grpc-gateway", "true", Bool, Used);
    CORRUPT_CHECK_TIME = flag("corrupt-check-time", "0s", Duration, Used);
    COMPACT_HASH_CHECK_TIME = flag("compact-hash-check-time", "1m", Duration, Used);
    COMPACTION_BATCH_LIMIT = flag("compaction-batch-limit", "0", Int, Used).zero_means("1000");
    COMPACTION_SLEEP_INTERVAL =
        flag("compaction-sleep-interval", "0s", Duration, Used).zero_means("10ms");
    WATCH_PROGRESS_NOTIFY_INTERVAL =
        flag("watch-progress-notify-interval", "0s", Duration, Used).zero_means("10m");
    BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES =
        flag("bootstrap-defrag-threshold-megabytes", "0", Uint, Used);
    DOWNGRADE_CHECK_TIME = flag("downgrade-check-time", "5s", Duration, Used);
    FEATURE_GATES = flag("feature-gates", "", Gates, Used);

    // Unsafe.
    FORCE_NEW_CLUSTER = flag("force-new-cluster", "false", Bool, Used);
    UNSAFE_NO_FSYNC = flag("unsafe-no-fsync", "false", Bool, Used);

    // Ballast only. `is_own` knows these flags by the first of them.
    MAINTENANCE_CLIENT_CN = flag("maintenance-client-cn", "", Text, Used);
    BACKUP_CLIENT_CN = flag("backup-client-cn", "", Text, Used);
    AUDIT_LOG_FILE = flag("audit-log-file", "", Text, Used);
    AUDIT_LOG_ROTATION_CONFIG_JSON =
        flag("audit-log-rotation-config-json", r#"{"maxsize": 100, "maxbackups": 10}"#, Text, Used);
    UNSAFE_IGNORE_AUTH = flag("unsafe-ignore-auth", "false", Bool, Used);
    LEASE_CHECKPOINT_INTERVAL = flag("lease-checkpoint-interval", "5m", Duration, Used);
    LEADER_LEASE_READS = flag("leader-lease-reads", "false", Bool, Used);
    DATA_MISMATCH_ACTION = flag("data-mismatch-action", "stop", Choice(&["stop", "warn"]), Used);
    DETAILED_EXIT_STATUS = flag("detailed-exit-status", "false", Bool, Used);
    SNAP_DB_PLACEHOLDER = flag("snap-db-placeholder", "false", Bool, Used);
    ADOPT_ETCD_DATA = flag("adopt-etcd-data", "false", Bool, Used);
    MEMORY_BYTES = flag("memory-bytes", AUTO, AutoUint, Used);
    VALUE_CACHE_BYTES = flag("value-cache-bytes", AUTO, AutoUint, Used);
    RESPONSE_MEMORY_BYTES = flag("response-memory-bytes", AUTO, AutoUint, Used);
    WRITE_MEMORY_BYTES = flag("write-memory-bytes", AUTO, AutoUint, Used);
    CONNECTION_MEMORY_BYTES = flag("connection-memory-bytes", AUTO, AutoUint, Used);
    MAX_CLIENT_CONNECTIONS = flag("max-client-connections", AUTO, AutoUint, Used);
    REQUEST_RECEIVE_TIMEOUT = flag("request-receive-timeout", "30s", Duration, Used);
    AUTO_DEFRAG = flag("auto-defrag", "size=100MiB,free=45%,interval=10m", AutoDefrag, Used);
    CLIENT_SHARE = flag("client-share", "off", ClientShare, Used);
    PREFIX_QUOTA = flag("prefix-quota", "", PrefixQuotas, Used);
    STORAGE_ENGINE = flag("storage-engine", "redb", Choice(&["redb", "sled"]), Used);
}

/// The value of a size that is derived from the memory limit (`config/memory_plan.rs`).
pub const AUTO: &str = "auto";

const LOG_ROTATION_DEFAULT: &str =
    r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;

/// Flags of very old etcd releases. Like etcd, the server accepts and ignores them.
pub const OBSOLETE: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "peer-heartbeat-interval",
    "peer-election-timeout",
    "retry-interval",
    "snapshot",
    "v",
    "vv",
];

/// Defaults of etcd 3.4 and 3.5 that are no longer among their flag's choices. They are ignored.
pub const FORMER_DEFAULTS: &[(&Flag, &str)] = &[
    (DISCOVERY_FALLBACK, "proxy"),
    (LOGGER, "capnslog"),
    (V2_DEPRECATION, "not-yet"),
];

/// Warnings for deprecated flags.
pub const DEPRECATED: &[(&Flag, &str)] = &[
    (
        MAX_SNAPSHOTS,
        "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
    ),
    (
        V2_DEPRECATION,
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
    ),
];

/// `allowed-cn` in a file's `client-transport-security`. etcd has no flag or variable for it.
pub const CLIENT_ALLOWED_CN: &Flag = &flag("client-cert-allowed-cn", "", Text, Used);

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Text,
    Bool,
    Uint,
    Uint32,
    /// A number, or [`AUTO`].
    AutoUint,
    Int,
    Duration,
    /// Comma-separated URLs.
    Urls,
    Choice(&'static [&'static str]),
    /// `Name=true,Other=false`.
    Gates,
    /// `off`, or `size=BYTES,free=PERCENT%,interval=TIME`.
    AutoDefrag,
    /// See `config/client_share.rs`.
    ClientShare,
    /// `PREFIX=SIZE`, separated by commas. Repeating the flag adds to them.
    PrefixQuotas,
}

/// How the server treats a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Used,
    /// Accepted for compatibility, but without effect.
    Ignored,
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flag {
    pub name: &'static str,
    pub default: &'static str,
    /// The value that the `Values::positive_*` getters use in place of 0. Usually the default.
    pub zero_means: &'static str,
    pub form: Form,
    pub effect: Effect,
}

const fn flag(name: &'static str, default: &'static str, form: Form, effect: Effect) -> Flag {
    Flag {
        name,
        default,
        zero_means: default,
        form,
        effect,
    }
}

impl Flag {
    const fn zero_means(self, zero_means: &'static str) -> Self {
        Self { zero_means, ..self }
    }

    pub fn env_name(&self) -> String {
        env_name(self.name)
    }
}

/// `ETCD_SOME_FLAG` for `some-flag`.
pub fn env_name(flag_name: &str) -> String {
    format!("ETCD_{}", flag_name.to_uppercase().replace('-', "_"))
}

/// Looks up a name from the user's input.
pub fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().copied().find(|flag| flag.name == name)
}

/// Whether only Ballast has the flag of this name.
pub(crate) fn is_own(name: &str) -> bool {
    let is_of_etcd = |flag: &&&Flag| **flag != MAINTENANCE_CLIENT_CN;
    let mut own = FLAGS.iter().skip_while(is_of_etcd);
    own.any(|flag| flag.name == name)
}
