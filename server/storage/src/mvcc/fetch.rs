//! Fetches and scans records by revision, from the cache, the committer's overlay and the engine.
//!
//! Promises: the overlay is read before the engine, so a record that moves from one to the other
//! during a read is not missed.
//!
//! Not here: which revisions a range or a watcher needs (read.rs).

use std::sync::Arc;

use ballast_api::mvccpb::KeyValue;
use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::backend::{Engine, Pairs};
use crate::committer::{PendingRecord, put_record_key};
use crate::disk_waits;
use crate::error::StorageError;
use crate::mvcc::store::Shared;
use crate::revision::Revision;
use crate::schema::Table;

/// Bytes per engine read in a scan: enough to amortize the call without pinning pages for long.
const SCAN_CHUNK_BYTES: usize = 1 << 20;

/// A record as the engine holds it.
#[derive(Clone, Debug)]
pub(super) struct StoredRecord {
    pub(super) revision: Revision,
    pub(super) tombstone: bool,
    /// The encoded message.
    pub(super) value: Bytes,
}

impl StoredRecord {
    /// The record's key as etcd stores it, without the table prefix.
    pub(super) fn key(&self) -> Vec<u8> {
        let mut key = self.revision.to_bytes().to_vec();
        if self.tombstone {
            key.push(b't');
        }
        key
    }
}

impl Shared {
    /// Looks up puts by revision in `txn_writes`, the cache, the overlay and the engine, in that
    /// order. With `keep`, values read from the engine are cached.
    pub(super) fn fetch(
        &self,
        txn_writes: &[PendingRecord],
        revisions: &[Revision],
        keep: bool,
    ) -> Result<Vec<Option<Arc<KeyValue>>>, StorageError> {
        let mut out: Vec<Option<Arc<KeyValue>>> = Vec::with_capacity(revisions.len());
        let mut missed = Vec::new();
        for (i, revision) in revisions.iter().enumerate() {
            let found = txn_writes
                .get(revision.sub as usize)
                .filter(|record| record.revision == *revision)
                .map(|record| Arc::clone(&record.kv))
                .or_else(|| self.values.get(*revision));
            if found.is_none() {
                missed.push(i);
            }
            out.push(found);
        }
        if missed.is_empty() {
            return Ok(out);
        }
        let wanted: Vec<Revision> = missed.iter().map(|i| revisions[*i]).collect();
        let mut in_engine = Vec::new();
        for (i, pending) in missed.into_iter().zip(self.committer.records(&wanted)) {
            match pending {
                Some(record) if !record.tombstone => out[i] = Some(record.kv),
                Some(_) => {}
                None => in_engine.push(i),
            }
        }
        let keys: Vec<Bytes> = in_engine
            .iter()
            .map(|i| record_key(revisions[*i]))
            .collect();
        if keys.is_empty() {
            return Ok(out);
        }
        let mut kept = Vec::new();
        let values = disk_waits::run(|| self.committer.engine().get_many(&keys))?;
        for (i, value) in in_engine.into_iter().zip(values) {
            if let Some(value) = value {
                let kv = Arc::new(self.decode(revisions[i], value)?);
                if keep {
                    kept.push((revisions[i], Arc::clone(&kv)));
                }
                out[i] = Some(kv);
            }
        }
        if keep {
            self.values.insert_missed(kept);
        }
        Ok(out)
    }

    pub(super) fn decode(
        &self,
        revision: Revision,
        value: Bytes,
    ) -> Result<KeyValue, StorageError> {
        KeyValue::decode(value).map_err(|error| self.damaged(revision, &error.to_string()))
    }

    pub(super) fn damaged(&self, revision: Revision, what: &str) -> StorageError {
        StorageError::DamagedRecord {
            path: self.options.dir.clone(),
            record: format!("{}_{}", revision.main, revision.sub),
            what: what.to_owned(),
        }
    }

    /// Stops the store because an indexed record is missing, and returns the error.
    pub(super) fn lost(&self, revision: Revision) -> StorageError {
        let lost = || self.damaged(revision, "it is in the index but not in the database");
        self.committer.fail(lost());
        lost()
    }

