//! Packs key-value pairs into blocks that fill redb's power-of-two pages.
//!
//!     block   piece | piece | ...     ascending; a value may continue in the next block
//!     piece   key length u8 | key | position varint | length u16 LE | bytes
//!
//! `position` is twice the piece's offset in the value, plus one if the value continues. A block is
//! stored under the key and offset of its last piece, so a value begins in the first block at or
//! after `(key, 0)`.
//!
//! Promises: a change rewrites only the blocks that hold its keys, and has about a megabyte and one
//! value of them in memory. When adjacent blocks are rewritten together, all but the last are full.
//!
//! Not here: checksums and compression (records.rs).
//!
//! etcd: bbolt gives a leaf as many pages as it needs.

use std::borrow::Cow;
use std::ops::{Bound, ControlFlow};

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};
use redb::{
    CursorMut, OwnedAccessGuard, OwnedRange, ReadOnlyTable, ReadableTable, Table, TableDefinition,
};

type Id = (&'static [u8], u32);
type Block = &'static [u8];

pub(super) const TABLE: TableDefinition<'static, Id, Block> = TableDefinition::new("records");

/// Reading one value reads its whole block, and each block has about 120 bytes of overhead. So
/// small values get small pages and large values large ones.
const PAGE_BYTES_MIN: usize = 4 << 10;
const PAGE_BYTES_MAX: usize = 64 << 10;
/// The page size is chosen so that a value takes at most this share, up to the largest size.
const VALUE_PERCENT_MAX: usize = 28;
/// A run of blocks that are rewritten together ends with the value that takes it past this size.
const RUN_BYTES_MAX: usize = 1 << 20;
/// redb's overhead per leaf, excluding block and key: header, two lengths, the rest of the id.
const LEAF_BYTES: usize = 4 + 8 + 5;

/// Why records cannot be read or written.
#[derive(Debug)]
pub(super) enum Fault {
    Engine(redb::Error),
    Damaged { key: Vec<u8>, what: &'static str },
}

impl Fault {
    pub(super) fn damaged(key: &[u8], what: &'static str) -> Self {
        let key = key.to_vec();
        Self::Damaged { key, what }
    }

    fn incomplete(key: &[u8]) -> Self {
        Self::damaged(key, "a piece of it is missing or out of order")
    }
}

impl<E: Into<redb::Error>> From<E> for Fault {
    fn from(error: E) -> Self {
        Self::Engine(error.into())
    }
}

/// A value, or a part of one.
struct Piece<'a> {
    key: &'a [u8],
    offset: usize,
    continues: bool,
    bytes: Cow<'a, [u8]>,
}

impl<'a> Piece<'a> {
    fn take(block: &mut &'a [u8]) -> Option<Self> {
        let key_len = usize::from(*block.split_off_first()?);
        let key = block.split_off(..key_len)?;
        let place = decode_varint(block).ok()?;
        let len = u16::from_le_bytes(block.split_off(..2)?.try_into().ok()?);
        Some(Self {
            key,
            offset: u32::try_from(place >> 1).ok()? as usize,
            continues: place & 1 == 1,
            bytes: Cow::Borrowed(block.split_off(..usize::from(len))?),
        })
    }

    fn is_whole(&self) -> bool {
        self.offset == 0 && !self.continues
    }
}

/// Parses a block. The caller must stop at the first error, which names the key `near`.
fn pieces<'a>(
    mut block: &'a [u8],
    near: &'a [u8],
) -> impl Iterator<Item = Result<Piece<'a>, Fault>> {
    let damaged = move || Fault::damaged(near, "its block cannot be read");
    std::iter::from_fn(move || {
        (!block.is_empty()).then(|| Piece::take(&mut block).ok_or_else(damaged))
    })
}

/// Reads the pairs of one transaction.
pub(super) struct Reader {
    table: ReadOnlyTable<Id, Block>,
    /// Where the last visit ended: keys that are read together were often written together.
    position: Option<Position>,
    /// The last key seen, and its partial value if that spans blocks. Kept for their capacity.
    key: Vec<u8>,
    gathered: Vec<u8>,
}

/// A block, and the blocks after it.
struct Position {
    id: OwnedAccessGuard<Id>,
    block: OwnedAccessGuard<Block>,
    following: OwnedRange<Id, Block>,
}

impl Position {
    fn next(mut blocks: OwnedRange<Id, Block>) -> Result<Option<Self>, Fault> {
        let first = blocks.next().transpose()?;
        Ok(first.map(|(id, block)| Self {
            id,
            block,
            following: blocks,
        }))
    }

    /// Whether the first pair at or after `start` is known to begin in this block.
    fn covers(&self, start: &[u8]) -> bool {
        let first = Piece::take(&mut self.block.value());
        first.is_some_and(|first| (first.key, first.offset) <= (start, 0))
            && start <= self.id.value().0
    }
}

