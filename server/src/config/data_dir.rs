//! Creates and locks the data directory, so that only one process uses it.
//!
//!     DIR/member/lock        held while a server runs
//!     DIR/member/db          the database
//!     DIR/member/wal         the log, unless --wal-dir says otherwise
//!     DIR/member/snap/db     occupied, because etcd would create its database there
//!     DIR/member.restoring   a running or interrupted restore or import
//!     DIR/member.mirroring   a mirror of etcd before its cut-over
//!     DIR/member.adopting    an import of the etcd directory that DIR is
//!
//! Promises: another program's directory is left untouched, and the error says what to do. etcd
//! does not start on a directory of Ballast, finished or not, and changes nothing in it.

use std::fs::{self, TryLockError};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use ballast_storage::error::remedy;
use ballast_storage::lock::Lock;
use ballast_storage::wal::{Wal, foreign};
use ballast_storage::{StorageError, dirs};

/// Only the owner may read the store.
pub(crate) const DIR_MODE: u32 = 0o700;

/// The staging directory of a restore, renamed to `member` when it is complete.
pub(crate) const RESTORING: &str = "member.restoring";
/// The directory of a mirror, renamed to `member` by the cut-over.
pub(crate) const MIRRORING: &str = "member.mirroring";
/// Where `member` is for a moment, on a file system that cannot exchange two folders in one step.
pub(crate) const EXCHANGED: &str = "member.exchanged";

// Files in `member` that tools read too.
pub(crate) const LOSSES: &str = "losses";
pub(crate) const MISMATCHES: &str = "mismatches";
pub(crate) const ROLLED_BACK: &str = "rolled-back";

/// The target of the link `member` while the directory is unfinished. It never exists.
const UNFINISHED: &str = "not-finished-by-ballast";
const NOTE_FOR_ETCD: &str = "This is a data directory of Ballast. This file keeps etcd from \
    starting here. It is not a backup: use `etcdctl snapshot save`.\n";

/// Whether the directory has no data: it is missing, empty, or holds only an interrupted restore.
pub(crate) fn is_free(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries.into_iter().all(|entry| {
            // A freshly formatted volume has lost+found.
            entry.is_ok_and(|entry| {
                let name = entry.file_name();
                name == RESTORING || name == "lost+found" || (name == "member" && is_reserved(dir))
            })
        }),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Fails if this user may not enter the data directory. `Path::exists` and `Path::is_dir` answer
/// false then, so a tool would report a member's data as absent.
pub(crate) fn check_access(dir: &Path) -> Result<(), DataDirError> {
    // Looking up the innermost file needs the permission of every folder above it.
    match fs::metadata(dir.join("member/db/CURRENT")) {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
            Err(io("open", dir)(error))
        }
        _ => Ok(()),
    }
}

/// Makes `member` a link to nothing, unless it exists. etcd cannot create its folder then, while
/// scripts and earlier releases still find that there is none.
pub(crate) fn reserve(dir: &Path) {
    // The work does not depend on it, and some file systems have no links.
    let _ = symlink(UNFINISHED, dir.join("member"));
}

fn is_reserved(dir: &Path) -> bool {
    fs::read_link(dir.join("member")).is_ok_and(|target| target == Path::new(UNFINISHED))
}

/// Removes the link of [`reserve`], if there is one.
pub(crate) fn unreserve(dir: &Path) -> Result<(), DataDirError> {
    let link = dir.join("member");
    if is_reserved(dir) {
        fs::remove_file(&link).map_err(io("remove", &link))?;
    }
    Ok(())
}

/// Occupies `snap/db` in a folder such as `member`, unless something does. It becomes a folder, so
/// that a backup script which copies etcd's database fails. etcd would take an empty file for a new
/// database.
pub(crate) fn keep_etcd_out(member: &Path) -> Result<(), DataDirError> {
    let path = member.join("snap/db");
    match path.metadata() {
        Ok(found) if found.is_file() && found.len() == 0 => write_note(&path),
        Ok(_) => Ok(()),
        Err(_) => Ok(dirs::make(&path, DIR_MODE)?),
    }
}

