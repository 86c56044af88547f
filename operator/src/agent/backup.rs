//! Writes a snapshot of a store to a backup file, and uploads it if its destination is a bucket.
//!
//! The file gets its final name only when it is complete, verified and synced, so a run after a
//! crash can trust a file of that name.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::{Deserialize, Serialize};

use super::source::SourceArgs;
use super::{
    AgentError, MISSING, ObjectArgs, TERMINATION_LOG, call, io_error, part_path, sync_dir,
    verified_hash,
};

#[derive(Debug, Args)]
pub struct BackupArgs {
    #[arg(long)]
    ballast: PathBuf,
    #[arg(long)]
    endpoint: String,
    #[command(flatten)]
    source: SourceArgs,
    #[arg(long)]
    file: PathBuf,
    #[command(flatten)]
    object: ObjectArgs,
    #[arg(long, default_value = TERMINATION_LOG)]
    pub(super) report: PathBuf,
    /// Flags of `snapshot save`.
    #[arg(last = true)]
    flags: Vec<String>,
}

#[derive(Debug, Args)]
pub struct FindArgs {
    #[arg(long)]
    file: PathBuf,
    #[command(flatten)]
    object: ObjectArgs,
    #[arg(long, default_value = TERMINATION_LOG)]
    report: PathBuf,
}

/// The termination message of a backup pod that succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupReport {
    pub revision: i64,
    pub total_keys: i64,
    pub size_bytes: i64,
    pub sha256: String,
}

/// The output of `snapshot status -w json`, with etcd's field names.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct SnapshotStatus {
    revision: i64,
    total_key: i64,
}

/// Fetches, verifies and renames the snapshot, or verifies the file of an earlier run.
pub(super) fn run(args: &BackupArgs) -> Result<(), AgentError> {
    let object = args.object.open()?;
    let report = if args.file.exists() {
        describe(&args.ballast, &args.file)?
    } else {
        args.source.check(&args.endpoint)?;
        // The file of a failed backup may never be removed, so leave none. The first error counts.
        fetch(args).inspect_err(|_| drop(fs::remove_file(part_path(&args.file))))?
    };
    if let Some(object) = object {
        object.upload(&args.file)?;
    }
    let json = serde_json::to_vec(&report).expect("a report is plain data");
    fs::write(&args.report, json).map_err(io_error("write", &args.report))
}

/// Reports the length of a backup, or that it is missing.
pub(super) fn find(args: &FindArgs) -> Result<(), AgentError> {
    let length = match args.object.open()? {
        Some(object) => object.size()?,
        None => match fs::metadata(&args.file) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            found => Some(found.map_err(io_error("stat", &args.file))?.len()),
        },
    };
    let report = length.map_or(MISSING.to_owned(), |length| length.to_string());
    fs::write(&args.report, report).map_err(io_error("write", &args.report))
}

fn fetch(args: &BackupArgs) -> Result<BackupReport, AgentError> {
    let BackupArgs {
        ballast,
        endpoint,
        file,
        ..
    } = args;
    let folder = file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).map_err(io_error("create", folder))?;
    let part = part_path(file);
    if part.exists() {
        fs::remove_file(&part).map_err(io_error("remove", &part))?;
    }
    let target = part.display().to_string();
    let endpoints = format!("--endpoints={endpoint}");
    let mut save = vec!["snapshot", "save", &target, &endpoints];
    save.extend(args.flags.iter().map(String::as_str));
    call(ballast, &save)?;
    let report = describe(ballast, &part)?;
    File::open(&part)
        .and_then(|f| f.sync_all())
        .map_err(io_error("sync", &part))?;
    fs::rename(&part, file).map_err(io_error("rename to", file))?;
    sync_dir(folder)?;
    Ok(report)
}

pub(super) fn describe(ballast: &Path, file: &Path) -> Result<BackupReport, AgentError> {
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
