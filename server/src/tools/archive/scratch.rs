//! Gives a restore or a proof a private directory for the store's data in plain text.
//!
//! Promises: the directory is removed when it is dropped, and at Ctrl-C. If its process is killed,
//! the next one that makes such a directory in the same place removes it.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_archive::unpack::FileError;
use ballast_storage::error::Cause;
use ballast_storage::{StorageError, space};
use tempfile::TempDir;

use crate::config::data_dir::DIR_MODE;
use crate::runtime::clock;
use crate::runtime::leftovers::RemoveOnSignal;

const PREFIX: &str = "ballast-scratch-";
/// A younger directory may be about to be locked.
const STALE_AFTER: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Scratch {
    dir: TempDir,
    _lock: File,
    _on_signal: RemoveOnSignal,
}

impl Scratch {
    pub(crate) fn new(parent: &Path) -> Result<Self> {
        let failed = || format!("cannot create a scratch directory in {}", parent.display());
        for entry in fs::read_dir(parent).with_context(failed)?.flatten() {
            if entry
                .file_name()
                .as_encoded_bytes()
                .starts_with(PREFIX.as_bytes())
            {
                // Best effort: a leftover costs only space.
                let _ = remove_if_stale(&entry.path());
            }
        }
        let dir = tempfile::Builder::new()
            .prefix(PREFIX)
            .permissions(Permissions::from_mode(DIR_MODE))
            .tempdir_in(parent)
            .with_context(failed)?;
        let on_signal = RemoveOnSignal::new(dir.path());
        let lock = File::open(dir.path()).with_context(failed)?;
        lock.try_lock().with_context(failed)?;
        Ok(Self {
            dir,
            _lock: lock,
            _on_signal: on_signal,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }
}

fn remove_if_stale(dir: &Path) -> Result<()> {
    let found = dir.symlink_metadata()?;
    let is_own = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    if is_own && clock::wall().duration_since(found.modified()?)? >= STALE_AFTER {
        File::open(dir)?.try_lock()?;
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

/// The advice for a full disk, by what the command writes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DiskFull {
    #[error("the disk is too full; free some space, or put --scratch-dir on another disk")]
    Scratch,
    #[error(
        "the disk is too full; free some space, or put --scratch-dir or --data-dir on another disk"
    )]
    ScratchOrData,
    #[error("the disk is too full; free some space, or write the snapshot to another disk")]
    Snapshot,
    #[error("the disk is too full; free some space, or use a larger disk")]
    Other,
}

impl DiskFull {
    /// Adds this advice to an error that a full disk has caused, unless it has advice already.
    pub(crate) fn advise(self, error: anyhow::Error) -> anyhow::Error {
        if error.is::<Self>() {
            return error;
        }
        if let Some(FileError::NoRoom(_)) = error.downcast_ref() {
            return error.context(Self::Scratch);
        }

        let is_full = error.chain().any(|source| {
            let cause = source.downcast_ref().map(StorageError::cause);
            cause.or_else(|| source.downcast_ref().map(Cause::of_io)) == Some(Cause::DiskFull)
        });
        if is_full {
            return error.context(self);
        }
        error
    }
}

/// Fails unless `bytes` fit into the scratch directory `dir`.
pub(super) fn check_room(dir: &Path, bytes: u64) -> Result<()> {
    space::check(dir, bytes).map_err(|error| DiskFull::Scratch.advise(error.into()))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use ballast_archive::unpack::unpack;

    use super::*;

    #[test]
    fn only_a_full_disk_gets_the_advice_and_gets_it_once() {
        let dir = tempfile::tempdir().unwrap();
        for (error, count) in [
            (check_room(dir.path(), 1 << 60), 1),
            (fs::write("/dev/full", "data").context("write"), 1),
            (fs::write(dir.path(), "data").context("write"), 0),
        ] {
            let text = format!("{:#}", DiskFull::ScratchOrData.advise(error.unwrap_err()));
            assert_eq!(text.matches("--scratch-dir").count(), count, "{text}");
        }
    }

    #[test]
    fn a_snapshot_that_has_no_room_to_be_unpacked_gets_the_advice() {
        let packed = tempfile::NamedTempFile::new().unwrap();
        let database_header = [&[0; 16][..], b"\xed\xda\x0c\xed"].concat();
        zstd::stream::copy_encode(&database_header[..], packed.as_file(), 1).unwrap();

        let no_keys = || Err("no keys are needed".to_owned());
        let error = unpack(packed.path(), Path::new("/dev/full"), &no_keys, "", None).unwrap_err();
        let advised = DiskFull::ScratchOrData.advise(error.into());
        assert_eq!(advised.to_string(), DiskFull::Scratch.to_string());
    }

    #[test]
    fn what_a_killed_process_left_is_removed_and_what_is_in_use_is_not() {
        let parent = tempfile::tempdir().unwrap();
        let (used, left) = (
            Scratch::new(parent.path()).unwrap(),
            parent.path().join(PREFIX),
        );
        fs::create_dir(&left).unwrap();
        for dir in [used.path(), &left] {
            let dir = File::open(dir).unwrap();
            dir.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        let next = Scratch::new(parent.path()).unwrap();
        assert!(used.path().exists() && !left.exists());
        assert_eq!(next.path().metadata().unwrap().mode() & 0o777, 0o700);
    }
}