    /// All records with `from <= revision` and `main <= to`, ascending, including pending ones.
    /// Take a hold to keep a concurrent compaction from deleting some.
    pub(super) fn records(
        &self,
        from: Revision,
        to: i64,
    ) -> impl Iterator<Item = Result<StoredRecord, StorageError>> + '_ {
        let (pending, until) = self.pending_records(from, to);
        let scan = RecordScan::new(self.committer.engine(), from, until);
        let written = scan.map(|pair| self.stored(pair?));
        written.chain(pending.into_iter().map(|record| {
            Ok(StoredRecord {
                revision: record.revision,
                tombstone: record.tombstone,
                value: record.kv.encode_to_vec().into(),
            })
        }))
    }

    /// Returns the pending records, and the main revision below which the engine is complete. Call
    /// this before reading the engine.
    pub(super) fn pending_records(&self, from: Revision, to: i64) -> (Vec<PendingRecord>, i64) {
        let pending = self.committer.records_between(from, to);
        let first = pending.first().map(|first| first.revision.main);
        (pending, first.unwrap_or_else(|| to.saturating_add(1)))
    }

    /// Calls `each` with the tombstone flag and value length of every record with `main <= to`.
    /// Polls `keep_going` between chunks, and returns false if that cancels the scan.
    pub(super) fn visit_lengths(
        &self,
        to: i64,
        keep_going: &dyn Fn() -> bool,
        each: &mut dyn FnMut(bool, usize) -> Result<(), StorageError>,
    ) -> Result<bool, StorageError> {
        let from = Revision::default();
        let (pending, until) = self.pending_records(from, to);
        let engine = self.committer.engine();
        let end = record_key(Revision::new(until, 0));
        let mut next = Table::Key.key(&from.to_bytes());
        let mut found = true;
        while std::mem::take(&mut found) {
            if !keep_going() {
                return Ok(false);
            }
            let mut result = Ok(());
            let start = next.clone();
            engine.visit(&start, &end, SCAN_CHUNK_BYTES, &mut |key, value| {
                found = true;
                next.clear();
                next.extend_from_slice(key);
                next.push(0);
                if result.is_ok() {
                    let record = self.revision_of(key);
                    result = record.and_then(|(_, tombstone)| each(tombstone, value.len()));
                }
            })?;
            result?;
        }
        for record in pending {
            each(record.tombstone, record.kv.encoded_len())?;
        }
        Ok(true)
    }

    pub(super) fn stored(
        &self,
        (key, value): (Bytes, Bytes),
    ) -> Result<StoredRecord, StorageError> {
        let (revision, tombstone) = self.revision_of(&key)?;
        Ok(StoredRecord {
            revision,
            tombstone,
            value,
        })
    }

    /// Parses an engine key into its revision and tombstone flag.
    pub(super) fn revision_of(&self, key: &[u8]) -> Result<(Revision, bool), StorageError> {
        Revision::from_bytes(&key[1..]).ok_or_else(|| StorageError::DamagedRecord {
            path: self.options.dir.clone(),
            record: format!("{key:02x?}"),
            what: "its key is not a revision".to_owned(),
        })
    }
}

/// The engine key of the put at `revision`.
pub(super) fn record_key(revision: Revision) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + crate::revision::REVISION_BYTES);
    put_record_key(&mut key, revision, false);
    key.freeze()
}

/// The engine's records with `from <= revision` and `main < until`, ascending, read in chunks.
#[derive(Debug)]
pub(super) struct RecordScan {
    engine: Arc<dyn Engine>,
    next: Vec<u8>,
    end: Bytes,
    chunk: std::vec::IntoIter<(Bytes, Bytes)>,
    reading: Reading,
    done: bool,
}

/// Which of the engine's scans reads a chunk.
#[derive(Clone, Copy, Debug)]
enum Reading {
    Separate,
    Contiguous,
    Packed,
}

impl RecordScan {
    pub(super) fn new(engine: Arc<dyn Engine>, from: Revision, until: i64) -> Self {
        Self {
            engine,
            next: Table::Key.key(&from.to_bytes()),
            end: record_key(Revision::new(until, 0)),
            chunk: Vec::new().into_iter(),
            reading: Reading::Separate,
            done: from.main >= until,
        }
    }

    /// Uses one allocation per chunk, for callers that do not keep the records.
    pub(super) fn contiguous(self) -> Self {
        Self {
            reading: Reading::Contiguous,
            ..self
        }
    }

    /// Leaves the records packed, for another database.
    pub(super) fn packed(self) -> Self {
        Self {
            reading: Reading::Packed,
            ..self
        }
    }

    fn read(&self) -> Result<Pairs, StorageError> {
        let (start, end) = (&self.next, &self.end);
        match self.reading {
            Reading::Separate => self.engine.scan(start, end, SCAN_CHUNK_BYTES),
            Reading::Contiguous => self.engine.scan_contiguous(start, end, SCAN_CHUNK_BYTES),
            Reading::Packed => self.engine.scan_packed(start, end, SCAN_CHUNK_BYTES),
        }
    }
}

impl Iterator for RecordScan {
    type Item = Result<(Bytes, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(pair) = self.chunk.next() {
            return Some(Ok(pair));
        }
        if self.done {
            return None;
        }
        match disk_waits::run(|| self.read()) {
            Ok(pairs) => {
                match pairs.last() {
                    Some((key, _)) => {
                        self.next.clear();
                        self.next.extend_from_slice(key);
                        self.next.push(0);
                    }
                    None => self.done = true,
                }
                self.chunk = pairs.into_iter();
                self.chunk.next().map(Ok)
            }
            Err(error) => {
                self.done = true;
                Some(Err(error))
            }
        }
    }
}
