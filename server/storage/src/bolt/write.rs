//! Writes a bbolt file as a stream, from sorted entries.
//!
//!     lengths --> Planner --> Plan (file length, root page) --+
//!     keys and values --------------------------------------> Writer --> bytes, first to last
//!
//! The meta pages come first but need the root page and the high-water mark, so writing without
//! seeking takes two passes. Both run the same tree builder, the first on lengths alone, so they
//! cannot disagree. A writer without a plan returns the meta pages last, for a receiver that can
//! seek.
//!
//! Promises: memory use is one page per level of branches, and a leaf of at most 32 KiB and one
//! entry. Every branch has at least two children, because bbolt panics when it deletes below a
//! branch with one.
//!
//! Not here: modifying a file in place.
//!
//! etcd: bbolt's node.go (spill) and bucket.go (inline buckets).

use bytes::{BufMut, Bytes, BytesMut};

use super::{
    BUCKET_HEADER, ELEMENT, ELEMENT_BUCKET, FLAG_BRANCH, FLAG_FREELIST, FLAG_LEAF, FLAG_META,
    KEY_LEN_MAX, Meta, PAGE_HEADER, PAGE_SIZE, VALUE_LEN_MAX,
};

/// As in bbolt, a single-leaf bucket up to this size is stored inline in its parent.
const INLINE_MAX: usize = PAGE_SIZE / 4;
/// A leaf ends when its unused bytes are at most this fraction of its used ones. So a leaf grows
/// only until it has this many pages.
const UNUSED_DIVISOR: usize = 8;
/// The number of meta pages at the start of a file.
pub const META_PAGES: u64 = 2;
const FREELIST_PAGE: u64 = META_PAGES;
/// The first page available to buckets.
const FIRST_PAGE: u64 = FREELIST_PAGE + 1;
/// The step by which the output buffer grows.
const RESERVE_BYTES: usize = 256 * 1024;
/// The offset of the overflow count in a page header.
const OVERFLOW_AT: usize = 12;

/// Why a file could not be written.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    #[error("{what} is not greater than the one before")]
    Order { what: &'static str },
    #[error("key has {0} bytes; the allowed range is 1 to {KEY_LEN_MAX}")]
    KeyLen(usize),
    #[error("value has {0} bytes; the limit is {VALUE_LEN_MAX}")]
    ValueLen(usize),
    #[error("entry is outside of any bucket")]
    NoBucket,
    /// The second pass saw different lengths than the first.
    #[error("the data changed between the two passes: {pages} pages written, {planned} planned")]
    Changed { pages: u64, planned: u64 },
}

/// The result of the first pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    root: u64,
    high_water: u64,
}

impl Plan {
    /// Bytes of the whole file.
    pub fn file_len(&self) -> u64 {
        self.high_water * PAGE_SIZE as u64
    }
}

/// The first pass: lengths in, plan out.
#[derive(Debug)]
pub struct Planner {
    builder: Builder<Len>,
    counter: Counter,
}

impl Default for Planner {
    fn default() -> Self {
        Self::new()
    }
}

impl Planner {
    pub fn new() -> Self {
        Self {
            builder: Builder::new(),
            counter: Counter { next: FIRST_PAGE },
        }
    }

    /// Ends the previous bucket and starts the next. Names must ascend.
    pub fn begin_bucket(&mut self, name_len: usize) -> Result<(), WriteError> {
        self.builder.begin_bucket(Len(name_len), &mut self.counter)
    }

    pub fn entry(&mut self, key_len: usize, value_len: usize) -> Result<(), WriteError> {
        self.builder
            .entry(Len(key_len), Len(value_len), &mut self.counter)
    }

    pub fn finish(mut self) -> Result<Plan, WriteError> {
        let root = self.builder.finish(&mut self.counter)?;
        Ok(Plan {
            root,
            high_water: self.counter.next,
        })
    }
}

/// The second pass: entries in, the file's bytes out.
#[derive(Debug)]
pub struct Writer {
    builder: Builder<Bytes>,
    sink: PageSink,
    /// None when the meta pages come last.
    plan: Option<Plan>,
    /// Only this pass can check the order; the first sees just lengths.
    last_bucket: Option<Bytes>,
    last_key: Bytes,
}

impl Writer {
    /// Writes the meta pages and the empty free list.
    pub fn new(plan: Plan) -> Self {
        let mut sink = PageSink::default();
        sink.metas(plan);
        Self::after_metas(sink, Some(plan))
    }

    /// Starts after the meta pages, which [`Self::finish_with_metas`] returns at the end.
    pub fn without_plan() -> Self {
        Self::after_metas(PageSink::default(), None)
    }

