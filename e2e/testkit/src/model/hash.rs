//! Models HashKV and the removal of records by compactions.
//!
//! A compaction stores the hash of the records that it scanned. HashKV at its revision returns that
//! hash until ten newer ones are stored or the member restarts.
//!
//! etcd: the behaviour of server/storage/mvcc/hash.go and kvstore_compaction.go.

use std::collections::{BTreeMap, BTreeSet};

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use prost::Message as _;
use prost::bytes::Bytes;

use super::{Change, Model};

/// How many compaction hashes a member keeps.
const STORED_MAX: usize = 10;

#[derive(Clone, Copy, Debug)]
struct Stored {
    hash: u32,
    compact_revision: i64,
}

/// The hashes of compactions, by revision.
#[derive(Debug, Default)]
pub(super) struct Hashes {
    stored: BTreeMap<i64, Stored>,
    /// Revisions of compactions before a restart. A member that replayed one has its hash again.
    uncertain: BTreeSet<i64>,
}

impl Hashes {
    fn store(&mut self, revision: i64, stored: Stored) {
        self.stored.insert(revision, stored);
        if self.stored.len() > STORED_MAX {
            self.stored.pop_first();
        }
    }

    pub(super) fn forget(&mut self) {
        let revisions = std::mem::take(&mut self.stored).into_keys();
        self.uncertain.extend(revisions);
    }

    pub(super) fn certain(&self, revision: i64) -> bool {
        !self.uncertain.contains(&revision)
    }
}

impl Model {
    pub fn hash_kv(&self, revision: i64) -> Result<pb::HashKvResponse, Error> {
        let response = |hash, compact_revision, hash_revision| pb::HashKvResponse {
            header: self.header(),
            hash,
            compact_revision,
            hash_revision,
        };
        if let Some(stored) = self.hashes.stored.get(&revision) {
            return Ok(response(stored.hash, stored.compact_revision, revision));
        }
        if revision > 0 && revision < self.compacted {
            return Err(Error::Compacted);
        }
        if revision > self.head() {
            return Err(Error::FutureRev);
        }
        let revision = if revision == 0 { self.head() } else { revision };
        let kept = self.newest(revision, false);
        let hash = self.hash(self.compacted, revision, &kept);
        Ok(response(hash, self.compacted, revision))
    }

    /// Marks the changes that the latest compaction removes. `before` is the previous compact
    /// revision.
    pub(super) fn remove_compacted(&mut self, before: i64) {
        let kept = self.newest(self.compacted, true);
        let hash = self.hash(before, self.compacted, &kept);
        let stored = Stored {
            hash,
            compact_revision: before,
        };
        self.hashes.store(self.compacted, stored);
        for change in &mut self.changes {
            let old = change.main <= self.compacted;
            change.removed |= old && !kept.contains(&(change.main, change.sub));
        }
    }

    /// Returns each key's last change up to `revision`. A deletion is included only if it is
    /// exactly at `revision` and `with_deletions` is set.
    fn newest(&self, revision: i64, with_deletions: bool) -> BTreeSet<(i64, i64)> {
        let mut newest: BTreeMap<&Bytes, &Change> = BTreeMap::new();
        for change in self.changes.iter().filter(|c| c.main <= revision) {
            newest.insert(&change.kv.key, change);
        }
        newest
            .into_values()
            .filter(|c| !c.deletion || (with_deletions && c.main == revision))
            .map(|c| (c.main, c.sub))
            .collect()
    }

    fn hash(&self, compacted: i64, revision: i64, kept: &BTreeSet<(i64, i64)>) -> u32 {
        let mut hash = crc32c::crc32c(b"key");
        for change in self.changes.iter().filter(|c| !c.removed) {
            let at = (change.main, change.sub);
            let hidden = change.main <= compacted && !kept.is_empty() && !kept.contains(&at);
            let last_deletion = change.deletion && change.main == compacted;
            if change.main > revision || hidden || last_deletion {
                continue;
            }
            let (key, value) = record(change);
            hash = crc32c::crc32c_append(hash, &key);
            hash = crc32c::crc32c_append(hash, &value);
        }
        hash
    }
}

/// Encodes a change as the key and value of etcd's bucket `key`.
fn record(change: &Change) -> (Vec<u8>, Vec<u8>) {
    let mut key = change.main.to_be_bytes().to_vec();
    key.push(b'_');
    key.extend(change.sub.to_be_bytes());
    if change.deletion {
        key.push(b't');
        let only_key = KeyValue {
            key: change.kv.key.clone(),
            ..KeyValue::default()
        };
        return (key, only_key.encode_to_vec());
    }
    (key, change.kv.encode_to_vec())
}
