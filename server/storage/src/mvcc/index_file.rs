//! Saves the index of a bulk-loaded database, so that its first open need not read every value.
//!
//!     db/000002.redb     loaded, and not opened since
//!     db/000002.index    a header, then chunks with one entry per record, in revision order
//!
//!     header  "BLSTIDX3" | database tally, 24 bytes | entry count u64 LE | header CRC32C u32 LE
//!     chunk   length u32 LE | CRC32C of all entries so far u32 LE | entries
//!     entry   main | sub | value length | create | version | lease | key length (all varints)
//!             | key | CRC32C of the record (sums.rs) u32 LE
//!
//! Promises: the file is only an optimization and is never synced. It is ignored unless all its
//! checksums match and its tally equals the database's. The first open removes it.
//!
//! etcd: none; it reads all records at each start.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use ballast_api::mvccpb::KeyValue;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32c::{crc32c, crc32c_append};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

use crate::backend::{Tally, contents, current};
use crate::error::StorageError;
use crate::mvcc::key_index::Record;
use crate::revision::{REVISION_BYTES, Revision};
use crate::schema::{self, Table};
use crate::sums::Sum;

const MAGIC: [u8; 8] = *b"BLSTIDX3";
const HEAD_BYTES: usize = MAGIC.len() + Tally::LEN + 8 + 4;
/// Entries are checksummed in chunks of about this size.
const CHUNK_BYTES: usize = 64 << 10;
/// A longer chunk must be damaged: a key has at most a few megabytes.
const CHUNK_BYTES_MAX: usize = 64 << 20;

/// The fields of a record that the index keeps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub key: Bytes,
    pub head: Record,
    pub lease: i64,
}

impl Entry {
    /// Decodes and validates a stored record. `path` is used only in errors.
    pub(super) fn of(key: &[u8], value: &Bytes, path: &Path) -> Result<Self, StorageError> {
        let damaged = |what| StorageError::DamagedRecord {
            path: path.to_owned(),
            record: schema::name_of(&Table::Key.key(key)),
            what,
        };
        let kv = KeyValue::decode(value.clone()).map_err(|e| damaged(e.to_string()))?;
        if kv.encoded_len() < value.len() {
            contents::refuse_unknown_field(&Table::Key.key(key), value, path)?;
        }
        Self::checked(key, kv, value.len() as u32).map_err(damaged)
    }

    /// Validates a decoded record whose encoded length is `bytes`.
    fn checked(key: &[u8], kv: KeyValue, bytes: u32) -> Result<Self, String> {
        let (revision, tombstone) = Revision::from_bytes(key).ok_or("its key is not a revision")?;
        // A restore with a revision bump writes an empty record, which etcd reads as a put of the
        // empty key.
        let is_bump = bytes == 0 && !tombstone;
        if kv.key.is_empty() && !is_bump {
            return Err("it has no key".to_owned());
        }
        if !is_bump && !tombstone && (kv.mod_revision != revision.main || kv.version < 1) {
            let (revision, version) = (kv.mod_revision, kv.version);
            return Err(format!(
                "its value has revision {revision} version {version}"
            ));
        }
        let sub = u32::try_from(revision.sub).map_err(|_| "its sub revision is too large")?;
        let (create, version) = match (tombstone, is_bump) {
            (true, _) => (0, 0),
            (_, true) => (revision.main, 1),
            _ => (kv.create_revision, kv.version),
        };
        Ok(Self {
            key: kv.key,
            head: Record {
                main: revision.main,
                sub,
                bytes,
                create,
                version,
            },
            lease: kv.lease,
        })
    }

    /// The length of the record's key and value in the engine.
    pub(super) fn live_bytes(&self) -> i64 {
        let mark = usize::from(self.head.is_tombstone());
        (1 + REVISION_BYTES + mark) as i64 + i64::from(self.head.bytes)
    }

