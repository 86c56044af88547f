//! Restores a snapshot into the data directory of a new store, at most once.
//!
//! The directory gets its final name only when it is complete. An interrupted run leaves
//! `<dir>.part`, which the next run removes. A mark in the directory distinguishes the result of
//! this restore from data that was on the volume before.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use clap::Args;

use super::backup::describe;
use super::{AgentError, ObjectArgs, call, io_error, part_path, sync_dir, verified_hash};

/// The file in the data directory that holds the mark.
const MARK_FILE: &str = "restored-from";
/// The file in the data directory from which a repeated run reports the revision.
const REVISION_FILE: &str = "restored-revision";

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[arg(long)]
    ballast: PathBuf,
    #[arg(long)]
    snapshot: PathBuf,
    #[command(flatten)]
    object: ObjectArgs,
    /// The recorded hash of the whole file. The snapshot's own hash is always verified.
    #[arg(long)]
    sha256: Option<String>,
    #[arg(long)]
    data_dir: PathBuf,
    /// Identifies this restore: an existing directory without this mark is refused. If omitted,
    /// any existing directory counts as restored, for pods that run the restore at every start.
    #[arg(long)]
    mark: Option<String>,
    /// Write the snapshot's revision to this file.
    #[arg(long, requires = "mark")]
    report: Option<PathBuf>,
    /// Flags of `snapshot restore`.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// Restores, unless an earlier run did. Other data is an error, and is not touched.
pub(super) fn run(args: &RestoreArgs) -> Result<(), AgentError> {
    let data_dir = &args.data_dir;
    let empty = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_none());
    if data_dir.exists() && !empty {
        let found = fs::read_to_string(data_dir.join(MARK_FILE)).ok();
        if args.mark.is_some() && args.mark != found {
            return Err(AgentError::NotEmpty(data_dir.clone()));
        }
        tracing::info!(dir = %data_dir.display(), "data directory is already restored");
    } else {
        fetch(args)?;
        restore(args)?;
    }
    let Some(report) = &args.report else {
        return Ok(());
    };
    let recorded = data_dir.join(REVISION_FILE);
    let revision = fs::read(&recorded).map_err(io_error("read", &recorded))?;
    fs::write(report, revision).map_err(io_error("write", report))
}

/// Downloads the snapshot if it is in a bucket, and verifies it.
fn fetch(args: &RestoreArgs) -> Result<(), AgentError> {
    if let Some(object) = args.object.open()? {
        object.download(&args.snapshot)?;
    }
    let (found, _) = verified_hash(&args.snapshot)?;
    match &args.sha256 {
        Some(wanted) if *wanted != found => Err(AgentError::HashMismatch {
            path: args.snapshot.clone(),
            found,
            wanted: wanted.clone(),
        }),
        _ => Ok(()),
    }
}

fn restore(args: &RestoreArgs) -> Result<(), AgentError> {
    let RestoreArgs {
        ballast,
        snapshot,
        data_dir,
        ..
    } = args;
    let part = part_path(data_dir);
    if part.exists() {
        fs::remove_dir_all(&part).map_err(io_error("remove", &part))?;
    }
    let (from, to) = (snapshot.display().to_string(), part.display().to_string());
    let mut command = vec!["snapshot", "restore", &from, "--data-dir", &to];
    command.extend(args.flags.iter().map(String::as_str));
    call(ballast, &command)?;
    if let Some(mark) = &args.mark {
        write_durably(&part, MARK_FILE, mark)?;
    }
    if args.report.is_some() {
        let revision = describe(ballast, snapshot)?.revision;
        write_durably(&part, REVISION_FILE, &revision.to_string())?;
    }
    fs::rename(&part, data_dir).map_err(io_error("rename to", data_dir))?;
    sync_dir(data_dir.parent().unwrap_or(Path::new("/")))
}

fn write_durably(folder: &Path, name: &str, content: &str) -> Result<(), AgentError> {
    let path = folder.join(name);
    fs::write(&path, content)
        .and_then(|()| File::open(&path)?.sync_all())
        .map_err(io_error("write", &path))?;
    sync_dir(folder)
}
