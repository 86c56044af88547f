//! Checks a whole bbolt file: every page is either used once or free, and keys are in order.
//!
//! Not here: checks of a single page, which every read performs (`read.rs`).
//!
//! etcd: bbolt's tx_check.go.

use std::cell::RefCell;

use super::read::{BoltFile, Bucket, PageSet, Value};
use crate::error::StorageError;

/// The limit on nested buckets; etcd nests none.
const NESTING_MAX: usize = 32;

/// Walks every bucket and accounts for every page. Returns the first problem found.
pub fn check(file: &BoltFile) -> Result<(), StorageError> {
    check_and_measure(file).map(drop)
}

/// Like [`check`], and returns the bytes of all keys and values.
fn check_and_measure(file: &BoltFile) -> Result<u64, StorageError> {
    let seen = RefCell::new(PageSet::default());
    let mut free = PageSet::default();
    let freelist = file.freelist()?;
    if let Some(list) = &freelist {
        for page in list.own.clone() {
            seen.borrow_mut().insert(page);
        }
        for id in &list.ids {
            if !(2..file.high_water()).contains(id) || !free.insert(*id) {
                return Err(file.damaged(0, format!("page {id}: already freed or out of bounds")));
            }
        }
    }
    let bytes = check_bucket(file, &file.root(), &seen, 0)?;
    // Without a free list, every unreachable page is free.
    let has_freelist = freelist.is_some();
    for page in 2..file.high_water() {
        let offset = page * u64::from(file.page_size());
        match (seen.borrow().contains(page), free.contains(page)) {
            (true, true) => {
                return Err(file.damaged(offset, format!("page {page}: reachable freed")));
            }
            (false, false) if has_freelist => {
                return Err(file.damaged(offset, format!("page {page}: unreachable unfreed")));
            }
            _ => {}
        }
    }
    Ok(bytes)
}

fn check_bucket(
    file: &BoltFile,
    bucket: &Bucket,
    seen: &RefCell<PageSet>,
    depth: usize,
) -> Result<u64, StorageError> {
    if depth == NESTING_MAX {
        return Err(file.damaged(0, "buckets nested too deeply"));
    }
    let mut cursor = file.tracking_cursor(bucket, seen);
    let mut bytes = 0;
    while let Some((key, value)) = cursor.next()? {
        bytes += match value {
            Value::Bytes(value) => (key.len() + value.len()) as u64,
            Value::Bucket(_) if bucket.root_page().is_none() => {
                return Err(file.damaged(0, "a bucket within an inline bucket"));
            }
            Value::Bucket(inner) => check_bucket(file, &inner, seen, depth + 1)?,
        };
    }
    Ok(bytes)
}

/// Converts an entry to its share of the file's size, for reports of progress. Most of a file can
/// be free pages, so the entries' own sizes would not add up to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Share(f64);

impl Share {
    /// Does all that [`check`] does.
    pub(crate) fn after_check(file: &BoltFile) -> Result<Self, StorageError> {
        let bytes = check_and_measure(file)?.max(1);
        Ok(Self(file.size() as f64 / bytes as f64))
    }

    pub(crate) fn of(self, key: &[u8], value: &[u8]) -> u64 {
        ((key.len() + value.len()) as f64 * self.0) as u64
    }
}
