//! Restores a snapshot into the data directory of a new store, at most once.
//!
//! The directory gets its final name only when it is complete. An interrupted run leaves
//! `<dir>.part`, which the next run removes. A mark in the directory distinguishes the result of
//! this restore from data that was on the volume before.

use std::fs::{self, File};
use std::path::Path;

use super::{AgentError, call, io_error, part_path, sync_dir, verified_hash};

/// The file in the data directory that holds the mark.
const MARK_FILE: &str = "restored-from";

/// Restores, unless an earlier run did. Other data is an error, and is not touched.
pub(super) fn run(
    ballast: &Path,
    snapshot: &Path,
    sha256: &str,
    data_dir: &Path,
    mark: Option<&str>,
    flags: &[String],
) -> Result<(), AgentError> {
    let empty = fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_none());
    if data_dir.exists() && !empty {
        let found = fs::read_to_string(data_dir.join(MARK_FILE)).ok();
        if mark.is_some() && mark != found.as_deref() {
            return Err(AgentError::NotEmpty(data_dir.to_owned()));
        }
        tracing::info!(dir = %data_dir.display(), "data directory is already restored");
        return Ok(());
    }
    let (found, _) = verified_hash(snapshot)?;
    if found != sha256 {
        return Err(AgentError::HashMismatch {
            path: snapshot.to_owned(),
            found,
            wanted: sha256.to_owned(),
        });
    }
    let part = part_path(data_dir);
    if part.exists() {
        fs::remove_dir_all(&part).map_err(io_error("remove", &part))?;
    }
    let (from, to) = (snapshot.display().to_string(), part.display().to_string());
    let mut args = vec!["snapshot", "restore", &from, "--data-dir", &to];
    args.extend(flags.iter().map(String::as_str));
    call(ballast, &args)?;
    if let Some(mark) = mark {
        let path = part.join(MARK_FILE);
        fs::write(&path, mark)
            .and_then(|()| File::open(&path)?.sync_all())
            .map_err(io_error("write", &path))?;
        sync_dir(&part)?;
    }
    fs::rename(&part, data_dir).map_err(io_error("rename to", data_dir))?;
    sync_dir(data_dir.parent().unwrap_or(Path::new("/")))
}
