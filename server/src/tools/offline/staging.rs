//! Stages the data directory that a restore, import, export or mirror creates.
//!
//! Promises: the directory `member` appears by one rename, when it is complete and synced. A failed
//! command removes what it staged, and two commands cannot stage in one data directory.

use std::fs::{self, File, TryLockError};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_storage::dirs;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use crate::config::data_dir::{self, DIR_MODE, RESTORING};
use crate::runtime::leftovers;
use crate::runtime::progress::Progress;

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
    has_reserved: bool,
    remove_on_drop: bool,
    _lock: File,
}

impl Staging {
    /// An empty directory, which is removed again unless it is published.
    pub(crate) fn temporary(data_dir: &Path) -> Result<Self> {
        check_free(data_dir)?;
        Self::resumable(data_dir, RESTORING)?.emptied()
    }

    /// The same under `name`, in a data directory whose `member` it is to replace.
    pub(crate) fn beside(data_dir: &Path, name: &str) -> Result<Self> {
        Self::lock(data_dir, name)?.emptied()
    }

    /// The directory `name`, with what an earlier command left in it. If it is new, it is removed
    /// again unless it is kept or published.
    pub(crate) fn resumable(data_dir: &Path, name: &str) -> Result<Self> {
        if !data_dir.join(name).exists() {
            check_free(data_dir)?;
        }
        let mut staging = Self::lock(data_dir, name)?;
        data_dir::reserve(data_dir);
        staging.has_reserved = true;
        Ok(staging)
    }

    /// An interrupted command may have left files.
    fn emptied(mut self) -> Result<Self> {
        self.remove_on_drop = true;
        for entry in fs::read_dir(&self.path)? {
            let path = entry?.path();
            if !path.ends_with(LOCK) {
                remove(&path)?;
            }
        }
        Ok(self)
    }

    fn lock(data_dir: &Path, name: &str) -> Result<Self> {
        let (path, created_data_dir) = (data_dir.join(name), !data_dir.exists());
        let is_new = !path.exists();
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
            has_reserved: false,
            remove_on_drop: is_new,
            _lock: lock,
        })
    }

    pub(crate) fn keep(&mut self) {
        self.remove_on_drop = false;
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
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
        self.complete()?;
        data_dir::unreserve(&self.data_dir)?;
        rename(&self.path, &self.data_dir.join("member"))?;
        self.keep();
        Ok(())
    }

    /// Publishes in place of an existing `member`, which gets this directory's name.
    pub(crate) fn exchange(mut self) -> Result<()> {
        self.complete()?;
        self.keep();
        exchange(&self.path, &self.data_dir.join("member"))
    }

    /// Makes the last changes to the directory's contents. Publishing it does that too.
    pub(crate) fn complete(&self) -> Result<()> {
        self.remove_scratch()?;
        data_dir::keep_etcd_out(&self.path)?;
        Ok(dirs::sync(&self.path)?)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // Best effort: the next attempt removes any leftovers.
        if !self.remove_on_drop || remove(&self.path).is_err() {
            return;
        }
        if self.has_reserved {
            let _ = data_dir::unreserve(&self.data_dir);
        }
        if self.created_data_dir {
            let _ = fs::remove_dir(&self.data_dir);
        }
    }
}

/// Gives `new` and a `member` each other's names: in one step, unless the file system cannot.
pub(crate) fn exchange(new: &Path, old: &Path) -> Result<()> {
    match renameat_with(CWD, new, CWD, old, RenameFlags::EXCHANGE) {
        Err(Errno::INVAL | Errno::NOSYS) => {
            let aside = old.with_file_name(data_dir::EXCHANGED);
            rename(old, &aside)?;
            rename(new, old)?;
            rename(&aside, new)
        }
        exchanged => {
            exchanged.with_context(|| format!("replace {}", old.display()))?;
            dirs::sync(parent(new))?;
            Ok(dirs::sync(parent(old))?)
        }
    }
}

/// Cleans up after an [`exchange`] that was killed between its three renames. It is undone if `old`
/// is missing, and otherwise completed. Without such a kill, this does nothing.
pub(crate) fn settle_exchange(new: &Path, old: &Path) -> Result<()> {
    let aside = old.with_file_name(data_dir::EXCHANGED);
    if !aside.exists() {
        Ok(())
    } else if !old.exists() {
        rename(&aside, old)
    } else if !new.exists() {
        rename(&aside, new)
    } else {
        // No kill leaves all three names, so the folder is somebody else's.
        Ok(())
    }
}

/// `path`, with a number behind it if it exists.
pub(crate) fn unused(path: &Path) -> PathBuf {
    let (mut candidate, mut number) = (path.to_owned(), 1);
    while candidate.symlink_metadata().is_ok() {
        number += 1;
        candidate = path.with_added_extension(number.to_string());
    }
    candidate
}

/// Replaces a small file atomically and durably.
pub(crate) fn write(path: &Path, contents: &str) -> Result<()> {
    let part = part_of(path);
    fs::write(&part, contents).with_context(|| format!("write {}", part.display()))?;
    dirs::sync(&part)?;
    rename(&part, path)
}

/// What an interrupted [`write`] leaves. The kubelet ignores a manifest that begins with a dot.
pub(crate) fn part_of(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().display();
    path.with_file_name(format!(".{name}.part"))
}

/// Renames a file or a directory, and syncs its new name.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<()> {
    leftovers::halt_if_signalled();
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

/// Removes a file or a tree, if it exists.
pub(crate) fn remove(path: &Path) -> Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::remove_file(path),
    };
    removed.with_context(|| format!("remove {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exchange_that_is_killed_after_any_rename_is_undone_or_completed() {
        for (renames, member_is_new) in [(0, false), (1, false), (2, true), (3, true)] {
            let dir = tempfile::tempdir().unwrap();
            let [new, old, aside] =
                ["member.next", "member", data_dir::EXCHANGED].map(|name| dir.path().join(name));
            fs::create_dir_all(new.join("new")).unwrap();
            fs::create_dir_all(old.join("old")).unwrap();
            for (from, to) in &[(&old, &aside), (&new, &old), (&aside, &new)][..renames] {
                fs::rename(from, to).unwrap();
            }

            settle_exchange(&new, &old).unwrap();

            let (with_new, with_old) = if member_is_new {
                (&old, &new)
            } else {
                (&new, &old)
            };
            assert!(with_new.join("new").exists(), "{renames} renames");
            assert!(with_old.join("old").exists(), "{renames} renames");
            assert!(!aside.exists(), "{renames} renames");
        }
    }
}
