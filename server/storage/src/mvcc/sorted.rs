//! Sorts the index's records by revision in bounded memory.
//!
//! Promises: only one list is sorted at a time, however many snapshots and hashes are running. A
//! retained list takes about two bytes per record.

use bytes::Bytes;
use parking_lot::Mutex;
use prost::encoding::{decode_varint, encode_varint};

use crate::revision::Revision;

/// Serializes sorts.
#[derive(Debug, Default)]
pub(super) struct Sorter(Mutex<()>);

impl Sorter {
    /// Sorts the items that `gather` collects and passes them to `read`.
    pub(super) fn sort<T: Ord, R>(
        &self,
        gather: impl FnOnce(&mut Vec<T>),
        read: impl FnOnce(&[T]) -> R,
    ) -> R {
        let _turn = self.0.lock();
        let mut list = Vec::new();
        gather(&mut list);
        list.sort_unstable();
        read(&list)
    }

    /// Sorts the revisions that `gather` collects and returns them in packed form.
    pub(super) fn revisions(&self, gather: impl FnOnce(&mut Vec<Revision>)) -> Revisions {
        self.sort(gather, |sorted| {
            let (mut packed, mut main) = (Vec::new(), 0);
            for revision in sorted {
                encode_varint((revision.main - main).cast_unsigned(), &mut packed);
                encode_varint(revision.sub.cast_unsigned(), &mut packed);
                main = revision.main;
            }
            Revisions {
                packed: packed.into(),
                main: 0,
            }
        })
    }
}

/// Ascending revisions, each packed as two varints: the main revision's delta and the sub revision.
#[derive(Debug, Default)]
pub(super) struct Revisions {
    packed: Bytes,
    main: i64,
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
        let revisions = Sorter::default().revisions(|list| list.extend(all.clone().rev()));
        assert!(revisions.packed.len() < 2_010);
        assert!(revisions.eq(all));
    }
}
