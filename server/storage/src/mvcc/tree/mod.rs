//! The key index: a persistent B-tree that keeps entry counts and sizes per subtree.
//!
//!                  inner   separators | children | counts of each child
//!                 /     \
//!              inner    inner
//!             /     \
//!          leaf     leaf   keys packed in one buffer | values
//!
//! A clone shares every node. A write copies the shared nodes on its path and changes the others in
//! place. Keys are packed, so copying a leaf is cheap and a search stays within one buffer.
//!
//! Promises: `clone`, `len` and `live_len` are O(1); `get`, `upsert`, `remove`, `counts` and
//! `live_before` are O(log n); a clone never changes. `get` also finds entries that are not live
//! (deleted keys awaiting compaction). `live_from` and `with_history_from` skip whole subtrees
//! without a match.
//!
//! Not here: the values (key_index.rs).
//!
//! etcd: server/storage/mvcc/index.go with k8s.io/utils' btree, behind a lock and without counts.

mod counts;

use std::sync::Arc;

pub(super) use counts::count_of;
pub use counts::{Counts, Live, Size};

/// The most entries in a leaf, or children in an inner node.
const ENTRIES_MAX: usize = 64;
/// Adjacent nodes are merged if together they have at most this many entries.
const ENTRIES_MERGED_MAX: usize = 48;
/// A node also splits when its keys exceed this size, which bounds the bytes that a write copies.
const KEY_BYTES_MAX: usize = 16 * 1024;

/// An ordered map from byte keys to `V`.
#[derive(Debug)]
pub struct Tree<V> {
    root: Arc<Node<V>>,
    counts: Counts,
    key_bytes: u64,
}

impl<V> Clone for Tree<V> {
    fn clone(&self) -> Self {
        Self {
            root: Arc::clone(&self.root),
            counts: self.counts,
            key_bytes: self.key_bytes,
        }
    }
}

/// Which entries an iterator yields.
#[derive(Clone, Copy, Debug)]
enum Filter {
    All,
    Live,
    WithHistory,
}

impl Filter {
    fn matches(self, value: &impl Live) -> bool {
        match self {
            Filter::All => true,
            Filter::Live => value.is_live(),
            Filter::WithHistory => value.has_history(),
        }
    }

    fn matches_any(self, counts: Counts) -> bool {
        match self {
            Filter::All => true,
            Filter::Live => counts.live > 0,
            Filter::WithHistory => counts.with_history > 0,
        }
    }
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Leaf<V>),
    Inner(Inner<V>),
}

#[derive(Clone, Debug)]
struct Leaf<V> {
    keys: Keys,
    values: Vec<V>,
}

#[derive(Debug)]
struct Inner<V> {
    /// One fewer than the children: keys of `children[i]` < `separators[i]` <= keys of
    /// `children[i + 1]`.
    separators: Keys,
    children: Vec<Arc<Node<V>>>,
    counts: Vec<Counts>,
}

impl<V> Clone for Inner<V> {
    fn clone(&self) -> Self {
        Self {
            separators: self.separators.clone(),
            children: self.children.clone(),
            counts: self.counts.clone(),
        }
    }
}

/// Keys one after another in one buffer.
#[derive(Clone, Debug, Default)]
struct Keys {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Keys {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn start(&self, i: usize) -> usize {
        if i == 0 { 0 } else { self.ends[i - 1] as usize }
    }

