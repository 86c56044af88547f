//! Turns a store's revisions and tables into the chunks and marks of one `Follow` stream.
//!
//! Promises: a mark follows the last event of its revision, and its time is read after that
//! revision, so it covers no later write. The first mark has the whole tables.

use std::collections::VecDeque;

use ballast_api::ballast::v1::{Chunk, Mark, TableChanges, TableRow};
use ballast_archive::segment::RevisionDigest;
use ballast_archive::tables;
use ballast_storage::ReadError;
use ballast_storage::mvcc::{Cursor, Pin, Row, Span, Store, View};
use bytes::Bytes;

use crate::request::samples::Samples;

const CHUNK_BYTES: usize = 512 << 10;
/// One mark in this many has the tables' checksum, which takes a pass over them.
const MARKS_PER_CHECKSUM: u64 = 60;
/// Marks further apart than this get the member's samples between them.
const MARK_GAP_MAX_MS: i64 = 2500;
/// With more revisions between two marks, an archiver's work on them is a burst of milliseconds.
const BUSY_REVISIONS: i64 = 50;
/// A range whose changes are larger than this is found by reading all revisions.
const LISTED_CHANGES_BYTES_MAX: usize = 8 << 20;
/// Reading so many revisions costs about as much as beginning another chunk.
const READ_GAP_MAX: i64 = 8;

/// All methods may block.
#[derive(Debug)]
pub(crate) struct Feed {
    cursor: Cursor,
    /// Marks whose events are still to be read.
    queue: VecDeque<Mark>,
    /// The newest mark that was queued, without its tables, and their index.
    last: Mark,
    last_index: u64,
    marks: u64,
    /// Events up to this revision were taken ahead of their mark.
    early_until: i64,
    is_busy: bool,
    /// Of the revisions up to the last of these, only these must be read.
    wanted: VecDeque<i64>,
}

impl Feed {
    /// Opens a feed of the revisions after `revision`, which the store has reached, and with the
    /// samples after `time_ms`. Returns the digest of that revision too, unless it is compacted.
    pub(crate) fn open(
        store: &Store,
        revision: i64,
        time_ms: i64,
    ) -> Result<(Self, Bytes), ReadError> {
        let (cursor, digest) = match store.cursor(revision) {
            Ok(mut cursor) => {
                let digest = digest_until(&mut cursor, revision)?;
                (cursor, digest)
            }
            Err(_) => (store.cursor(revision + 1)?, Bytes::new()),
        };
        let feed = Self {
            cursor,
            queue: VecDeque::new(),
            last: Mark {
                time_ms,
                revision,
                ..Mark::default()
            },
            last_index: 0,
            marks: 0,
            early_until: 0,
            is_busy: false,
            wanted: VecDeque::new(),
        };
        Ok((feed, digest))
    }

    /// Leaves out the past revisions in which no key of `span` has changed, if the index can list
    /// them. For a feed that has just been opened.
    pub(crate) fn narrow_to(&mut self, view: &View, span: Span<'_>) {
        let start = self.last.revision + 1;
        if let Some(changes) = view.changes(span, start, LISTED_CHANGES_BYTES_MAX) {
            self.wanted = changes.revisions().into();
            self.wanted.push_back(view.revision() + 1);
        }
    }

    /// Moves the cursor to the next wanted revision, but not beyond the one after `until`. Returns
    /// the last revision that the next read may cover.
    fn skip_unwanted(&mut self, until: i64) -> i64 {
        let is_read = |revision: &mut i64| self.cursor.has_passed(*revision);
        while self.wanted.pop_front_if(is_read).is_some() {}

        let Some(&wanted) = self.wanted.front() else {
            return until;
        };
        self.cursor.skip_to(wanted.min(until + 1));

        let mut last = wanted;
        for &next in &self.wanted {
            if next > until || next - last > READ_GAP_MAX {
                break;
            }
            last = next;
        }
        last.min(until)
    }

    /// Queues everything up to the store's present state.
    pub(crate) fn mark(&mut self, samples: &Samples, now_ms: impl FnOnce() -> i64) {
        let pin = self.cursor.pin();
        let mut mark = Mark {
            time_ms: now_ms(),
            revision: pin.revision,
            compact_revision: pin.compact_revision,
            tables: None,
        };
        if mark.time_ms - self.last.time_ms > MARK_GAP_MAX_MS {
            let samples = samples.between(&self.last, &mark).into_iter();
            let unsent = samples.filter(|sample| sample.revision >= self.early_until);
            self.queue.extend(unsent);
        }
        self.is_busy = mark.revision - self.last.revision > BUSY_REVISIONS;
        self.last = mark.clone();
        mark.tables = Some(self.table_changes(&pin));
        self.queue.push_back(mark);
    }

    fn table_changes(&mut self, pin: &Pin) -> TableChanges {
        let changed: Option<Vec<_>> = pin.changed_rows().map(|rows| rows.map(row).collect());
        let mut changes = TableChanges {
            term: pin.applied.term,
            index: pin.applied.index,
            whole: changed.is_none(),
            since_index: std::mem::replace(&mut self.last_index, pin.applied.index),
            rows: changed.unwrap_or_else(|| pin.rows().map(row).collect()),
            checksum: Bytes::new(),
        };
        if self.marks.is_multiple_of(MARKS_PER_CHECKSUM) {
            changes.checksum = tables::checksum(pin.rows().map(|it| (it.table, it.key, it.value)));
        }
        self.marks += 1;
        changes
    }

    /// Whether all that is queued has been returned.
    pub(crate) fn is_drained(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether so much was written before the last mark that events should be taken early.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// Takes events of a drained feed ahead of their mark, up to a revision that the store has
    /// reached.
    pub(crate) fn early_chunk(&mut self, until: i64) -> Result<Chunk, ReadError> {
        self.early_until = until;
        Ok(Chunk {
            events: self.cursor.read(until, CHUNK_BYTES)?,
            partial: self.cursor.is_within_revision(),
            mark: None,
        })
    }

    pub(crate) fn next_chunk(&mut self) -> Result<Chunk, ReadError> {
        let Some(until) = self.queue.front().map(|mark| mark.revision) else {
            return Ok(Chunk::default());
        };
        let read_until = self.skip_unwanted(until);
        let events = self.cursor.read(read_until, CHUNK_BYTES)?;
        let is_complete = self.cursor.has_passed(until);
        Ok(Chunk {
            events,
            partial: self.cursor.is_within_revision(),
            mark: is_complete.then(|| self.queue.pop_front()).flatten(),
        })
    }
}

/// The digest of the cursor's events up to `revision`.
pub(crate) fn digest_until(cursor: &mut Cursor, revision: i64) -> Result<Bytes, ReadError> {
    let mut digest = RevisionDigest::default();
    while !cursor.has_passed(revision) {
        for event in cursor.read(revision, CHUNK_BYTES)? {
            digest.add(&event);
        }
    }
    Ok(digest.finish())
}

fn row(row: Row<'_>) -> TableRow {
    TableRow {
        table: row.table.into(),
        key: Bytes::copy_from_slice(row.key),
        value: Bytes::copy_from_slice(row.value),
        deleted: row.deleted,
    }
}