impl Reader {
    pub(super) fn new(table: ReadOnlyTable<Id, Block>) -> Self {
        Self {
            table,
            position: None,
            key: Vec::new(),
            gathered: Vec::new(),
        }
    }

    /// Looks up `key` and passes its value to `read`.
    pub(super) fn get<T>(
        &mut self,
        key: &[u8],
        mut read: impl FnMut(&[u8]) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        let mut found = None;
        self.visit(key, |first, value| {
            if first == key {
                found = Some(read(value)?);
            }
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    /// Calls `each` for the pairs from `start` on, ascending, until it breaks.
    pub(super) fn visit(
        &mut self,
        start: &[u8],
        mut each: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, Fault>,
    ) -> Result<(), Fault> {
        if !self.position.as_ref().is_some_and(|at| at.covers(start)) {
            self.position = Position::next(self.table.range_owned((start, 0)..)?)?;
        }
        let (key, gathered) = (&mut self.key, &mut self.gathered);
        key.clear();
        gathered.clear();
        while let Some(at) = &self.position {
            for piece in pieces(at.block.value(), at.id.value().0) {
                let piece = piece?;
                if key.is_empty() && piece.key < start {
                    continue;
                }
                let follows = if gathered.is_empty() {
                    piece.key > &key[..]
                } else {
                    piece.key == key
                };
                if !follows || piece.offset != gathered.len() {
                    return Err(Fault::incomplete(piece.key));
                }
                piece.key.clone_into(key);
                let value = if piece.is_whole() {
                    &piece.bytes[..]
                } else {
                    gathered.extend_from_slice(&piece.bytes);
                    &gathered[..]
                };
                if piece.continues {
                    continue;
                }
                if each(key, value)?.is_break() {
                    return Ok(());
                }
                gathered.clear();
            }
            if let Some(finished) = self.position.take() {
                self.position = Position::next(finished.following)?;
            }
        }
        if gathered.is_empty() {
            Ok(())
        } else {
            Err(Fault::incomplete(key))
        }
    }
}

/// Updates the values of `items`, whose keys must ascend. `change` receives an item, its current
/// value and an empty buffer for the new value. Leaving the buffer empty deletes the key.
pub(super) fn change<T>(
    table: &mut Table<'_, Id, Block>,
    mut items: &[(&[u8], T)],
    mut change: impl FnMut(&(&[u8], T), Option<&[u8]>, &mut Vec<u8>) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut value = Vec::new();
    while let Some((first, _)) = items.first() {
        let (blocks, covered) = take_neighbours(table, items)?;
        let mut old = joined(&blocks)?.into_iter().peekable();
        let gap = blocks.first().map_or((*first, 0), OwnedBlock::id);
        let mut packer = Packer::new(table.lower_bound_mut(Bound::Included(gap))?);
        for item in &items[..covered] {
            let key = item.0;
            while let Some(piece) = old.next_if(|piece| piece.key < key) {
                packer.push(&piece)?;
            }
            let replaced = old.next_if(|piece| piece.key == key);
            if replaced.as_ref().is_some_and(|piece| !piece.is_whole()) {
                return Err(Fault::incomplete(key));
            }
            value.clear();
            change(item, replaced.as_ref().map(|old| &*old.bytes), &mut value)?;
            packer.push(&Piece {
                key,
                offset: 0,
                continues: false,
                bytes: Cow::Borrowed(&value),
            })?;
        }
        old.try_for_each(|piece| packer.push(&piece))?;
        packer.finish()?;
        items = &items[covered..];
    }
    Ok(())
}

/// A copy of a block, and its id.
#[derive(Default)]
struct OwnedBlock {
    key: Vec<u8>,
    offset: u32,
    bytes: Vec<u8>,
}

impl OwnedBlock {
    fn new((key, offset): (&[u8], u32), bytes: &[u8]) -> Self {
        let (key, bytes) = (key.to_vec(), bytes.to_vec());
        Self { key, offset, bytes }
    }

    fn id(&self) -> (&[u8], u32) {
        (&self.key, self.offset)
    }
}

/// Removes the first item's block, and following blocks while each contains an item and the run is
/// short. Returns them with the number of items they cover.
fn take_neighbours<T>(
    table: &mut Table<'_, Id, Block>,
    items: &[(&[u8], T)],
) -> Result<(Vec<OwnedBlock>, usize), Fault> {
    let mut blocks = Vec::new();
    let (mut covered, mut bytes) = (0, 0);
    let mut following = table.range((items[0].0, 0)..)?;
    while let Some((next, _)) = items.get(covered) {
        let Some((id, block)) = following.next().transpose()? else {
            covered = items.len();
            break;
        };
        let last = id.value().0;
        if last < *next {
            break;
        }
        let continues =
            pieces(block.value(), last).try_fold(false, |_, piece| piece.map(|it| it.continues))?;
        let before = covered;
        covered = items.partition_point(|(key, _)| *key < last || (*key == last && !continues));
        blocks.push(OwnedBlock::new(id.value(), block.value()));
        bytes += block.value().len();
        if bytes >= RUN_BYTES_MAX && covered > before {
            break;
        }
    }
    drop(following);
    if covered == 0 {
        return Err(Fault::incomplete(items[0].0));
    }
    // Keys beyond the end of the table first fill up the last block.
    if blocks.is_empty()
        && let Some((id, block)) = table.last()?
    {
        blocks.push(OwnedBlock::new(id.value(), block.value()));
    }
    for block in &blocks {
        table.remove(block.id())?;
    }
    Ok((blocks, covered))
}

/// Parses adjacent blocks and merges the pieces of each value.
fn joined(blocks: &[OwnedBlock]) -> Result<Vec<Piece<'_>>, Fault> {
    let mut all: Vec<Piece<'_>> = Vec::new();
    for piece in blocks.iter().flat_map(|it| pieces(&it.bytes, &it.key)) {
        let piece = piece?;
        match all.last_mut() {
            Some(last) if last.continues || last.key >= piece.key => {
                if (last.key, last.offset + last.bytes.len()) != (piece.key, piece.offset) {
                    return Err(Fault::incomplete(last.key));
                }
                last.bytes.to_mut().extend_from_slice(&piece.bytes);
                last.continues = piece.continues;
            }
            _ => all.push(piece),
        }
    }
    Ok(all)
}

/// Fills blocks and inserts them into a gap of the table.
struct Packer<'a> {
    cursor: CursorMut<'a, Id, Block>,
    block: OwnedBlock,
}

impl<'a> Packer<'a> {
    fn new(cursor: CursorMut<'a, Id, Block>) -> Self {
        let block = OwnedBlock::default();
        Self { cursor, block }
    }

