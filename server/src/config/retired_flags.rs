//! The table of the flags that etcd 3.4 to 3.6 had and 3.7 dropped, with what became of each.
//!
//! Update docs/reference/configuration.md too; a test compares it with this table.
//!
//! etcd 3.6: `experimentalFlagMigrationMap` in server/embed/config.go, and
//! `ExperimentalFlagToFeatureMap` in server/features.

use crate::config::flags::{self, Flag, Form};
use crate::config::gates::{self, Gate};

/// Where a setting was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Flag,
    Variable,
    File,
}

/// A retired flag as the user gave it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    pub retired: &'static Retired,
    pub source: Source,
    /// The value in command-line syntax, or why it could not be read.
    pub value: Result<String, String>,
}

/// A flag that etcd 3.7 no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Retired {
    pub name: &'static str,
    pub fate: Fate,
}

/// What became of a retired flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Renamed(&'static Flag),
    Gate(Gate),
    /// The flag switched on a function that is gone.
    Gone {
        form: Form,
        /// The values that ask for nothing that is missing.
        off: &'static [&'static str],
        cause: &'static str,
    },
    /// The flag only tuned a function that another flag switched on, so any value is harmless.
    Tuned {
        form: Form,
        cause: &'static str,
    },
}

const NO_V2_API: &str = "there is no v2 API";
const NO_V2_PROXY: &str = "there is no v2 proxy";

/// A flag comes after those that it depends on, because each is validated with the earlier ones.
#[rustfmt::skip]
pub(crate) const RETIRED: &[Retired] = &[
    renamed("experimental-backend-bbolt-freelist-type", flags::BACKEND_BBOLT_FREELIST_TYPE),
    renamed("experimental-bootstrap-defrag-threshold-megabytes",
        flags::BOOTSTRAP_DEFRAG_THRESHOLD_MEGABYTES),
    renamed("experimental-compact-hash-check-time", flags::COMPACT_HASH_CHECK_TIME),
    renamed("experimental-compaction-batch-limit", flags::COMPACTION_BATCH_LIMIT),
    renamed("experimental-compaction-sleep-interval", flags::COMPACTION_SLEEP_INTERVAL),
    renamed("experimental-corrupt-check-time", flags::CORRUPT_CHECK_TIME),
    renamed("experimental-downgrade-check-time", flags::DOWNGRADE_CHECK_TIME),
    renamed("experimental-enable-distributed-tracing", flags::ENABLE_DISTRIBUTED_TRACING),
    renamed("experimental-distributed-tracing-address", flags::DISTRIBUTED_TRACING_ADDRESS),
    renamed("experimental-distributed-tracing-instance-id", flags::DISTRIBUTED_TRACING_INSTANCE_ID),
    renamed("experimental-distributed-tracing-sampling-rate",
        flags::DISTRIBUTED_TRACING_SAMPLING_RATE),
    renamed("experimental-distributed-tracing-service-name",
        flags::DISTRIBUTED_TRACING_SERVICE_NAME),
    renamed("experimental-max-learners", flags::MAX_LEARNERS),
    renamed("experimental-memory-mlock", flags::MEMORY_MLOCK),
    renamed("experimental-peer-skip-client-san-verification",
        flags::PEER_SKIP_CLIENT_SAN_VERIFICATION),
    renamed("experimental-snapshot-catchup-entries", flags::SNAPSHOT_CATCHUP_ENTRIES),
    // This is how etcd spells the same setting in a file.
    renamed("experimental-snapshot-catch-up-entries", flags::SNAPSHOT_CATCHUP_ENTRIES),
    renamed("experimental-warning-apply-duration", flags::WARNING_APPLY_DURATION),
    renamed("experimental-warning-unary-request-duration", flags::WARNING_UNARY_REQUEST_DURATION),
    renamed("experimental-watch-progress-notify-interval", flags::WATCH_PROGRESS_NOTIFY_INTERVAL),

    gate("experimental-compact-hash-check-enabled", gates::COMPACT_HASH_CHECK),
    gate("experimental-enable-lease-checkpoint", gates::LEASE_CHECKPOINT),
    gate("experimental-enable-lease-checkpoint-persist", gates::LEASE_CHECKPOINT_PERSIST),
    gate("experimental-initial-corrupt-check", gates::INITIAL_CORRUPT_CHECK),
    gate("experimental-stop-grpc-service-on-defrag", gates::STOP_GRPC_SERVICE_ON_DEFRAG),
    gate("experimental-txn-mode-write-with-shared-buffer",
        gates::TXN_MODE_WRITE_WITH_SHARED_BUFFER),

    gone("enable-v2", Form::Bool, &["false"], NO_V2_API),
    gone("experimental-enable-v2v3", Form::Text, &[""], NO_V2_API),
    gone("proxy", Form::Text, &["off"], NO_V2_PROXY),
    gone("discovery", Form::Text, &[""],
        "there is no v2 discovery; use --discovery-endpoints and --discovery-token"),
    gone("debug", Form::Bool, &["false"], "--log-level=debug has replaced it"),
    gone("log-output", Form::Text, &["default", "stderr"], "--log-outputs has replaced it"),
    gone("log-package-levels", Form::Text, &[""], "--log-level sets one level for all messages"),
    gone("next-cluster-version-compatible", Form::Bool, &["false"],
        "Ballast does not open the data of etcd in place; import it"),

    tuned("discovery-proxy", Form::Text, "there is no v2 discovery"),
    tuned("proxy-dial-timeout", Form::Millis, NO_V2_PROXY),
    tuned("proxy-failure-wait", Form::Millis, NO_V2_PROXY),
    tuned("proxy-read-timeout", Form::Millis, NO_V2_PROXY),
    tuned("proxy-refresh-interval", Form::Millis, NO_V2_PROXY),
    tuned("proxy-write-timeout", Form::Millis, NO_V2_PROXY),
];

const fn renamed(name: &'static str, successor: &'static Flag) -> Retired {
    let fate = Fate::Renamed(successor);
    Retired { name, fate }
}

const fn gate(name: &'static str, successor: Gate) -> Retired {
    let fate = Fate::Gate(successor);
    Retired { name, fate }
}

const fn gone(
    name: &'static str,
    form: Form,
    off: &'static [&'static str],
    cause: &'static str,
) -> Retired {
    let fate = Fate::Gone { form, off, cause };
    Retired { name, fate }
}

const fn tuned(name: &'static str, form: Form, cause: &'static str) -> Retired {
    let fate = Fate::Tuned { form, cause };
    Retired { name, fate }
}

impl Retired {
    /// Looks up a name from the user's input.
    pub(crate) fn find(name: &str) -> Option<&'static Self> {
        RETIRED.iter().find(|retired| retired.name == name)
    }

    pub(crate) fn of_variable(name: &str) -> Option<&'static Self> {
        let mut all = RETIRED.iter();
        all.find(|retired| flags::env_name(retired.name) == name)
    }

    pub(crate) fn form(&self) -> Form {
        match self.fate {
            Fate::Renamed(successor) => successor.form,
            Fate::Gate(_) => Form::Bool,
            Fate::Gone { form, .. } | Fate::Tuned { form, .. } => form,
        }
    }

    /// What to write on a command line instead. None if the function is gone.
    pub(crate) fn successor(&self) -> Option<String> {
        match self.fate {
            Fate::Renamed(successor) => Some(format!("--{}", successor.name)),
            Fate::Gate(gate) => Some(format!("the feature gate {}", gate.name)),
            Fate::Gone { .. } | Fate::Tuned { .. } => None,
        }
    }
}
