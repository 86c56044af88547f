//! Receives a snapshot page by page, streaming records to a callback and other pages to a file.
//!
//! Streamed leaves become holes in the file. Their parent branches are stored, so
//! `BoltFile::has_leaves` can verify afterwards that every leaf arrived.
//!
//! Promises: at most one page with its overflow pages is buffered, and every length from the stream
//! is validated before use.
//!
//! etcd: none; it renames the file.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};

use super::read::{Page, PageSet};
use super::{
    BoltFile, FLAG_LEAF, KEY_LEN_MAX, META_PAGES, PAGE_SIZE, VALUE_LEN_MAX, u16_at, u32_at, u64_at,
};
use crate::error::StorageError;

/// A callback for a record's key and value.
pub type Each<'a> = &'a mut dyn FnMut(&Bytes, Bytes) -> Result<(), StorageError>;

/// More overflow pages than the largest single element needs.
const OVERFLOW_MAX: usize = (KEY_LEN_MAX + VALUE_LEN_MAX) / PAGE_SIZE + 1;

/// The receiving side of a snapshot file.
#[derive(Debug)]
pub struct PageReceiver {
    file: File,
    path: PathBuf,
    /// The file offset of the next bytes.
    at: u64,
    /// A partly received page of records.
    partial: BytesMut,
    streamed: StreamedLeaves,
}

/// The leaves that went to the callback instead of the file.
#[derive(Debug, Default)]
pub struct StreamedLeaves {
    seen: PageSet,
    pub(crate) count: u64,
}

impl StreamedLeaves {
    pub(super) fn contains(&self, page: u64) -> bool {
        self.seen.contains(page)
    }
}

impl PageReceiver {
    pub fn new(path: &Path) -> Result<Self, StorageError> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(true);
        let file = options
            .open(path)
            .map_err(|e| StorageError::io("create", path, e))?;
        Ok(Self {
            file,
            path: path.to_owned(),
            // The meta pages arrive last, and go into this gap.
            at: META_PAGES * PAGE_SIZE as u64,
            partial: BytesMut::new(),
            streamed: StreamedLeaves::default(),
        })
    }

    /// Writes the meta pages into their gap.
    pub fn write_metas(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if bytes.len() as u64 != META_PAGES * PAGE_SIZE as u64 {
            return Err(self.damaged("meta pages have the wrong length".to_owned()));
        }
        self.write(bytes, 0)
    }

    /// Appends bytes that contain no record leaves.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), StorageError> {
        if !self.partial.is_empty() {
            return Err(self.damaged("incomplete page of records".to_owned()));
        }
        self.write(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(())
    }

    /// Consumes pages of the `key` bucket, possibly mixed with a few of the root bucket.
    pub fn write_records(&mut self, bytes: &Bytes, each: Each<'_>) -> Result<(), StorageError> {
        let mut bytes = bytes.clone();
        while !bytes.is_empty() {
            // Copy a page only in the rare case that it is split across chunks.
            let page = if self.partial.is_empty() {
                match self.whole_page(&bytes)? {
                    Some(len) => bytes.split_to(len),
                    None => break,
                }
            } else {
                let missing = PAGE_SIZE - self.partial.len() % PAGE_SIZE;
                let part = bytes.split_to(missing.min(bytes.len()));
                self.partial.extend_from_slice(&part);
                match self.whole_page(&self.partial)? {
                    Some(len) => self.partial.split_to(len).freeze(),
                    None => continue,
                }
            };
            let id = self.at / PAGE_SIZE as u64;
            let len = page.len() as u64;
            let is_leaf = u64_at(&page, 0) == id && u16_at(&page, 8) == FLAG_LEAF;
            if !(is_leaf && self.stream_leaf(id, page.clone(), each)?) {
                self.write(&page, self.at)?;
            }
            self.at += len;
        }
        self.partial.extend_from_slice(&bytes);
        Ok(())
    }

    /// The length of the first page with its overflow pages; None if `bytes` has only part of it.
    fn whole_page(&self, bytes: &[u8]) -> Result<Option<usize>, StorageError> {
        if bytes.len() < PAGE_SIZE {
            return Ok(None);
        }
        let overflow = u32_at(bytes, 12) as usize;
        if overflow > OVERFLOW_MAX || !self.at.is_multiple_of(PAGE_SIZE as u64) {
            return Err(self.damaged(format!("a page of records with {overflow} overflow pages")));
        }
        let len = (overflow + 1) * PAGE_SIZE;
        Ok((bytes.len() >= len).then_some(len))
    }

    /// Passes a leaf's records to `each`. Returns false for a leaf of the root bucket.
    fn stream_leaf(&mut self, id: u64, bytes: Bytes, each: Each<'_>) -> Result<bool, StorageError> {
        let page = Page::parse(bytes, self.at).map_err(|what| self.damaged(what))?;
        for index in 0..page.count() {
            let element = page.leaf(index).map_err(|what| self.damaged(what))?;
            if element.is_bucket {
                return Ok(false);
            }
            each(&element.key, element.value)?;
        }
        self.streamed.seen.insert(id);
        self.streamed.count += 1;
        Ok(true)
    }

    fn write(&self, bytes: &[u8], at: u64) -> Result<(), StorageError> {
        self.file
            .write_all_at(bytes, at)
            .map_err(|e| StorageError::io("write", &self.path, e))
    }

    fn damaged(&self, what: String) -> StorageError {
        StorageError::Damaged {
            path: self.path.clone(),
            offset: self.at,
            what,
        }
    }

    /// Opens the received file, and returns it with the set of streamed leaves.
    pub fn finish(self) -> Result<(BoltFile, StreamedLeaves), StorageError> {
        if !self.partial.is_empty() {
            return Err(self.damaged("it ends within a page".to_owned()));
        }
        // Extend the file in case it ends in a hole.
        self.file
            .set_len(self.at)
            .map_err(|e| StorageError::io("write", &self.path, e))?;
        let file = BoltFile::from_file(self.file, &self.path)?;
        if file.page_size() as usize != PAGE_SIZE {
            return Err(file.damaged(0, "unexpected page size"));
        }
        if file.size() != self.at {
            return Err(file.damaged(self.at, "meta pages do not match the file length"));
        }
        Ok((file, self.streamed))
    }
}
