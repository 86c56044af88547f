//! Bytes that count as written and are on no disk.
//!
//! After a sync that failed, the kernel takes what it had to write for written: it is read from the cache as before, the next sync succeeds
//! without it, and a power cut takes it back. So whoever goes on with it writes it again. The log knows where that begins (`wal/writer.rs`). A
//! database is written again as a whole, at the open after the failure, which finds a word of it: `db/UNSYNCED`. The word needs no sync, since what
//! would take it away takes away the cache too. On a disk too full for another file the word is the sticky bit of `db/CURRENT`, which takes no room.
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

const WORD: &str = "UNSYNCED";
const STICKY: u32 = 0o1000;
const PIECE_BYTES: u64 = 1 << 20;

/// Writes the bytes from `at` to `end` once more, as they are. They are synced with the next sync.
pub(crate) fn write_again(file: &File, mut at: u64, end: u64) -> io::Result<()> {
    let mut piece = Vec::new();
    while at < end {
        piece.resize(PIECE_BYTES.min(end - at) as usize, 0);
        file.read_exact_at(&mut piece, at)?;
        file.write_all_at(&piece, at)?;
        at += piece.len() as u64;
    }
    Ok(())
}

/// Leaves word that a write of the database in `dir` failed.
pub(crate) fn leave_word(dir: &Path) {
    if let Err(error) = File::create(dir.join(WORD))
        && change_mode(&dir.join(CURRENT), |mode| mode | STICKY).is_err()
    {
        tracing::error!(
            dir = %dir.display(),
            %error,
            "cannot leave word that the database may lack what was written last: restore this member if the power fails"
        );
    }
}

/// Writes the database again if there is word of a failure.
pub(crate) fn settle(dir: &Path, database: &Path) -> Result<(), StorageError> {
    let word = dir.join(WORD);
    let current = dir.join(CURRENT);
    let is_sticky = mode_of(&current).is_ok_and(|mode| mode & STICKY != 0);
    if !word.exists() && !is_sticky {
        return Ok(());
    }
    tracing::warn!(database = %database.display(), "a write failed when this was open last: writing all of it again");
    settle_path(database).map_err(|error| StorageError::io("write again", database, error))?;
    if is_sticky {
        change_mode(&current, |mode| mode & !STICKY)
            .map_err(|error| StorageError::io("change the mode of", &current, error))?;
    }
    current::remove(&word)
}

fn mode_of(path: &Path) -> io::Result<u32> {
    Ok(path.metadata()?.permissions().mode())
}

fn change_mode(path: &Path, change: impl FnOnce(u32) -> u32) -> io::Result<()> {
    std::fs::set_permissions(path, Permissions::from_mode(change(mode_of(path)?)))
}

fn settle_path(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        for entry in std::fs::read_dir(path)? {
            settle_path(&entry?.path())?;
        }
        return File::open(path)?.sync_all();
    }
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    let mut at = 0;
    // Where nothing was written nothing is taken.
    while let Some(data) = found(seek(&file, SeekFrom::Data(at)))? {
        let Some(hole) = found(seek(&file, SeekFrom::Hole(data)))? else {
            break;
        };
        write_again(&file, data, hole)?;
        at = hole;
    }
    file.sync_all()
}

/// None behind the last.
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
    fn word_is_left_where_no_file_can_be_made() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name| dir.path().join(name);
        File::create(at(CURRENT)).unwrap();
        File::create(at("database")).unwrap();
        std::os::unix::fs::symlink("no/such/folder", at(WORD)).unwrap();
        leave_word(dir.path());
        // A database that is not there shows whether it is looked at.
        settle(dir.path(), &at("missing")).unwrap_err();
        settle(dir.path(), &at("database")).unwrap();
        settle(dir.path(), &at("missing")).unwrap();
    }

    #[test]
    fn a_database_is_written_again_once_as_it_is_and_without_its_holes() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("000001.sled");
        std::fs::create_dir_all(database.join("blobs")).unwrap();
        let path = database.join("blobs/1");
        let file = File::create(&path).unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(b"end", 64 << 20).unwrap();
        let (before, old) = (std::fs::read(&path).unwrap(), file.metadata().unwrap());
        leave_word(dir.path());
        settle(dir.path(), &database).unwrap();
        assert!(!dir.path().join(WORD).exists());
        assert_eq!(std::fs::read(&path).unwrap(), before);
        let blocks = |file: &std::fs::Metadata| std::os::unix::fs::MetadataExt::blocks(file);
        assert!(blocks(&file.metadata().unwrap()) <= blocks(&old) + 64);
        // Without word nothing is looked at.
        settle(dir.path(), Path::new("nowhere")).unwrap();
    }
}