    fn get(&self, i: usize) -> &[u8] {
        &self.bytes[self.start(i)..self.ends[i] as usize]
    }

    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.get(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return Ok(middle),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    fn insert(&mut self, i: usize, key: &[u8]) {
        let start = self.start(i);
        self.bytes.reserve_exact(key.len());
        self.bytes.extend_from_slice(key);
        self.bytes[start..].rotate_right(key.len());
        self.ends.insert(i, start as u32);
        for end in &mut self.ends[i..] {
            *end += key.len() as u32;
        }
    }

    fn push(&mut self, key: &[u8]) {
        self.insert(self.len(), key);
    }

    fn remove(&mut self, i: usize) {
        let (start, end) = (self.start(i), self.ends[i] as usize);
        self.bytes.drain(start..end);
        self.ends.remove(i);
        for later in &mut self.ends[i..] {
            *later -= (end - start) as u32;
        }
    }

    fn split_off(&mut self, at: usize) -> Self {
        let cut = self.start(at);
        let mut ends = self.ends.split_off(at);
        for end in &mut ends {
            *end -= cut as u32;
        }
        Self {
            bytes: self.bytes.split_off(cut),
            ends,
        }
    }

    fn append(&mut self, other: &Keys) {
        let cut = self.bytes.len() as u32;
        self.bytes.extend_from_slice(&other.bytes);
        self.ends.extend(other.ends.iter().map(|end| end + cut));
    }
}

/// The right half of a node that grew too large, and the key that separates it from the left.
struct Split<V> {
    separator: Vec<u8>,
    right: Arc<Node<V>>,
    counts: Counts,
}

/// An upsert's effect on a node: the change in counts, and any split.
struct Upserted<V> {
    added: Counts,
    removed: Counts,
    split: Option<Split<V>>,
}

impl<V> Default for Tree<V> {
    fn default() -> Self {
        Self {
            root: Arc::new(Node::Leaf(Leaf {
                keys: Keys::default(),
                values: Vec::new(),
            })),
            counts: Counts::default(),
            key_bytes: 0,
        }
    }
}

impl<V: Live + Clone> Tree<V> {
    /// Entries, live or not.
    pub fn len(&self) -> usize {
        self.counts.all as usize
    }

    pub fn is_empty(&self) -> bool {
        self.counts.all == 0
    }

    pub fn live_len(&self) -> usize {
        self.counts.live as usize
    }

    /// The sums over all entries, and the length of their keys.
    pub fn totals(&self) -> (Counts, u64) {
        (self.counts, self.key_bytes)
    }

    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return leaf.keys.search(key).ok().map(|i| &leaf.values[i]),
                Node::Inner(inner) => node = &inner.children[inner.child_of(key)],
            }
        }
    }

    pub fn last_key(&self) -> Option<&[u8]> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return Some(leaf.keys.get(leaf.keys.len().checked_sub(1)?)),
                Node::Inner(inner) => node = inner.children.last()?,
            }
        }
    }

    /// Sets `key` to the result of `change`, which receives the old value, in one descent.
    pub fn upsert(&mut self, key: &[u8], change: impl FnOnce(Option<&V>) -> V) {
        let done = upsert(&mut self.root, key, change);
        self.counts += done.added;
        self.counts -= done.removed;
        if done.removed.all == 0 {
            self.key_bytes += key.len() as u64;
        }
        if let Some(split) = done.split {
            let mut left = self.counts;
            left -= split.counts;
            let mut separators = Keys::default();
            separators.push(&split.separator);
            self.root = Arc::new(Node::Inner(Inner {
                separators,
                children: vec![Arc::clone(&self.root), split.right],
                counts: vec![left, split.counts],
            }));
        }
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        self.get(key)?; // a miss must copy nothing
        let value = remove(&mut self.root, key);
        self.counts -= count_of(&value);
        self.key_bytes -= key.len() as u64;
        while let Node::Inner(inner) = &*self.root {
            match inner.children.len() {
                0 => *self = Self::default(),
                1 => self.root = Arc::clone(&inner.children[0]),
                _ => break,
            }
        }
        Some(value)
    }

    /// The number of live entries before `key`.
    pub fn live_before(&self, key: &[u8]) -> usize {
        let mut before = 0;
        let values = self.descend(key, |counts| before += counts.live as usize);
        before + values.iter().filter(|value| value.is_live()).count()
    }

    /// The sums over the entries from `start` up to `end`, or to the last entry.
    pub fn counts(&self, start: &[u8], end: Option<&[u8]>) -> Counts {
        let before = |key| {
            let mut sum = Counts::default();
            for value in self.descend(key, |counts| sum += *counts) {
                sum += count_of(value);
            }
            sum
        };
        let mut counts = end.map_or(self.counts, |end| before(end.max(start)));
        counts -= before(start);
        counts
    }

    /// Calls `passed` for each subtree before `key`, and returns the values before it in its leaf.
    fn descend(&self, key: &[u8], mut passed: impl FnMut(&Counts)) -> &[V] {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let (Ok(i) | Err(i)) = leaf.keys.search(key);
                    return &leaf.values[..i];
                }
                Node::Inner(inner) => {
                    let i = inner.child_of(key);
                    inner.counts[..i].iter().for_each(&mut passed);
                    node = &inner.children[i];
                }
            }
        }
    }

    /// Entries from `start` on, ascending.
    pub fn from<'a>(&'a self, start: &[u8]) -> Iter<'a, V> {
        Iter::new(self, start, Filter::All)
    }

    /// Live entries from `start` on, ascending.
    pub fn live_from<'a>(&'a self, start: &[u8]) -> Iter<'a, V> {
        Iter::new(self, start, Filter::Live)
    }

    /// Entries that have a history, from `start` on, ascending.
    pub fn with_history_from<'a>(&'a self, start: &[u8]) -> Iter<'a, V> {
        Iter::new(self, start, Filter::WithHistory)
    }
}

