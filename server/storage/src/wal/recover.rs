//! Reads a log at startup, and decides whether a bad record is a torn tail or damage.
//!
//! ```text
//!   good records ... | bad | ...   B = offset of the bad record
//!                                  S = highest synced offset in the sidecar or in any sync mark,
//!                                      including marks after B, which have their own checksums
//!   B <  S   damage: acknowledged records are unreadable. Fail with file and offset.
//!   B >= S   torn tail: the group was never acknowledged. Truncate it.
//! ```
//!
//! Each segment is fully synced before the next begins, so a bad record in any but the last is
//! always damage. After a clean stop the sidecar holds the exact end, its checksum and the file
//! length, and any difference is damage.
//!
//! If only the sidecar knows of more records, the log may be a copy that was taken under writes. It
//! does not open either, but [`inspect_copy`] accepts it.
//!
//! A record with a valid checksum that does not parse is neither torn nor damaged: a newer release
//! wrote it, and the log is refused.
//!
//! Each segment starts with a copy of the log's state, so reading begins at the newest segment that
//! starts before the snapshot marker. Nothing is written before the decision.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::LogPosition;
use crate::error::StorageError;
use crate::files;
use crate::wal::record::{
    FORMAT, Identity, MARK_OVERLAP, Metadata, Record, WalEntry, WalVote, find_marks,
};
use crate::wal::segment::{self, Placed, Reader, Segment, Step};
use crate::wal::sidecar::{self, Sidecar, Synced};
use crate::wal::writer::{Beginning, Tail, begin};
use crate::wal::{EntryRef, Place, State, WalOptions};

/// What to do about a log that is intact, but older than another file of its member.
pub const COPY_ADVICE: &str = "keep this directory. If it is the only member's, or a backup that was \
    copied while the member ran, run `ballast restore --from DIR --data-dir NEW --name NAME \
    --initial-cluster NAME=URL --initial-advertise-peer-urls URL` (with any --wal-dir as \
    --source-wal-dir), and start the member on NEW (with a new --wal-dir, if it has one). Only if \
    other members still serve, replace this member instead";

/// No log reaches this index or number of a segment. Counting on from a greater one could overflow.
const COUNT_MAX: u64 = i64::MAX as u64;

/// Recovers the log in `options.dir`, or creates one.
pub(crate) fn open(options: &WalOptions) -> Result<(State, Tail), StorageError> {
    let Some(found) = read(options, Access::Write)? else {
        return create(options);
    };
    let Found {
        segments,
        mut replay,
        end,
        ..
    } = found.complete()?;
    let newest = Arc::clone(segments.last().expect("there is at least one segment"));
    if end.cut {
        tracing::warn!(
            path = %newest.path.display(),
            offset = end.offset,
            "repairing WAL: truncating a torn write that was never acknowledged"
        );
        cut(&newest, end.offset, options.segment_bytes)?;
    }
    if replay.committed.index > replay.last.index {
        // A quorum of other members may have committed entries that were not synced here.
        replay.committed = replay.last;
    }
    let tail = Tail {
        segment: newest,
        offset: end.offset,
        crc: replay.crc,
        last: replay.last,
        synced: end.synced,
        sidecar: Sidecar::open(&options.dir)?,
        sealed: end.sealed,
    };
    Ok((replay.into_state(segments), tail))
}

/// Refuses a log that has a record from a newer release, or an entry for which `objection` returns
/// a reason. Read-only, so a rolled-back member stops before it writes to any file.
///
/// It reads the segments that an open replays. Damaged records are left to the open.
pub fn refuse_newer(
    dir: &Path,
    objection: &dyn Fn(&WalEntry) -> Option<String>,
) -> Result<(), StorageError> {
    // etcd's segments have the same names, and would be taken for damaged ones.
    super::foreign::check_wal_dir(dir)?;
    sidecar::read(dir)?;
    let segments = open_segments(dir, Access::Read)?;
    if segments.is_empty() {
        return Ok(());
    }
    let mut objections = Vec::new();
    for segment in &segments[start_segment(&segments)?..] {
        let mut reader = Reader::new(&segment.file, &segment.path)?;
        while let Step::Record(placed) = reader.step()? {
            match placed.record {
                Record::Entry(entry) => {
                    let index = entry.position.index;
                    objections.extend(objection(&entry).map(|why| (index, &segment.path, why)));
                }
                // Entries that were truncated or purged are never read again.
                Record::Truncate { after } => objections.retain(|(index, ..)| *index <= after),
                Record::Snapshot(at) => objections.retain(|(index, ..)| *index > at.index),
                _ => {}
            }
        }
    }
    match objections.into_iter().next() {
        Some((_, path, why)) => Err(StorageError::Refused {
            path: path.clone(),
            why,
        }),
        None => Ok(()),
    }
}

