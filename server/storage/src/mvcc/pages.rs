//! Streams the pages of a snapshot to another member in a single pass.
//!
//!     pin -> pages as they fill, tagged as records or other -> the meta pages
//!
//! The pages form the same file as in `snapshot.rs`, but its size is unknown until the end and it
//! has no SHA-256. The transport checksums each chunk. The records in the pages are packed.
//!
//! Promises: those of `snapshot.rs`. The meta pages are sent only if every indexed record was read,
//! and the file is invalid without them.
//!
//! Not here: the receiving side (`install.rs`).
//!
//! etcd: none; it sends its file.

use bytes::{Bytes, BytesMut};

use crate::LogPosition;
use crate::bolt::Writer;
use crate::error::StorageError;
use crate::mvcc::snapshot::{Entries, Form, Step, split_chunk};
use crate::mvcc::store::Store;

/// A stream of snapshot pages. Blocking; may be dropped at any time.
#[derive(Debug)]
pub struct PageStream {
    entries: Entries,
    stage: Stage,
    /// Whether the buffered pages belong to the `key` bucket.
    has_records: bool,
    /// The new value of `has_records`, applied once the buffered pages are sent.
    next_has_records: Option<bool>,
}

#[derive(Debug)]
enum Stage {
    Writing(Box<Writer>),
    /// The last pages, and the meta pages.
    Rest(BytesMut, Bytes),
    Done,
}

/// A chunk of the file. Chunks are consecutive, except that the meta pages come last.
#[derive(Clone, Debug)]
pub enum Pages {
    /// Pages of the `key` bucket, possibly mixed with a few of the root bucket.
    Records(Bytes),
    Other(Bytes),
    Metas(Bytes),
    /// No part of the file: a dictionary of packed records, all of which come later.
    Dictionary(Bytes),
}

impl Store {
    /// Starts a page stream of the newest state. Blocks while it walks the index, and while another
    /// snapshot is planned.
    pub fn pages(&self) -> Result<PageStream, StorageError> {
        Ok(PageStream {
            entries: Entries::of_newest(&self.shared, Form::Packed)?,
            stage: Stage::Writing(Box::new(Writer::without_plan())),
            has_records: false,
            next_has_records: None,
        })
    }
}

impl PageStream {
    /// The last log entry that the snapshot includes.
    pub fn applied(&self) -> LogPosition {
        self.entries.applied()
    }

    /// The membership at that entry, encoded by the Raft layer; empty if there is none yet.
    pub fn membership(&self) -> Bytes {
        self.entries.membership()
    }

    /// See [`Store::must_yield`].
    pub fn must_yield(&self) -> bool {
        self.entries.must_yield()
    }

    /// Returns the next chunk of at most `bytes_max`; None after the meta pages.
    pub fn next_pages(&mut self, bytes_max: usize) -> Result<Option<Pages>, StorageError> {
        let bytes_max = bytes_max.max(1);
        loop {
            if let Some(dictionary) = self.entries.next_dictionary() {
                return Ok(Some(Pages::Dictionary(dictionary)));
            }
            match &mut self.stage {
                Stage::Writing(writer) => {
                    let ready = writer.out_mut();
                    let must_drain = self.next_has_records.is_some() && !ready.is_empty();
                    if must_drain || ready.len() >= bytes_max {
                        return Ok(Some(piece(ready, bytes_max, self.has_records)));
                    }
                    self.has_records = self.next_has_records.take().unwrap_or(self.has_records);
                    self.step()?;
                }
                Stage::Rest(rest, _) if !rest.is_empty() => {
                    return Ok(Some(piece(rest, bytes_max, self.has_records)));
                }
                Stage::Rest(_, metas) => {
                    let metas = std::mem::take(metas);
                    self.stage = Stage::Done;
                    return Ok(Some(Pages::Metas(metas)));
                }
                Stage::Done => return Ok(None),
            }
        }
    }

    fn step(&mut self) -> Result<(), StorageError> {
        let Stage::Writing(writer) = &mut self.stage else {
            return Ok(());
        };
        match self.entries.step(writer)? {
            Step::Entry => {}
            Step::Bucket { has_records } => self.next_has_records = Some(has_records),
            Step::End => {
                if let Stage::Writing(writer) = std::mem::replace(&mut self.stage, Stage::Done) {
                    let ended = writer.finish_with_metas();
                    let (rest, metas) = ended.map_err(|e| self.entries.failed(&e))?;
                    self.stage = Stage::Rest(rest, metas);
                }
            }
        }
        Ok(())
    }
}

fn piece(ready: &mut BytesMut, bytes_max: usize, has_records: bool) -> Pages {
    let bytes = split_chunk(ready, bytes_max);
    if has_records {
        Pages::Records(bytes)
    } else {
        Pages::Other(bytes)
    }
}