    fn encode(&self, out: &mut BytesMut) {
        let head = &self.head;
        for number in [
            head.main.cast_unsigned(),
            head.sub.into(),
            head.bytes.into(),
            head.create.cast_unsigned(),
            head.version.cast_unsigned(),
            self.lease.cast_unsigned(),
            self.key.len() as u64,
        ] {
            encode_varint(number, out);
        }
        out.put_slice(&self.key);
    }

    fn decode(from: &mut Bytes) -> Option<Self> {
        let mut number = || decode_varint(from).ok();
        let head = Record {
            main: number()?.cast_signed(),
            sub: number()?.try_into().ok()?,
            bytes: number()?.try_into().ok()?,
            create: number()?.cast_signed(),
            version: number()?.cast_signed(),
        };
        let lease = number()?.cast_signed();
        let len = usize::try_from(number()?).ok()?;
        (len <= from.len()).then(|| Self {
            key: from.split_to(len),
            head,
            lease,
        })
    }
}

/// Renames the index file of database `from` to match database `to`.
pub(super) fn rename(from: &Path, to: &Path) {
    let (from, to) = (current::index_path(from), current::index_path(to));
    match std::fs::rename(&from, &to) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => discard(&from, &error),
    }
}

/// Removes an unusable index file. If that fails, the next start rejects or removes it.
fn discard(path: &Path, error: &std::io::Error) {
    tracing::warn!(path = %path.display(), %error, "failed to write the index file; the next start reads all records");
    if let Err(error) = current::remove(path) {
        tracing::warn!(%error, "failed to remove the index file; the next start removes it");
    }
}

/// Writes the index file, giving up on the first error.
#[derive(Debug)]
pub(super) struct IndexWriter {
    file: File,
    path: PathBuf,
    chunk: BytesMut,
    /// The CRC of all chunks written so far.
    crc: u32,
    entries: u64,
}

impl IndexWriter {
    pub(super) fn new(path: PathBuf) -> Option<Self> {
        let created = File::create(&path).and_then(|mut file| {
            // The header stays invalid until `finish`.
            file.write_all(&[0; HEAD_BYTES])?;
            Ok(file)
        });
        let file = created.map_err(|error| discard(&path, &error)).ok()?;
        Some(Self {
            file,
            path,
            chunk: BytesMut::with_capacity(2 * CHUNK_BYTES),
            crc: 0,
            entries: 0,
        })
    }

    /// Adds an entry. On failure, removes the file and returns None.
    pub(super) fn add(mut self, entry: &Entry, sum: Sum) -> Option<Self> {
        entry.encode(&mut self.chunk);
        self.chunk.put_u32_le(sum.crc);
        self.entries += 1;
        if self.chunk.len() < CHUNK_BYTES {
            return Some(self);
        }
        match self.write_chunk() {
            Ok(()) => Some(self),
            Err(error) => {
                discard(&self.path, &error);
                None
            }
        }
    }

    fn write_chunk(&mut self) -> std::io::Result<()> {
        self.crc = crc32c_append(self.crc, &self.chunk);
        let mut head = [0; 8];
        head[..4].copy_from_slice(&(self.chunk.len() as u32).to_le_bytes());
        head[4..].copy_from_slice(&self.crc.to_le_bytes());
        self.file.write_all(&head)?;
        self.file.write_all(&self.chunk)?;
        self.chunk.clear();
        Ok(())
    }

    /// Completes the file. `tally` is that of the finished database.
    pub(super) fn finish(mut self, tally: Tally) {
        let written = if self.chunk.is_empty() {
            Ok(())
        } else {
            self.write_chunk()
        };
        let head = head(tally, self.entries);
        if let Err(error) = written.and_then(|()| self.file.write_all_at(&head, 0)) {
            discard(&self.path, &error);
        }
    }
}

fn head(tally: Tally, entries: u64) -> [u8; HEAD_BYTES] {
    let mut head = Vec::with_capacity(HEAD_BYTES);
    head.put_slice(&MAGIC);
    head.put_slice(&tally.to_bytes());
    head.put_u64_le(entries);
    head.put_u32_le(crc32c(&head));
    head.try_into().expect("the parts have these lengths")
}