/// A summary of an inspected log.
#[derive(Clone, Debug)]
pub struct LogFacts {
    pub dir: PathBuf,
    pub identity: Identity,
    pub segments: usize,
    /// Entries up to here need not exist.
    pub purged: LogPosition,
    pub last: LogPosition,
    /// The file and offset of a torn tail, which the next open truncates.
    pub torn: Option<(PathBuf, u64)>,
    /// What the sidecar finds missing at the end. Only [`inspect_copy`] returns such a log.
    pub shortfall: Option<String>,
    terms: Vec<u64>,
}

impl LogFacts {
    /// The term of an entry that is in the log, or of the last purged one.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.purged.index {
            return Some(self.purged.term);
        }
        let slot = index.checked_sub(self.purged.index + 1)?;
        self.terms.get(slot as usize).copied()
    }
}

/// Checks a log as an open would, and its older segments too. Read-only. Returns None if there is
/// no log.
pub fn inspect(dir: &Path) -> Result<Option<LogFacts>, StorageError> {
    inspect_if(dir, Found::complete)
}

/// Like [`inspect`], but accepts a sidecar that was copied later than the segments.
pub fn inspect_copy(dir: &Path) -> Result<Option<LogFacts>, StorageError> {
    inspect_if(dir, Ok)
}

fn inspect_if(
    dir: &Path,
    accept: fn(Found) -> Result<Found, StorageError>,
) -> Result<Option<LogFacts>, StorageError> {
    let Some((_, oldest)) = segment::list(dir)?.into_iter().next() else {
        // Fail if the sidecar shows that segments are missing.
        read(&WalOptions::new(dir, Identity::default()), Access::Read)?;
        return Ok(None);
    };
    let file = File::open(&oldest).map_err(|error| StorageError::io("open", &oldest, error))?;
    let identity = read_metadata(&file, &oldest)?.identity;
    let Some(found) = read(&WalOptions::new(dir, identity), Access::Read)? else {
        return Ok(None);
    };
    let found = accept(found)?;

    for pair in found.segments[..=found.start].windows(2) {
        let mut reader = Reader::new(&pair[0].file, &pair[0].path)?;
        let mut sealed = false;
        let what = loop {
            match reader.step()? {
                Step::Record(placed) => sealed = matches!(placed.record, Record::Seal),
                Step::End => break "the records end here",
                Step::Bad(what) => break what,
            }
        };
        if !sealed {
            let what = format!("{what}, and a later segment exists");
            return Err(damaged(&pair[0].path, reader.offset, what));
        }
        if pair[1].metadata.previous_crc != reader.crc {
            let what = "the segment does not follow the previous one";
            return Err(damaged(&pair[1].path, 0, what.to_owned()));
        }
    }
    let newest = found.segments.last().map(|segment| segment.path.clone());
    Ok(Some(LogFacts {
        dir: dir.to_owned(),
        identity,
        segments: found.segments.len(),
        purged: found.replay.purged,
        last: found.replay.last,
        torn: newest
            .filter(|_| found.end.cut)
            .map(|path| (path, found.end.offset)),
        shortfall: found.shortfall.map(|shortfall| shortfall.what),
        terms: found
            .replay
            .entries
            .iter()
            .map(|entry| entry.term)
            .collect(),
    }))
}

/// The result of reading a log.
struct Found {
    segments: Vec<Arc<Segment>>,
    /// The index of the first segment that was replayed.
    start: usize,
    replay: Replay,
    end: End,
    shortfall: Option<Shortfall>,
}

