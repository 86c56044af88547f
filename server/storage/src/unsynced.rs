//! Rewrites data that a failed sync left only in the page cache.
//!
//! After a failed sync the kernel marks the dirty pages clean. Reads still see them and the next
//! sync succeeds, but a power cut loses them, so they must be written again. The log knows where
//! its unsynced part begins (`wal/writer.rs`). A database is rewritten in full by the next open,
//! which finds the marker `db/UNSYNCED`.
//!
//! The marker needs no sync: anything that loses it also empties the page cache. If the disk is too
//! full for a new file, the sticky bit of `db/CURRENT` is the marker.
//!
//! etcd: none; it trusts the second sync.

use std::fs::{File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::backend::current::{self, CURRENT};
use crate::error::StorageError;

const MARKER: &str = "UNSYNCED";
const STICKY: u32 = 0o1000;
const PIECE_BYTES: u64 = 1 << 20;

/// Rewrites the bytes from `at` to `end` unchanged, so that the next sync covers them.
pub(crate) fn rewrite(file: &File, mut at: u64, end: u64) -> io::Result<()> {
    let mut piece = Vec::new();
    while at < end {
        piece.resize(PIECE_BYTES.min(end - at) as usize, 0);
        file.read_exact_at(&mut piece, at)?;
        file.write_all_at(&piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}

/// Records that a write to the database in `dir` failed.
pub(crate) fn mark_unsynced(dir: &Path) {
    if let Err(error) = File::create(dir.join(MARKER))
        && change_mode(&dir.join(CURRENT), |mode| mode | STICKY).is_err()
    {
        tracing::error!(
            dir = %dir.display(),
            %error,
            "cannot record that the last write may be missing; restore this member after any power loss"
        );
    }
}

/// Rewrites and syncs the database if it is marked, then clears the marker.
pub(crate) fn rewrite_if_marked(dir: &Path, database: &Path) -> Result<(), StorageError> {
    let marker = dir.join(MARKER);
    let current = dir.join(CURRENT);
    let is_sticky = mode_of(&current).is_ok_and(|mode| mode & STICKY != 0);
    if !marker.exists() && !is_sticky {
        return Ok(());
    }
    tracing::warn!(database = %database.display(), "rewriting the database because a write failed in the previous run; check the disk");
    rewrite_path(database).map_err(|error| StorageError::io("rewrite", database, error))?;
    if is_sticky {
        change_mode(&current, |mode| mode & !STICKY)
            .map_err(|error| StorageError::io("change the mode of", &current, error))?;
    }
    current::remove(&marker)
}

fn mode_of(path: &Path) -> io::Result<u32> {
    Ok(path.metadata()?.permissions().mode())
}

fn change_mode(path: &Path, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    std::fs::set_permissions(path, Permissions::from_mode(change(mode_of(path)?)))
}

fn rewrite_path(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            rewrite_path(&entry?.path())?;
        }
        return File::open(path)?.sync_all();
    }
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut at = 0;
    // Skip holes, so that the rewrite allocates no space.
    while let Some(data) = found(seek(&file, SeekFrom::Data(at)))? {
        let Some(hole) = found(seek(&file, SeekFrom::Hole(data)))? else {
            break;
        };
        rewrite(&file, data, hole)?;
        at = hole;
    }
    file.sync_all()
}

/// Maps a seek past the last data to None.
fn found(at: rustix::io::Result<u64>) -> io::Result<Option<u64>> {
    match at {
        Err(Errno::NXIO) => Ok(None),
        at => Ok(Some(at?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sticky_bit_is_the_marker_if_no_file_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().join(name);
        File::create(at(CURRENT)).unwrap();
        File::create(at("database")).unwrap();
        std::os::unix::fs::symlink("no/such/folder", at(MARKER)).unwrap();
        mark_unsynced(dir.path());
        // A missing database fails only if the marker triggers a rewrite.
        rewrite_if_marked(dir.path(), &at("missing")).unwrap_err();
        rewrite_if_marked(dir.path(), &at("database")).unwrap();
        rewrite_if_marked(dir.path(), &at("missing")).unwrap();
    }

    #[test]
    fn a_marked_database_is_rewritten_once_and_keeps_its_contents_and_holes() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("000001.sled");
        std::fs::create_dir_all(database.join("blobs")).unwrap();
        let path = database.join("blobs/1");
        let file = File::create(&path).unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(b"end", 64 << 20).unwrap();
        let (before, old) = (std::fs::read(&path).unwrap(), file.metadata().unwrap());
        mark_unsynced(dir.path());
        rewrite_if_marked(dir.path(), &database).unwrap();
        assert!(!dir.path().join(MARKER).exists());
        assert_eq!(std::fs::read(&path).unwrap(), before);
        let blocks = |file: &std::fs::Metadata| std::os::unix::fs::MetadataExt::blocks(file);
        assert!(blocks(&file.metadata().unwrap()) <= blocks(&old) + 64);
        // Without the marker, the database is not touched.
        rewrite_if_marked(dir.path(), Path::new("nowhere")).unwrap();
    }
}
