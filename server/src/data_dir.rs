//! Creates and locks the data directory, so that only one process uses it.
//!
//!     DIR/member/lock        held while a server runs
//!     DIR/member/db          the database
//!     DIR/member/wal         the log, unless --wal-dir says otherwise
//!     DIR/member.restoring   a running or interrupted restore or import
//!     DIR/member.mirroring   a mirror of etcd before its cut-over
//!
//! Promises: another program's directory is left untouched, and the error says what to do.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use ballast_storage::wal::foreign;
use ballast_storage::{StorageError, dirs};
use rustix::fs::{FlockOperation, flock};

/// Only the owner may read the store.
pub(crate) const DIR_MODE: u32 = 0o700;

/// The staging directory of a restore, renamed to `member` when it is complete.
pub(crate) const RESTORING: &str = "member.restoring";
/// The directory of a mirror, renamed to `member` by the cut-over.
pub(crate) const MIRRORING: &str = "member.mirroring";

/// Whether the directory has no data: it is missing, empty, or holds only an interrupted restore.
pub(crate) fn is_free(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries.into_iter().all(|entry| {
            // A freshly formatted volume has lost+found.
            entry.is_ok_and(|entry| {
                let name = entry.file_name();
                name == RESTORING || name == "lost+found"
            })
        }),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    #[error("{op} {path}: {source}")]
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
}

/// A locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub db: PathBuf,
    pub wal: PathBuf,
    /// Closing the file releases the lock.
    _lock: File,
}

impl DataDir {
    /// Creates the directory if necessary and locks it.
    pub(crate) fn open(dir: &Path, wal_dir: Option<&Path>) -> Result<Self, DataDirError> {
        let member = dir.join("member");
        foreign::check_data_dir(dir)?;
        if dir.join(RESTORING).exists() && !member.exists() {
            return Err(DataDirError::InterruptedRestore {
                path: dir.to_owned(),
            });
        }
        if dir.join(MIRRORING).exists() {
            return Err(DataDirError::Mirror {
                path: dir.to_owned(),
            });
        }
        dirs::make(dir, DIR_MODE)?;
        dirs::make(&member, DIR_MODE)?;
        let path = member.join("lock");
        let lock = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .map_err(io("open", &path))?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| {
            if error == rustix::io::Errno::WOULDBLOCK {
                DataDirError::InUse {
                    path: dir.to_owned(),
                }
            } else {
                io("lock", &path)(error.into())
            }
        })?;
        Ok(Self {
            db: member.join("db"),
            wal: wal_dir.map_or_else(|| member.join("wal"), Path::to_owned),
            _lock: lock,
        })
    }

    /// The file that `context/data_limit.rs` keeps.
    pub(crate) fn quota_baseline(&self) -> PathBuf {
        self.db.with_file_name("quota-baseline")
    }

    /// Creates an empty file where etcd has its database. Some start scripts remove a member from
    /// its cluster if that file is missing.
    pub(crate) fn create_snap_db_placeholder(&self) -> Result<(), DataDirError> {
        let snap = self.db.with_file_name("snap");
        dirs::make(&snap, DIR_MODE)?;
        let path = snap.join("db");
        let created = File::options().create(true).append(true).open(&path);
        created.map_err(io("create", &path))?;
        Ok(dirs::sync(&snap)?)
    }
}

fn io(op: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> DataDirError {
    let path = path.to_owned();
    move |source| DataDirError::Io { op, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_server() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), None).unwrap();
        assert!(matches!(
            DataDir::open(dir.path(), None),
            Err(DataDirError::InUse { .. })
        ));
        drop(first);
        assert!(DataDir::open(dir.path(), None).is_ok());
    }

    #[test]
    fn an_interrupted_restore_is_not_taken_for_an_empty_store() {
        let dir = tempfile::tempdir().unwrap();
        assert!(is_free(dir.path()) && is_free(&dir.path().join("absent")));
        fs::create_dir(dir.path().join(RESTORING)).unwrap();
        assert!(is_free(dir.path()));
        assert!(matches!(
            DataDir::open(dir.path(), None),
            Err(DataDirError::InterruptedRestore { .. })
        ));
        assert!(!dir.path().join("member").exists());
        fs::create_dir(dir.path().join("member")).unwrap();
        assert!(!is_free(dir.path()));
        assert!(DataDir::open(dir.path(), None).is_ok());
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
