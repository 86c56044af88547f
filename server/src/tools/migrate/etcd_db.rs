//! Opens the database in etcd's data directory, and reads how much of the log it holds.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use ballast_storage::bolt::{BoltFile, etcd};
use bytes::Bytes;

/// Takes the lock that bbolt takes, so etcd cannot start while the file is open.
pub(super) fn open_locked(dir: &Path) -> Result<BoltFile> {
    let path = dir.join("member/snap/db");
    let file = File::open(&path).with_context(|| {
        let path = path.display();
        format!("pass etcd's --data-dir, a snapshot or kine's state.db: open {path}")
    })?;
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => bail!(
            "{} is in use: stop etcd first, or copy it while it runs with `ballast mirror`",
            dir.display()
        ),
        locked => locked.with_context(|| format!("lock {}", path.display()))?,
    }
    Ok(BoltFile::from_file(file, &path)?)
}

pub(super) fn meta_value(database: &BoltFile, name: &[u8]) -> Result<Option<Bytes>> {
    let mut meta = database.entries(etcd::META)?.into_iter();
    Ok(meta.find(|(key, _)| key == name).map(|(_, value)| value))
}

/// The last log entry that the database holds.
pub(super) fn consistent_index(database: &BoltFile) -> Result<u64> {
    let Some(value) = meta_value(database, etcd::meta_key::CONSISTENT_INDEX)? else {
        return Ok(0);
    };
    let index = value[..].try_into().ok().map(i64::from_be_bytes);
    let index = index.and_then(|index| u64::try_from(index).ok());
    index.with_context(|| {
        format!(
            "{} has an invalid consistent index",
            database.path().display()
        )
    })
}