fn write_note(path: &Path) -> Result<(), DataDirError> {
    fs::write(path, NOTE_FOR_ETCD).map_err(io("write", path))?;
    dirs::sync(path)?;
    Ok(dirs::sync(&path.with_file_name(""))?)
}

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("{op} {path}: {source}{}", remedy(op, source))]
    Io {
        op: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error(
        "{path} is in use by another process: stop that server, or give this one another --data-dir"
    )]
    InUse { path: PathBuf },
    /// The directory belongs to another program, or cannot be created.
    #[error(transparent)]
    Foreign(#[from] StorageError),
    #[error(
        "{path} contains an interrupted restore: restore again, or remove {RESTORING} in it to start with an empty store"
    )]
    InterruptedRestore { path: PathBuf },
    #[error("{path} contains a mirror: finish it with `ballast mirror cutover`")]
    Mirror { path: PathBuf },
    #[error("{path} contains an interrupted move: rename {EXCHANGED} in it to member")]
    InterruptedExchange { path: PathBuf },
    #[error(
        "{path} holds no store, but {store} does: to use that data, pass --data-dir={store}. To found an empty store all the same, create the folder {path}/member"
    )]
    NestedStore { path: PathBuf, store: PathBuf },
    #[error("{path} holds no member; did you mean the data directory {stores}?")]
    MissedStore { path: PathBuf, stores: String },
    #[error("{path} holds no member: give the member's --data-dir, which has a folder `member`")]
    NoMember { path: PathBuf },
}

/// Refuses the directories that a server must not open, and changes nothing.
pub(crate) fn check(dir: &Path, wal_dir: Option<&Path>) -> Result<(), DataDirError> {
    foreign::check_data_dir(dir)?;
    wal_dir.map_or(Ok(()), foreign::check_wal_dir)?;

    let path = dir.to_owned();
    let has_member = dir.join("member").exists();
    if dir.join(RESTORING).exists() && !has_member {
        Err(DataDirError::InterruptedRestore { path })
    } else if dir.join(MIRRORING).exists() {
        Err(DataDirError::Mirror { path })
    } else if dir.join(EXCHANGED).exists() && !has_member {
        Err(DataDirError::InterruptedExchange { path })
    } else {
        Ok(())
    }
}

/// A locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub db: PathBuf,
    pub wal: PathBuf,
    _lock: Lock,
}

impl DataDir {
    /// Creates the directory if necessary and locks it.
    pub(crate) fn open(dir: &Path, wal_dir: Option<&Path>) -> Result<Self, DataDirError> {
        let member = dir.join("member");
        check(dir, wal_dir)?;

        dirs::make(dir, DIR_MODE)?;
        unreserve(dir)?;
        dirs::make(&member, DIR_MODE)?;
        let path = member.join("lock");
        let file = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(io("open", &path))?;
        let lock = Lock::try_acquire(file).map_err(|error| match error {
            TryLockError::WouldBlock => DataDirError::InUse {
                path: dir.to_owned(),
            },
            TryLockError::Error(error) => io("lock", &path)(error),
        })?;

        keep_etcd_out(&member)?;
        Ok(Self {
            db: member.join("db"),
            wal: wal_dir.map_or_else(|| member.join("wal"), Path::to_owned),
            _lock: lock,
        })
    }

    /// The file that `request/admission/data_limit.rs` keeps.
    pub(crate) fn quota_baseline(&self) -> PathBuf {
        self.db.with_file_name("quota-baseline")
    }

    /// The file that `request/mismatches.rs` keeps.
    pub(crate) fn mismatches(&self) -> PathBuf {
        self.db.with_file_name(MISMATCHES)
    }

    /// The file that `request/losses.rs` keeps.
    pub(crate) fn losses(&self) -> PathBuf {
        self.db.with_file_name(LOSSES)
    }

