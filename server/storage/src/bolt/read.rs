//! Reads any bbolt file, page by page.
//!
//! Promises: every offset and length in the file is validated before use, and an error names the
//! file and byte. Keys must ascend strictly within the bounds set by their branches, which also
//! catches cycles. At most one page per tree level is in memory, with its overflow pages.
//!
//! Not here: unreachable pages (`check.rs`).
//!
//! etcd: bbolt's page.go and cursor.go, without the memory map.

use std::cell::RefCell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::{
    BUCKET_HEADER, ELEMENT, ELEMENT_BUCKET, FLAG_BRANCH, FLAG_FREELIST, FLAG_LEAF, META_BYTES,
    Meta, NO_FREELIST, PAGE_HEADER, StreamedLeaves, u16_at, u32_at, u64_at,
};
use crate::error::StorageError;

/// Even a binary tree of 2^64 pages is shallower than this.
const DEPTH_MAX: usize = 64;
/// A longer page is read only if its elements need it. This much holds any table of elements.
const TRUSTED_PAGE_BYTES: usize = 2 << 20;
/// The page sizes, 512 bytes to 1 MiB, at which to look for the second meta page if the first is
/// damaged.
const PAGE_SIZE_SHIFTS: std::ops::RangeInclusive<u32> = 9..=20;

/// A database open for reading.
#[derive(Debug)]
pub struct BoltFile {
    file: File,
    path: PathBuf,
    meta: Meta,
}

/// A bucket's location in the file.
#[derive(Clone, Debug)]
pub struct Bucket {
    place: Place,
}

#[derive(Clone, Debug)]
enum Place {
    Page(u64),
    /// A leaf page embedded in its parent's element, and its file offset.
    Inline {
        page: Bytes,
        offset: u64,
    },
}

/// The value of a key: bytes or a nested bucket.
#[derive(Clone, Debug)]
pub enum Value {
    Bytes(Bytes),
    Bucket(Bucket),
}

impl Bucket {
    /// The bucket's root page; None for an inline bucket.
    pub(super) fn root_page(&self) -> Option<u64> {
        match self.place {
            Place::Page(page) => Some(page),
            Place::Inline { .. } => None,
        }
    }
}

