//! Refuses to serve data that has authentication enabled, which this release cannot enforce.
//!
//! Such data comes from a snapshot of etcd, or from a newer release before a rollback. A member
//! that installs a snapshot starts again, so the check at the start covers that too. Not here: auth
//! commands in the log (`raft/entry.rs`).

use ballast_storage::StorageError;
use ballast_storage::bolt::etcd;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::Table;

/// Refuses a database with authentication enabled; with `--unsafe-ignore-auth`, only warns.
pub(crate) fn check(store: &Store, ignore: bool) -> Result<(), StorageError> {
    let settings = store.table(Table::Auth)?;
    let bucket = etcd::AUTH.as_bytes();
    if !settings
        .iter()
        .any(|(key, value)| etcd::enables_auth(bucket, key, value))
    {
        return Ok(());
    }
    if ignore {
        tracing::warn!(
            "--unsafe-ignore-auth: the data has authentication enabled; serving every client without authentication"
        );
        return Ok(());
    }
    Err(StorageError::Refused {
        path: store.database_path(),
        why: "it has authentication enabled, which this release cannot enforce; etcd or a newer release wrote it. \
              To let every client read and write everything, start with --unsafe-ignore-auth, \
              or restore a snapshot with --disable-auth"
            .to_owned(),
    })
}