    /// The file in which a snapshot arrives. It is not beside the log, because the folder around a
    /// `--wal-dir` may be read-only.
    pub(crate) fn received_snapshot(&self) -> PathBuf {
        self.db.with_file_name("snapshot.received")
    }

    /// The file that `raft/landmarks.rs` keeps.
    pub(crate) fn landmarks(&self) -> PathBuf {
        self.db.with_file_name("landmarks")
    }

    /// The file that `raft/guards/rolled_back.rs` leaves.
    pub(crate) fn rolled_back(&self) -> PathBuf {
        self.db.with_file_name(ROLLED_BACK)
    }

    /// Removes the log and the database. Without a log the member still starts, so that goes first.
    pub(crate) fn discard(&self) -> Result<(), StorageError> {
        Wal::remove(&self.wal)?;

        // Half of a database would count as damage.
        let discarded = self.db.with_extension("discarded");
        let failed = |error| StorageError::io("remove", &self.db, error);
        if discarded.exists() {
            fs::remove_dir_all(&discarded).map_err(failed)?;
        }
        fs::rename(&self.db, &discarded).map_err(failed)?;
        fs::remove_dir_all(&discarded).map_err(failed)
    }

    /// Turns `snap/db` into a file. Some start scripts remove a member from its cluster if that
    /// file is missing.
    pub(crate) fn create_snap_db_placeholder(&self) -> Result<(), DataDirError> {
        let path = self.db.with_file_name("snap/db");
        if !path.is_dir() {
            return Ok(());
        }
        fs::remove_dir(&path).map_err(io("remove", &path))?;
        write_note(&path)
    }
}

pub(crate) fn io(op: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { op, path, source }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_directory_has_one_server() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), None).unwrap();
        assert_matches!(
            DataDir::open(dir.path(), None),
            Err(DataDirError::InUse { .. })
        );
        drop(first);
        assert!(DataDir::open(dir.path(), None).is_ok());
    }

    #[test]
    fn an_interrupted_restore_is_not_taken_for_an_empty_store() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_free(dir.path()) && is_free(&dir.path().join("absent")));
        fs::create_dir(dir.path().join(RESTORING)).unwrap();
        reserve(dir.path());
        assert!(is_free(dir.path()));
        assert_matches!(
            DataDir::open(dir.path(), None),
            Err(DataDirError::InterruptedRestore { .. })
        );
        assert!(!dir.path().join("member").exists());
        unreserve(dir.path()).unwrap();
        fs::create_dir(dir.path().join("member")).unwrap();
        assert!(!is_free(dir.path()));
        assert!(DataDir::open(dir.path(), None).is_ok());
    }

    #[test]
    fn the_place_of_etcds_database_is_a_folder_or_a_note_and_never_an_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let place = dir.path().join("member/snap/db");
        let opened = DataDir::open(dir.path(), None).unwrap();
        assert!(place.is_dir());
        opened.create_snap_db_placeholder().unwrap();
        assert_eq!(fs::read_to_string(&place).unwrap(), NOTE_FOR_ETCD);
        drop(opened);
        // Earlier releases left the placeholder empty.
        fs::write(&place, "").unwrap();
        DataDir::open(dir.path(), None).unwrap();
        assert_eq!(fs::read_to_string(&place).unwrap(), NOTE_FOR_ETCD);
    }

    #[test]
    fn a_link_to_a_disk_that_is_not_mounted_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        symlink("unmounted", dir.path().join("member")).unwrap();
        assert!(!is_free(dir.path()) && DataDir::open(dir.path(), None).is_err());
        assert!(dir.path().join("member").is_symlink());
    }

    #[test]
    fn a_directory_of_etcd_is_refused_and_untouched() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        let mut page = [0; 20];
        page[16..].copy_from_slice(&0xED0C_DAED_u32.to_le_bytes());
        fs::write(dir.path().join("member/snap/db"), page).unwrap();
        let error = DataDir::open(dir.path(), None).unwrap_err();
        assert!(
            error.to_string().contains("ballast snapshot restore"),
            "{error}"
        );
        assert!(!dir.path().join("member/lock").exists());
    }
}
