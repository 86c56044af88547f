//! Fetches and scans records by revision, from the cache, the committer's overlay and the engine.
//!
//! Promises: the overlay is read before the engine, so a record that moves from one to the other
//! during a read is not missed. Between two chunks, a scan keeps neither pending records nor a
//! database that a defragmentation has replaced, unless it reads packed records.
//!
//! Not here: which revisions a range or a watcher needs (read.rs).

use std::sync::Arc;

use ballast_api::mvccpb::KeyValue;
use bytes::{Bytes, BytesMut};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, message};

use crate::backend::{Engine, Pairs, pack_uncompressed};
use crate::committer::{PendingRecord, put_record_key};
use crate::disk_waits;
use crate::error::StorageError;
use crate::mvcc::store::Shared;
use crate::revision::Revision;
use crate::schema::Table;

/// Bytes per engine read in a scan: enough to amortize the call. A snapshot keeps up to two chunks
/// for as long as its client takes.
const SCAN_CHUNK_BYTES: usize = 256 << 10;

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
        let mut found = self.find_in_memory(txn_writes, revisions);
        let keys = missed_keys(&found, revisions);
        if keys.is_empty() {
            return Ok(found);
        }

        let values = disk_waits::run(|| self.committer.engine().get_many(&keys))?;
        let missed = (found.iter_mut().zip(revisions)).filter(|(place, _)| place.is_none());
        let mut kept = Vec::new();
        for ((place, &revision), value) in missed.zip(values) {
            let Some(value) = value else { continue };
            let kv = place.insert(Arc::new(self.decode(revision, value)?));
            if keep {
                kept.push((revision, Arc::clone(kv)));
            }
        }
        if keep {
            self.values.insert_missed(kept);
        }
        Ok(found)
    }

    /// Appends puts to `out` as the repeated `field` of a message. The engine stores them in that
    /// encoding, so its records are not decoded. Returns the first that was found nowhere.
    pub(super) fn encode(
        &self,
        field: u32,
        revisions: &[Revision],
        out: &mut Vec<u8>,
    ) -> Result<Option<Revision>, StorageError> {
        let found = self.find_in_memory(&[], revisions);
        let keys = missed_keys(&found, revisions);

        let mut left = found.iter().zip(revisions);
        let mut encode_until_missed = |out: &mut Vec<u8>| loop {
            match left.next()? {
                (Some(kv), _) => message::encode(field, &**kv, out),
                (None, revision) => return Some(*revision),
            }
        };
        let mut missing = None;
        let mut encode_stored = |stored: Option<&[u8]>| {
            let revision = encode_until_missed(out);
            if let Some(stored) = stored {
                encode_key(field, WireType::LengthDelimited, out);
                encode_varint(stored.len() as u64, out);
                out.extend_from_slice(stored);
            } else {
                missing = missing.or(revision);
            }
        };

        if !keys.is_empty() {
            disk_waits::run(|| (self.committer.engine()).visit_many(&keys, &mut encode_stored))?;
        }
        encode_until_missed(out);
        Ok(missing)
    }

    /// Looks up puts in `txn_writes`, the cache and the overlay.
    fn find_in_memory(
        &self,
        txn_writes: &[PendingRecord],
        revisions: &[Revision],
    ) -> Vec<Option<Arc<KeyValue>>> {
        let own_or_cached = |&revision: &Revision| {
            (txn_writes.get(revision.sub as usize))
                .filter(|record| record.revision == revision)
                .map(|record| Arc::clone(&record.kv))
                .or_else(|| self.values.get(revision))
        };
        let mut found: Vec<_> = revisions.iter().map(own_or_cached).collect();

        let uncached: Vec<_> = missed(&found, revisions).collect();
        if !uncached.is_empty() {
            let places = found.iter_mut().filter(|place| place.is_none());
            for (place, pending) in places.zip(self.committer.records(&uncached)) {
                *place = pending.filter(|put| !put.tombstone).map(|put| put.kv);
            }
        }
        found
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
    /// Take a hold to keep a concurrent compaction from deleting some, and stop at the first error.
    pub(super) fn records(
        &self,
        from: Revision,
        to: i64,
    ) -> impl Iterator<Item = Result<StoredRecord, StorageError>> + '_ {
        let mut scan = RecordScan::new(from, to);
        let pairs = std::iter::from_fn(move || scan.next(self).transpose());
        pairs.map(|pair| self.stored(pair?))
    }

    /// Returns the pending records, and the main revision below which the engine is complete. Call
    /// this before reading the engine.
    fn pending_records(&self, from: Revision, to: i64) -> (Vec<PendingRecord>, i64) {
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

        // The scan may take long, and must not keep the pending values alive.
        let length_of = |record: &PendingRecord| (record.tombstone, record.kv.encoded_len());
        let pending_lengths: Vec<_> = pending.iter().map(length_of).collect();
        drop(pending);

        let end = record_key(Revision::new(until, 0));
        let mut next = Table::Key.key(&from.to_bytes());
        let mut found = true;
        while std::mem::take(&mut found) {
            if !keep_going() {
                return Ok(false);
            }
            let mut result = Ok(());
            let (engine, start) = (self.committer.engine(), next.clone());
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
        for (tombstone, value_len) in pending_lengths {
            each(tombstone, value_len)?;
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

/// The revisions for which nothing was found.
fn missed<T>(found: &[Option<T>], revisions: &[Revision]) -> impl Iterator<Item = Revision> {
    let pairs = found.iter().zip(revisions);
    pairs.filter_map(|(kv, revision)| kv.is_none().then_some(*revision))
}

fn missed_keys<T>(found: &[Option<T>], revisions: &[Revision]) -> Vec<Bytes> {
    missed(found, revisions).map(record_key).collect()
}

/// The engine key of the put at `revision`.
pub(super) fn record_key(revision: Revision) -> Bytes {
    let mut key = BytesMut::with_capacity(1 + crate::revision::REVISION_BYTES);
    put_record_key(&mut key, revision, false);
    key.freeze()
}

/// The records with `from <= revision` and `main <= to`, ascending, as engine keys and values.
///
/// It reads the engine up to the first pending record, and then asks the committer again. Most of
/// what was pending is in the engine by then.
#[derive(Debug)]
pub(super) struct RecordScan {
    /// What is left of the stretch that the engine is known to have in full.
    written: Option<Stretch>,
    /// The first revision after that stretch.
    rest: Revision,
    to: i64,
    chunk: std::vec::IntoIter<(Bytes, Bytes)>,
    reading: Reading,
}

/// A range of engine keys.
#[derive(Debug)]
struct Stretch {
    start: Vec<u8>,
    end: Bytes,
    /// The database whose dictionaries the reader has, if the records are read as they are stored.
    packed_in: Option<Arc<dyn Engine>>,
}

/// The form in which a scan returns its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reading {
    Separate,
    Contiguous,
    Packed,
}

impl RecordScan {
    pub(super) fn new(from: Revision, to: i64) -> Self {
        Self {
            written: None,
            rest: from,
            to,
            chunk: Vec::new().into_iter(),
            reading: Reading::Separate,
        }
    }

    /// Scans from the first record with one allocation per chunk, for callers that do not keep the
    /// records.
    pub(super) fn contiguous(to: i64) -> Self {
        Self {
            reading: Reading::Contiguous,
            ..Self::new(Revision::default(), to)
        }
    }

    /// Scans from the first record and leaves the records packed, for another database. Returns
    /// their dictionaries too.
    pub(super) fn packed(shared: &Shared, to: i64) -> Result<(Self, Vec<Bytes>), StorageError> {
        let mut scan = Self {
            reading: Reading::Packed,
            ..Self::new(Revision::default(), to)
        };
        let (_, until) = shared.pending_records(scan.rest, to);

        // The dictionaries are read last, so that they cover every record that is not pending. The
        // scan stays with their engine, because a defragmentation brings others.
        let engine = shared.committer.engine();
        let dictionaries = engine.dictionaries()?;
        scan.begin_stretch(until, Some(engine));
        Ok((scan, dictionaries))
    }

    /// Returns None after the last record. The scan is not to be used after an error.
    pub(super) fn next(&mut self, shared: &Shared) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        if self.chunk.as_slice().is_empty() {
            self.chunk = self.read_chunk(shared)?.into_iter();
        }
        Ok(self.chunk.next())
    }

    /// An empty chunk is the end.
    fn read_chunk(&mut self, shared: &Shared) -> Result<Pairs, StorageError> {
        loop {
            if let Some(stretch) = &mut self.written {
                let pairs = disk_waits::run(|| stretch.read(shared, self.reading))?;
                if !pairs.is_empty() {
                    return Ok(pairs);
                }
                self.written = None;
            }

            let (pending, until) = shared.pending_records(self.rest, self.to);
            if until <= self.rest.main {
                return Ok(self.take_pending(&pending));
            }
            self.begin_stretch(until, None);
        }
    }

    fn begin_stretch(&mut self, until: i64, packed_in: Option<Arc<dyn Engine>>) {
        let end = Revision::new(until, 0);
        self.written = Some(Stretch {
            start: record_key(self.rest).into(),
            end: record_key(end),
            packed_in,
        });
        self.rest = end;
    }

    /// Encodes the first of the `pending` records, up to the size of a chunk.
    fn take_pending(&mut self, pending: &[PendingRecord]) -> Pairs {
        let (mut pairs, mut bytes) = (Pairs::new(), 0);
        for record in pending {
            let mut key = BytesMut::new();
            put_record_key(&mut key, record.revision, record.tombstone);
            let value = record.kv.encode_to_vec();
            bytes += key.len() + value.len();
            pairs.push((key.freeze(), value.into()));
            self.rest = record.revision.next();
            if bytes >= SCAN_CHUNK_BYTES {
                break;
            }
        }
        self.reading.convert(pairs)
    }
}

impl Stretch {
    /// Reads the next chunk, and moves the start behind it.
    fn read(&mut self, shared: &Shared, reading: Reading) -> Result<Pairs, StorageError> {
        let (start, end, live) = (&self.start, &self.end, shared.committer.engine());
        let pairs = match &self.packed_in {
            Some(engine) => engine.scan_packed(start, end, SCAN_CHUNK_BYTES)?,
            None if reading == Reading::Separate => live.scan(start, end, SCAN_CHUNK_BYTES)?,
            None => reading.convert(live.scan_contiguous(start, end, SCAN_CHUNK_BYTES)?),
        };

        if let Some((key, _)) = pairs.last() {
            self.start = [key, &b"\0"[..]].concat();
        }
        Ok(pairs)
    }
}

impl Reading {
    /// Brings plain records into this form. Packing them needs no dictionary.
    fn convert(self, mut plain: Pairs) -> Pairs {
        if self == Self::Packed {
            for (key, value) in &mut plain {
                *value = pack_uncompressed(key, value);
            }
        }
        plain
    }
}
