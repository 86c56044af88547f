//! Builds the index at an open, from the index file and the records that the file lacks.
//!
//! Promises: the result adds up to the database's tally, or the open fails. The directory is left
//! as it was.
//!
//! etcd: `restore` in server/storage/mvcc/kvstore.go.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::mpsc::{SyncSender, sync_channel};

use bytes::Bytes;

use crate::backend::{Engine, Tally, current};
use crate::background::Throttle;
use crate::error::StorageError;
use crate::index_file::{IndexFile, Listing, Usable};
use crate::mvcc::fetch::record_key;
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::tree::Tree;
use crate::record::Entry;
use crate::revision::Revision;
use crate::schema::Table;
use crate::sums::Sums;

/// Bytes per engine read.
pub(super) const SCAN_CHUNK_BYTES: usize = 1 << 20;
/// Entries are inserted in sorted batches of this size, for CPU cache locality.
const INSERT_BATCH_ENTRIES: usize = 1 << 13;
/// Batches read ahead of building the index.
const READ_AHEAD_BATCHES_MAX: usize = 2;

/// The index, and what was learned about the records.
pub(super) struct Rebuilt {
    pub(super) tree: Tree<KeyIndex>,
    pub(super) records: Records,
}

#[derive(Default)]
pub(super) struct Records {
    pub(super) revision: i64,
    pub(super) tally: Tally,
    pub(super) sums: Sums,
    /// The last record that came from the index file. No value up to it has been read.
    pub(super) listed: Option<Revision>,
    /// The part of the index file to keep, and the entries to continue it with.
    pub(super) usable: Usable,
    pub(super) unlisted: Option<IndexFile>,
}

/// Builds the index of the database at `path`, whose small tables have the tally `small`.
pub(super) fn rebuild(
    engine: &dyn Engine,
    path: &Path,
    small: Tally,
    throttle: &mut Throttle,
) -> Result<Rebuilt, StorageError> {
    let written = engine.tally()?;
    if written.is_some()
        && let Some(listing) = open_listing(engine, path)
    {
        match build(engine, path, Some(listing), throttle) {
            Ok(index) if written == Some(small.with(index.records.tally)) => return Ok(index),
            Ok(_) => ignore_index_file(path, &"it does not match the database"),
            // If the database is at fault, reading all of it fails too.
            Err(error) => ignore_index_file(path, &error),
        }
    }
    let index = build(engine, path, None, throttle)?;
    let read = small.with(index.records.tally);
    match written {
        Some(written) if written != read => Err(StorageError::DamagedRecord {
            path: path.to_owned(),
            record: "unknown".to_owned(),
            what: written.describe_mismatch(read),
        }),
        _ => Ok(index),
    }
}

pub(super) fn open_listing(engine: &dyn Engine, path: &Path) -> Option<Listing> {
    // If the engine fails here, the tally or the reading of the records reports it.
    let is_stored = |key: &[u8]| matches!(engine.get(key), Ok(Some(_)));
    let file = File::open(current::index_path(path));
    match file.and_then(|file| Listing::open(file, u64::MAX, &is_stored)) {
        Ok(listing) => Some(listing),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            ignore_index_file(path, &error);
            None
        }
    }
}

fn ignore_index_file(database: &Path, error: &dyn std::fmt::Display) {
    let path = current::index_path(database);
    tracing::warn!(path = %path.display(), %error, "ignoring invalid index file; reading all records");
}

/// Reads on one thread, and inserts on this one.
fn build(
    engine: &dyn Engine,
    path: &Path,
    listing: Option<Listing>,
    throttle: &mut Throttle,
) -> Result<Rebuilt, StorageError> {
    std::thread::scope(|scope| {
        let (send, batches) = sync_channel(READ_AHEAD_BATCHES_MAX);
        let reader = scope.spawn(move || {
            let mut reader = Reader {
                records: Records::default(),
                batch: Vec::new(),
                send,
            };
            if let Some(listing) = listing {
                reader.read_listing(listing, path)?;
            }
            reader.read_unlisted(engine, path)?;
            reader.send_batch();
            Ok(reader.records)
        });
        let mut tree = Tree::<KeyIndex>::default();
        for batch in batches {
            for entry in &batch {
                tree.upsert(&entry.key, |old| match old {
                    Some(old) => old.with(entry.head, entry.lease),
                    None => KeyIndex::new(entry.head, entry.lease),
                });
            }
            throttle.pause();
        }
        let read = reader.join();
        let read = read.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        read.map(|records| Rebuilt { tree, records })
    })
}

struct Reader {
    records: Records,
    batch: Vec<Entry>,
    send: SyncSender<Vec<Entry>>,
}

impl Reader {
    fn read_listing(&mut self, mut listing: Listing, path: &Path) -> Result<(), StorageError> {
        let failed = |error| StorageError::io("read", &current::index_path(path), error);
        while let Some(entries) = listing.next_entries().map_err(failed)? {
            for entry in entries {
                self.add(entry);
            }
        }
        (self.records.usable, self.records.listed) = listing.end();
        Ok(())
    }

    fn read_unlisted(&mut self, engine: &dyn Engine, path: &Path) -> Result<(), StorageError> {
        let after = |last: Revision| record_key(last.next()).to_vec();
        let table = Table::Key.prefix();
        let mut next = self.records.listed.map_or_else(|| vec![table], after);
        let mut unlisted = None;
        loop {
            let pairs = engine.scan_contiguous(&next, &[table + 1], SCAN_CHUNK_BYTES)?;
            let Some((last, _)) = pairs.last() else { break };
            next = [last, &[0][..]].concat();
            let unlisted = unlisted.get_or_insert_with(|| IndexFile::unnamed(path));
            for (key, value) in pairs {
                let entry = Entry::of(&key[1..], &value, path)?;
                unlisted.add(&entry);
                self.add(entry);
            }
        }
        self.records.unlisted = unlisted;
        Ok(())
    }

    /// Adds an entry. Entries must come in revision order.
    fn add(&mut self, mut entry: Entry) {
        // A waiting entry must not keep the values alive, or a chunk of mostly removed entries.
        entry.key = Bytes::copy_from_slice(&entry.key);
        entry.stored(|key, value| self.records.tally.add(key, value));
        self.records.sums.add(&entry);
        self.records.revision = entry.head.main;
        self.batch.push(entry);
        if self.batch.len() == INSERT_BATCH_ENTRIES {
            self.send_batch();
        }
    }

    fn send_batch(&mut self) {
        // The sort must be stable, to keep each key's revisions in order.
        self.batch.sort_by(|a, b| a.key.cmp(&b.key));
        // The receiver is gone only after a panic, which ends the open.
        let _ = self.send.send(std::mem::take(&mut self.batch));
    }
}

#[cfg(test)]
mod tests;
