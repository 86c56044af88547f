//! Stores revision records in format 3: compressed, checksummed and packed into blocks.
//!
//!     stored   body | form u8 | CRC32C over body, form and key, little-endian
//!     form     255: the body is the record; otherwise the dictionary number of a zstd frame
//!
//! A record in this form is *packed*. A new database can take packed records from another one,
//! together with their dictionaries.
//!
//! Promises: a dictionary is written no later than its first record, and never changes. zstd
//! sees only data with a valid checksum. The tally covers the uncompressed records, so it is the
//! same in all formats.
//!
//! Not here: blocks (blocks.rs), which records to compress (compress.rs), other tables (mod.rs).

use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use super::blocks::{self, Fault, Reader};
use super::compress::{Compressor, Dictionaries};
use super::{CHECKSUM_BYTES, Totals, error_of};
use crate::backend::tally::Digest;
use crate::backend::{Batch, EachValue, Pairs};
use crate::error::StorageError;
use crate::schema::Table;

/// Dictionaries by number. Each is checksummed like a record whose key is [`DICTIONARY`] and whose
/// form is the number.
pub(super) const DICTIONARIES: TableDefinition<'static, u8, &[u8]> =
    TableDefinition::new("dictionaries");
const DICTIONARY: &[u8] = b"dictionary";

const UNCOMPRESSED: u8 = u8::MAX;

#[derive(Default)]
pub(super) struct Records {
    dictionaries: Dictionaries,
    compressor: Mutex<Compressor>,
}

impl Records {
    /// Creates the tables.
    pub(super) fn create(txn: &WriteTransaction) -> Result<Self, Fault> {
        txn.open_table(blocks::TABLE)?;
        txn.open_table(DICTIONARIES)?;
        Ok(Self::default())
    }

    pub(super) fn load(txn: &ReadTransaction) -> Result<Self, Fault> {
        let records = Self::default();
        for entry in txn.open_table(DICTIONARIES)?.iter()? {
            let (_, stored) = entry?;
            let (dictionary, number) = verify_checksum(DICTIONARY, stored.value())?;
            records.adopt(&mut records.compressor.lock(), number, dictionary)?;
        }
        Ok(records)
    }

    pub(super) fn set_bulk_load(&self, is_bulk_load: bool) {
        self.compressor.lock().is_bulk_load = is_bulk_load;
    }

    /// Stores another database's dictionary, and compresses with it from now on.
    pub(super) fn inherit(&self, txn: &WriteTransaction, stored: &[u8]) -> Result<(), Fault> {
        let (dictionary, number) = verify_checksum(DICTIONARY, stored)?;
        self.adopt(&mut self.compressor.lock(), number, dictionary)?;
        txn.open_table(DICTIONARIES)?.insert(number, stored)?;
        Ok(())
    }

    fn adopt(&self, compressor: &mut Compressor, number: u8, bytes: &[u8]) -> Result<(), Fault> {
        self.dictionaries
            .add(number, bytes)
            .and_then(|()| compressor.adopt(number, bytes))
            .ok_or_else(unusable_dictionary)
    }

    /// Applies the puts and deletes `ops` of `batch`; the last write to a key wins.
    pub(super) fn write(
        &self,
        txn: &WriteTransaction,
        mut ops: Vec<(&[u8], Option<&Bytes>)>,
        batch: &Batch,
        written: &mut Totals,
    ) -> Result<(), Fault> {
        if ops.is_empty() {
            return Ok(());
        }
        if !ops.is_sorted_by(|a, b| a.0 < b.0) {
            ops.reverse();
            ops.sort_by_key(|(key, _)| *key);
            ops.dedup_by_key(|(key, _)| *key);
        }
        let mut compressor = self.compressor.lock();
        let mut buffer = Vec::new();
        let mut table = txn.open_table(blocks::TABLE)?;
        blocks::change(&mut table, &ops, |&(key, record), old, stored| {
            if let Some(old) = old {
                let digest = match batch.known_digest(key) {
                    Some(digest) => digest,
                    None => Digest::of(unpack(&self.dictionaries, key, old, &mut buffer)?),
                };
                written.tally.remove(key, digest);
                written.saved = written.saved.saturating_sub(saved(digest, old));
            }
            let Some(record) = record else { return Ok(()) };
            if let Some((number, mut dictionary)) = compressor.train() {
                self.adopt(&mut compressor, number, &dictionary)?;
                add_checksum(DICTIONARY, number, crc32c(&dictionary), &mut dictionary);
                txn.open_table(DICTIONARIES)?
                    .insert(number, &dictionary[..])?;
            }
            let digest = Digest::of(record);
            if let Some(packed) = batch.packed_form(key) {
                packed.clone_into(stored);
            } else if let Some(form) = compressor.compress(record, stored) {
                add_checksum(key, form, crc32c(stored), stored);
            } else {
                record[..].clone_into(stored);
                add_checksum(key, UNCOMPRESSED, digest.crc, stored);
            }
            written.tally.add(key, digest);
            written.saved += saved(digest, stored);
            Ok(())
        })
    }

