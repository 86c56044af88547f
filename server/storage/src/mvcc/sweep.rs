//! A compaction's way through the records: which engine keys go, and the hash that each of the joined compactions leaves.
//!
//! Promises: it reads only the stretches (sums.rs) that hold garbage or in which a hash ends. A stretch whose records are not those that
//! were written is damage. Each hash is the one that its compaction would have left had it run alone.
//! Not here: deleting, and its pace (compact.rs).
//!
//! etcd: the loop of scheduleCompaction in server/storage/mvcc/kvstore_compaction.go.

use std::collections::VecDeque;
use std::iter::Peekable;

use bytes::Bytes;

use crate::error::StorageError;
use crate::mvcc::hash::{Hasher, StoredHash};
use crate::mvcc::read::record_key;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::Shared;
use crate::sums::{Stretch, Sum, Sums};

/// A record that the index gave up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Garbage {
    main: i64,
    sub: u32,
    /// By which of the joined compactions, counted from 0.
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

/// The hash of one compaction, in the making.
struct Hashing {
    previous: i64,
    revision: i64,
    /// Leaves out garbage from up to the previous compaction.
    usual: Hasher,
    /// Covers that too, as etcd does when a compaction keeps no record at all. None once one is kept.
    of_all: Option<Hasher>,
}

impl Hashing {
    fn record(&mut self, (at, tombstone): (Revision, bool), goes: bool, key: &[u8], value: &[u8]) {
        if !goes && at.main <= self.revision {
            self.of_all = None;
        }
        if let Some(of_all) = &mut self.of_all {
            of_all.write(at, tombstone, key, value);
        }
        if !goes || at.main > self.previous {
            self.usual.write(at, tombstone, key, value);
        }
    }

    /// Takes a stretch without garbage, which lies wholly inside or outside of the hash.
    fn stretch(&mut self, stretch: &Stretch) {
        if stretch.last.main <= self.revision {
            self.of_all = None;
            self.usual.append(stretch.sum);
        }
    }
}

pub(super) struct Sweep<'a> {
    stretches: std::slice::IterMut<'a, Stretch>,
    /// Where the next stretch begins.
    from: Revision,
    garbage: Peekable<std::vec::IntoIter<Garbage>>,
    hashes: Vec<Hashing>,
    /// Engine keys to delete, ascending, each with the bytes of its pair.
    pub(super) found: VecDeque<(Bytes, usize)>,
}

impl<'a> Sweep<'a> {
    /// `jobs` are the compact revisions before and after each compaction. `sums` become those of what stays.
    pub(super) fn new(
        sums: &'a mut Sums,
        mut garbage: Vec<Garbage>,
        jobs: impl Iterator<Item = (i64, i64)>,
    ) -> Self {
        garbage.sort_unstable();
        let hashes = jobs.map(|(previous, revision)| Hashing {
            previous,
            revision,
            usual: Hasher::new(previous, revision),
            of_all: Some(Hasher::new(previous, revision)),
        });
        Self {
            stretches: sums.0.iter_mut(),
            from: Revision::default(),
            garbage: garbage.into_iter().peekable(),
            hashes: hashes.collect(),
            found: VecDeque::new(),
        }
    }

    /// Goes on until more than `records` are found, `bytes` are read, or the end.
    pub(super) fn advance(
        &mut self,
        shared: &Shared,
        records: usize,
        bytes: usize,
    ) -> Result<(), StorageError> {
        let mut read = 0;
        while self.found.len() <= records
            && read < bytes
            && let Some(stretch) = self.stretches.next()
        {
            let last = stretch.last;
            let end = Revision::new(last.main, last.sub + 1);
            let has_garbage = self.garbage.peek().is_some_and(|it| it.revision() < end);
            let ends_here = |hash: &Hashing| (self.from.main..last.main).contains(&hash.revision);
            if has_garbage || self.hashes.iter().any(ends_here) {
                read += stretch.sum.bytes as usize;
                stretch.sum = self.read(shared, end, stretch.sum)?;
            } else {
                for hash in &mut self.hashes {
                    hash.stretch(stretch);
                }
            }
            self.from = end;
        }
        Ok(())
    }

    /// Reads the records before `end`, and answers the sum of those that stay.
    fn read(&mut self, shared: &Shared, end: Revision, written: Sum) -> Result<Sum, StorageError> {
        let (mut all, mut kept) = (Sum::default(), Sum::default());
        let mut each = |engine_key: &[u8], value: &[u8]| {
            let key = &engine_key[1..];
            all.add(key, value);
            // No such key was summed up, so the sums will differ.
            let Some(record) = Revision::from_bytes(key) else {
                return;
            };
            let garbage = self.garbage.next_if(|it| it.revision() == record.0);
            let goes_with = garbage.map_or(u32::MAX, |it| it.job);
            for (job, hash) in (0..=goes_with).zip(&mut self.hashes) {
                hash.record(record, job == goes_with, key, value);
            }
            if garbage.is_some() {
                let bytes = engine_key.len() + value.len();
                self.found
                    .push_back((Bytes::copy_from_slice(engine_key), bytes));
            } else {
                kept.add(key, value);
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
            let what = format!(
                "a record from here to revision {} is missing or changed",
                end.main
            );
            return Err(shared.damaged(self.from, &what));
        }
        Ok(kept)
    }

    pub(super) fn is_done(&self) -> bool {
        self.stretches.len() == 0 && self.found.is_empty()
    }

    /// Once it is done; the oldest first.
    pub(super) fn hashes(&self) -> impl Iterator<Item = StoredHash> {
        self.hashes.iter().map(|hash| StoredHash {
            revision: hash.revision,
            compact_revision: hash.previous,
            hash: hash.of_all.as_ref().unwrap_or(&hash.usual).finish(),
        })
    }
}
