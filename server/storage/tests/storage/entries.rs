//! Applies log entries to a store, as the server's apply path does.

use ballast_storage::LogPosition;
use ballast_storage::mvcc::{Store, WriteTxn};

/// Runs `work` as the transaction of the next log entry.
pub(crate) fn apply<T>(store: &Store, work: impl FnOnce(&mut WriteTxn<'_>) -> T) -> T {
    let index = store.applied().index + 1;
    let mut txn = store.begin(LogPosition { term: 1, index });
    let out = work(&mut txn);
    txn.commit();
    out
}
