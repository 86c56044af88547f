//! Stages the data directory that a restore, import, export or mirror creates.
//!
//! Promises: the directory `member` appears by one rename, when it is complete and synced. A failed
//! command removes what it staged, and two commands cannot stage in one data directory.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_storage::dirs;

use crate::data_dir::{self, DIR_MODE, RESTORING};
use crate::progress::Progress;

const LOCK: &str = "lock";
const SCRATCH: &str = "scratch";
const COPY_STEP_BYTES: u64 = 16 << 20;

pub(crate) fn check_free(data_dir: &Path) -> Result<()> {
    ensure!(
        data_dir::is_free(data_dir),
        "data-dir \"{}\" not empty or could not be read",
        data_dir.display()
    );
    Ok(())
}

/// A locked directory that becomes `member`.
#[derive(Debug)]
pub(crate) struct Staging {
    data_dir: PathBuf,
    path: PathBuf,
    created_data_dir: bool,
    remove_on_drop: bool,
    _lock: File,
}

impl Staging {
    /// An empty directory, which is removed again unless it is published.
    pub(crate) fn temporary(data_dir: &Path) -> Result<Self> {
        check_free(data_dir)?;
        let mut staging = Self::resumable(data_dir, RESTORING)?;
        staging.remove_on_drop = true;
        // An interrupted command may have left files.
        for entry in fs::read_dir(&staging.path)? {
            let path = entry?.path();
            if !path.ends_with(LOCK) {
                remove(&path)?;
            }
        }
        Ok(staging)
    }

    /// The directory `name`, with what an earlier command left in it. If it is new, it is removed
    /// again unless it is kept or published.
    pub(crate) fn resumable(data_dir: &Path, name: &str) -> Result<Self> {
        let (path, created_data_dir) = (data_dir.join(name), !data_dir.exists());
        let is_new = !path.exists();
        if is_new {
            check_free(data_dir)?;
        }
        dirs::make(&path, DIR_MODE)?;
        let cannot_lock = || format!("lock {}", path.display());
        let lock = File::create(path.join(LOCK)).with_context(cannot_lock)?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "{} is in use by another command: stop it first",
                    data_dir.display()
                );
            }
            locked => locked.with_context(cannot_lock)?,
        }
        Ok(Self {
            data_dir: data_dir.to_owned(),
            path,
            created_data_dir,
            remove_on_drop: is_new,
            _lock: lock,
        })
    }

    pub(crate) fn keep(&mut self) {
        self.remove_on_drop = false;
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// An empty directory for large intermediate files, on the data's own disk.
    pub(crate) fn scratch(&self) -> Result<PathBuf> {
        self.remove_scratch()?;
        dirs::make(&self.join(SCRATCH), DIR_MODE)?;
        Ok(self.join(SCRATCH))
    }

    pub(crate) fn remove_scratch(&self) -> Result<()> {
        remove(&self.join(SCRATCH))
    }

    pub(crate) fn publish(mut self) -> Result<()> {
        self.remove_scratch()?;
        dirs::sync(&self.path)?;
        rename(&self.path, &self.data_dir.join("member"))?;
        self.keep();
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Best effort: the next attempt removes any leftovers.
        if self.remove_on_drop && remove(&self.path).is_ok() && self.created_data_dir {
            let _ = fs::remove_dir(&self.data_dir);
        }
    }
}

/// Renames a file or a directory, and syncs its new name.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).with_context(|| format!("rename to {}", to.display()))?;
    Ok(dirs::sync(parent(to))?)
}

pub(crate) fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

/// Copies a file or a tree. The copy is writable even if the original is not.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let failed = || format!("copy {} to {}", from.display(), to.display());
    if !from.is_dir() {
        return copy_file(from, to).with_context(failed);
    }
    fs::create_dir(to).with_context(failed)?;
    for entry in fs::read_dir(from).with_context(failed)? {
        let name = entry.with_context(failed)?.file_name();
        copy(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let (from, mut to) = (File::open(from)?, File::create(to)?);
    let progress = Progress::bytes("copying", Some(from.metadata()?.len()));
    while let bytes @ 1.. = io::copy(&mut (&from).take(COPY_STEP_BYTES), &mut to)? {
        progress.advance(bytes);
    }
    Ok(())
}

fn remove(path: &Path) -> Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(path),
    };
    removed.with_context(|| format!("remove {}", path.display()))
}
