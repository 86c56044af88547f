//! Describes the objects that a workload writes, so that the training can have others than a row.

use bytes::Bytes;

/// Numbered objects under one prefix.
pub(crate) trait DataSet {
    const PREFIX: &str;

    fn count(&self) -> u64;

    fn key(number: u64) -> Bytes;

    /// The value that an object has after it was written `version` times before.
    fn value(&self, number: u64, version: u64) -> Bytes;
}
