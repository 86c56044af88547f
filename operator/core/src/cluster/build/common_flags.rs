//! Builds the flags that every member gets, whatever its name and its addresses.
//!
//! The benchmarks and the tests compile this file too, to run a store as the operator deploys it.
//! So it uses only the standard library.
//!
//! These flags are not among a pod's inputs: a new one restarts no member, and arrives with the
//! member's next pod. Every release from the floor on must therefore know it.

use std::collections::BTreeMap;

const FEATURE_GATES: &str = "feature-gates";
/// The former flag for the gate `CompactHashCheck`. A member refuses to get both.
const FORMER_HASH_CHECK: &str = "experimental-compact-hash-check-enabled";
const PROGRESS_INTERVAL: &str = "watch-progress-notify-interval";
/// A member refuses to get both names.
const FORMER_PROGRESS_INTERVAL: &str = "experimental-watch-progress-notify-interval";

/// The common names by which a member knows its callers' certificates.
pub(super) struct CommonNames {
    pub(super) member: &'static str,
    pub(super) operator: &'static str,
    pub(super) backup: &'static str,
}

/// The flags that the user's options cannot replace.
pub(super) fn fixed(quota_bytes: i64) -> [String; 3] {
    [
        "--max-learners=2".to_owned(),
        format!("--quota-backend-bytes={quota_bytes}"),
        // The operator schedules defragmentation itself, to avoid backups and to report it in the
        // status and events. Near its quota, a member still defragments on its own.
        "--auto-defrag=off".to_owned(),
    ]
}

/// The flags for the user's options, and for the operator's defaults where those are silent.
pub(super) fn with_defaults(mut options: BTreeMap<String, String>) -> impl Iterator<Item = String> {
    if !options.contains_key(FORMER_HASH_CHECK) {
        enable_hash_check(options.entry(FEATURE_GATES.to_owned()).or_default());
    }

    // A quiet watcher resumes from the last revision that it was told. With the server's default,
    // that may be ten minutes old, or compacted. kubeadm sets the same interval.
    if !options.contains_key(PROGRESS_INTERVAL) && !options.contains_key(FORMER_PROGRESS_INTERVAL) {
        options.insert(PROGRESS_INTERVAL.to_owned(), "5s".to_owned());
    }

    options
        .into_iter()
        .map(|(flag, value)| format!("--{flag}={value}"))
}

/// Without a check no CORRUPT alarm is raised, and a member that has diverged is never repaired.
fn enable_hash_check(gates: &mut String) {
    let mut named = gates.split([',', '=']).map(str::trim);
    if !named.any(|gate| matches!(gate, "CompactHashCheck" | "AllAlpha")) {
        let separator = if gates.is_empty() { "" } else { "," };
        *gates = format!("CompactHashCheck=true{separator}{gates}");
    }
}

/// The flags for mutual TLS towards clients and peers, with the files of a Secret in `folder`.
pub(super) fn tls(folder: &str, names: &CommonNames) -> impl Iterator<Item = String> {
    let files = ["", "peer-"].into_iter().flat_map(move |port| {
        [
            format!("--{port}cert-file={folder}/tls.crt"),
            format!("--{port}key-file={folder}/tls.key"),
            format!("--{port}trusted-ca-file={folder}/ca.crt"),
            format!("--{port}client-cert-auth"),
        ]
    });
    files.chain([
        // The common name proves that a peer is a member. DNS is late for a new pod's address.
        format!("--peer-cert-allowed-cn={}", names.member),
        "--peer-skip-client-san-verification".to_owned(),
        format!("--maintenance-client-cn={}", names.operator),
        format!("--backup-client-cn={}", names.backup),
    ])
}