    fn push(&mut self, piece: &Piece<'_>) -> Result<(), Fault> {
        let (key, mut offset, mut left) = (piece.key, piece.offset, &piece.bytes[..]);
        let key_len =
            u8::try_from(key.len()).map_err(|_| Fault::damaged(key, "its key is too long"))?;
        let wanted =
            ((offset + left.len()) * 100 / VALUE_PERCENT_MAX).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX);
        while !left.is_empty() {
            let block = &mut self.block;
            let filled = LEAF_BYTES + block.bytes.len();
            let page = wanted.max(filled + block.key.len()).next_power_of_two();
            let place = (offset as u64) << 1;
            let header = 1 + key.len() + encoded_len_varint(place) + 2;
            let room = page.saturating_sub(filled + key.len() + header);
            let (part, rest) = left.split_at(room.min(left.len()));
            if !part.is_empty() {
                let continues = piece.continues || !rest.is_empty();
                block.bytes.push(key_len);
                block.bytes.extend_from_slice(key);
                encode_varint(place | u64::from(continues), &mut block.bytes);
                block.bytes.extend((part.len() as u16).to_le_bytes());
                block.bytes.extend_from_slice(part);
                key.clone_into(&mut block.key);
                block.offset = offset as u32;
            }
            if !rest.is_empty() {
                self.end_block()?;
            }
            (offset, left) = (offset + part.len(), rest);
        }
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), Fault> {
        if !self.block.bytes.is_empty() {
            self.cursor
                .insert_before(self.block.id(), &self.block.bytes[..])?;
            self.block.bytes.clear();
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), Fault> {
        self.end_block()?;
        Ok(self.cursor.close()?)
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    /// A compaction removes a thousand adjacent records at once, however large they are.
    #[test]
    fn adjacent_large_values_are_changed_in_short_runs() {
        let database = redb::Database::builder().create_with_backend(InMemoryBackend::new());
        let txn = database.unwrap().begin_write().unwrap();
        let mut table = txn.open_table(TABLE).unwrap();
        let keys: Vec<[u8; 1]> = (0..40).map(|key| [key]).collect();
        let items: Vec<_> = keys.iter().map(|key| (&key[..], ())).collect();
        let value_of = |key: &[u8], round: u8| vec![key[0] + round; 300_000];
        for round in 0..3 {
            let changed = change(&mut table, &items, |(key, ()), old, new| {
                assert!(old.map(<[u8]>::to_vec) == (round > 0).then(|| value_of(key, round - 1)));
                *new = value_of(key, round);
                Ok(())
            });
            changed.unwrap();
        }
        let (blocks, covered) = take_neighbours(&mut table, &items).unwrap();
        let bytes: usize = blocks.iter().map(|block| block.bytes.len()).sum();
        assert!(
            covered == 4 && bytes < 2 * RUN_BYTES_MAX,
            "{covered} {bytes}"
        );
    }
}
