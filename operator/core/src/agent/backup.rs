//! Writes a snapshot of a store to a backup file, and uploads it if its destination is a bucket.
//!
//! The file gets its final name only when it is complete, verified and synced, so a run after a
//! crash can trust a file of that name. A backup that is to be encrypted never reaches its
//! destination as plain text, not even under a temporary name. Only its owner may read the file.

use std::fs::{self, File};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::path::{Path, PathBuf};

use ballast_archive::keys::Keys;
use ballast_archive::pack::{Packer, create_private};
use clap::Args;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::{Deserialize, Serialize};

use super::identity::IdentityArgs;
use super::source::SourceArgs;
use super::{
    AgentError, MISSING, ObjectArgs, TERMINATION_LOG, call, file_hash, io_error, part_path,
    sync_dir, verified_hash,
};
use crate::clock;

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
    /// Compress the file with zstd. The plain snapshot is written to this directory first.
    #[arg(long, value_name = "DIR")]
    compress_in: Option<PathBuf>,
    /// Encrypt the compressed file to the identity's first key, and to each recipient.
    #[arg(long, requires = "compress_in")]
    encrypt: bool,
    #[command(flatten)]
    identity: IdentityArgs,
    #[arg(long, requires = "encrypt")]
    recipient: Vec<String>,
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
    /// For `snapshot prove --witness`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<String>,
    /// When the snapshot was asked for. None for the file of an earlier run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_time: Option<Time>,
}

/// The output of `snapshot status -w json`, with etcd's field names.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SnapshotStatus {
    pub revision: i64,
    total_key: i64,
}

/// Fetches, verifies and renames the snapshot, or verifies the file of an earlier run.
pub(super) fn run(args: &BackupArgs) -> Result<(), AgentError> {
    let object = args.object.open()?;
    let keys = args.encrypt.then(|| args.identity.keys(&args.recipient));
    let keys = keys.transpose().map_err(AgentError::Key)?;
    // A packed file is written again, because only its snapshot can be described.
    let report = if args.file.exists() && args.compress_in.is_none() {
        describe(args, &args.file)?
    } else {
        args.source.check(&args.endpoint)?;
        // The file of a failed backup may never be removed, so leave none. The first error counts.
        let fetched = fetch(args, &keys.unwrap_or_default());
        fetched.inspect_err(|_| drop(fs::remove_file(part_path(&args.file))))?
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

fn fetch(args: &BackupArgs, keys: &Keys) -> Result<BackupReport, AgentError> {
    let file = &args.file;
    let folder = file.parent().unwrap_or(Path::new("/"));
    fs::create_dir_all(folder).map_err(io_error("create", folder))?;
    let part = part_path(file);
    let report = match &args.compress_in {
        None => save(args, &part)?,
        Some(scratch) => save_packed(args, &scratch.join("snapshot.db"), &part, keys)?,
    };
    File::open(&part)
        .and_then(|f| f.sync_all())
        .map_err(io_error("sync", &part))?;
    fs::rename(&part, file).map_err(io_error("rename to", file))?;
    sync_dir(folder)?;
    Ok(report)
}

/// The file of an interrupted run would pass its mode on to the backup.
fn remove_leftover(path: &Path) -> Result<(), AgentError> {
    if path.exists() {
        fs::remove_file(path).map_err(io_error("remove", path))?;
    }
    Ok(())
}

fn save(args: &BackupArgs, to: &Path) -> Result<BackupReport, AgentError> {
    remove_leftover(to)?;
    let target = to.display().to_string();
    let endpoints = format!("--endpoints={}", args.endpoint);
    let mut save = vec!["snapshot", "save", &target, &endpoints];
    save.extend(args.flags.iter().map(String::as_str));

    let snapshot_time = Some(clock::now());
    call(&args.ballast, &save)?;
    Ok(BackupReport {
        snapshot_time,
        ..describe(args, to)?
    })
}

/// The report has the length and the hash of the packed file.
fn save_packed(
    args: &BackupArgs,
    plain: &Path,
    to: &Path,
    keys: &Keys,
) -> Result<BackupReport, AgentError> {
    remove_leftover(to)?;
    let pack = || {
        let mut packer = Packer::new(BufWriter::new(create_private(to)?), keys)?;
        io::copy(&mut File::open(plain)?, &mut packer)?;
        packer.finish()?.flush()
    };
    let saved = save(args, plain).and_then(|report| {
        pack().map_err(io_error("write", to))?;
        let (sha256, length) = file_hash(to)?;
        Ok(BackupReport {
            size_bytes: i64::try_from(length).unwrap_or(i64::MAX),
            sha256,
            ..report
        })
    });
    // The directory goes with the pod.
    let _ = fs::remove_file(plain);
    saved
}

/// Verifies a plain snapshot, and gets its witness.
fn describe(args: &BackupArgs, file: &Path) -> Result<BackupReport, AgentError> {
    let (sha256, length) = verified_hash(file)?;
    let status = status(&args.ballast, file)?;
    Ok(BackupReport {
        revision: status.revision,
        total_keys: status.total_key,
        size_bytes: i64::try_from(length).unwrap_or(i64::MAX),
        sha256,
        witness: args.source.witness(&args.endpoint, status.revision),
        snapshot_time: None,
    })
}

pub(super) fn status(ballast: &Path, file: &Path) -> Result<SnapshotStatus, AgentError> {
    let path = file.display().to_string();
    let printed = call(ballast, &["snapshot", "status", &path, "-w", "json"])?;
    serde_json::from_str(&printed).map_err(|source| AgentError::Status {
        path: file.to_owned(),
        source,
    })
}
