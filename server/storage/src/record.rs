//! Describes a stored record by the fields that the index keeps, without its value.

use std::path::Path;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use crc32c::crc32c;
use prost::Message;

use crate::backend::{Digest, contents};
use crate::error::StorageError;
use crate::revision::{REVISION_BYTES, Revision};
use crate::schema::{self, Table};

/// One record of a key: a put, or a tombstone when `version` is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub main: i64,
    pub sub: u32,
    /// Encoded length of the value in the engine.
    pub bytes: u32,
    /// Main revision of the generation's first put; 0 in a tombstone.
    pub create: i64,
    pub version: i64,
}

impl Record {
    pub fn revision(&self) -> Revision {
        Revision::new(self.main, i64::from(self.sub))
    }

    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// The key as a range of keys only reports it.
    pub fn without_value(&self, key: Bytes, lease: i64) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create,
            mod_revision: self.main,
            version: self.version,
            lease,
            value: Bytes::new(),
        }
    }

    pub(crate) fn live(self) -> Option<Self> {
        (!self.is_tombstone()).then_some(self)
    }
}

/// A record with its key, its lease and the checksum of what is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub key: Bytes,
    pub head: Record,
    pub lease: i64,
    /// The CRC32C of the value in the engine.
    pub crc: u32,
}

impl Entry {
    /// Decodes and validates a stored record. `path` is used only in errors.
    pub(crate) fn of(key: &[u8], value: &Bytes, path: &Path) -> Result<Self, StorageError> {
        let damaged = |what| StorageError::DamagedRecord {
            path: path.to_owned(),
            record: schema::name_of(&Table::Key.key(key)),
            what,
        };
        let kv = KeyValue::decode(value.clone()).map_err(|e| damaged(e.to_string()))?;
        if kv.encoded_len() < value.len() {
            contents::refuse_unknown_field(&Table::Key.key(key), value, path)?;
        }
        Self::checked(key, kv, value).map_err(damaged)
    }

    /// Validates the record that `value` decodes to.
    fn checked(key: &[u8], kv: KeyValue, value: &[u8]) -> Result<Self, String> {
        let bytes = value.len() as u32;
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
            crc: crc32c(value),
        })
    }

    /// Calls `with` with the record's key in the engine, and the digest of its value there.
    pub(crate) fn stored<T>(&self, with: impl FnOnce(&[u8], Digest) -> T) -> T {
        let mut key = [b't'; 1 + REVISION_BYTES + 1];
        key[0] = Table::Key.prefix();
        key[1..=REVISION_BYTES].copy_from_slice(&self.head.revision().to_bytes());
        let digest = Digest {
            len: self.head.bytes.into(),
            crc: self.crc,
        };
        let key_len = 1 + REVISION_BYTES + usize::from(self.head.is_tombstone());
        with(&key[..key_len], digest)
    }
}
