//! Opens a temporary copy of a database, for engines that write as soon as they open.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{Batch, Engine, EngineSize, Pairs, Tally};
use crate::error::{Cause, StorageError};

/// An engine opened on a copy. Dropping it removes the copy.
#[derive(Debug)]
pub(super) struct Copied<E> {
    /// None only during drop: the engine must close before its files are removed.
    engine: Option<E>,
    dir: PathBuf,
    original: PathBuf,
}

impl<E> Copied<E> {
    /// Copies the database directory `path` to the temporary directory and opens the copy.
    pub(super) fn open(
        path: &Path,
        open: impl FnOnce(&Path) -> Result<E, StorageError>,
    ) -> Result<Self, StorageError> {
        let name = format!("ballast-check-{:016x}", crate::files::nonce());
        let mut copy = Self {
            engine: None,
            dir: std::env::temp_dir().join(name),
            original: path.to_owned(),
        };
        copy_dir(path, &copy.dir)?;
        copy.engine = Some(open(&copy.dir).map_err(|error| copy.name_original(error))?);
        Ok(copy)
    }

    fn run<T>(&self, work: impl FnOnce(&E) -> Result<T, StorageError>) -> Result<T, StorageError> {
        let engine = self.engine.as_ref().expect("only drop takes the engine");
        work(engine).map_err(|error| self.name_original(error))
    }

    /// Puts the original's path into an error, because the copy is gone when a person reads it.
    /// Only a full disk is the copy's own fault.
    fn name_original(&self, mut error: StorageError) -> StorageError {
        if error.cause() != Cause::DiskFull
            && let StorageError::Io { path, .. }
            | StorageError::Engine { path, .. }
            | StorageError::Damaged { path, .. }
            | StorageError::DamagedRecord { path, .. }
            | StorageError::Refused { path, .. } = &mut error
            && let Ok(inside) = path.strip_prefix(&self.dir)
        {
            *path = self.original.iter().chain(inside).collect();
        }
        error
    }
}

fn copy_dir(from: &Path, to: &Path) -> Result<(), StorageError> {
    // Like the original, the copy is readable only by its owner.
    DirBuilder::new()
        .mode(0o700)
        .create(to)
        .map_err(|e| StorageError::io("create", to, e))?;
    for entry in fs::read_dir(from).map_err(|e| StorageError::io("list", from, e))? {
        let path = entry.map_err(|e| StorageError::io("list", from, e))?.path();
        let to = to.join(path.file_name().unwrap_or_default());
        if path.is_dir() {
            copy_dir(&path, &to)?;
        } else {
            fs::copy(&path, &to).map_err(|e| StorageError::io("copy", &path, e))?;
        }
    }
    Ok(())
}

impl<E> Drop for Copied<E> {
    fn drop(&mut self) {
        drop(self.engine.take());
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            tracing::warn!(path = %self.dir.display(), %error, "failed to remove temporary database copy; remove it by hand");
        }
    }
}

impl<E: Engine> Engine for Copied<E> {
    fn write(&self, batch: &Batch) -> Result<(), StorageError> {
        self.run(|engine| engine.write(batch))
    }
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.run(|engine| engine.get(key))
    }
    fn scan(&self, start: &[u8], end: &[u8], bytes_max: usize) -> Result<Pairs, StorageError> {
        self.run(|engine| engine.scan(start, end, bytes_max))
    }
    fn size(&self) -> Result<EngineSize, StorageError> {
        self.run(Engine::size)
    }
    fn tally(&self) -> Result<Option<Tally>, StorageError> {
        self.run(Engine::tally)
    }
}
