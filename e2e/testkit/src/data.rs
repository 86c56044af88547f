//! The ways in which tests fill a data directory: a restore, an import and a copy.

use std::path::Path;
use std::process::Command;

/// The first keeps the cluster ID that the founders' flags give, and the second makes another. Both
/// keep the revision, which leaves the members the least evidence of a restore.
pub const RESTORE: &[&str] = &["snapshot", "restore", "--bump-revision=0"];
pub const IMPORT: &[&str] = &["import"];

/// Replaces `to` with a copy of `from`.
pub fn copy_dir(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).expect("the old directory can be removed");
    }
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}
