//! Restores a snapshot into the data directory of a new store, at most once.
//!
//! The directory gets its final name only when it is complete. An interrupted run leaves
//! `<dir>.part`, which the next run removes. A mark in the directory distinguishes the result of
//! this restore from data that was on the volume before.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use ballast_archive::floor::AHEAD_BUMP_MIN;
use ballast_archive::report::Restored;
use clap::Args;

use super::backup::status;
use super::floor::{bump, revision_floor};
use super::snapshot::SnapshotArgs;
use super::{AgentError, ask, call, io_error, part_path, sync_dir};
use crate::clock;

const BUMP_FLAG: &str = "--bump-revision=";
/// The file in the data directory that holds the mark.
pub(super) const MARK_FILE: &str = "restored-from";
/// The file in the data directory from which a repeated run reports the revision.
const REVISION_FILE: &str = "restored-revision";

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[arg(long)]
    ballast: PathBuf,
    #[command(flatten)]
    source: SnapshotArgs,
    #[arg(long)]
    data_dir: PathBuf,
    /// Identifies this restore: an existing directory without this mark is refused.
    #[arg(long)]
    mark: String,
    /// Write the snapshot's revision to this file.
    #[arg(long)]
    report: Option<PathBuf>,
    /// A revision that clients have seen.
    #[arg(long, default_value_t = 0)]
    above: i64,
    /// Flags of `snapshot restore`. With `--bump-revision=N`, the store starts at a revision that
    /// follows the clock.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// Restores, unless an earlier run did. Other data is an error, and is not touched.
pub(super) fn run(args: &RestoreArgs) -> Result<(), AgentError> {
    let data_dir = &args.data_dir;
    let empty = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_none());
    if data_dir.exists() && !empty {
        let found = fs::read_to_string(data_dir.join(MARK_FILE)).ok();
        if found.as_ref() != Some(&args.mark) {
            return Err(AgentError::NotEmpty(data_dir.clone()));
        }
        tracing::info!(dir = %data_dir.display(), "data directory is already restored");
    } else {
        args.source
            .with_snapshot(|snapshot| restore(args, snapshot))?;
    }
    let Some(report) = &args.report else {
        return Ok(());
    };
    let recorded = data_dir.join(REVISION_FILE);
    let revision = fs::read(&recorded).map_err(io_error("read", &recorded))?;
    fs::write(report, revision).map_err(io_error("write", report))
}

fn restore(args: &RestoreArgs, snapshot: &Path) -> Result<(), AgentError> {
    let (data_dir, part) = (&args.data_dir, part_path(&args.data_dir));
    let revision = if leaves_revision_to_store(args) {
        fill(args, snapshot, &part)?
    } else {
        let found = status(&args.ballast, snapshot)?.revision;
        if let Some(real) = fill_by_bump(args, snapshot, &part, found)? {
            fill_by_bump(args, snapshot, &part, real)?;
        }
        found
    };
    write_durably(&part, MARK_FILE, &args.mark)?;
    if args.report.is_some() {
        write_durably(&part, REVISION_FILE, &revision.to_string())?;
    }
    fs::rename(&part, data_dir).map_err(io_error("rename to", data_dir))?;
    sync_dir(data_dir.parent().unwrap_or(Path::new("/")))
}

/// Whether `ballast restore` would add as much to a revision that is ahead of the clock as the
/// flags ask for.
fn leaves_revision_to_store(args: &RestoreArgs) -> bool {
    args.flags
        .iter()
        .filter_map(|flag| flag.strip_prefix(BUMP_FLAG))
        .any(|bump| bump.parse().is_ok_and(|bump: i64| bump <= AHEAD_BUMP_MIN))
}

/// Returns the snapshot's revision.
fn fill(args: &RestoreArgs, snapshot: &Path, to: &Path) -> Result<i64, AgentError> {
    if to.exists() {
        fs::remove_dir_all(to).map_err(io_error("remove", to))?;
    }
    let mut command = Command::new(&args.ballast);
    command.args(["restore", "--json", &format!("--above={}", args.above)]);
    command
        .arg("--from")
        .arg(snapshot)
        .arg("--data-dir")
        .arg(to);
    let is_of_member = |flag: &&String| !flag.starts_with(BUMP_FLAG) && *flag != "--mark-compacted";
    command.args(args.flags.iter().filter(is_of_member));
    let restored: Restored = ask(command, "restore")?;
    for warning in &restored.warnings {
        tracing::warn!(warning, "the restore has warned");
    }
    Ok(restored.revision)
}

/// Runs `snapshot restore` on a snapshot of this revision, into `to`. Returns the snapshot's real
/// revision if that is so much higher that the store would start ahead of the clock.
///
/// `snapshot status` reports the last record, but a compaction may have removed later ones, such as
/// the one with which an earlier restore raised the revision.
fn fill_by_bump(
    args: &RestoreArgs,
    snapshot: &Path,
    to: &Path,
    revision: i64,
) -> Result<Option<i64>, AgentError> {
    if to.exists() {
        fs::remove_dir_all(to).map_err(io_error("remove", to))?;
    }
    let (floor, mut added) = (revision_floor(clock::now_micros()), None);
    let mut flags = args.flags.clone();
    for flag in &mut flags {
        if let Some(requested) = flag.strip_prefix(BUMP_FLAG).and_then(|n| n.parse().ok()) {
            let seen = revision.max(args.above);
            if seen >= floor {
                tracing::warn!(
                    revision = seen,
                    floor,
                    "the snapshot's revision exceeds the clock-based starting revision; check the clock"
                );
            }
            *flag = format!(
                "{BUMP_FLAG}{}",
                added.insert(seen - revision + bump(seen, floor, requested))
            );
        }
    }
    let (from, to) = (snapshot.display().to_string(), to.display().to_string());
    let mut command = vec!["snapshot", "restore", &from, "--data-dir", &to];
    command.extend(flags.iter().map(String::as_str));
    let printed = call(&args.ballast, &command)?;
    let start = start_revision(&printed).filter(|n| *n > revision_floor(clock::now_micros()));
    let real = start.zip(added).map(|(start, added)| start - added);
    Ok(real.filter(|real| *real > revision))
}

/// `snapshot restore` prints "restored 3 records at revision 9, 0 leases".
fn start_revision(printed: &str) -> Option<i64> {
    let (_, rest) = printed.split_once(" at revision ")?;
    rest.split_once(',')?.0.parse().ok()
}

pub(super) fn write_durably(folder: &Path, name: &str, content: &str) -> Result<(), AgentError> {
    let path = folder.join(name);
    fs::write(&path, content)
        .and_then(|()| File::open(&path)?.sync_all())
        .map_err(io_error("write", &path))?;
    sync_dir(folder)
}