    pub(super) fn visit_many<'a>(
        &self,
        txn: &ReadTransaction,
        keys: impl Iterator<Item = &'a [u8]>,
        each: EachValue<'_>,
    ) -> Result<(), Fault> {
        let mut reader = Reader::new(txn.open_table(blocks::TABLE)?);
        let mut buffer = Vec::new();
        for key in keys {
            let found = reader.get(key, |stored| {
                each(Some(unpack(&self.dictionaries, key, stored, &mut buffer)?));
                Ok(())
            })?;
            if found.is_none() {
                each(None);
            }
        }
        Ok(())
    }

    /// Calls `each` for the records with `start <= key < end`, until it breaks.
    pub(super) fn visit(
        &self,
        txn: &ReadTransaction,
        (start, end): (&[u8], &[u8]),
        mut each: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Fault> {
        let mut buffer = Vec::new();
        let mut flow = ControlFlow::Continue(());
        // A full scan must also find a record whose damaged key sorts before the table.
        let start = if start == [Table::Key.prefix()] {
            &[]
        } else {
            start
        };
        Reader::new(txn.open_table(blocks::TABLE)?).visit(start, |key, stored| {
            if key >= end {
                // Verify the checksum, or a damaged key could end the scan early.
                return verify_checksum(key, stored).map(|_| ControlFlow::Break(()));
            }
            flow = each(key, unpack(&self.dictionaries, key, stored, &mut buffer)?);
            Ok(flow)
        })?;
        Ok(flow)
    }
}

/// Returns the packed records with `start <= key < end`, up to the first past `bytes_max`.
pub(super) fn scan_packed(
    txn: &ReadTransaction,
    (start, end): (&[u8], &[u8]),
    bytes_max: usize,
) -> Result<Pairs, Fault> {
    let (mut pairs, mut bytes) = (Pairs::new(), 0);
    Reader::new(txn.open_table(blocks::TABLE)?).visit(start, |key, stored| {
        // Damage must stop the member that has it, and not the one that receives it.
        verify_checksum(key, stored)?;
        if key >= end {
            return Ok(ControlFlow::Break(()));
        }

        pairs.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(stored)));
        bytes += key.len() + stored.len();
        Ok(if bytes < bytes_max {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(pairs)
}

/// The dictionaries as they are stored, oldest first.
pub(super) fn dictionaries(txn: &ReadTransaction) -> Result<Vec<Bytes>, Fault> {
    let mut all = Vec::new();
    for entry in txn.open_table(DICTIONARIES)?.iter()? {
        let (_, stored) = entry?;
        verify_checksum(DICTIONARY, stored.value())?;
        all.push(Bytes::copy_from_slice(stored.value()));
    }
    Ok(all)
}

/// Packs a record that has not been compressed. `key` is its key in the engine.
pub(crate) fn pack_uncompressed(key: &[u8], record: &[u8]) -> Bytes {
    let trailer = checksum(key, UNCOMPRESSED, crc32c(record));
    [record, &[UNCOMPRESSED], &trailer].concat().into()
}

/// Reads the packed records of another database. `source` names that database in errors.
#[derive(Default)]
pub(crate) struct Unpacker(Dictionaries);

/// A record whose checksum was right.
pub(crate) struct Unpacked {
    pub(crate) record: Bytes,
    pub(crate) was_compressed: bool,
}

impl Unpacker {
    pub(crate) fn add_dictionary(&self, source: &Path, stored: &[u8]) -> Result<(), StorageError> {
        let added = verify_checksum(DICTIONARY, stored).and_then(|(dictionary, number)| {
            self.0
                .add(number, dictionary)
                .ok_or_else(unusable_dictionary)
        });
        added.map_err(|fault| error_of(fault, "unpack", source))
    }

    pub(crate) fn unpack(
        &self,
        source: &Path,
        key: &[u8],
        packed: &Bytes,
    ) -> Result<Unpacked, StorageError> {
        let mut buffer = Vec::new();
        let record = unpack(&self.0, key, packed, &mut buffer);
        let length = record
            .map_err(|fault| error_of(fault, "unpack", source))?
            .len();

        let was_compressed = !buffer.is_empty();
        let record = if was_compressed {
            buffer.into()
        } else {
            packed.slice(..length)
        };
        Ok(Unpacked {
            record,
            was_compressed,
        })
    }
}

impl std::fmt::Debug for Unpacker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unpacker").finish_non_exhaustive()
    }
}

/// Verifies a stored record, and decompresses it into `buffer` if it is compressed.
fn unpack<'a>(
    dictionaries: &Dictionaries,
    key: &[u8],
    stored: &'a [u8],
    buffer: &'a mut Vec<u8>,
) -> Result<&'a [u8], Fault> {
    match verify_checksum(key, stored)? {
        (record, UNCOMPRESSED) => Ok(record),
        (frame, number) => match dictionaries.decompress(number, frame, buffer) {
            Some(_) => Ok(buffer),
            None => Err(Fault::damaged(key, "it cannot be decompressed")),
        },
    }
}

fn unusable_dictionary() -> Fault {
    Fault::damaged(DICTIONARY, "zstd cannot use it")
}

fn saved(record: Digest, stored: &[u8]) -> u64 {
    record.len.saturating_sub(stored.len() as u64)
}

fn checksum(key: &[u8], form: u8, body_crc: u32) -> [u8; CHECKSUM_BYTES] {
    crc32c_append(crc32c_append(body_crc, &[form]), key).to_le_bytes()
}

fn add_checksum(key: &[u8], form: u8, body_crc: u32, body: &mut Vec<u8>) {
    body.push(form);
    body.extend(checksum(key, form, body_crc));
}

/// Verifies the checksum and returns body and form.
fn verify_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Result<(&'a [u8], u8), Fault> {
    match stored.split_last_chunk() {
        Some(([body @ .., form], crc)) if *crc == checksum(key, *form, crc32c(body)) => {
            Ok((body, *form))
        }
        _ => Err(Fault::damaged(key, "its checksum does not match")),
    }
}
