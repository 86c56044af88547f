//! Scans the records for a compaction: finds the keys to delete and computes the hashes.
//!
//! Promises: only extents (sums.rs) that hold garbage or the end of a hash are read. An extent that
//! does not match its checksum is damage. Merged compactions each get the hash they would have
//! computed alone.
//!
//! Not here: deleting and pacing (compact/).
//!
//! etcd: the loop of scheduleCompaction in server/storage/mvcc/kvstore_compaction.go.

use std::collections::VecDeque;
use std::iter::Peekable;

use bytes::Bytes;

use crate::backend::Digest;
use crate::error::StorageError;
use crate::mvcc::fetch::record_key;
use crate::mvcc::hash::{Hasher, StoredHash};
use crate::mvcc::scrub::changed_record;
use crate::mvcc::store::Shared;
use crate::revision::Revision;
use crate::sums::{Extent, Sum, Sums};

/// A record that was dropped from the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Garbage {
    main: i64,
    sub: u32,
    /// The index of the merged compaction that dropped it.
    job: u32,
}

impl Garbage {
    pub(super) fn new(revision: Revision, job: u32) -> Self {
        Self {
            main: revision.main,
            sub: revision.sub as u32,
            job,
        }
    }

    fn revision(self) -> Revision {
        Revision::new(self.main, self.sub.into())
    }
}

/// The running hash of one compaction.
struct Hashing {
    previous: i64,
    revision: i64,
    /// Skips garbage at or before the previous compact revision.
    without_old_garbage: Hasher,
    /// Includes that garbage, as etcd does if a compaction keeps no record. None once a record is
    /// kept.
    with_old_garbage: Option<Hasher>,
}

impl Hashing {
    fn record(&mut self, (at, tombstone): (Revision, bool), is_dropped: bool, sum: Sum) {
        if !is_dropped && at.main <= self.revision {
            self.with_old_garbage = None;
        }
        if let Some(with_old_garbage) = &mut self.with_old_garbage {
            with_old_garbage.write_sum(at, tombstone, sum);
        }
        if !is_dropped || at.main > self.previous {
            self.without_old_garbage.write_sum(at, tombstone, sum);
        }
    }

    /// Adds an extent that has no garbage and is entirely inside or outside the hashed range.
    fn extent(&mut self, extent: &Extent) {
        if extent.last.main <= self.revision {
            self.with_old_garbage = None;
            self.without_old_garbage.append(extent.sum);
        }
    }
}

pub(super) struct Sweep<'a> {
    extents: std::slice::IterMut<'a, Extent>,
    /// The start of the next extent.
    from: Revision,
    garbage: Peekable<std::vec::IntoIter<Garbage>>,
    hashes: Vec<Hashing>,
    /// Engine keys to delete, ascending, each with the digest of its value.
    pub(super) found: VecDeque<(Bytes, Digest)>,
}

impl<'a> Sweep<'a> {
    /// `jobs` yields each compaction's previous and new compact revision. The sweep updates `sums`
    /// to cover only the remaining records.
    pub(super) fn new(
        sums: &'a mut Sums,
        mut garbage: Vec<Garbage>,
        jobs: impl Iterator<Item = (i64, i64)>,
    ) -> Self {
        garbage.sort_unstable();
        let hashes = jobs.map(|(previous, revision)| Hashing {
            previous,
            revision,
            without_old_garbage: Hasher::new(previous, revision),
            with_old_garbage: Some(Hasher::new(previous, revision)),
        });
        Self {
            extents: sums.0.iter_mut(),
            from: Revision::default(),
            garbage: garbage.into_iter().peekable(),
            hashes: hashes.collect(),
            found: VecDeque::new(),
        }
    }

    /// Scans until it has found more than `records`, read `bytes` or reached the end. Returns the
    /// bytes read.
    pub(super) fn advance(
        &mut self,
        shared: &Shared,
        records: usize,
        bytes: usize,
    ) -> Result<usize, StorageError> {
        let mut read = 0;
        while self.found.len() <= records
            && read < bytes
            && let Some(extent) = self.extents.next()
        {
            let last = extent.last;
            let end = last.next();
            let has_garbage = self
                .garbage
                .peek()
                .is_some_and(|garbage| garbage.revision() < end);
            let ends_here = |hash: &Hashing| (self.from.main..last.main).contains(&hash.revision);
            if has_garbage || self.hashes.iter().any(ends_here) {
                read += extent.sum.bytes as usize;
                extent.sum = self.read(shared, end, extent.sum)?;
            } else {
                for hash in &mut self.hashes {
                    hash.extent(extent);
                }
            }
            self.from = end;
        }
        Ok(read)
    }

    /// Reads the extent up to `end`, and returns the sum of the records that remain.
    fn read(&mut self, shared: &Shared, end: Revision, written: Sum) -> Result<Sum, StorageError> {
        let (mut all, mut kept) = (Sum::default(), Sum::default());
        let mut each = |engine_key: &[u8], value: &[u8]| {
            // The value is checksummed once. Every sum and hash follows from that.
            let (key, digest) = (&engine_key[1..], Digest::of(value));
            let sum = Sum::of_digest(key, digest);
            all.append(sum);

            // An invalid key is caught by the checksum comparison below.
            let Some(record) = Revision::from_bytes(key) else {
                return;
            };
            let garbage = self
                .garbage
                .next_if(|garbage| garbage.revision() == record.0);
            let dropped_by = garbage.map_or(u32::MAX, |garbage| garbage.job);
            for (job, hash) in (0..=dropped_by).zip(&mut self.hashes) {
                hash.record(record, job == dropped_by, sum);
            }
            if garbage.is_some() {
                self.found
                    .push_back((Bytes::copy_from_slice(engine_key), digest));
            } else {
                kept.append(sum);
            }
        };
        let engine = shared.committer.engine();
        engine.visit(
            &record_key(self.from),
            &record_key(end),
            usize::MAX,
            &mut each,
        )?;
        if all != written {
            return Err(changed_record(&shared.options.dir, self.from, end));
        }
        Ok(kept)
    }

    pub(super) fn is_done(&self) -> bool {
        self.extents.len() == 0 && self.found.is_empty()
    }

    /// The hashes of the finished sweep, oldest first.
    pub(super) fn hashes(&self) -> impl Iterator<Item = StoredHash> {
        self.hashes.iter().map(|hash| StoredHash {
            revision: hash.revision,
            compact_revision: hash.previous,
            hash: hash
                .with_old_garbage
                .as_ref()
                .unwrap_or(&hash.without_old_garbage)
                .finish(),
        })
    }
}
