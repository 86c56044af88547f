//! Writes a snapshot of a store to a backup file.
//!
//! The file gets its final name only when it is complete, verified and synced, so a run after a
//! crash can trust a file of that name.

use std::fs::{self, File};
use std::path::Path;

use serde::Deserialize;

use super::{AgentError, call, io_error, part_path, sync_dir, verified_hash};
use crate::backup::plan::BackupReport;

/// The output of `snapshot status -w json`, with etcd's field names.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotStatus {
    revision: i64,
    total_key: i64,
}

/// Fetches, verifies and renames the snapshot, or verifies the file of an earlier run.
pub(super) fn run(ballast: &Path, endpoint: &str, file: &Path) -> Result<BackupReport, AgentError> {
    if file.exists() {
        describe(ballast, file)
    } else {
        fetch(ballast, endpoint, file)
    }
}

fn fetch(ballast: &Path, endpoint: &str, file: &Path) -> Result<BackupReport, AgentError> {
    let folder = file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).map_err(io_error("create", folder))?;
    let part = part_path(file);
    if part.exists() {
        fs::remove_file(&part).map_err(io_error("remove", &part))?;
    }
    let target = part.display().to_string();
    let endpoints = format!("--endpoints={endpoint}");
    call(ballast, &["snapshot", "save", &target, &endpoints])?;
    let report = describe(ballast, &part)?;
    File::open(&part)
        .and_then(|f| f.sync_all())
        .map_err(io_error("sync", &part))?;
    fs::rename(&part, file).map_err(io_error("rename to", file))?;
    sync_dir(folder)?;
    Ok(report)
}

fn describe(ballast: &Path, file: &Path) -> Result<BackupReport, AgentError> {
    let (sha256, length) = verified_hash(file)?;
    let path = file.display().to_string();
    let printed = call(ballast, &["snapshot", "status", &path, "-w", "json"])?;
    let status: SnapshotStatus =
        serde_json::from_str(&printed).map_err(|source| AgentError::Status {
            path: file.to_owned(),
            source,
        })?;
    Ok(BackupReport {
        revision: status.revision,
        total_keys: status.total_key,
        size_bytes: i64::try_from(length).unwrap_or(i64::MAX),
        sha256,
    })
}