    fn after_metas(mut sink: PageSink, plan: Option<Plan>) -> Self {
        sink.begin_page(FREELIST_PAGE, FLAG_FREELIST, 0);
        sink.end_page();
        Self {
            builder: Builder::new(),
            sink,
            plan,
            last_bucket: None,
            last_key: Bytes::new(),
        }
    }

    /// Ends the previous bucket and starts the next. Names must ascend.
    pub fn begin_bucket(&mut self, name: Bytes) -> Result<(), WriteError> {
        if self.last_bucket.as_ref().is_some_and(|last| *last >= name) {
            return Err(WriteError::Order { what: "a bucket" });
        }
        self.last_bucket = Some(name.clone());
        self.last_key = Bytes::new();
        self.builder.begin_bucket(name, &mut self.sink)
    }

    /// Adds an entry. Keys must ascend within a bucket.
    pub fn entry(&mut self, key: Bytes, value: Bytes) -> Result<(), WriteError> {
        // The empty key sorts before all others and is refused by its length.
        if self.last_key >= key && !key.is_empty() {
            return Err(WriteError::Order { what: "a key" });
        }
        self.last_key = key.clone();
        self.builder.entry(key, value, &mut self.sink)
    }

    /// The output so far. A streaming caller drains it between entries.
    pub fn out_mut(&mut self) -> &mut BytesMut {
        &mut self.sink.out
    }

    /// Returns the remaining pages.
    pub fn finish(self) -> Result<BytesMut, WriteError> {
        Ok(self.end()?.0)
    }

    /// Returns the remaining pages, and the meta pages that belong at the start of the file.
    pub fn finish_with_metas(self) -> Result<(BytesMut, Bytes), WriteError> {
        let (rest, plan) = self.end()?;
        let mut first = PageSink::default();
        first.metas(plan);
        Ok((rest, first.out.freeze()))
    }

    fn end(mut self) -> Result<(BytesMut, Plan), WriteError> {
        let root = self.builder.finish(&mut self.sink)?;
        let found = Plan {
            root,
            high_water: self.sink.next,
        };
        match self.plan {
            Some(plan) if plan != found => Err(WriteError::Changed {
                pages: found.high_water,
                planned: plan.high_water,
            }),
            _ => Ok((self.sink.out, found)),
        }
    }
}

/// A key or value: its length in the first pass, its bytes in the second.
trait Piece: Clone {
    fn len(&self) -> usize;
    /// A copy that does not keep the buffer alive from which the original was cut.
    fn detached(&self) -> Self;
    /// The value of a bucket's element.
    fn bucket(root: u64, inline: &[Leaf<Self>]) -> Self;
}

#[derive(Clone, Copy, Debug)]
struct Len(usize);

impl Piece for Len {
    fn len(&self) -> usize {
        self.0
    }
    fn detached(&self) -> Self {
        *self
    }
    fn bucket(root: u64, inline: &[Leaf<Self>]) -> Self {
        Self(BUCKET_HEADER + if root == 0 { leaf_bytes(inline) } else { 0 })
    }
}

impl Piece for Bytes {
    fn len(&self) -> usize {
        self.as_ref().len()
    }
    fn detached(&self) -> Self {
        Self::copy_from_slice(self)
    }
    fn bucket(root: u64, inline: &[Leaf<Self>]) -> Self {
        let mut value = BytesMut::with_capacity(BUCKET_HEADER + leaf_bytes(inline));
        value.put_u64_le(root);
        value.put_u64_le(0);
        if root == 0 {
            put_header(&mut value, 0, FLAG_LEAF, inline.len(), 0);
            put_leaves(&mut value, inline);
        }
        value.freeze()
    }
}

#[derive(Clone, Debug)]
struct Leaf<T> {
    is_bucket: bool,
    key: T,
    value: T,
}

#[derive(Clone, Debug)]
struct Branch<T> {
    key: T,
    child: u64,
}

fn leaf_bytes<T: Piece>(leaves: &[Leaf<T>]) -> usize {
    PAGE_HEADER
        + leaves
            .iter()
            .map(|leaf| ELEMENT + leaf.key.len() + leaf.value.len())
            .sum::<usize>()
}

fn branch_bytes<T: Piece>(branches: &[Branch<T>]) -> usize {
    PAGE_HEADER
        + branches
            .iter()
            .map(|branch| ELEMENT + branch.key.len())
            .sum::<usize>()
}

/// Accepts finished pages and returns their ids.
trait Pages<T> {
    fn leaf(&mut self, leaves: &[Leaf<T>]) -> u64;
    fn branch(&mut self, branches: &[Branch<T>]) -> u64;
}

/// Counts pages in the first pass.
#[derive(Debug)]
struct Counter {
    next: u64,
}

impl Counter {
    fn take(&mut self, bytes: usize) -> u64 {
        let page = self.next;
        self.next += bytes.div_ceil(PAGE_SIZE) as u64;
        page
    }
}

