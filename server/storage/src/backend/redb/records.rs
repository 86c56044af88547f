//! Stores revision records in format 3: compressed, checksummed and packed into blocks.
//!
//!     stored   body | form u8 | CRC32C over body, form and key, little-endian
//!     form     255: the body is the record; otherwise the dictionary number of a zstd frame
//!
//! Promises: a dictionary is written in the transaction that first uses it and never changes. zstd
//! sees only data with a valid checksum. The tally covers the uncompressed records, so it is the
//! same in all formats.
//!
//! Not here: blocks (blocks.rs), which records to compress (compress.rs), other tables (mod.rs).

use std::ops::ControlFlow;

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use super::blocks::{self, Fault, Reader};
use super::compress::{Compressor, Dictionaries};
use super::{CHECKSUM_BYTES, Totals};
use crate::backend::tally::Digest;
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

    fn adopt(&self, compressor: &mut Compressor, number: u8, bytes: &[u8]) -> Result<(), Fault> {
        self.dictionaries
            .add(number, bytes)
            .and_then(|()| compressor.adopt(number, bytes))
            .ok_or_else(|| Fault::damaged(DICTIONARY, "zstd cannot use it"))
    }

    /// Applies puts and deletes; the last write to a key wins.
    pub(super) fn write(
        &self,
        txn: &WriteTransaction,
        mut ops: Vec<(&[u8], Option<&Bytes>)>,
        known_digest: impl Fn(&[u8]) -> Option<Digest>,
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
                let digest = match known_digest(key) {
                    Some(digest) => digest,
                    None => Digest::of(self.unpack(key, old, &mut buffer)?),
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
            if let Some(form) = compressor.compress(record, stored) {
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

    pub(super) fn get_many<'a>(
        &self,
        txn: &ReadTransaction,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<Option<Bytes>>, Fault> {
        let mut reader = Reader::new(txn.open_table(blocks::TABLE)?);
        let mut buffer = Vec::new();
        keys.map(|key| {
            reader.get(key, |stored| {
                self.unpack(key, stored, &mut buffer)
                    .map(Bytes::copy_from_slice)
            })
        })
        .collect()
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
            flow = each(key, self.unpack(key, stored, &mut buffer)?);
            Ok(flow)
        })?;
        Ok(flow)
    }

    /// Verifies and decompresses a stored record.
    fn unpack<'a>(
        &self,
        key: &[u8],
        stored: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<&'a [u8], Fault> {
        match verify_checksum(key, stored)? {
            (record, UNCOMPRESSED) => Ok(record),
            (frame, number) => match self.dictionaries.decompress(number, frame, buffer) {
                Some(_) => Ok(buffer),
                None => Err(Fault::damaged(key, "it cannot be decompressed")),
            },
        }
    }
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
