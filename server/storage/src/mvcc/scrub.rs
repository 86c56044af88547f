//! Reads the values that an open skipped, and compares them with their checksums.
//!
//! Promises: a member finds damage in any record soon after each start, as if the open had read
//! them all. A small database is checked before the open returns, and a larger one between
//! compactions, at low priority.
//!
//! etcd: none; bbolt trusts the disk.

use std::path::Path;
use std::time::Instant;

use crate::backend::Engine;
use crate::background::{self, Priority};
use crate::error::StorageError;
use crate::mvcc::fetch::record_key;
use crate::mvcc::store::Shared;
use crate::revision::Revision;
use crate::sums::{Sum, Sums};

/// Records up to this size are checked by the open: it takes a fraction of a second.
pub(super) const CHECKED_AT_OPEN_BYTES_MAX: u64 = 32 << 20;
/// Record bytes read per step: about a millisecond.
const STEP_BYTES: u32 = 512 << 10;

/// The records that are still to be checked.
#[derive(Debug)]
pub(super) struct Scrub {
    from: Revision,
    last: Revision,
    started: Instant,
}

impl Scrub {
    pub(super) fn upto(last: Revision) -> Self {
        Self {
            from: Revision::default(),
            last,
            started: crate::clock::now(),
        }
    }

    /// Checks the next extents. Returns false if none was left. `path` is used only in errors.
    pub(super) fn step(
        &mut self,
        engine: &dyn Engine,
        sums: &Sums,
        path: &Path,
    ) -> Result<bool, StorageError> {
        // A compaction may have merged extents since the last step.
        let first = sums.0.partition_point(|extent| extent.last < self.from);
        if first == sums.0.len() || self.from > self.last {
            return Ok(false);
        }
        let start = sums.0[..first].last().map(|extent| extent.last.next());
        let start = start.unwrap_or_default();
        let mut written = Sum::default();
        for extent in &sums.0[first..] {
            written.append(extent.sum);
            self.from = extent.last.next();
            if written.bytes >= STEP_BYTES {
                break;
            }
        }
        let mut read = Sum::default();
        let (from, to) = (record_key(start), record_key(self.from));
        engine.visit(&from, &to, usize::MAX, &mut |key, value| {
            read.add(&key[1..], value);
        })?;
        if read == written {
            return Ok(true);
        }
        Err(changed_record(path, start, self.from))
    }
}

/// The error for extents that do not match their checksum.
pub(super) fn changed_record(path: &Path, from: Revision, end: Revision) -> StorageError {
    StorageError::DamagedRecord {
        path: path.to_owned(),
        record: format!("{}_{}", from.main, from.sub),
        what: format!(
            "a record from here to revision {} is missing or changed",
            end.main
        ),
    }
}

impl Shared {
    /// Checks records until a compaction is due, and beside clients half of the time. Returns what
    /// is left to check. Damage stops the store.
    pub(super) fn scrub(&self, mut scrub: Scrub, sums: &Sums) -> Option<Scrub> {
        background::run("scrub", Priority::Lowest, || {
            while self.compact_queue.busy_for().is_none() {
                let started = crate::clock::now();
                match scrub.step(&*self.committer.engine(), sums, &self.options.dir) {
                    Ok(true) if self.yield_to_clients(started.elapsed()) => {}
                    Ok(true) | Err(StorageError::Stopped { .. }) => return None,
                    Ok(false) => {
                        tracing::info!(took = ?scrub.started.elapsed(), "checked all records");
                        return None;
                    }
                    Err(error) => {
                        self.committer.fail(error);
                        return None;
                    }
                }
            }
            Some(scrub)
        })
    }
}