impl Pages<Len> for Counter {
    fn leaf(&mut self, leaves: &[Leaf<Len>]) -> u64 {
        self.take(leaf_bytes(leaves))
    }
    fn branch(&mut self, branches: &[Branch<Len>]) -> u64 {
        self.take(branch_bytes(branches))
    }
}

/// Encodes pages in the second pass.
#[derive(Debug)]
struct PageSink {
    next: u64,
    /// Where in `out` the page being filled begins.
    page_start: usize,
    out: BytesMut,
}

impl Default for PageSink {
    fn default() -> Self {
        Self {
            next: FIRST_PAGE,
            page_start: 0,
            out: BytesMut::new(),
        }
    }
}

impl PageSink {
    fn metas(&mut self, plan: Plan) {
        for txid in 0..META_PAGES {
            self.begin_page(txid, FLAG_META, 0);
            let meta = Meta {
                page_size: PAGE_SIZE as u32,
                root: plan.root,
                sequence: 0,
                freelist: FREELIST_PAGE,
                high_water: plan.high_water,
                txid,
            };
            self.out.put_slice(&meta.to_bytes());
            self.end_page();
        }
    }

    fn begin_page(&mut self, id: u64, flags: u16, count: usize) {
        if self.out.capacity() - self.out.len() < PAGE_SIZE {
            self.out.reserve(RESERVE_BYTES);
        }
        self.page_start = self.out.len();
        put_header(&mut self.out, id, flags, count, 0);
    }

    /// Pads the page and sets its overflow count. Returns the number of pages used.
    fn end_page(&mut self) -> u64 {
        let pages = (self.out.len() - self.page_start).div_ceil(PAGE_SIZE);
        self.out.resize(self.page_start + pages * PAGE_SIZE, 0);
        let overflow = self.page_start + OVERFLOW_AT;
        self.out[overflow..overflow + 4].copy_from_slice(&(pages as u32 - 1).to_le_bytes());
        pages as u64
    }

    /// Ends a leaf or branch page and returns its id.
    fn end_numbered(&mut self) -> u64 {
        let id = self.next;
        self.next += self.end_page();
        id
    }
}

impl Pages<Bytes> for PageSink {
    fn leaf(&mut self, leaves: &[Leaf<Bytes>]) -> u64 {
        self.begin_page(self.next, FLAG_LEAF, leaves.len());
        put_leaves(&mut self.out, leaves);
        self.end_numbered()
    }

    fn branch(&mut self, branches: &[Branch<Bytes>]) -> u64 {
        self.begin_page(self.next, FLAG_BRANCH, branches.len());
        let mut at = branches.len() * ELEMENT;
        for (i, branch) in branches.iter().enumerate() {
            self.out.put_u32_le((at - i * ELEMENT) as u32);
            self.out.put_u32_le(branch.key.len() as u32);
            self.out.put_u64_le(branch.child);
            at += branch.key.len();
        }
        for branch in branches {
            self.out.put_slice(&branch.key);
        }
        self.end_numbered()
    }
}

fn put_header(out: &mut BytesMut, id: u64, flags: u16, count: usize, overflow: u32) {
    out.put_u64_le(id);
    out.put_u16_le(flags);
    out.put_u16_le(count as u16);
    out.put_u32_le(overflow);
}

fn put_leaves(out: &mut BytesMut, leaves: &[Leaf<Bytes>]) {
    let mut at = leaves.len() * ELEMENT;
    for (i, leaf) in leaves.iter().enumerate() {
        out.put_u32_le(if leaf.is_bucket { ELEMENT_BUCKET } else { 0 });
        out.put_u32_le((at - i * ELEMENT) as u32);
        out.put_u32_le(leaf.key.len() as u32);
        out.put_u32_le(leaf.value.len() as u32);
        at += leaf.key.len() + leaf.value.len();
    }
    for leaf in leaves {
        out.put_slice(&leaf.key);
        out.put_slice(&leaf.value);
    }
}

/// Builds the buckets one after another, and the root bucket that lists them.
#[derive(Debug)]
struct Builder<T> {
    root: Tree<T>,
    open: Option<(T, Tree<T>)>,
}

impl<T: Piece> Builder<T> {
    fn new() -> Self {
        Self {
            root: Tree::new(),
            open: None,
        }
    }

    fn begin_bucket(&mut self, name: T, out: &mut impl Pages<T>) -> Result<(), WriteError> {
        check_key(name.len())?;
        self.end_bucket(out)?;
        self.open = Some((name, Tree::new()));
        Ok(())
    }

