//! The flags with which people run members, for the tests that draw them from a seed.

use std::collections::BTreeMap;

// A dependency on the operator would add its whole crate to each build of the tests.
#[path = "../../../operator/core/src/cluster/build/common_flags.rs"]
#[expect(dead_code, reason = "the tests bring their own flags for TLS")]
mod common_flags;

const QUOTA_BYTES: i64 = 2 << 30;
/// With the default of a minute, the operator's check would rarely meet a test's fault.
const FREQUENT_HASH_CHECKS: &str = "--compact-hash-check-time=1s";
const KUBEADM_FLAGS: [&str; 3] = [
    "--feature-gates=InitialCorruptCheck=true",
    "--snapshot-count=10000",
    "--watch-progress-notify-interval=5s",
];

/// Who has written the members' flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    Defaults,
    Operator,
    Kubeadm,
}

impl Deployment {
    /// Any three seeds in a row give all deployments.
    pub fn of_seed(seed: u64) -> Self {
        match seed % 3 {
            0 => Self::Defaults,
            1 => Self::Operator,
            _ => Self::Kubeadm,
        }
    }

    /// The flags other than names, addresses and certificates. A later flag overrides these.
    pub fn flags(self) -> Vec<String> {
        match self {
            Self::Defaults => Vec::new(),
            Self::Operator => (common_flags::fixed(QUOTA_BYTES).into_iter())
                .chain(common_flags::with_defaults(BTreeMap::new()))
                .chain([FREQUENT_HASH_CHECKS.to_owned()])
                .collect(),
            Self::Kubeadm => KUBEADM_FLAGS.map(str::to_owned).into(),
        }
    }
}
