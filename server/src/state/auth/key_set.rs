//! Merges permissions into a set of keys that answers "is this whole range inside?" in O(log n).
//!
//! etcd: server/auth/range_perm_cache.go.

use ballast_api::authpb::Permission;
use bytes::Bytes;

/// The exclusive end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Open,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        !matches!(self, End::Before(end) if &end[..] <= key)
    }

    fn reaches(&self, key: &[u8]) -> bool {
        !matches!(self, End::Before(end) if &end[..] < key)
    }
}

/// Sorted ranges that neither overlap nor touch.
#[derive(Debug)]
pub(super) struct KeySet(Vec<(Bytes, End)>);

/// Whether a permission covers any key. Old etcd releases stored ones that do not.
pub(super) fn is_valid(permission: &Permission) -> bool {
    let Permission { key, range_end, .. } = permission;
    !key.is_empty() && (matches!(range_end[..], [] | [0]) || key < range_end)
}

impl KeySet {
    pub(super) fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Self {
        let range = |Permission { key, range_end, .. }: &Permission| {
            let end = match range_end[..] {
                [] => End::Before([&key[..], &[0]].concat().into()),
                [0] => End::Open,
                _ => End::Before(range_end.clone()),
            };
            (key.clone(), end)
        };
        let mut ranges: Vec<_> = permissions.filter(|it| is_valid(it)).map(range).collect();
        ranges.sort_unstable();
        ranges.dedup_by(|(start, end), (_, kept_end)| {
            let joins = kept_end.reaches(start);
            if joins && end > kept_end {
                std::mem::swap(end, kept_end);
            }
            joins
        });
        Self(ranges)
    }

    /// Whether the set holds every key of a range, given as in a `RangeRequest`.
    pub(super) fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        // No key is empty, so an empty one stands for the smallest.
        let key = if key.is_empty() { &[0] } else { key };
        self.end_of(key).is_some_and(|end| match range_end {
            [0] => *end == End::Open,
            _ => end.reaches(range_end),
        })
    }

    /// Whether the set holds all of `keys`, which ascend to `last`. Takes one step if a single
    /// range does.
    pub(super) fn covers_all<'a>(&self, keys: impl Iterator<Item = &'a [u8]>, last: &[u8]) -> bool {
        let mut ends = keys.map(|key| self.end_of(key));
        match ends.next() {
            Some(Some(end)) => end.is_after(last) || ends.all(|end| end.is_some()),
            first => first.is_none(),
        }
    }

    /// The end of the range that holds `key`.
    fn end_of(&self, key: &[u8]) -> Option<&End> {
        let after = self.0.partition_point(|(start, _)| &start[..] <= key);
        let (_, end) = self.0[..after].last()?;
        end.is_after(key).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: [&[u8]; 6] = [b"", b"\0", b"a", b"a\0", b"b", b"c"];
    /// Every bound, and a key in each gap between two bounds.
    const KEYS: [&[u8]; 9] = [b"\0", b"0", b"a", b"a\0", b"aa", b"b", b"bb", b"c", b"d"];

    fn holds(range: &Permission, key: &[u8]) -> bool {
        match &range.range_end[..] {
            [] => range.key == key,
            [0] => range.key <= key,
            end => range.key <= key && key < end,
        }
    }

    #[test]
    fn a_range_is_covered_exactly_if_each_of_its_keys_is_granted() {
        let range = |key: &'static [u8], end: &'static [u8]| Permission {
            key: key.into(),
            range_end: end.into(),
            ..Permission::default()
        };
        let ranges = BOUNDS.map(|key| BOUNDS.map(|end| range(key, end)));
        let ranges: Vec<_> = ranges.into_iter().flatten().filter(is_valid).collect();
        let count = ranges.len();
        for choice in 0..count.pow(3) {
            let granted = [1, count, count * count].map(|digit| &ranges[choice / digit % count]);
            let set = KeySet::of(granted.into_iter());
            for asked in &ranges {
                let keys = KEYS.into_iter().filter(|key| holds(asked, key));
                let keys: Vec<Bytes> = keys.map(Bytes::from).collect();
                let expected = keys
                    .iter()
                    .all(|key| granted.iter().any(|it| holds(it, key)));
                let found = (
                    set.covers(&asked.key, &asked.range_end),
                    set.covers_all(
                        keys.iter().map(|key| &key[..]),
                        keys.last().map_or(&[], |key| key),
                    ),
                );
                assert_eq!(found, (expected, expected), "{asked:?} in {granted:?}");
            }
        }
    }
}