    fn entry(&mut self, key: T, value: T, out: &mut impl Pages<T>) -> Result<(), WriteError> {
        check_key(key.len())?;
        if value.len() > VALUE_LEN_MAX {
            return Err(WriteError::ValueLen(value.len()));
        }
        let (_, tree) = self.open.as_mut().ok_or(WriteError::NoBucket)?;
        let leaf = Leaf {
            is_bucket: false,
            key,
            value,
        };
        tree.add(leaf, out)
    }

    /// Page ids are assigned as pages fill, so with many buckets the root bucket's pages interleave
    /// with theirs.
    fn end_bucket(&mut self, out: &mut impl Pages<T>) -> Result<(), WriteError> {
        let Some((name, tree)) = self.open.take() else {
            return Ok(());
        };
        let value = if tree.levels.is_empty() && leaf_bytes(&tree.leaf) <= INLINE_MAX {
            T::bucket(0, &tree.leaf)
        } else {
            T::bucket(tree.finish(out)?, &[])
        };
        let leaf = Leaf {
            is_bucket: true,
            key: name,
            value,
        };
        self.root.add(leaf, out)
    }

    /// The page of the root bucket, which is never inline.
    fn finish(&mut self, out: &mut impl Pages<T>) -> Result<u64, WriteError> {
        self.end_bucket(out)?;
        std::mem::replace(&mut self.root, Tree::new()).finish(out)
    }
}

fn check_key(len: usize) -> Result<(), WriteError> {
    if len == 0 || len > KEY_LEN_MAX {
        return Err(WriteError::KeyLen(len));
    }
    Ok(())
}

/// Builds one bucket bottom-up. Each level holds the page that it is filling.
#[derive(Debug)]
struct Tree<T> {
    leaf: Vec<Leaf<T>>,
    leaf_bytes: usize,
    levels: Vec<Vec<Branch<T>>>,
}

impl<T: Piece> Tree<T> {
    fn new() -> Self {
        Self {
            leaf: Vec::new(),
            leaf_bytes: PAGE_HEADER,
            levels: Vec::new(),
        }
    }

    fn add(&mut self, leaf: Leaf<T>, out: &mut impl Pages<T>) -> Result<(), WriteError> {
        let bytes = ELEMENT + leaf.key.len() + leaf.value.len();
        if !self.leaf.is_empty() && self.ends_before(bytes) {
            self.flush_leaf(out)?;
        }
        self.leaf.push(leaf);
        self.leaf_bytes += bytes;
        Ok(())
    }

    /// Whether the leaf should end, rather than take an element of this size. A leaf that would
    /// waste much of its last page grows by overflow pages: a value of 4.1 KiB alone takes 8 KiB.
    fn ends_before(&self, element_bytes: usize) -> bool {
        let unused = self.leaf_bytes.next_multiple_of(PAGE_SIZE) - self.leaf_bytes;
        let is_full_enough = unused <= self.leaf_bytes / UNUSED_DIVISOR;
        element_bytes > unused && is_full_enough
    }

    /// The first flush happens only when another entry follows, so level 0 gets at least two
    /// children.
    fn flush_leaf(&mut self, out: &mut impl Pages<T>) -> Result<(), WriteError> {
        let child = out.leaf(&self.leaf);
        let key = self.leaf[0].key.detached();
        self.leaf.clear();
        self.leaf_bytes = PAGE_HEADER;
        self.add_branch(0, Branch { key, child }, out)
    }

    /// A full branch passes its last child to the next branch, so that both have at least two.
    fn add_branch(
        &mut self,
        level: usize,
        branch: Branch<T>,
        out: &mut impl Pages<T>,
    ) -> Result<(), WriteError> {
        if self.levels.len() == level {
            self.levels.push(Vec::new());
        }
        let here = &mut self.levels[level];
        let bytes = branch_bytes(here) + ELEMENT + branch.key.len();
        if here.len() >= 3 && bytes > PAGE_SIZE {
            let kept = here.split_off(here.len() - 1);
            let full = std::mem::replace(here, kept);
            let child = out.branch(&full);
            let key = full[0].key.clone();
            self.add_branch(level + 1, Branch { key, child }, out)?;
        }
        self.levels[level].push(branch);
        Ok(())
    }

    /// Writes the remaining pages and returns the id of the root.
    fn finish(mut self, out: &mut impl Pages<T>) -> Result<u64, WriteError> {
        if self.levels.is_empty() {
            return Ok(out.leaf(&self.leaf));
        }
        self.flush_leaf(out)?;
        let mut level = 0;
        loop {
            let last = std::mem::take(&mut self.levels[level]);
            debug_assert!(last.len() >= 2, "a branch with one child");
            let child = out.branch(&last);
            if level + 1 == self.levels.len() {
                return Ok(child);
            }
            let key = last[0].key.clone();
            self.add_branch(level + 1, Branch { key, child }, out)?;
            level += 1;
        }
    }
}
