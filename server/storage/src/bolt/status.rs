//! Computes a snapshot file's hash, revision, key count and size, and verifies its SHA-256.
//!
//! Promises: the figures equal those of `etcdutl snapshot status` for the same file.
//! Not here: printing (`server/src/cli/snapshot/inspect.rs`).
//!
//! etcd: etcdutl/snapshot/v3_snapshot.go.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;

use super::sha256::Sha256;
use super::{BoltFile, Value, check, etcd};
use crate::error::StorageError;
use crate::revision::Revision;

/// Bytes of the hash at the end of a snapshot.
pub const SHA256_BYTES: u64 = 32;
/// etcd assumes a trailing hash if the file is 32 bytes longer than a multiple of this.
const SECTOR_BYTES: u64 = 512;

/// The output of `snapshot status`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC32C of all buckets' names, keys and values.
    pub hash: u32,
    pub revision: i64,
    /// The number of keys that exist at `revision`.
    pub total_keys: usize,
    pub total_size: u64,
    /// The storage version; empty for etcd before 3.6.
    pub version: String,
}

/// Reads and checks the whole file.
pub fn status(path: &Path) -> Result<SnapshotStatus, StorageError> {
    let file = BoltFile::open(path)?;
    check(&file)?;
    let mut out = SnapshotStatus {
        hash: 0,
        revision: 0,
        total_keys: 0,
        total_size: file.size(),
        version: String::new(),
    };
    let mut live: HashSet<Bytes> = HashSet::new();
    let mut buckets = file.cursor(&file.root());
    while let Some((name, value)) = buckets.next()? {
        let Value::Bucket(bucket) = value else {
            let what = format!("{} is not a bucket", name.escape_ascii());
            return Err(file.damaged(0, what));
        };
        out.hash = crc32c::crc32c_append(out.hash, &name);
        let mut entries = file.cursor(&bucket);
        while let Some((key, value)) = entries.next()? {
            out.hash = crc32c::crc32c_append(out.hash, &key);
            // bbolt reports no value for a nested bucket.
            let Value::Bytes(value) = value else { continue };
            out.hash = crc32c::crc32c_append(out.hash, &value);
            if name == etcd::KEY {
                let record = |what: String| {
                    file.damaged(0, format!("record {}: {what}", key.escape_ascii()))
                };
                let (revision, tombstone) = Revision::from_bytes(&key)
                    .ok_or_else(|| record("its key is not a revision".to_owned()))?;
                let kv = KeyValue::decode(value).map_err(|error| record(error.to_string()))?;
                out.revision = revision.main;
                if tombstone {
                    live.remove(&kv.key);
                } else if !live.contains(&kv.key) {
                    // Copy the key: a slice would keep its whole page in memory.
                    live.insert(Bytes::copy_from_slice(&kv.key));
                }
            } else if name == etcd::META && key == etcd::meta_key::STORAGE_VERSION {
                out.version = String::from_utf8_lossy(&value).into_owned();
            }
        }
    }
    out.total_keys = live.len();
    Ok(out)
}

/// The result of checking a file's trailing SHA-256.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trailer {
    /// The file's length shows that it has no hash.
    Missing,
    Good,
    Bad {
        expected: [u8; 32],
        got: [u8; 32],
    },
}

/// Whether a snapshot file of this length ends in a hash.
pub fn has_trailer(file_len: u64) -> bool {
    file_len % SECTOR_BYTES == SHA256_BYTES
}

/// Reads the whole file and compares the hash at its end, if there is one.
pub fn verify_trailer(path: &Path) -> Result<Trailer, StorageError> {
    verify_trailer_with_progress(path, &mut |_| ())
}

/// Like [`verify_trailer`], and passes the size of each piece that it has read to `advance`.
pub fn verify_trailer_with_progress(
    path: &Path,
    advance: &mut dyn FnMut(u64),
) -> Result<Trailer, StorageError> {
    let io = |source| StorageError::io("read", path, source);
    let mut file = File::open(path).map_err(|source| StorageError::io("open", path, source))?;
    let len = file.metadata().map_err(io)?.len();
    if !has_trailer(len) {
        return Ok(Trailer::Missing);
    }

    let got = Sha256::of_file(&mut file, len - SHA256_BYTES, advance).map_err(io)?;
    let mut expected = [0; 32];
    file.read_exact(&mut expected).map_err(io)?;
    Ok(if expected == got {
        Trailer::Good
    } else {
        Trailer::Bad { expected, got }
    })
}