impl<V> Inner<V> {
    fn child_of(&self, key: &[u8]) -> usize {
        match self.separators.search(key) {
            Ok(i) => i + 1,
            Err(i) => i,
        }
    }

    fn total(&self) -> Counts {
        let mut total = Counts::default();
        for counts in &self.counts {
            total += *counts;
        }
        total
    }

    fn is_too_large(&self) -> bool {
        self.children.len() > ENTRIES_MAX
            || (self.separators.bytes.len() > KEY_BYTES_MAX && self.children.len() >= 4)
    }

    fn drop_child(&mut self, i: usize) {
        self.children.remove(i);
        self.counts.remove(i);
        if self.separators.len() > 0 {
            self.separators.remove(i.saturating_sub(1));
        }
    }
}

fn upsert<V: Live + Clone>(
    node: &mut Arc<Node<V>>,
    key: &[u8],
    change: impl FnOnce(Option<&V>) -> V,
) -> Upserted<V> {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => match leaf.keys.search(key) {
            Ok(i) => {
                let value = change(Some(&leaf.values[i]));
                let (added, removed) = (count_of(&value), count_of(&leaf.values[i]));
                leaf.values[i] = value;
                Upserted {
                    added,
                    removed,
                    split: None,
                }
            }
            Err(i) => {
                let value = change(None);
                let added = count_of(&value);
                leaf.keys.insert(i, key);
                leaf.values.reserve_exact(1);
                leaf.values.insert(i, value);
                Upserted {
                    added,
                    removed: Counts::default(),
                    split: leaf.split_if_large(i),
                }
            }
        },
        Node::Inner(inner) => {
            let i = inner.child_of(key);
            let mut done = upsert(&mut inner.children[i], key, change);
            inner.counts[i] += done.added;
            inner.counts[i] -= done.removed;
            if let Some(split) = done.split.take() {
                inner.counts[i] -= split.counts;
                inner.separators.insert(i, &split.separator);
                inner.children.insert(i + 1, split.right);
                inner.counts.insert(i + 1, split.counts);
                done.split = inner.split_if_large(i + 1);
            }
            done
        }
    }
}

/// Where to split a node that grew at index `grown`. Appends split at the end, or ascending keys
/// would leave every node half full.
fn split_point(len: usize, grown: usize) -> usize {
    if grown + 1 == len { len - 1 } else { len / 2 }
}

impl<V: Live> Leaf<V> {
    fn split_if_large(&mut self, grown: usize) -> Option<Split<V>> {
        let len = self.values.len();
        if len <= ENTRIES_MAX && (self.keys.bytes.len() <= KEY_BYTES_MAX || len < 2) {
            return None;
        }
        let at = split_point(len, grown);
        let right = Leaf {
            keys: self.keys.split_off(at),
            values: self.values.split_off(at),
        };
        let mut counts = Counts::default();
        for value in &right.values {
            counts += count_of(value);
        }
        Some(Split {
            separator: right.keys.get(0).to_vec(),
            right: Arc::new(Node::Leaf(right)),
            counts,
        })
    }
}

impl<V> Inner<V> {
    fn split_if_large(&mut self, grown: usize) -> Option<Split<V>> {
        if !self.is_too_large() {
            return None;
        }
        // Both halves keep at least two children.
        let len = self.children.len();
        let at = split_point(len, grown).clamp(2, len - 2);
        let separator = self.separators.get(at - 1).to_vec();
        let right = Inner {
            separators: self.separators.split_off(at),
            children: self.children.split_off(at),
            counts: self.counts.split_off(at),
        };
        self.separators.remove(at - 1);
        let counts = right.total();
        Some(Split {
            separator,
            right: Arc::new(Node::Inner(right)),
            counts,
        })
    }
}

