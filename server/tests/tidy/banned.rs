//! Checks that pure code stays pure, and that a dependency stays in the folder that wraps it.

use crate::source::{assert_none, sources};

/// A folder, the words that its code must not contain, and the reason.
const BANNED: [(&str, &[&str], &str); 4] = [
    (
        "server/src/verdict",
        &[
            "async ",
            "tokio::",
            "tonic::",
            "tracing::",
            "parking_lot",
            "std::sync",
            "std::thread",
            "Instant",
            "SystemTime",
            "std::fs",
            "std::io",
            "std::net",
            "std::env",
            "Store",
            "::client",
            "::config",
            "::telemetry",
            "::transport",
            "::runtime",
        ],
        "a verdict follows from its evidence alone",
    ),
    (
        "server/src/state/apply",
        &[
            "tonic::",
            "SystemTime::",
            ".now()",
            "::now",
            "rand::",
            "config::",
            "peer::",
        ],
        "apply is deterministic",
    ),
    (
        "server/storage/src/mvcc",
        &["redb::", "sled::"],
        "an engine is named in backend/<engine>.rs only",
    ),
    (
        "operator/src/cluster/plan",
        &["kube::Api", "kube::Client", "async "],
        "plan is pure",
    ),
];

#[test]
fn only_the_raft_folder_names_openraft() {
    let outside = sources("rs").into_iter().filter(|source| {
        source.path.starts_with("server/src/")
            && !source.path.starts_with("server/src/consensus/raft/")
            // A log filter may name one of its modules in a string.
            && source.code().replace("\"openraft::", "").contains("openraft::")
    });
    assert_none(outside.map(|source| source.path));
}

#[test]
fn pure_folders_use_no_banned_names() {
    let mut problems = Vec::new();
    for source in sources("rs") {
        for (folder, words, why) in BANNED {
            if source.path.starts_with(folder) {
                let code = source.code();
                let used = words.iter().filter(|word| code.contains(**word));
                problems.extend(used.map(|word| format!("{}: {word} ({why})", source.path)));
            }
        }
    }
    assert_none(problems);
}