impl Found {
    /// Fails unless the log has all that its sidecar says was synced.
    fn complete(self) -> Result<Self, StorageError> {
        match &self.shortfall {
            Some(Shortfall { path, offset, what }) => {
                Err(damaged(path, *offset, format!("{what}; {COPY_ADVICE}")))
            }
            None => Ok(self),
        }
    }
}

/// Records at the log's end of which only the sidecar knows.
struct Shortfall {
    path: PathBuf,
    offset: u64,
    what: String,
}

impl Shortfall {
    /// `end` is the offset after the last good record of the `newest` segment.
    fn find(dir: &Path, newest: &Segment, end: u64, synced: &Synced) -> Option<Self> {
        if synced.sequence > newest.metadata.sequence {
            return Some(Self {
                path: dir.to_owned(),
                offset: 0,
                what: format!(
                    "segment {:016x} is missing, according to synced.mark",
                    synced.sequence
                ),
            });
        }

        (synced.nonce == newest.metadata.nonce && synced.offset > end).then(|| Self {
            path: newest.path.clone(),
            offset: end,
            what: format!(
                "the records end at byte {end}, but the log was synced up to byte {}, according to synced.mark",
                synced.offset
            ),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
}

/// Replays and validates the log without writing. Returns None if there is no log.
fn read(options: &WalOptions, access: Access) -> Result<Option<Found>, StorageError> {
    let segments = open_segments(&options.dir, access)?;
    for segment in &segments {
        check_identity(segment, options.identity)?;
    }
    let synced = sidecar::read(&options.dir)?;
    if segments.is_empty() {
        if let Some(synced) = synced {
            let what = format!("segment {:016x} is missing", synced.sequence);
            return Err(damaged(&options.dir, 0, what));
        }
        return Ok(None);
    }
    check_none_missing(options, &segments, synced.as_ref())?;

    let start = start_segment(&segments)?;
    let mut replay = Replay::new(&segments[start]);
    let mut end = None;
    for (number, segment) in segments.iter().enumerate().skip(start) {
        let last = number + 1 == segments.len();
        if number > start && segment.metadata.previous_crc != replay.crc {
            let what = "the segment does not follow the previous one";
            return Err(damaged(&segment.path, 0, what.to_owned()));
        }
        end = Some(read_segment(segment, &mut replay, last, synced.as_ref())?);
    }
    let end = end.expect("there is at least one segment");
    check_covered(&segments[start], &replay)?;

    let newest = segments.last().expect("there is at least one segment");
    let shortfall =
        synced.and_then(|synced| Shortfall::find(&options.dir, newest, end.offset, &synced));
    Ok(Some(Found {
        segments,
        start,
        replay,
        end,
        shortfall,
    }))
}

fn damaged(path: &Path, offset: u64, what: String) -> StorageError {
    StorageError::Damaged {
        path: path.to_owned(),
        offset,
        what,
    }
}

fn create(options: &WalOptions) -> Result<(State, Tail), StorageError> {
    let file = segment::prepare(&options.dir, options.segment_bytes)?;
    let metadata = Metadata {
        format: FORMAT,
        identity: options.identity,
        nonce: files::nonce(),
        sequence: 0,
        previous: options.start,
        previous_crc: 0,
    };
    let beginning = Beginning {
        vote: None,
        committed: options.start,
        purged: options.start,
    };
    let (segment, offset, crc) = begin(options, file, metadata, &beginning)?;
    let tail = Tail {
        segment: Arc::clone(&segment),
        offset,
        crc,
        last: options.start,
        synced: offset,
        sidecar: Sidecar::open(&options.dir)?,
        sealed: false,
    };
    let mut replay = Replay::new(&segment);
    replay.purged = options.start;
    replay.committed = options.start;
    Ok((replay.into_state(vec![segment]), tail))
}

/// Opens all segments, oldest first, and reads the first record of each.
fn open_segments(dir: &Path, access: Access) -> Result<Vec<Arc<Segment>>, StorageError> {
    let mut segments = Vec::new();
    for (sequence, path) in segment::list(dir)? {
        let file = OpenOptions::new()
            .read(true)
            .write(access == Access::Write)
            .open(&path)
            .map_err(|error| StorageError::io("open", &path, error))?;
        let metadata = read_metadata(&file, &path)?;
        if metadata.sequence != sequence {
            let what = format!("the file is named segment {sequence} but holds a different one");
            return Err(damaged(&path, 0, what));
        }
        if sequence > COUNT_MAX {
            return Err(damaged(
                &path,
                0,
                "the segment has an impossible number".to_owned(),
            ));
        }
        segments.push(Arc::new(Segment {
            path,
            file,
            metadata,
        }));
    }
    Ok(segments)
}

fn check_identity(segment: &Segment, wanted: Identity) -> Result<(), StorageError> {
    let found = segment.metadata.identity;
    if found == wanted {
        return Ok(());
    }
    let why = format!(
        "the log belongs to member {:x} of cluster {:x}, not to member {:x} of cluster {:x}; check --data-dir \
         and --wal-dir, or start with the --initial-cluster and --initial-cluster-token it was made with; \
         a member that was replaced or restored needs a new --wal-dir",
        found.member_id, found.cluster_id, wanted.member_id, wanted.cluster_id
    );
    let path = segment.path.clone();
    Err(StorageError::Refused { path, why })
}

pub(crate) fn read_metadata(file: &File, path: &Path) -> Result<Metadata, StorageError> {
    let mut reader = Reader::new(file, path)?;
    let what = match reader.step()? {
        Step::Record(Placed {
            record: Record::Metadata(metadata),
            ..
        }) => return Ok(metadata),
        Step::Record(_) => "the first record is not metadata",
        Step::End => "the file is empty",
        Step::Bad(what) => what,
    };
    Err(damaged(path, 0, what.to_owned()))
}

fn check_none_missing(
    options: &WalOptions,
    segments: &[Arc<Segment>],
    synced: Option<&Synced>,
) -> Result<(), StorageError> {
    for pair in segments.windows(2) {
        let expected = pair[0].metadata.sequence + 1;
        if pair[1].metadata.sequence != expected {
            let what = format!("segment {expected:016x} is missing");
            return Err(damaged(&options.dir, 0, what));
        }
    }
    let newest = segments.last().map_or(0, |s| s.metadata.sequence);
    if let Some(synced) = synced.filter(|synced| synced.clean && synced.sequence > newest) {
        let what = format!("segment {:016x} is missing", synced.sequence);
        return Err(damaged(&options.dir, 0, what));
    }
    Ok(())
}

/// The first segment to replay: the newest that starts at or before the snapshot marker at the head
/// of the last segment, or else the oldest.
fn start_segment(segments: &[Arc<Segment>]) -> Result<usize, StorageError> {
    let newest = segments.last().expect("there is at least one segment");
    let mut reader = Reader::new(&newest.file, &newest.path)?;
    let mut marker = newest.metadata.previous;
    // The marker is the second record. `read_segment` reports a bad beginning.
    for _ in 0..2 {
        if let Step::Record(Placed {
            record: Record::Snapshot(position),
            ..
        }) = reader.step()?
        {
            marker = position;
        }
    }
    Ok(segments
        .iter()
        .rposition(|segment| segment.metadata.previous.index <= marker.index)
        .unwrap_or(0))
}

/// The log deletes only segments that a snapshot marker covers; any other missing prefix is damage.
fn check_covered(first: &Segment, replay: &Replay) -> Result<(), StorageError> {
    let (begins, marker) = (first.metadata.previous.index, replay.marker);
    if begins > marker {
        let what = format!(
            "the log begins after index {begins}, but it was purged only up to {marker}: older segments are missing"
        );
        return Err(damaged(&first.path, 0, what));
    }
    Ok(())
}

struct End {
    offset: u64,
    /// The offset up to which a sync is known to have succeeded.
    synced: u64,
    /// Whether a torn tail follows and must be truncated.
    cut: bool,
    sealed: bool,
}

/// Replays one segment and finds its end. Fails if it is damaged.
fn read_segment(
    segment: &Segment,
    replay: &mut Replay,
    last: bool,
    synced: Option<&Synced>,
) -> Result<End, StorageError> {
    let path = &segment.path;
    let mut reader = Reader::new(&segment.file, path)?;
    let mut sealed = false;
    let mut marked = 0;
    let what = loop {
        match reader.step()? {
            Step::Record(placed) => {
                let offset = placed.offset;
                if sealed {
                    let what = "unexpected record after the segment's seal";
                    return Err(damaged(path, offset, what.to_owned()));
                }
                sealed = matches!(placed.record, Record::Seal);
                if let Record::Mark { synced } = placed.record {
                    marked = synced;
                }
                replay
                    .record(placed, segment)
                    .map_err(|what| damaged(path, offset, what.to_owned()))?;
            }
            Step::End => break "the records end here",
            Step::Bad(what) => break what,
        }
    };
    replay.crc = reader.crc;
    let (offset, file_bytes) = (reader.offset, reader.file_bytes);
    if !last && !sealed {
        let what = format!("{what}, and a later segment exists");
        return Err(damaged(path, offset, what));
    }
    let fully_synced = End {
        offset,
        synced: offset,
        cut: false,
        sealed,
    };
    if !last {
        return Ok(fully_synced);
    }

    let synced = synced.filter(|synced| synced.nonce == segment.metadata.nonce);
    if let Some(clean) = synced.filter(|synced| synced.clean) {
        check_clean_end(path, &reader, clean, what)?;
        return Ok(fully_synced);
    }

    let rest = search_rest(segment, offset, file_bytes)?;
    if let Some(mark) = rest.mark.filter(|&mark| mark > offset) {
        let what = format!("{what}; the log was synced up to byte {mark}");
        return Err(damaged(path, offset, what));
    }
    if sealed && rest.written {
        let what = "unexpected data after the segment's seal";
        return Err(damaged(path, offset, what.to_owned()));
    }
    Ok(End {
        offset,
        synced: marked.max(synced.map_or(0, |synced| synced.offset)),
        cut: rest.written,
        sealed,
    })
}

/// Checks that `reader` stopped exactly where the log was closed. `what` is why it stopped.
fn check_clean_end(
    path: &Path,
    reader: &Reader<'_>,
    clean: &Synced,
    what: &str,
) -> Result<(), StorageError> {
    let (offset, file_bytes) = (reader.offset, reader.file_bytes);
    if clean.offset != offset || clean.crc != reader.crc {
        let what = format!(
            "{what}; the log was closed cleanly at byte {}",
            clean.offset
        );
        return Err(damaged(path, offset, what));
    }
    if clean.file_bytes != file_bytes {
        let what = format!(
            "the file has {file_bytes} bytes, and had {} when the log was closed",
            clean.file_bytes
        );
        return Err(damaged(path, clean.file_bytes.min(file_bytes), what));
    }
    Ok(())
}

#[derive(Default)]
struct Rest {
    /// Whether any byte is non-zero.
    written: bool,
    /// The highest synced offset in any mark.
    mark: Option<u64>,
}

/// Searches the bytes after the last good record for data and marks.
fn search_rest(segment: &Segment, from: u64, file_bytes: u64) -> Result<Rest, StorageError> {
    const PIECE_BYTES: u64 = 1 << 20;
    let mut rest = Rest::default();
    let mut at = from;
    let mut piece = Vec::new();
    let zeros = vec![0; PIECE_BYTES as usize + MARK_OVERLAP];
    while at < file_bytes {
        // Chunks overlap, so that a mark on a boundary is found.
        let count = (PIECE_BYTES + MARK_OVERLAP as u64).min(file_bytes - at);
        piece.resize(count as usize, 0);
        segment
            .file
            .read_exact_at(&mut piece, at)
            .map_err(|error| StorageError::io("read", &segment.path, error))?;
        // Most of a segment may be zeros, and comparing slices skips them quickly.
        if piece[..] != zeros[..piece.len()] {
            rest.written = true;
            rest.mark = rest.mark.max(find_marks(&piece, segment.metadata.nonce));
        }
        at += PIECE_BYTES;
    }
    Ok(rest)
}

/// Truncates the segment at `offset` and preallocates it again.
fn cut(segment: &Segment, offset: u64, segment_bytes: u64) -> Result<(), StorageError> {
    let io = |error| StorageError::io("cut", &segment.path, error);
    segment.file.set_len(offset).map_err(io)?;
    if let Err(error) = segment::allocate(&segment.file, segment_bytes.max(offset)) {
        tracing::warn!(path = %segment.path.display(), %error, "failed to preallocate the rest of a WAL segment; free disk space");
    }
    segment.file.sync_all().map_err(io)
}

/// The term of an entry in a segment that was not read.
const UNREAD_TERM: u64 = u64::MAX;

/// The log's state after the records read so far.
struct Replay {
    entries: VecDeque<EntryRef>,
    purged: LogPosition,
    /// Index of the newest snapshot marker read.
    marker: u64,
    last: LogPosition,
    vote: Option<WalVote>,
    committed: LogPosition,
    serial: u64,
    crc: u32,
}

impl Replay {
    fn new(first: &Segment) -> Self {
        Self {
            entries: VecDeque::new(),
            purged: first.metadata.previous,
            marker: 0,
            last: first.metadata.previous,
            vote: None,
            committed: LogPosition::default(),
            serial: 0,
            crc: 0,
        }
    }

    fn record(&mut self, placed: Placed, segment: &Segment) -> Result<(), &'static str> {
        match placed.record {
            Record::Metadata(metadata) => {
                if placed.offset != 0 || metadata != segment.metadata {
                    return Err("unexpected metadata record");
                }
                if self.last.term == UNREAD_TERM && metadata.previous.index == self.last.index {
                    self.last = metadata.previous;
                    self.purged = metadata.previous;
                }
                if metadata.previous != self.last {
                    return Err("the segment does not begin where the one before it ended");
                }
            }
            Record::Entry(entry) => {
                if entry.position.index != self.last.index + 1 {
                    return Err("an entry does not follow the one before it");
                }
                self.last = entry.position;
                self.entries.push_back(EntryRef {
                    term: entry.position.term,
                    serial: self.serial,
                    place: Some(Place {
                        sequence: segment.metadata.sequence,
                        offset: placed.offset,
                        length: (placed.end - placed.offset) as u32,
                        crc_before: placed.crc_before,
                    }),
                });
                self.serial += 1;
            }
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Committed(position) => self.committed = position,
            Record::Snapshot(position) => self.snapshot(position),
            Record::Truncate { after } if after < self.purged.index => {
                // The truncation reaches back before the first replayed segment. Those entries were
                // rewritten at least up to the marker, or replay would have started earlier.
                self.entries.clear();
                self.purged = LogPosition {
                    index: after,
                    term: UNREAD_TERM,
                };
                self.last = self.purged;
            }
            Record::Truncate { after } => {
                let keep = after.saturating_sub(self.purged.index) as usize;
                self.entries.truncate(keep);
                self.last = match self.entries.back() {
                    Some(entry) => LogPosition {
                        index: self.purged.index + self.entries.len() as u64,
                        term: entry.term,
                    },
                    None => self.purged,
                };
            }
            Record::Seal | Record::Mark { .. } => {}
        }

        if self.last.index > COUNT_MAX {
            return Err("the record has an impossible index");
        }
        Ok(())
    }

    fn snapshot(&mut self, position: LogPosition) {
        self.marker = self.marker.max(position.index);
        if position.index <= self.purged.index {
            return;
        }
        let gone = (position.index - self.purged.index) as usize;
        self.entries.drain(..gone.min(self.entries.len()));
        self.purged = position;
        if position.index > self.last.index {
            self.last = position;
        }
    }

    fn into_state(self, segments: Vec<Arc<Segment>>) -> State {
        State {
            queue: VecDeque::new(),
            entries: self.entries,
            cache: VecDeque::new(),
            cache_bytes: 0,
            serial: self.serial,
            purged: self.purged,
            vote: self.vote,
            committed: self.committed,
            committed_unwritten: false,
            segments: segments.into(),
            failed: None,
            on_failure: None,
            stopping: false,
        }
    }
}
