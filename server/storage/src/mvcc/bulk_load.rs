//! Loads a new database in batches, and writes its index file.
//!
//! Promises: every record is decoded and validated before it is written. That holds for a packed
//! record too, although the engine then stores it as it came.
//!
//! Not here: where the records come from (`restore.rs`, `install.rs`).

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::{Batch, Engine, EngineKind, Unpacker};
use crate::error::StorageError;
use crate::index_file::IndexFile;
use crate::mvcc::snapshot::Form;
use crate::record::Entry;
use crate::revision::Revision;
use crate::schema::Table;

/// The engine's cache during the load holds so many batches.
const CACHED_BATCHES: u64 = 8;

#[derive(Debug)]
pub(super) struct BulkLoader {
    engine: Arc<dyn Engine>,
    pub(super) format: u64,
    /// None if the records come plain.
    unpacker: Option<Unpacker>,
    batch: Batch,
    batch_bytes: usize,
    batch_bytes_max: usize,
    index: IndexFile,
    /// The revision of the last record.
    pub(super) last: Revision,
    pub(super) records: u64,
    /// The size of all keys and values so far, without compression.
    pub(super) bytes: u64,
}

impl BulkLoader {
    /// Creates the database, for records that come in `form`.
    pub(super) fn open(
        kind: EngineKind,
        path: &Path,
        batch_bytes_max: usize,
        form: Form,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            engine: kind.create_for_bulk_load(path, CACHED_BATCHES * batch_bytes_max as u64)?,
            format: kind.format(),
            unpacker: (form == Form::Packed).then(Unpacker::default),
            batch: Batch::default(),
            batch_bytes: 0,
            batch_bytes_max,
            index: IndexFile::create(path),
            last: Revision::default(),
            records: 0,
            bytes: 0,
        })
    }

    pub(super) fn put(
        &mut self,
        table: Table,
        key: &[u8],
        value: Bytes,
    ) -> Result<(), StorageError> {
        self.bytes += (key.len() + value.len()) as u64;
        self.batch_bytes += key.len() + value.len();
        self.batch.put(table.key(key), value);
        if self.batch_bytes >= self.batch_bytes_max {
            let batch = std::mem::take(&mut self.batch);
            self.engine.write_unpublished(&batch)?;
            self.batch_bytes = 0;
        }
        Ok(())
    }

    /// Adds a dictionary of the packed records. `path` names its source in errors.
    pub(super) fn inherit(&mut self, path: &Path, dictionary: &[u8]) -> Result<(), StorageError> {
        // After the first record, the engine may have trained a dictionary with the same number.
        let Some(unpacker) = self.unpacker.as_ref().filter(|_| self.records == 0) else {
            return Err(StorageError::Refused {
                path: path.to_owned(),
                why: "it has a dictionary where none belongs".to_owned(),
            });
        };
        unpacker.add_dictionary(path, dictionary)?;
        self.engine.inherit(dictionary)
    }

    /// Validates and adds a record. Records must ascend. `path` names their source in errors.
    pub(super) fn record(
        &mut self,
        path: &Path,
        key: &Bytes,
        value: Bytes,
    ) -> Result<(), StorageError> {
        let Some(unpacker) = &self.unpacker else {
            return self.plain_record(path, key, value);
        };

        // An uncompressed record may be one that its sender has not tried to compress yet.
        let engine_key = Table::Key.key(key);
        let unpacked = unpacker.unpack(path, &engine_key, &value)?;
        if unpacked.was_compressed {
            self.batch.offer_packed(engine_key.into(), value);
        }
        self.plain_record(path, key, unpacked.record)
    }

    /// Like [`Self::record`], for a record that is plain even if the others are packed.
    pub(super) fn plain_record(
        &mut self,
        path: &Path,
        key: &Bytes,
        value: Bytes,
    ) -> Result<(), StorageError> {
        let damaged = |what: String| StorageError::DamagedRecord {
            path: path.to_owned(),
            record: key.escape_ascii().to_string(),
            what,
        };
        let Some((revision, _)) = Revision::from_bytes(key) else {
            return Err(damaged("its key is not a revision".to_owned()));
        };
        if self.records > 0 && revision <= self.last {
            return Err(damaged("it is out of order".to_owned()));
        }
        self.index.add(&Entry::of(key, &value, path)?);
        self.last = revision;
        self.records += 1;
        self.put(Table::Key, key, value)
    }

    /// Syncs the database, after which it may be published.
    pub(super) fn finish(mut self) -> Result<(), StorageError> {
        self.engine.write(&self.batch)?;
        self.index.flush();
        Ok(())
    }
}
