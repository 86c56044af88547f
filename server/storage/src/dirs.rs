//! Creates directories and replaces small files so that they survive a power cut.
//!
//! On some file systems a name is durable only after its parent directory is synced. Losing a
//! directory's name loses everything below it.
//!
//! etcd: client/pkg/fileutil, which syncs the WAL directory but not its ancestors.

use std::fs::{DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use crate::error::StorageError;

/// Creates a directory and any missing parents, durably. The parent of an existing directory is
/// synced too, because its creator may have crashed before doing so.
pub fn make(dir: &Path, mode: u32) -> Result<(), StorageError> {
    let missing: Vec<&Path> = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .collect();
    for dir in missing.iter().rev() {
        match DirBuilder::new().mode(mode).create(dir) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                return Err(StorageError::io("create", dir, error));
            }
            _ => sync_parent(dir)?,
        }
    }
    if !missing.is_empty() {
        return Ok(());
    }
    match sync_parent(dir) {
        // This user cannot open the parent, so it cannot have created the directory either.
        Err(StorageError::Io { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            Ok(())
        }
        synced => synced,
    }
}

fn sync_parent(dir: &Path) -> Result<(), StorageError> {
    match dir.parent() {
        None => Ok(()),
        Some(parent) if parent.as_os_str().is_empty() => sync(Path::new(".")),
        Some(parent) => sync(parent),
    }
}

/// Syncs a directory (or file), so that its new, renamed and removed names survive a power cut.
pub fn sync(dir: &Path) -> Result<(), StorageError> {
    File::open(dir)
        .and_then(|file| file.sync_all())
        .map_err(|error| StorageError::io("sync", dir, error))
}

/// Replaces a small file, so that a power cut leaves either its old or its new content.
pub fn replace_file(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let failed = |error| StorageError::io("write", path, error);
    let part = path.with_extension("part");

    std::fs::write(&part, bytes).map_err(failed)?;
    sync(&part)?;
    std::fs::rename(&part, path).map_err(failed)?;
    sync_parent(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn make_creates_missing_parents_and_is_idempotent() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b/c");
        make(&deep, 0o700).unwrap();
        make(&deep, 0o700).unwrap();
        assert!(deep.is_dir());
        std::fs::write(deep.join("file"), b"").unwrap();
        assert!(make(&deep.join("file/under"), 0o700).is_err());
    }
}
