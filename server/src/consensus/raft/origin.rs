//! Records the data with which a database began, so that members need not guess it.
//!
//! The origin is computed while the database has applied no command, so it does not matter which
//! tool or release made it. A snapshot replaces it by its sender's.
//!
//! Promises: the same data gives the same origin on any machine and engine. A stored origin is true
//! or ignored: it names the snapshot that it belongs to, so one that an earlier release installs
//! voids it. The file lies in the database's folder, and so goes along with a copy of that.
//!
//! Not here: comparing origins (`verdict/origins.rs`).

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use ballast_api::ballastpeerpb::stored_origins::Stored;
use ballast_api::ballastpeerpb::{Origin, StoredOrigins};
use ballast_api::leasepb::Lease;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::Table;
use ballast_storage::{ReadError, StorageError, dirs};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::consensus::raft::landmarks::{decode_checked, encode_checked};
use crate::verdict::origins::EMPTY;

/// In the database's folder. Releases before 0.5.0 wrote no such file.
pub(crate) const FILE: &str = "origin";

/// Beside the keys, these decide what a command does.
const TABLES: [Table; 5] = [
    Table::Lease,
    Table::Alarm,
    Table::Auth,
    Table::AuthUser,
    Table::AuthRole,
];

/// The origin of a store that has just been opened. None if it is unknown. Blocking.
pub(crate) fn open(store: &Store) -> Result<Option<Origin>, StorageError> {
    let installed = installed_index(store)?;
    // The first entry is the founders' membership.
    if store.applied().index > 1 {
        let mut stored = load(&path(store))?.into_iter();
        let current = stored.rfind(|stored| stored.installed == installed);
        return Ok(current.and_then(|stored| stored.origin));
    }

    let origin = Some(compute(store)?);
    save(&path(store), vec![Stored { installed, origin }])?;
    Ok(origin)
}

/// Stores the origin of a snapshot at `index` before it is installed. The present one stays beside
/// it, because a crash leaves either database. Blocking.
pub(crate) fn expect_snapshot(
    store: &Store,
    index: u64,
    origin: Option<Origin>,
) -> Result<(), StorageError> {
    let (path, installed) = (path(store), installed_index(store)?);
    let mut origins = load(&path)?;
    origins.retain(|stored| stored.installed == installed && installed != index);
    origins.push(Stored {
        installed: index,
        origin,
    });
    save(&path, origins)
}

/// Whether the database holds more than the member's identity.
pub(super) fn holds_data(store: &Store) -> Result<bool, StorageError> {
    if store.view().revision() > 1 {
        return Ok(true);
    }
    for table in Table::SMALL {
        if !matches!(table, Table::Meta | Table::Member) && !store.table(table)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

fn compute(store: &Store) -> Result<Origin, StorageError> {
    if !holds_data(store)? {
        return Ok(EMPTY);
    }

    let keys = store.initial_hash().map_err(|error| match error {
        ReadError::Storage(error) => error,
        error => StorageError::io("hash", &store.database_path(), std::io::Error::other(error)),
    })?;
    let mut sha = Sha256::new();
    for number in [keys.hash_revision, keys.compact_revision, keys.hash.into()] {
        sha.update(number.to_be_bytes());
    }

    for table in TABLES {
        for (key, value) in store.table(table)? {
            // Two backups of the same lease may differ in the time that it has left.
            let value = match Lease::decode(value.clone()) {
                Ok(lease) if table == Table::Lease => lease.ttl.to_be_bytes().to_vec(),
                _ => value.to_vec(),
            };
            for part in [table.key(&key), value] {
                sha.update((part.len() as u64).to_be_bytes());
                sha.update(part);
            }
        }
    }

    let digest = sha.finalize();
    let digest = digest.first_chunk().expect("a SHA-256 digest has 32 bytes");
    Ok(Origin {
        digest: u64::from_be_bytes(*digest).max(EMPTY.digest + 1),
        revision: keys.hash_revision,
        compact_revision: keys.compact_revision,
        hash: keys.hash,
    })
}

fn installed_index(store: &Store) -> Result<u64, StorageError> {
    Ok(store.installed()?.map_or(0, |at| at.index))
}

fn path(store: &Store) -> PathBuf {
    store.database_path().with_file_name(FILE)
}

fn load(path: &Path) -> Result<Vec<Stored>, StorageError> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(StorageError::io("read", path, error)),
    };

    // This is not reported as damage, for which a supervisor would discard the sound database.
    let stored: StoredOrigins = decode_checked(&bytes).ok_or_else(|| StorageError::Refused {
        path: path.to_owned(),
        why: "its checksum is wrong; check the disk, and remove this file, which holds no data"
            .to_owned(),
    })?;
    Ok(stored.origins)
}

fn save(path: &Path, origins: Vec<Stored>) -> Result<(), StorageError> {
    dirs::replace_file(path, &encode_checked(&StoredOrigins { origins }))
}

#[cfg(test)]
mod tests {
    use ballast_storage::LogPosition;
    use ballast_storage::schema::meta;

    use super::*;
    use crate::consensus::raft::testing::store;

    fn put(store: &Store, index: u64, table: Table, key: &[u8], value: Vec<u8>) {
        store.set_log_synced(index);
        let mut txn = store.begin(LogPosition { term: 0, index });
        txn.table_put(table, key, value.into());
        txn.commit();
    }

    /// As any release records a snapshot that it installs.
    fn install(store: &Store, index: u64) {
        let position = [index.to_be_bytes(), [0; 8]].concat();
        put(store, index, Table::Meta, meta::INSTALLED, position);
    }

    #[test]
    fn leases_and_accounts_are_part_of_the_origin_but_the_time_left_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        assert_eq!(open(&store).unwrap(), Some(EMPTY));

        let with_lease = |ttl, remaining_ttl| {
            let lease = Lease {
                id: 1,
                ttl,
                remaining_ttl,
            };
            put(
                &store,
                0,
                Table::Lease,
                &1_u64.to_be_bytes(),
                lease.encode_to_vec(),
            );
            open(&store).unwrap()
        };
        assert_eq!(with_lease(60, 0), with_lease(60, 20));
        assert_ne!(with_lease(60, 0), with_lease(61, 0));

        let without_user = with_lease(60, 0);
        put(&store, 0, Table::AuthUser, b"root", Vec::new());
        assert_ne!(with_lease(60, 0), without_user);
    }

    #[test]
    fn an_origin_holds_only_for_the_snapshot_with_which_it_was_stored() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(dir.path());
        open(&store).unwrap();
        put(&store, 5, Table::AuthUser, b"root", Vec::new());

        let senders = Some(Origin { digest: 7, ..EMPTY });
        expect_snapshot(&store, 10, senders).unwrap();
        assert_eq!(open(&store).unwrap(), Some(EMPTY), "a crash came first");
        install(&store, 10);
        assert_eq!(open(&store).unwrap(), senders);
        install(&store, 20);
        assert_eq!(open(&store).unwrap(), None);

        std::fs::write(path(&store), "damaged").unwrap();
        assert!(open(&store).unwrap_err().to_string().contains("checksum"));
    }
}