impl BoltFile {
    /// Opens a file for reading and checks its meta pages.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let file = File::open(path).map_err(|source| StorageError::io("open", path, source))?;
        Self::from_file(file, path)
    }

    /// Like [`Self::open`] for an open file. `path` is used only in errors.
    pub fn from_file(file: File, path: &Path) -> Result<Self, StorageError> {
        let len = file
            .metadata()
            .map_err(|source| StorageError::io("stat", path, source))?
            .len();
        let damaged = |offset, what: String| StorageError::Damaged {
            path: path.to_owned(),
            offset,
            what,
        };
        let meta = find_meta(&file, len).map_err(|what| damaged(0, what.to_owned()))?;
        let page_size = u64::from(meta.page_size);
        if meta.high_water > len / page_size {
            let what = format!(
                "it ends before page {}, the high-water mark of its meta page",
                meta.high_water
            );
            return Err(damaged(len, what));
        }
        let is_page = |page| (2..meta.high_water).contains(&page);
        if !is_page(meta.root) {
            return Err(damaged(
                0,
                format!("invalid root bucket page {}", meta.root),
            ));
        }
        if meta.freelist != NO_FREELIST && !is_page(meta.freelist) {
            return Err(damaged(
                0,
                format!("invalid free list page {}", meta.freelist),
            ));
        }
        Ok(Self {
            file,
            path: path.to_owned(),
            meta,
        })
    }

    /// The size of the database, excluding any trailer in the file.
    pub fn size(&self) -> u64 {
        self.meta.high_water * u64::from(self.meta.page_size)
    }

    pub fn page_size(&self) -> u32 {
        self.meta.page_size
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The bucket of all buckets.
    pub fn root(&self) -> Bucket {
        Bucket {
            place: Place::Page(self.meta.root),
        }
    }

    /// A top-level bucket by name.
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>, StorageError> {
        let mut buckets = self.cursor(&self.root());
        while let Some((key, value)) = buckets.next()? {
            if let Value::Bucket(bucket) = value
                && key == name
            {
                return Ok(Some(bucket));
            }
        }
        Ok(None)
    }

    /// The keys and values of a top-level bucket, ascending, without any nested buckets. A missing
    /// bucket is empty.
    pub fn scan(
        &self,
        name: &str,
    ) -> Result<impl Iterator<Item = Result<(Bytes, Bytes), StorageError>>, StorageError> {
        let mut cursor = self.bucket(name.as_bytes())?.map(|it| self.cursor(&it));
        let entries = std::iter::from_fn(move || cursor.as_mut()?.next().transpose());
        Ok(entries.filter_map(|entry| match entry {
            Ok((key, Value::Bytes(value))) => Some(Ok((key, value))),
            Ok((_, Value::Bucket(_))) => None,
            Err(error) => Some(Err(error)),
        }))
    }

    /// Collects [`Self::scan`], for a small bucket.
    pub fn entries(&self, name: &str) -> Result<Vec<(Bytes, Bytes)>, StorageError> {
        self.scan(name)?.collect()
    }

    /// The entries of a bucket, ascending.
    pub fn cursor(&self, bucket: &Bucket) -> Cursor<'_> {
        Cursor {
            file: self,
            start: Some(bucket.place.clone()),
            stack: Vec::new(),
            last_key: None,
            seen: None,
        }
    }

    /// Like [`Self::cursor`], but adds each visited page to `seen`. A second visit is an error.
    pub(super) fn tracking_cursor<'a>(
        &'a self,
        bucket: &Bucket,
        seen: &'a RefCell<PageSet>,
    ) -> Cursor<'a> {
        Cursor {
            seen: Some(seen),
            ..self.cursor(bucket)
        }
    }

    /// Whether the bucket's leaves are exactly the streamed ones, in order. Reads only branches.
    /// Returns None for an inline bucket.
    pub(crate) fn has_leaves(
        &self,
        bucket: &Bucket,
        streamed: &StreamedLeaves,
    ) -> Result<Option<bool>, StorageError> {
        let Place::Page(root) = bucket.place else {
            return Ok(None);
        };
        let mut walk = Walk { last: 0, count: 0 };
        let all = self.walk(root, streamed, &mut walk, 0)?;
        Ok(Some(all && walk.count == streamed.count))
    }

    fn walk(
        &self,
        id: u64,
        streamed: &StreamedLeaves,
        walk: &mut Walk,
        depth: usize,
    ) -> Result<bool, StorageError> {
        if !(2..self.meta.high_water).contains(&id) || depth == DEPTH_MAX {
            return Err(self.damaged(0, format!("invalid reference to page {id}")));
        }
        if streamed.contains(id) {
            // Requiring ascending ids rules out duplicates and cycles.
            let ascends = id > walk.last;
            walk.last = id;
            walk.count += 1;
            return Ok(ascends);
        }
        let page = self.page(id)?;
        let damaged = |what| self.damaged(page.offset, what);
        if page.is_leaf().map_err(damaged)? {
            return Ok(false);
        }
        for index in 0..page.count {
            let (_, child) = page.branch(index).map_err(damaged)?;
            if !self.walk(child, streamed, walk, depth + 1)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn high_water(&self) -> u64 {
        self.meta.high_water
    }

    /// Reads the free list; None if the file has none.
    pub(super) fn freelist(&self) -> Result<Option<FreeList>, StorageError> {
        if self.meta.freelist == NO_FREELIST {
            return Ok(None);
        }
        let page = self.page(self.meta.freelist)?;
        if page.flags != FLAG_FREELIST {
            return Err(self.damaged(page.offset, "expected a free list page"));
        }
        // 0xFFFF means that the count overflowed and is stored as the first element.
        let (count, start) = if page.count == 0xFFFF {
            if page.bytes.len() < PAGE_HEADER + 8 {
                return Err(self.damaged(page.offset, "free list exceeds its pages"));
            }
            (u64_at(&page.bytes, PAGE_HEADER), PAGE_HEADER + 8)
        } else {
            (page.count as u64, PAGE_HEADER)
        };
        if count > ((page.bytes.len() - start) / 8) as u64 {
            return Err(self.damaged(page.offset, "free list exceeds its pages"));
        }
        let ids = (0..count as usize)
            .map(|i| u64_at(&page.bytes, start + i * 8))
            .collect();
        let pages = page.bytes.len() as u64 / u64::from(self.meta.page_size);
        Ok(Some(FreeList {
            own: self.meta.freelist..self.meta.freelist + pages,
            ids,
        }))
    }

    /// Reads a page with its overflow pages. Validates only the header.
    fn page(&self, id: u64) -> Result<Page, StorageError> {
        let size = u64::from(self.meta.page_size);
        if !(2..self.meta.high_water).contains(&id) {
            return Err(self.damaged(0, format!("invalid reference to page {id}")));
        }
        // The high-water mark lies within the file, so neither product overflows.
        let offset = id * size;
        let mut bytes = vec![0; size as usize];
        self.read(&mut bytes, offset)?;
        let overflow = u64::from(u32_at(&bytes, 12));
        if u64_at(&bytes, 0) != id {
            let what = format!("page {id} is marked as page {}", u64_at(&bytes, 0));
            return Err(self.damaged(offset, what));
        }
        let length = ((overflow + 1) * size) as usize;
        if overflow >= self.meta.high_water - id || !self.is_plausible(offset, length)? {
            let what = format!("page {id} with {overflow} overflow pages");
            return Err(self.damaged(offset, what));
        }
        if overflow > 0 {
            bytes.resize(length, 0);
            self.read(&mut bytes[size as usize..], offset + size)?;
        }
        Page::parse(Bytes::from(bytes), offset).map_err(|what| self.damaged(offset, what))
    }

    /// Whether the page at `offset` can have this length. Otherwise one wrong bit in its header
    /// would have much of the file read into memory.
    fn is_plausible(&self, offset: u64, length: usize) -> Result<bool, StorageError> {
        if length <= TRUSTED_PAGE_BYTES {
            return Ok(true);
        }
        let mut head = vec![0; TRUSTED_PAGE_BYTES];
        self.read(&mut head, offset)?;

        // The last element's position and lengths say where the contents end.
        let last = PAGE_HEADER + usize::from(u16_at(&head, 10)).saturating_sub(1) * ELEMENT;
        let field = |number: usize| u32_at(&head, last + 4 * number) as usize;
        let needed = match u16_at(&head, 8) {
            FLAG_LEAF => last + field(1) + field(2) + field(3),
            FLAG_BRANCH => last + field(0) + field(1),
            // A free list names each page at most once.
            FLAG_FREELIST => length.min(self.meta.high_water as usize * size_of::<u64>()),
            _ => 0,
        };
        Ok((length / 2..=length).contains(&needed))
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> Result<(), StorageError> {
        self.file
            .read_exact_at(bytes, offset)
            .map_err(|source| StorageError::io("read", &self.path, source))
    }

    pub(crate) fn damaged(&self, offset: u64, what: impl Into<String>) -> StorageError {
        StorageError::Damaged {
            path: self.path.clone(),
            offset,
            what: what.into(),
        }
    }
}

/// The last leaf seen while walking the branches, and the number of leaves so far.
struct Walk {
    last: u64,
    count: u64,
}

/// Finds the valid meta page with the later transaction.
fn find_meta(file: &File, len: u64) -> Result<Meta, &'static str> {
    let read = |offset: u64| {
        let mut bytes = [0; META_BYTES];
        if offset + (PAGE_HEADER + META_BYTES) as u64 > len {
            return Err("file too short for a database");
        }
        file.read_exact_at(&mut bytes, offset + PAGE_HEADER as u64)
            .map_err(|_| "cannot read the meta page")?;
        Meta::from_bytes(&bytes)
    };
    let second = |page_size: u64| {
        read(page_size).and_then(|meta| {
            if u64::from(meta.page_size) == page_size {
                Ok(meta)
            } else {
                Err("meta page has a different page size")
            }
        })
    };
    match read(0) {
        Ok(first) => Ok(match second(u64::from(first.page_size)) {
            Ok(second) if second.txid > first.txid => second,
            _ => first,
        }),
        Err(what) => PAGE_SIZE_SHIFTS
            .map(|shift| second(1 << shift))
            .find_map(Result::ok)
            .ok_or(what),
    }
}

/// The free list as written.
#[derive(Debug)]
pub(super) struct FreeList {
    /// The pages that store the list.
    pub(super) own: std::ops::Range<u64>,
    /// The free pages.
    pub(super) ids: Vec<u64>,
}

/// A growable bit set of page ids.
#[derive(Debug, Default)]
pub(super) struct PageSet {
    bits: Vec<u64>,
}

impl PageSet {
    /// Returns true if the page was not yet in the set.
    pub(super) fn insert(&mut self, page: u64) -> bool {
        let (word, bit) = ((page / 64) as usize, 1 << (page % 64));
        if word >= self.bits.len() {
            self.bits.resize(word + 1, 0);
        }
        let new = self.bits[word] & bit == 0;
        self.bits[word] |= bit;
        new
    }

    pub(super) fn contains(&self, page: u64) -> bool {
        (self.bits.get((page / 64) as usize)).is_some_and(|word| word & (1 << (page % 64)) != 0)
    }
}

/// A page in memory, with its header parsed.
#[derive(Clone, Debug)]
pub(super) struct Page {
    bytes: Bytes,
    /// The page's offset in the file.
    offset: u64,
    flags: u16,
    count: usize,
}

#[derive(Debug)]
pub(super) struct LeafElement {
    pub(super) is_bucket: bool,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    value_offset: u64,
}

impl Page {
    /// Checks that the element table of a branch or leaf fits. `bytes` must hold at least a header.
    pub(super) fn parse(bytes: Bytes, offset: u64) -> Result<Self, String> {
        let (flags, count) = (u16_at(&bytes, 8), usize::from(u16_at(&bytes, 10)));
        if flags != FLAG_FREELIST && PAGE_HEADER + count * ELEMENT > bytes.len() {
            return Err(format!("page is too small for its {count} elements"));
        }
        Ok(Self {
            bytes,
            offset,
            flags,
            count,
        })
    }

    fn is_leaf(&self) -> Result<bool, String> {
        match self.flags {
            FLAG_LEAF => Ok(true),
            FLAG_BRANCH => Ok(false),
            flags => Err(format!("unexpected page type {flags:#x} in a bucket")),
        }
    }

    /// Bytes `pos..pos + len`, counted from the element at `element`.
    fn slice(&self, element: usize, pos: usize, len: usize) -> Result<Bytes, String> {
        let start = element + pos;
        let end = start.checked_add(len);
        match end {
            Some(end) if start >= PAGE_HEADER + self.count * ELEMENT && end <= self.bytes.len() => {
                Ok(self.bytes.slice(start..end))
            }
            _ => Err(format!(
                "element of {len} bytes at offset {start} is outside its page of {} bytes",
                self.bytes.len()
            )),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    pub(super) fn leaf(&self, index: usize) -> Result<LeafElement, String> {
        let at = PAGE_HEADER + index * ELEMENT;
        let flags = u32_at(&self.bytes, at);
        let pos = u32_at(&self.bytes, at + 4) as usize;
        let key_len = u32_at(&self.bytes, at + 8) as usize;
        let value_len = u32_at(&self.bytes, at + 12) as usize;
        let key = self.slice(at, pos, key_len)?;
        let value_pos = pos + key_len;
        Ok(LeafElement {
            is_bucket: flags & ELEMENT_BUCKET != 0,
            key,
            value: self.slice(at, value_pos, value_len)?,
            value_offset: self.offset + (at + value_pos) as u64,
        })
    }

    /// Returns the key and child page of a branch element.
    fn branch(&self, index: usize) -> Result<(Bytes, u64), String> {
        let at = PAGE_HEADER + index * ELEMENT;
        let pos = u32_at(&self.bytes, at) as usize;
        let key_len = u32_at(&self.bytes, at + 4) as usize;
        Ok((self.slice(at, pos, key_len)?, u64_at(&self.bytes, at + 8)))
    }
}

/// Entries of one bucket, ascending.
#[derive(Debug)]
pub struct Cursor<'a> {
    file: &'a BoltFile,
    start: Option<Place>,
    stack: Vec<Frame>,
    last_key: Option<Bytes>,
    seen: Option<&'a RefCell<PageSet>>,
}

#[derive(Debug)]
struct Frame {
    page: Page,
    is_leaf: bool,
    next: usize,
    /// The bounds set by the parent branches: `min <= key < max`.
    min: Option<Bytes>,
    max: Option<Bytes>,
}

impl Cursor<'_> {
    /// Returns the next entry. After an error the cursor is exhausted.
    #[expect(
        clippy::should_implement_trait,
        reason = "an iterator of results would have to say what follows an error"
    )]
    pub fn next(&mut self) -> Result<Option<(Bytes, Value)>, StorageError> {
        let next = self.advance();
        if next.is_err() {
            self.start = None;
            self.stack.clear();
        }
        next
    }

    fn advance(&mut self) -> Result<Option<(Bytes, Value)>, StorageError> {
        if let Some(place) = self.start.take() {
            match place {
                Place::Page(id) => self.descend(id, None, None)?,
                Place::Inline { page, offset } => {
                    let page = Page::parse(page, offset)
                        .map_err(|what| self.file.damaged(offset, what))?;
                    if page.flags != FLAG_LEAF {
                        let what = "inline bucket is not a leaf page";
                        return Err(self.file.damaged(offset, what));
                    }
                    self.stack.push(Frame {
                        page,
                        is_leaf: true,
                        next: 0,
                        min: None,
                        max: None,
                    });
                }
            }
        }
        while let Some(frame) = self.stack.last_mut() {
            if frame.next == frame.page.count {
                self.stack.pop();
                continue;
            }
            let index = frame.next;
            frame.next += 1;
            if frame.is_leaf {
                return self.entry(index).map(Some);
            }
            let (id, min, max) = self.child(index)?;
            self.descend(id, Some(min), max)?;
        }
        Ok(None)
    }

    /// Returns child `index` of the current branch, with the bounds of its keys.
    fn child(&self, index: usize) -> Result<(u64, Bytes, Option<Bytes>), StorageError> {
        let frame = self.top();
        let damaged = |what: String| self.file.damaged(frame.page.offset, what);
        let (key, id) = frame.page.branch(index).map_err(damaged)?;
        let max = if index + 1 < frame.page.count {
            Some(frame.page.branch(index + 1).map_err(damaged)?.0)
        } else {
            frame.max.clone()
        };
        // Two checks suffice, because one child's `max` is the next child's `min`.
        if max.as_ref().is_some_and(|max| key >= *max) {
            return Err(damaged(format!("branch key {index} out of order")));
        }
        if index == 0 && frame.min.as_ref().is_some_and(|min| key < *min) {
            return Err(damaged("branch key sorts before its parent's".to_owned()));
        }
        Ok((id, key, max))
    }

    fn descend(
        &mut self,
        id: u64,
        min: Option<Bytes>,
        max: Option<Bytes>,
    ) -> Result<(), StorageError> {
        let page = self.file.page(id)?;
        if let Some(seen) = self.seen {
            let pages = page.bytes.len() as u64 / u64::from(self.file.meta.page_size);
            for id in id..id + pages {
                if !seen.borrow_mut().insert(id) {
                    let what = format!("page {id}: multiple references");
                    return Err(self.file.damaged(page.offset, what));
                }
            }
        }
        let is_leaf = page
            .is_leaf()
            .map_err(|what| self.file.damaged(page.offset, what))?;
        // Only a bucket's root leaf may be empty.
        if page.count == 0 && !(is_leaf && self.stack.is_empty()) {
            return Err(self.file.damaged(page.offset, "empty page in a tree"));
        }
        if self.stack.len() == DEPTH_MAX {
            return Err(self.file.damaged(page.offset, "cycle among branch pages"));
        }
        self.stack.push(Frame {
            page,
            is_leaf,
            next: 0,
            min,
            max,
        });
        Ok(())
    }

    fn entry(&mut self, index: usize) -> Result<(Bytes, Value), StorageError> {
        let frame = self.top();
        let offset = frame.page.offset;
        let leaf = frame
            .page
            .leaf(index)
            .map_err(|what| self.file.damaged(offset, what))?;
        if self.last_key.as_ref().is_some_and(|last| leaf.key <= *last)
            || frame.min.as_ref().is_some_and(|min| leaf.key < *min)
            || frame.max.as_ref().is_some_and(|max| leaf.key >= *max)
        {
            let what = format!("key {index} of a leaf out of order");
            return Err(self.file.damaged(offset, what));
        }
        self.last_key = Some(leaf.key.clone());
        let value = if leaf.is_bucket {
            Value::Bucket(self.bucket(&leaf)?)
        } else {
            Value::Bytes(leaf.value)
        };
        Ok((leaf.key, value))
    }

    fn bucket(&self, leaf: &LeafElement) -> Result<Bucket, StorageError> {
        if leaf.value.len() < BUCKET_HEADER {
            let what = "bucket element is too short for its header";
            return Err(self.file.damaged(leaf.value_offset, what));
        }
        let place = match u64_at(&leaf.value, 0) {
            0 if leaf.value.len() < BUCKET_HEADER + PAGE_HEADER => {
                let what = "inline bucket is too short for its page";
                return Err(self.file.damaged(leaf.value_offset, what));
            }
            0 => Place::Inline {
                page: leaf.value.slice(BUCKET_HEADER..),
                offset: leaf.value_offset + BUCKET_HEADER as u64,
            },
            page => Place::Page(page),
        };
        Ok(Bucket { place })
    }

    fn top(&self) -> &Frame {
        self.stack
            .last()
            .expect("the caller has just looked at the top frame")
    }
}
