//! Sorts the index's records by revision in bounded memory.
//!
//! Promises: only one list is sorted at a time, however many snapshots and hashes are running. A
//! retained list takes about two bytes per record.

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use prost::encoding::{decode_varint, encode_varint};

use crate::revision::Revision;

/// Lets one snapshot or hash at a time list and sort the index's records.
#[derive(Debug, Default)]
pub(super) struct Sorter(Mutex<()>);

impl Sorter {
    /// Waits for the turn. Load the index only afterwards: an old index keeps every node alive that
    /// is replaced during the wait.
    pub(super) fn turn(&self) -> MutexGuard<'_, ()> {
        self.0.lock()
    }
}

/// Ascending revisions, each packed as two varints: the main revision's delta and the sub revision.
#[derive(Debug, Default)]
pub(super) struct Revisions {
    packed: Bytes,
    main: i64,
}

impl Revisions {
    pub(super) fn sorted(mut list: Vec<Revision>) -> Self {
        list.sort_unstable();

        let (mut packed, mut main) = (Vec::new(), 0);
        for revision in list {
            encode_varint((revision.main - main).cast_unsigned(), &mut packed);
            encode_varint(revision.sub.cast_unsigned(), &mut packed);
            main = revision.main;
        }
        Self {
            packed: packed.into(),
            main: 0,
        }
    }
}

impl Iterator for Revisions {
    type Item = Revision;

    fn next(&mut self) -> Option<Revision> {
        self.main += decode_varint(&mut self.packed).ok()?.cast_signed();
        let sub = decode_varint(&mut self.packed).ok()?.cast_signed();
        Some(Revision::new(self.main, sub))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_come_back_in_order_from_two_bytes_each() {
        let all = (0..1_000).map(|n| Revision::new((1 << 40) + n / 3 * 7, n % 3));
        let revisions = Revisions::sorted(all.clone().rev().collect());
        assert!(revisions.packed.len() < 2_010);
        assert!(revisions.eq(all));
    }
}