/// Removes a key, which must exist.
fn remove<V: Live + Clone>(node: &mut Arc<Node<V>>, key: &[u8]) -> V {
    match Arc::make_mut(node) {
        Node::Leaf(leaf) => {
            let i = leaf
                .keys
                .search(key)
                .expect("the caller has looked the key up");
            leaf.keys.remove(i);
            leaf.values.remove(i)
        }
        Node::Inner(inner) => {
            let i = inner.child_of(key);
            let value = remove(&mut inner.children[i], key);
            inner.counts[i] -= count_of(&value);
            if inner.counts[i].all == 0 {
                inner.drop_child(i);
            } else if i + 1 < inner.children.len() {
                inner.merge_if_small(i);
            } else if i > 0 {
                inner.merge_if_small(i - 1);
            }
            value
        }
    }
}

impl<V: Clone> Inner<V> {
    /// Merges child `i` with its right neighbour if both fit in one node.
    fn merge_if_small(&mut self, i: usize) {
        let (left, right) = self.children.split_at_mut(i + 1);
        let (left, right) = (&mut left[i], &right[0]);
        let fits = match (&**left, &**right) {
            (Node::Leaf(a), Node::Leaf(b)) => {
                a.values.len() + b.values.len() <= ENTRIES_MERGED_MAX
                    && a.keys.bytes.len() + b.keys.bytes.len() <= KEY_BYTES_MAX
            }
            (Node::Inner(a), Node::Inner(b)) => {
                a.children.len() + b.children.len() <= ENTRIES_MERGED_MAX
                    && a.separators.bytes.len() + b.separators.bytes.len() <= KEY_BYTES_MAX / 2
            }
            _ => unreachable!("all leaves lie at one depth"),
        };
        if !fits {
            return;
        }
        match (Arc::make_mut(left), &**right) {
            (Node::Leaf(a), Node::Leaf(b)) => {
                a.keys.append(&b.keys);
                a.values.extend_from_slice(&b.values);
            }
            (Node::Inner(a), Node::Inner(b)) => {
                a.separators.push(self.separators.get(i));
                a.separators.append(&b.separators);
                a.children.extend_from_slice(&b.children);
                a.counts.extend_from_slice(&b.counts);
            }
            _ => unreachable!("all leaves lie at one depth"),
        }
        let right = self.counts[i + 1];
        self.counts[i] += right;
        self.drop_child(i + 1);
    }
}

/// Entries in ascending order.
#[derive(Debug)]
pub struct Iter<'a, V> {
    /// The inner nodes above the leaf, each with the child to visit next.
    path: Vec<(&'a Inner<V>, usize)>,
    leaf: Option<(&'a Leaf<V>, usize)>,
    filter: Filter,
}

impl<'a, V: Live> Iter<'a, V> {
    fn new(tree: &'a Tree<V>, start: &[u8], filter: Filter) -> Self {
        let mut iter = Self {
            path: Vec::with_capacity(8),
            leaf: None,
            filter,
        };
        let mut node = &*tree.root;
        loop {
            match node {
                Node::Leaf(leaf) => {
                    let (Ok(i) | Err(i)) = leaf.keys.search(start);
                    iter.leaf = Some((leaf, i));
                    return iter;
                }
                Node::Inner(inner) => {
                    let i = inner.child_of(start);
                    iter.path.push((inner, i + 1));
                    node = &inner.children[i];
                }
            }
        }
    }

    /// Advances to the next leaf that may have a matching entry.
    fn advance(&mut self) -> Option<&'a Leaf<V>> {
        loop {
            let (inner, next) = self.path.last_mut()?;
            let inner: &'a Inner<V> = inner;
            while inner
                .counts
                .get(*next)
                .is_some_and(|c| !self.filter.matches_any(*c))
            {
                *next += 1;
            }
            let Some(child) = inner.children.get(*next) else {
                self.path.pop();
                continue;
            };
            *next += 1;
            match &**child {
                Node::Leaf(leaf) => {
                    self.leaf = Some((leaf, 0));
                    return Some(leaf);
                }
                Node::Inner(inner) => self.path.push((inner, 0)),
            }
        }
    }
}

impl<'a, V: Live> Iterator for Iter<'a, V> {
    type Item = (&'a [u8], &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let (leaf, i) = self.leaf.as_mut()?;
            let leaf: &'a Leaf<V> = leaf;
            if let Some(value) = leaf.values.get(*i) {
                let at = *i;
                *i += 1;
                if !self.filter.matches(value) {
                    continue;
                }
                return Some((leaf.keys.get(at), value));
            }
            if self.advance().is_none() {
                self.leaf = None;
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests;
