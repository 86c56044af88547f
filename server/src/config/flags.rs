//! The table of all server flags and their defaults: add a flag or change a default here.
//!
//! A row gives a flag its `ETCD_` variable, its option in configuration files and its shell
//! completion. It is also its entry in `--help`, in the man page and, by `make commands`, in
//! docs/reference/configuration.md. To use the value, add a field to `Config` and set it in
//! `config/validate.rs`.
//!
//! Not here: the flags that etcd 3.7 has dropped (`config/retired_flags.rs`).
//!
//! etcd: server/embed/config.go (AddFlags), server/etcdmain/config.go.

use Effect::{Ignored, Used};
use Form::{
    AutoBytes, AutoDefrag, AutoUint, Bool, Bytes, Choice, ClientShare, Duration, Gates, Int,
    Mebibytes, Millis, Path, PrefixQuotas, Seconds, SignedBytes, Text, Uint, Uint32, Urls,
};

/// Declares a constant for each row, and lists them in [`FLAGS`] and [`SECTIONS`]. Code refers to a
/// flag by its constant, so a misspelt name does not compile.
macro_rules! flags {
    ($([$title:literal] $(#[doc = $help:literal] $constant:ident = $flag:expr;)+)+) => {
        $($(
            #[doc = $help]
            pub const $constant: &Flag = &Flag { help: $help.trim_ascii(), ..$flag };
        )+)+
        /// Every flag of etcd 3.7, followed by Ballast's own.
        pub const FLAGS: &[&Flag] = &[$($($constant),+),+];
        /// The same flags, under the headings of the help. The last section has Ballast's own.
        pub const SECTIONS: &[Section] =
            &[$(Section { title: $title, flags: &[$($constant),+] }),+];
    };
}

// Each row is `flag(name, default, form, effect)`, below its one line of help. Values are in Go's
// syntax.
flags! {
    ["Member"]
    /// The member's name, which must be unique in its cluster.
    NAME = flag("name", "default", Text, Used);
    /// The directory that holds the member's data.
    DATA_DIR = flag("data-dir", "", Path, Used).default_means("NAME.etcd");
    /// The directory of the write-ahead log (WAL).
    WAL_DIR = flag("wal-dir", "", Path, Used).default_means("member/wal in the data directory");
    /// Lock the process's memory. This needs a sufficient `ulimit -l`.
    MEMORY_MLOCK = flag("memory-mlock", "false", Bool, Used);
    /// Switch features on or off, as in `Name=true,Other=false`.
    FEATURE_GATES = flag("feature-gates", "", Gates, Used).see("#feature-gates");

    ["Listeners"]
    /// The URLs at which the member serves clients.
    LISTEN_CLIENT_URLS = flag("listen-client-urls", "http://localhost:2379", Urls, Used);
    /// Serve HTTP at these URLs, and only gRPC at the client URLs.
    LISTEN_CLIENT_HTTP_URLS = flag("listen-client-http-urls", "", Urls, Used);
    /// Further URLs, which serve only metrics and health checks.
    LISTEN_METRICS_URLS = flag("listen-metrics-urls", "", Urls, Used);
    /// The URLs at which the member serves the other members.
    LISTEN_PEER_URLS = flag("listen-peer-urls", "http://localhost:2380", Urls, Used);
    /// The client URLs that the member list shows for this member.
    ADVERTISE_CLIENT_URLS = flag("advertise-client-urls", "http://localhost:2379", Urls, Used);
    /// Set `SO_REUSEPORT` on the listeners.
    SOCKET_REUSE_PORT = flag("socket-reuse-port", "false", Bool, Used);
    /// Serve the API as JSON over HTTP too.
    ENABLE_GRPC_GATEWAY = flag("enable-grpc-gateway", "true", Bool, Used)
        .see("compatibility.md#json-gateway");
    /// The origins from which browsers may send requests, or `*` for all.
    CORS = flag("cors", "", Text, Used)
        .default_means("none")
        .see("../operate/tls.md#requests-from-web-pages");
    /// The host names that HTTP requests without TLS may use.
    HOST_WHITELIST = flag("host-whitelist", "*", Text, Used);

    ["Cluster"]
    /// The URLs at which the other members reach this one.
    INITIAL_ADVERTISE_PEER_URLS =
        flag("initial-advertise-peer-urls", "http://localhost:2380", Urls, Used);
    /// The members, as `name=URL`. The list is ignored once there is data.
    INITIAL_CLUSTER = flag("initial-cluster", "default=http://localhost:2380", Text, Used)
        .default_means("this member alone")
        .see("../setups/machines.md");
    /// `new` founds a cluster, and `existing` joins one.
    INITIAL_CLUSTER_STATE =
        flag("initial-cluster-state", "new", Choice(&["new", "existing"]), Used);
    /// A text that makes the IDs of the cluster and its members unique.
    INITIAL_CLUSTER_TOKEN = flag("initial-cluster-token", "etcd-cluster", Text, Used);
    /// The time between the leader's heartbeats, in milliseconds.
    HEARTBEAT_INTERVAL = flag("heartbeat-interval", "100", Millis, Used);
    /// The milliseconds without a heartbeat before an election, from 5 heartbeats to 50000.
    ELECTION_TIMEOUT = flag("election-timeout", "1000", Millis, Used);
    /// Refuse a change of members that endangers the quorum.
    STRICT_RECONFIG_CHECK = flag("strict-reconfig-check", "true", Bool, Used);
    /// The most learners that the cluster may have.
    MAX_LEARNERS = flag("max-learners", "1", Int, Used);
    /// How often to check whether a downgrade has finished.
    DOWNGRADE_CHECK_TIME = flag("downgrade-check-time", "5s", Duration, Used);

    ["Discovery"]
    /// The domain whose SRV records list the members.
    DISCOVERY_SRV = flag("discovery-srv", "", Text, Used).see("../setups/machines.md#dns");
    /// A suffix for the service name in those SRV records.
    DISCOVERY_SRV_NAME = flag("discovery-srv-name", "", Text, Used);
    /// The endpoints of a discovery service.
    DISCOVERY_ENDPOINTS = flag("discovery-endpoints", "", Text, Used)
        .see("../setups/machines.md#a-discovery-service");
    /// The new cluster's name at the service. It replaces `--initial-cluster-token`.
    DISCOVERY_TOKEN = flag("discovery-token", "", Text, Used);
    /// The timeout for connecting to the discovery service.
    DISCOVERY_DIAL_TIMEOUT = flag("discovery-dial-timeout", "2s", Duration, Used);
    /// The timeout of a request to the discovery service.
    DISCOVERY_REQUEST_TIMEOUT = flag("discovery-request-timeout", "5s", Duration, Used);
    /// `false`, or any certificate flag, selects TLS for endpoints without a scheme.
    DISCOVERY_INSECURE_TRANSPORT = flag("discovery-insecure-transport", "true", Bool, Used);
    /// Accept any certificate from the discovery service.
    DISCOVERY_INSECURE_SKIP_TLS_VERIFY =
        flag("discovery-insecure-skip-tls-verify", "false", Bool, Used);
    /// The CAs that verify the discovery service's certificate.
    DISCOVERY_CACERT = flag("discovery-cacert", "", Path, Used);
    /// The certificate that the member presents to the discovery service.
    DISCOVERY_CERT = flag("discovery-cert", "", Path, Used);
    /// The private key of `--discovery-cert`.
    DISCOVERY_KEY = flag("discovery-key", "", Path, Used);
    /// The user who logs in at the discovery service.
    DISCOVERY_USER = flag("discovery-user", "", Text, Used);
    /// The password of `--discovery-user`.
    DISCOVERY_PASSWORD = flag("discovery-password", "", Text, Used);

    ["Requests"]
    /// The size of the largest request. More than 10 MiB causes a warning.
    MAX_REQUEST_BYTES = flag("max-request-bytes", "1572864", Bytes, Used);
    /// The most operations that a transaction may have.
    MAX_TXN_OPS = flag("max-txn-ops", "128", Uint, Used);
    /// The most calls that one connection may have open.
    MAX_CONCURRENT_STREAMS = flag("max-concurrent-streams", "4294967295", Uint32, Used);
    /// The shortest interval at which a client may ping.
    GRPC_KEEPALIVE_MIN_TIME = flag("grpc-keepalive-min-time", "5s", Duration, Used)
        .zero_means("5m");
    /// How often the member pings a client. 0 disables the pings.
    GRPC_KEEPALIVE_INTERVAL = flag("grpc-keepalive-interval", "2h", Duration, Used);
    /// How long the member waits for the answer to a ping. 0 disables the pings.
    GRPC_KEEPALIVE_TIMEOUT = flag("grpc-keepalive-timeout", "20s", Duration, Used);
    /// How often an idle watcher that asked for progress is told the revision.
    WATCH_PROGRESS_NOTIFY_INTERVAL = flag("watch-progress-notify-interval", "0s", Duration, Used)
        .zero_means("10m");

    ["Storage"]
    /// The number of entries between two purges of the WAL. 0 means the default.
    SNAPSHOT_COUNT = flag("snapshot-count", "10000", Uint, Used)
        .see("../operate/space.md#the-write-ahead-log");
    /// The number of entries kept for a follower that lags. 0 means the default.
    SNAPSHOT_CATCHUP_ENTRIES = flag("snapshot-catchup-entries", "5000", Uint, Used);
    /// The WAL segments to keep; 0 keeps all. If it is unset, a small store keeps fewer.
    MAX_WALS = flag("max-wals", "5", Uint, Used)
        .see("../operate/space.md#the-write-ahead-log");
    /// The longest time for which writes wait for a commit to the database.
    BACKEND_BATCH_INTERVAL = flag("backend-batch-interval", "0s", Duration, Used)
        .zero_means("100ms");
    /// The number of waiting writes that starts a commit to the database.
    BACKEND_BATCH_LIMIT = flag("backend-batch-limit", "0", Int, Used).zero_means("10000");

    ["Maintenance"]
    /// The database size at which NOSPACE stops writes. A negative size disables that.
    QUOTA_BACKEND_BYTES = flag("quota-backend-bytes", "0", SignedBytes, Used)
        .default_means("2 GiB")
        .see("../operate/space.md#quota");
    /// Whether the retention is a time (`periodic`) or a number (`revision`).
    AUTO_COMPACTION_MODE = flag("auto-compaction-mode", "periodic", Text, Used);
    /// The history to keep: a duration, hours or revisions.
    AUTO_COMPACTION_RETENTION = flag("auto-compaction-retention", "0", Text, Used)
        .default_means("no automatic compaction");
    /// The number of records that one step of a compaction deletes.
    COMPACTION_BATCH_LIMIT = flag("compaction-batch-limit", "0", Int, Used).zero_means("1000");
    /// The pause between two steps of a compaction. Unless it is set, the member shortens it.
    COMPACTION_SLEEP_INTERVAL = flag("compaction-sleep-interval", "0s", Duration, Used)
        .zero_means("10ms")
        .see("../operate/space.md#when-maintenance-pauses");
    /// Defragment at the start if this much of the database is free.
    BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES =
        flag("bootstrap-defrag-threshold-megabytes", "0", Mebibytes, Used).default_means("never");
    /// How often the leader compares the hashes of all members.
    CORRUPT_CHECK_TIME = flag("corrupt-check-time", "0s", Duration, Used)
        .default_means("never")
        .see("../disaster-recovery.md#detect-corruption");
    /// How often the gate `CompactHashCheck` compares the hashes of compactions.
    COMPACT_HASH_CHECK_TIME = flag("compact-hash-check-time", "1m", Duration, Used);

    ["TLS"]
    /// The certificate that the member presents to clients.
    CERT_FILE = flag("cert-file", "", Path, Used);
    /// The private key of `--cert-file`.
    KEY_FILE = flag("key-file", "", Path, Used);
    /// The CAs that verify client certificates. Clients must then present one.
    TRUSTED_CA_FILE = flag("trusted-ca-file", "", Path, Used);
    /// Require a certificate from each client. This needs a CA file and a client URL with TLS.
    CLIENT_CERT_AUTH = flag("client-cert-auth", "false", Bool, Used);
    /// A client's certificate must contain one of these host names.
    CLIENT_CERT_ALLOWED_HOSTNAME = flag("client-cert-allowed-hostname", "", Text, Used);
    /// A certificate that is only validated, because the gateway opens no connection.
    CLIENT_CERT_FILE = flag("client-cert-file", "", Path, Used);
    /// The private key of `--client-cert-file`.
    CLIENT_KEY_FILE = flag("client-key-file", "", Path, Used);
    /// The list of revoked client certificates.
    CLIENT_CRL_FILE = flag("client-crl-file", "", Path, Used)
        .see("../operate/tls.md#revoke-certificates");
    /// Generate a self-signed certificate for clients.
    AUTO_TLS = flag("auto-tls", "false", Bool, Used);
    /// The certificate that the member presents to the other members.
    PEER_CERT_FILE = flag("peer-cert-file", "", Path, Used);
    /// The private key of `--peer-cert-file`.
    PEER_KEY_FILE = flag("peer-key-file", "", Path, Used);
    /// A separate certificate for the connections that this member opens to others.
    PEER_CLIENT_CERT_FILE = flag("peer-client-cert-file", "", Path, Used);
    /// The private key of `--peer-client-cert-file`.
    PEER_CLIENT_KEY_FILE = flag("peer-client-key-file", "", Path, Used);
    /// The CAs that verify the other members' certificates.
    PEER_TRUSTED_CA_FILE = flag("peer-trusted-ca-file", "", Path, Used);
    /// Require a certificate from each other member.
    PEER_CLIENT_CERT_AUTH = flag("peer-client-cert-auth", "false", Bool, Used);
    /// Another member's certificate must have one of these common names.
    PEER_CERT_ALLOWED_CN = flag("peer-cert-allowed-cn", "", Text, Used);
    /// Another member's certificate must contain one of these host names.
    PEER_CERT_ALLOWED_HOSTNAME = flag("peer-cert-allowed-hostname", "", Text, Used);
    /// Do not compare another member's address with its certificate.
    PEER_SKIP_CLIENT_SAN_VERIFICATION =
        flag("peer-skip-client-san-verification", "false", Bool, Used);
    /// The list of revoked certificates of members.
    PEER_CRL_FILE = flag("peer-crl-file", "", Path, Used);
    /// Generate a self-signed certificate for the other members.
    PEER_AUTO_TLS = flag("peer-auto-tls", "false", Bool, Used);
    /// The lifetime of a generated certificate, in years.
    SELF_SIGNED_CERT_VALIDITY = flag("self-signed-cert-validity", "1", Uint, Used);
    /// The cipher suites that TLS 1.2 may use, by their names in Go.
    CIPHER_SUITES = flag("cipher-suites", "", Text, Used);
    /// The lowest version of TLS: `TLS1.2` or `TLS1.3`.
    TLS_MIN_VERSION = flag("tls-min-version", "TLS1.2", Text, Used);
    /// The highest version of TLS.
    TLS_MAX_VERSION = flag("tls-max-version", "", Text, Used).default_means("TLS1.3");

    ["Authentication"]
    /// The kind of login token: `simple` or `jwt,...`. An empty value disables logins.
    AUTH_TOKEN = flag("auth-token", "simple", Text, Used).see("../operate/users.md#credentials");
    /// The seconds after which an unused simple token expires.
    AUTH_TOKEN_TTL = flag("auth-token-ttl", "300", Seconds, Used);
    /// The cost of new password hashes, from 4 to 31.
    BCRYPT_COST = flag("bcrypt-cost", "10", Uint, Used);

    ["Logs, metrics and traces"]
    /// The lowest level to log: `debug`, `info`, `warn`, `error`, `dpanic`, `panic`, `fatal`.
    LOG_LEVEL = flag("log-level", "info",
        Choice(&["debug", "info", "warn", "error", "dpanic", "panic", "fatal"]), Used);
    /// The format of the log: `json` or `console`. If it is unset, a terminal gets plain text.
    LOG_FORMAT = flag("log-format", "json", Choice(&["json", "console"]), Used);
    /// Where to log: `stderr`, `stdout`, `systemd/journal` or files.
    LOG_OUTPUTS = flag("log-outputs", "default", Text, Used).default_means("stderr");
    /// Rotate the log file.
    ENABLE_LOG_ROTATION = flag("enable-log-rotation", "false", Bool, Used);
    /// When to rotate the log file, and how many old files to keep.
    LOG_ROTATION_CONFIG_JSON = flag("log-rotation-config-json", LOG_ROTATION_DEFAULT, Text, Used)
        .see("../operate/monitoring.md#rotation");
    /// Log each request that takes longer than this.
    WARNING_UNARY_REQUEST_DURATION =
        flag("warning-unary-request-duration", "300ms", Duration, Used);
    /// Log each apply and each read that takes longer than this.
    WARNING_APPLY_DURATION = flag("warning-apply-duration", "100ms", Duration, Used);
    /// `extensive` adds histograms of gRPC latencies to the `basic` metrics.
    METRICS = flag("metrics", "basic", Choice(&["basic", "extensive"]), Used);
    /// Serve CPU and heap profiles at the client URLs.
    ENABLE_PPROF = flag("enable-pprof", "false", Bool, Used).see("../internals/profiling.md");
    /// Export spans to an OpenTelemetry collector.
    ENABLE_DISTRIBUTED_TRACING = flag("enable-distributed-tracing", "false", Bool, Used)
        .see("../operate/monitoring.md#tracing");
    /// The address at which the collector takes OTLP.
    DISTRIBUTED_TRACING_ADDRESS = flag("distributed-tracing-address", "localhost:4317", Text, Used);
    /// The service name in the spans.
    DISTRIBUTED_TRACING_SERVICE_NAME = flag("distributed-tracing-service-name", "etcd", Text, Used);
    /// The instance ID in the spans.
    DISTRIBUTED_TRACING_INSTANCE_ID = flag("distributed-tracing-instance-id", "", Text, Used);
    /// How many of a million calls are traced.
    DISTRIBUTED_TRACING_SAMPLING_RATE = flag("distributed-tracing-sampling-rate", "0", Int, Used);

    ["Unsafe"]
    /// Remove all other members. Writes that only they hold are lost.
    FORCE_NEW_CLUSTER = flag("force-new-cluster", "false", Bool, Used)
        .see("../disaster-recovery.md#forcing-a-new-cluster");
    /// Do not sync the WAL. A crash of the machine then loses acknowledged writes.
    UNSAFE_NO_FSYNC = flag("unsafe-no-fsync", "false", Bool, Used);

    ["Without effect"]
    /// Has no effect, because there are no snapshot files. It is deprecated.
    MAX_SNAPSHOTS = flag("max-snapshots", "5", Uint, Ignored);
    /// Has no effect, because the database is not bbolt.
    BACKEND_BBOLT_FREELIST_TYPE =
        flag("backend-bbolt-freelist-type", "map", Choice(&["array", "map"]), Ignored);
    /// Has no effect, because `SO_REUSEADDR` is always set.
    SOCKET_REUSE_ADDRESS = flag("socket-reuse-address", "false", Bool, Ignored);
    /// Has no effect, because pre-vote is always on.
    PRE_VOTE = flag("pre-vote", "true", Bool, Ignored);
    /// Has no effect, because it tunes etcd's Raft library.
    INITIAL_ELECTION_TICK_ADVANCE = flag("initial-election-tick-advance", "true", Bool, Ignored);
    /// Has no effect, because it tunes etcd's transport between members.
    RAFT_READ_TIMEOUT = flag("raft-read-timeout", "5s", Duration, Ignored);
    /// Has no effect, because it tunes etcd's transport between members.
    RAFT_WRITE_TIMEOUT = flag("raft-write-timeout", "5s", Duration, Ignored);
    /// Has no effect, because there is no v2 store. It is deprecated.
    V2_DEPRECATION = flag("v2-deprecation", "write-only",
        Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), Ignored);
    /// Has no effect, because there is only one logger.
    LOGGER = flag("logger", "zap", Choice(&["zap"]), Ignored);
    /// Has no effect, because the discovery service is polled, with a timeout.
    DISCOVERY_KEEPALIVE_TIME = flag("discovery-keepalive-time", "2s", Duration, Ignored);
    /// Has no effect, because the discovery service is polled, with a timeout.
    DISCOVERY_KEEPALIVE_TIMEOUT = flag("discovery-keepalive-timeout", "6s", Duration, Ignored);
    /// Has no effect, because `exit` is its only value.
    DISCOVERY_FALLBACK = flag("discovery-fallback", "exit", Choice(&["exit"]), Ignored);

    ["Ballast only"]
    /// The database's engine: `redb` or `sled`. An existing database is converted.
    STORAGE_ENGINE = flag("storage-engine", "redb", Choice(&["redb", "sled"]), Used)
        .see("../operate/space.md#storage-engines");
    /// When the member defragments its database by itself, or `off`.
    AUTO_DEFRAG = flag("auto-defrag", "size=100MiB,free=45%,interval=10m", AutoDefrag, Used)
        .see("../operate/space.md#automatic-defragmentation");
    /// Exit with a distinct status for each class of failure.
    DETAILED_EXIT_STATUS = flag("detailed-exit-status", "false", Bool, Used)
        .see("supervision.md#exit-statuses");
    /// Create the file `member/snap/db`, for scripts that test for etcd's database.
    SNAP_DB_PLACEHOLDER = flag("snap-db-placeholder", "false", Bool, Used);
    /// Import the data directory in place, if it is that of a single etcd member.
    ADOPT_ETCD_DATA = flag("adopt-etcd-data", "false", Bool, Used)
        .see("../server/migration.md#a-single-member");
    /// The member's memory budget. 0 disables it.
    MEMORY_BYTES = flag("memory-bytes", AUTO, AutoBytes, Used)
        .default_means("from the memory limit")
        .see("limits.md#bounds-on-memory");
    /// The largest size of the cache of current values. 0 disables the cache.
    VALUE_CACHE_BYTES = flag("value-cache-bytes", AUTO, AutoBytes, Used)
        .default_means("a share of the budget");
    /// The memory that all large responses may hold together.
    RESPONSE_MEMORY_BYTES = flag("response-memory-bytes", AUTO, AutoBytes, Used)
        .default_means("a share of the budget")
        .see("limits.md#large-responses");
    /// The memory that one write may take on every member. 0 disables the limit.
    WRITE_MEMORY_BYTES = flag("write-memory-bytes", AUTO, AutoBytes, Used)
        .default_means("a share of the budget")
        .see("limits.md#large-requests");
    /// The memory that all client connections may hold together. 0 disables the limit.
    CONNECTION_MEMORY_BYTES = flag("connection-memory-bytes", AUTO, AutoBytes, Used)
        .default_means("a share of the budget")
        .see("limits.md#memory");
    /// The most client connections. With 0, only the limit on open files applies.
    MAX_CLIENT_CONNECTIONS = flag("max-client-connections", AUTO, AutoUint, Used)
        .default_means("from the budget")
        .see("limits.md#connections");
    /// How long a request that has begun may take to arrive. 0 means the default.
    REQUEST_RECEIVE_TIMEOUT = flag("request-receive-timeout", "30s", Duration, Used);
    /// How often the remaining TTLs of leases are saved.
    LEASE_CHECKPOINT_INTERVAL = flag("lease-checkpoint-interval", "5m", Duration, Used);
    /// Limit how many requests each client may have in progress.
    CLIENT_SHARE = flag("client-share", "off", ClientShare, Used)
        .see("../slow-stores.md#fair-shares");
    /// A quota for the keys under a prefix, as `PREFIX=SIZE`. Repeat it, or use commas.
    PREFIX_QUOTA = flag("prefix-quota", "", PrefixQuotas, Used)
        .see("../operate/outgrowing.md#quotas-for-prefixes");
    /// Let the leader answer linearizable reads without a round trip to a quorum.
    LEADER_LEASE_READS = flag("leader-lease-reads", "false", Bool, Used)
        .see("../internals/replication.md#leader-lease-reads");
    /// Whether a member with wrong data stops serving keys (`stop`) or only warns (`warn`).
    DATA_MISMATCH_ACTION = flag("data-mismatch-action", "stop", Choice(&["stop", "warn"]), Used)
        .see("../disaster-recovery.md#data-mismatch");
    /// The common names of certificates that may only do maintenance.
    MAINTENANCE_CLIENT_CN = flag("maintenance-client-cn", "", Text, Used)
        .see("../operate/tls.md#maintenance-and-backup-certificates");
    /// The common names of certificates that may only take snapshots and archive.
    BACKUP_CLIENT_CN = flag("backup-client-cn", "", Text, Used)
        .see("../operate/tls.md#maintenance-and-backup-certificates");
    /// The file to which the audit log is written.
    AUDIT_LOG_FILE = flag("audit-log-file", "", Path, Used)
        .default_means("no audit log")
        .see("permissions.md#the-audit-log");
    /// When to rotate the audit log, and how many old files to keep.
    AUDIT_LOG_ROTATION_CONFIG_JSON =
        flag("audit-log-rotation-config-json", r#"{"maxsize": 100, "maxbackups": 10}"#, Text, Used);
    /// Refuse ordinary clients until the store has a role of this name.
    AWAIT_ROLE = flag("await-role", "", Text, Used)
        .see("../operate/users.md#new-and-restored-stores");
    /// Serve the data to every client, although authentication is enabled.
    UNSAFE_IGNORE_AUTH = flag("unsafe-ignore-auth", "false", Bool, Used)
        .see("../operate/users.md#recover-from-a-lost-root-password");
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
    /// A size.
    Bytes,
    /// A size, or [`AUTO`].
    AutoBytes,
    /// A size, or a negative number.
    SignedBytes,
    /// A size, in which a bare number counts MiB.
    Mebibytes,
    Duration,
    /// A duration, in which a bare number counts milliseconds.
    Millis,
    /// A duration, in which a bare number counts seconds.
    Seconds,
    /// A file or a directory, which may begin with `~`.
    Path,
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

/// The flags under one heading.
#[derive(Clone, Copy, Debug)]
pub struct Section {
    pub title: &'static str,
    pub flags: &'static [&'static Flag],
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flag {
    pub name: &'static str,
    pub default: &'static str,
    /// The value that the `Values::positive_*` getters use in place of 0. Usually the default.
    pub zero_means: &'static str,
    /// What the default stands for, if it is a placeholder other than a 0 with `zero_means`.
    default_means: Option<&'static str>,
    pub form: Form,
    pub effect: Effect,
    pub help: &'static str,
    /// The page that says more, relative to docs/reference.
    pub see: Option<&'static str>,
}

const fn flag(name: &'static str, default: &'static str, form: Form, effect: Effect) -> Flag {
    Flag {
        name,
        default,
        zero_means: default,
        default_means: None,
        form,
        effect,
        help: "",
        see: None,
    }
}

impl Flag {
    const fn zero_means(self, zero_means: &'static str) -> Self {
        Self { zero_means, ..self }
    }

    const fn default_means(self, meaning: &'static str) -> Self {
        let default_means = Some(meaning);
        Self {
            default_means,
            ..self
        }
    }

    const fn see(self, page: &'static str) -> Self {
        let see = Some(page);
        Self { see, ..self }
    }

    /// What applies if the flag is not set, unless its default says that already. etcd's defaults
    /// are kept as they are written, and several are placeholders.
    pub fn real_default(&self) -> Option<&'static str> {
        let is_zero = matches!(self.default, "0" | "0s");
        let replaces_zero = is_zero && self.zero_means != self.default;
        self.default_means
            .or(replaces_zero.then_some(self.zero_means))
    }

    /// The line of help, with what a 0 means if the default does not show that.
    pub fn description(&self) -> String {
        if self.zero_means == self.default || self.real_default().is_some() {
            return self.help.to_owned();
        }
        format!("{} 0 means {}.", self.help, self.zero_means)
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
    let own = SECTIONS.last().map_or(&[][..], |section| section.flags);
    own.iter().any(|flag| flag.name == name)
}