/// Calls `each` for every entry. Returns false if the file is missing, damaged or does not match
/// `tally`; the caller must then discard the entries.
pub(super) fn read(path: &Path, tally: Tally, each: &mut dyn FnMut(Entry, Sum)) -> bool {
    let read = File::open(path).and_then(|mut file| read_from(&mut file, tally, each));
    match read {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring invalid index file; reading all records");
            false
        }
    }
}

fn read_from(
    file: &mut File,
    tally: Tally,
    each: &mut dyn FnMut(Entry, Sum),
) -> std::io::Result<()> {
    let invalid = |why| std::io::Error::new(ErrorKind::InvalidData, why);
    let mut first = [0; HEAD_BYTES];
    file.read_exact(&mut first)?;
    let mut entries = (&first[MAGIC.len() + Tally::LEN..]).get_u64_le();
    if first != head(tally, entries) {
        return Err(invalid("header does not match the database"));
    }
    let mut sum = 0;
    while entries > 0 {
        let mut head = [0; 8];
        file.read_exact(&mut head)?;
        let (len, crc) = ((&head[..4]).get_u32_le(), (&head[4..]).get_u32_le());
        if len == 0 || len as usize > CHUNK_BYTES_MAX {
            return Err(invalid("invalid chunk length"));
        }
        let mut chunk = vec![0; len as usize];
        file.read_exact(&mut chunk)?;
        sum = crc32c_append(sum, &chunk);
        if sum != crc {
            return Err(invalid("checksum mismatch"));
        }
        let mut chunk = Bytes::from(chunk);
        while !chunk.is_empty() {
            let entry = Entry::decode(&mut chunk).ok_or_else(|| invalid("truncated entry"))?;
            let crc = chunk
                .try_get_u32_le()
                .map_err(|_| invalid("truncated entry"))?;
            // A sum excludes the table prefix.
            let bytes = entry.live_bytes() as u32 - 1;
            each(entry, Sum { crc, bytes });
            entries = entries
                .checked_sub(1)
                .ok_or_else(|| invalid("too many entries"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(main: i64, key: &str) -> Entry {
        Entry {
            key: key.to_owned().into(),
            head: Record {
                main,
                sub: 3,
                bytes: 70_000,
                create: main - 1,
                version: 2,
            },
            lease: -5,
        }
    }

    fn written(path: &Path, tally: Tally) -> Vec<Entry> {
        let mut writer = IndexWriter::new(path.to_owned()).unwrap();
        let entries: Vec<_> = (1..5_000).map(|n| entry(n, &format!("key-{n}"))).collect();
        for entry in &entries {
            writer = writer.add(entry, Sum::default()).unwrap();
        }
        writer.finish(tally);
        entries
    }

    fn read_all(path: &Path, tally: Tally) -> Option<Vec<Entry>> {
        let mut all = Vec::new();
        read(path, tally, &mut |entry, _| all.push(entry)).then_some(all)
    }

    #[test]
    fn an_index_file_is_accepted_only_for_its_own_database() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1.index");
        let tally = Tally {
            pairs: 7,
            bytes: 8,
            sum: 9,
        };
        let entries = written(&path, tally);
        assert_eq!(read_all(&path, tally), Some(entries));
        assert_eq!(read_all(&path, Tally { sum: 10, ..tally }), None);
        assert_eq!(read_all(&dir.path().join("2.index"), tally), None);
    }

    #[test]
    fn a_changed_byte_or_a_missing_end_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("1.index");
        written(&path, Tally::default());
        let whole = std::fs::read(&path).unwrap();
        for at in (0..whole.len()).step_by(997) {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, &flipped).unwrap();
            assert_eq!(read_all(&path, Tally::default()), None, "byte {at}");
            std::fs::write(&path, &whole[..at]).unwrap();
            assert_eq!(read_all(&path, Tally::default()), None, "{at} bytes");
        }
    }
}
