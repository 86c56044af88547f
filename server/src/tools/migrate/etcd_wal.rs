//! Reads the end of etcd's write-ahead log, and writes the log of an etcd member yet to start.
//!
//!     segment   SEQUENCE-INDEX.wal: frames, then zeros; INDEX follows the last entry before it
//!     frame     | length u56 | 0x80 + padding, or 0 | record | padding to 8 bytes |
//!     record    type, data, and the CRC32C of the data of all records so far
//!
//! An entry replaces the earlier entries from its index on.
//!
//! Promises: a missing entry or a wrong checksum is an error, unless it is a torn write at the end.
//! Only one entry is in memory at a time.
//!
//! etcd: server/storage/wal.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::{ClusterId, MemberId};
use ballast_storage::LogPosition;
use bytes::Bytes;
use prost::Message;

pub(super) const FIRST_SEGMENT: &str = "0000000000000000-0000000000000000.wal";

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The kinds of an entry.
const COMMAND: i32 = 0;
const CONF_CHANGE: i32 = 1;

/// The kinds of a membership change.
const ADD_VOTER: i32 = 0;
const REMOVE_MEMBER: i32 = 1;
const ADD_LEARNER: i32 = 3;

const HEADER_BYTES: u64 = 8;
const SECTOR_BYTES: usize = 512;

#[derive(Message)]
struct Record {
    #[prost(int64, required, tag = "1")]
    kind: i64,
    #[prost(uint32, required, tag = "2")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
struct HardState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "3")]
    commit: u64,
}

#[derive(Message)]
struct Snapshot {
    #[prost(uint64, required, tag = "1")]
    index: u64,
    #[prost(uint64, required, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    members: Option<ConfState>,
}

#[derive(Message)]
pub(super) struct ConfState {
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub(super) learners: Vec<u64>,
}

#[derive(Message)]
pub(super) struct ConfChange {
    #[prost(int32, tag = "2")]
    kind: i32,
    #[prost(uint64, tag = "3")]
    member_id: u64,
}

/// What an entry holds.
#[derive(Debug)]
pub(super) enum Logged {
    V3(Bytes),
    V2(Bytes),
    Members(ConfChange),
}

impl Logged {
    /// Adds or removes a member's ID, if the entry does.
    pub(super) fn change(&self, members: &mut BTreeSet<u64>) {
        if let Self::Members(ConfChange { kind, member_id }) = self {
            match *kind {
                ADD_VOTER | ADD_LEARNER => drop(members.insert(*member_id)),
                REMOVE_MEMBER => drop(members.remove(member_id)),
                _ => {}
            }
        }
    }
}

/// The field that only a request of the v2 API has. etcd 3.5 publishes its members that way.
#[derive(Message)]
struct V2Request {
    #[prost(bytes = "bytes", optional, tag = "2")]
    method: Option<Bytes>,
}

/// The entries of a log that follow a given index.
#[derive(Debug, Default)]
pub(super) struct Tail {
    segments: Vec<(PathBuf, File)>,
    after: u64,
    /// The segment and the offset of each entry.
    entries: Vec<(usize, u64)>,
    pub(super) member_id: u64,
    /// The end of the log.
    pub(super) last: LogPosition,
    /// etcd does not sync this index, so later entries may have been acknowledged too.
    pub(super) commit: u64,
    /// The index of the newest snapshot.
    pub(super) snapshot: u64,
    /// The location of an incomplete last record.
    pub(super) torn: Option<String>,
    /// The offset in the last segment, and the checksum, after the last whole record.
    end: (u64, u32),
}

impl Tail {
    /// Verifies the segments that hold entries after the index `after`.
    pub(super) fn read(dir: &Path, after: u64) -> Result<Self> {
        let mut tail = Self {
            segments: open_segments(dir, after)?,
            after,
            ..Self::default()
        };
        let mut crc = None;
        for segment in 0..tail.segments.len() {
            tail.scan(segment, &mut crc)?;
        }
        let (last, needed) = (tail.last.index, tail.commit.max(after));
        ensure!(
            last >= needed,
            "the log in {} ends at entry {last}, but entry {needed} was committed",
            dir.display()
        );
        Ok(tail)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Where further entries of the last term go.
    pub(super) fn end(&self) -> End {
        let (offset, crc) = self.end;
        let last = self.last;
        End { offset, crc, last }
    }

    /// Calls `apply` with the index and the contents of each entry that has any.
    pub(super) fn replay(&self, mut apply: impl FnMut(u64, Logged) -> Result<()>) -> Result<()> {
        for (segment, offset) in &self.entries {
            let (path, file) = &self.segments[*segment];
            let Frame::Whole(bytes) = read_frame(file, *offset)? else {
                bail!("{} changed while it was read", path.display());
            };
            let entry = Entry::decode(Record::decode(bytes)?.data)?;
            let is_v2 = V2Request::decode(entry.data.clone()).is_ok_and(|it| it.method.is_some());
            let logged = match entry.kind {
                COMMAND if is_v2 => Logged::V2(entry.data),
                COMMAND if !entry.data.is_empty() => Logged::V3(entry.data),
                CONF_CHANGE => Logged::Members(ConfChange::decode(entry.data)?),
                _ => continue,
            };
            apply(entry.index, logged)?;
        }
        Ok(())
    }

    fn scan(&mut self, segment: usize, crc: &mut Option<u32>) -> Result<()> {
        let path = self.segments[segment].0.clone();
        let mut offset = 0;
        loop {
            let place = || format!("{} at byte {offset}", path.display());
            let is_torn = match read_frame(&self.segments[segment].1, offset).with_context(place)? {
                Frame::End => return Ok(()),
                Frame::Partial => true,
                Frame::Whole(bytes) => match verify(bytes.clone(), crc) {
                    Some(record) => {
                        let checksum = record.crc;
                        self.add(record, (segment, offset)).with_context(place)?;
                        offset +=
                            HEADER_BYTES + (bytes.len() as u64).next_multiple_of(HEADER_BYTES);
                        self.end = (offset, checksum);
                        continue;
                    }
                    None => has_unwritten_sector(&bytes, offset + HEADER_BYTES),
                },
            };
            let is_last = segment + 1 == self.segments.len();
            ensure!(is_torn && is_last, "{}: the record is damaged", place());
            self.torn = Some(place());
            return Ok(());
        }
    }

    fn add(&mut self, record: Record, place: (usize, u64)) -> Result<()> {
        match record.kind {
            ENTRY => {
                let Entry { term, index, .. } = Entry::decode(record.data)?;
                let next = self.after + self.entries.len() as u64 + 1;
                ensure!(index <= next, "entries {next} to {} are missing", index - 1);
                self.entries
                    .truncate(index.saturating_sub(self.after + 1) as usize);
                if index > self.after {
                    self.entries.push(place);
                }
                self.last = LogPosition { term, index };
            }
            SNAPSHOT => {
                let Snapshot { term, index, .. } = Snapshot::decode(record.data)?;
                self.snapshot = index;
                // A snapshot from the leader replaces a log that is older.
                let position = LogPosition { term, index };
                if index <= self.after && position > self.last {
                    self.entries.clear();
                    self.last = position;
                }
            }
            STATE => self.commit = HardState::decode(record.data)?.commit,
            METADATA => self.member_id = Metadata::decode(record.data)?.member_id,
            CRC => {}
            other => bail!("unknown record type {other}"),
        }
        Ok(())
    }
}

/// Opens the last segment that starts no later than the index `after`, and all later ones.
fn open_segments(dir: &Path, after: u64) -> Result<Vec<(PathBuf, File)>> {
    let parse = |path: &Path| {
        let (sequence, index) = path
            .file_name()?
            .to_str()?
            .strip_suffix(".wal")?
            .split_once('-')?;
        let number = |hex| u64::from_str_radix(hex, 16).ok();
        number(sequence).zip(number(index))
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("open {}", dir.display()))? {
        let path = entry?.path();
        found.extend(parse(&path).map(|(sequence, index)| (sequence, index, path)));
    }
    found.sort();
    let first = found.iter().rposition(|(_, index, _)| *index <= after);
    let first =
        first.with_context(|| format!("{} has no segment with entry {after}", dir.display()))?;
    for (expected, (sequence, ..)) in (found[first].0..=u64::MAX).zip(&found[first..]) {
        ensure!(
            *sequence == expected,
            "{} lacks segment {expected:016x}",
            dir.display()
        );
    }
    let open = |(_, _, path): (u64, u64, PathBuf)| {
        let file = File::open(&path).with_context(|| format!("open {}", path.display()))?;
        Ok((path, file))
    };
    found.drain(first..).map(open).collect()
}

enum Frame {
    Whole(Bytes),
    /// The file ends inside the frame, or the header is unwritten although data follows.
    Partial,
    End,
}

fn read_frame(file: &File, offset: u64) -> std::io::Result<Frame> {
    let left = file.metadata()?.len().saturating_sub(offset);
    let mut header = [0; HEADER_BYTES as usize];
    file.read_exact_at(&mut header[..left.min(HEADER_BYTES) as usize], offset)?;
    let len = u64::from_le_bytes(header) & (u64::MAX >> 8);
    if len == 0 {
        return Ok(if is_zero_from(file, offset)? {
            Frame::End
        } else {
            Frame::Partial
        });
    }
    if HEADER_BYTES + len > left {
        return Ok(Frame::Partial);
    }
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset + HEADER_BYTES)?;
    Ok(Frame::Whole(bytes.into()))
}

fn is_zero_from(file: &File, mut offset: u64) -> std::io::Result<bool> {
    let zeros = vec![0; 1 << 16];
    let mut chunk = zeros.clone();
    while let read @ 1.. = file.read_at(&mut chunk, offset)? {
        if chunk[..read] != zeros[..read] {
            return Ok(false);
        }
        offset += read as u64;
    }
    Ok(true)
}

/// Decodes a record and advances the running checksum, which the first record provides.
fn verify(bytes: Bytes, crc: &mut Option<u32>) -> Option<Record> {
    let record = Record::decode(bytes).ok()?;
    *crc = Some(crc32c::crc32c_append(
        crc.unwrap_or(record.crc),
        &record.data,
    ));
    (*crc == Some(record.crc)).then_some(record)
}

/// Segments are preallocated, so a sector that a crash left unwritten reads as zeros.
fn has_unwritten_sector(bytes: &[u8], offset: u64) -> bool {
    let in_first = SECTOR_BYTES - offset as usize % SECTOR_BYTES;
    let (first, rest) = bytes.split_at(in_first.min(bytes.len()));
    let mut sectors = rest.chunks(SECTOR_BYTES).chain([first]);
    sectors.any(|sector| sector.iter().all(|byte| *byte == 0))
}

/// The log of a member whose whole state is a snapshot at `at`.
pub(super) fn new_segment(
    ClusterId(cluster_id): ClusterId,
    MemberId(member_id): MemberId,
    voters: Vec<u64>,
    at: LogPosition,
) -> Vec<u8> {
    let LogPosition { term, index } = at;
    let members = Some(ConfState {
        voters,
        learners: Vec::new(),
    });
    encode([
        (CRC, Vec::new()),
        (
            METADATA,
            Metadata {
                member_id,
                cluster_id,
            }
            .encode_to_vec(),
        ),
        (SNAPSHOT, Snapshot::default().encode_to_vec()),
        (
            SNAPSHOT,
            Snapshot {
                index,
                term,
                members,
            }
            .encode_to_vec(),
        ),
        (
            STATE,
            HardState {
                term,
                commit: index,
            }
            .encode_to_vec(),
        ),
    ])
}

fn encode(records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
    let mut end = End::default();
    let frames = records
        .into_iter()
        .map(|(kind, data)| end.frame(kind, data));
    frames.flatten().collect()
}

/// The end of a log. Each method returns the bytes to append there, and moves behind them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct End {
    pub(super) offset: u64,
    crc: u32,
    pub(super) last: LogPosition,
}

impl End {
    pub(super) fn entry(&mut self, command: Vec<u8>) -> Vec<u8> {
        self.last.index += 1;
        let entry = Entry {
            kind: COMMAND,
            term: self.last.term,
            index: self.last.index,
            data: command.into(),
        };
        self.frame(ENTRY, entry.encode_to_vec())
    }

    /// Commits all entries so far.
    pub(super) fn commit(&mut self) -> Vec<u8> {
        let (term, commit) = (self.last.term, self.last.index);
        self.frame(STATE, HardState { term, commit }.encode_to_vec())
    }

    fn frame(&mut self, kind: i64, data: Vec<u8>) -> Vec<u8> {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let (crc, data) = (self.crc, data.into());
        let record = Record { kind, crc, data }.encode_to_vec();
        let len = record.len() as u64;
        let padding = len.next_multiple_of(HEADER_BYTES) - len;
        let mark = if padding == 0 { 0 } else { 0x80 | padding };
        let mut frame = (len | mark << 56).to_le_bytes().to_vec();
        frame.extend(record);
        frame.resize(frame.len() + padding as usize, 0);
        self.offset += frame.len() as u64;
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An entry of three sectors, whose bytes are its term.
    fn entry(term: u8, index: u64) -> (i64, Vec<u8>) {
        let data = vec![term; 3 * SECTOR_BYTES].into();
        (
            ENTRY,
            Entry {
                kind: 0,
                term: term.into(),
                index,
                data,
            }
            .encode_to_vec(),
        )
    }

    fn log(records: &[(i64, Vec<u8>)]) -> Vec<u8> {
        encode([&[(CRC, Vec::new())], records].concat())
    }

    /// The term and the index of each entry after `after`.
    fn replayed(log: &[u8], after: u64) -> Result<Vec<(u8, u64)>> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join(FIRST_SEGMENT), log)?;
        let mut found = Vec::new();
        Tail::read(dir.path(), after)?.replay(|index, logged| {
            let Logged::V3(data) = logged else {
                bail!("{logged:?}");
            };
            found.push((data[0], index));
            Ok(())
        })?;
        Ok(found)
    }

    #[test]
    fn entries_that_a_later_leader_replaced_are_not_replayed() {
        let replaced = log(&[entry(1, 1), entry(1, 2), entry(1, 3), entry(2, 2)]);
        assert_eq!(replayed(&replaced, 0).unwrap(), [(1, 1), (2, 2)]);
        assert_eq!(replayed(&replaced, 2).unwrap(), []);

        let snapshot = |term| {
            (
                SNAPSHOT,
                Snapshot {
                    index: 1,
                    term,
                    members: None,
                }
                .encode_to_vec(),
            )
        };
        let own = log(&[entry(1, 1), entry(1, 2), snapshot(1)]);
        assert_eq!(replayed(&own, 1).unwrap(), [(1, 2)]);
        let received = log(&[entry(1, 1), entry(1, 2), snapshot(2)]);
        assert_eq!(replayed(&received, 1).unwrap(), []);
    }

    #[test]
    fn a_torn_write_ends_the_log_and_a_changed_byte_is_an_error() {
        let mut log = log(&[entry(1, 1), entry(1, 2)]);
        let cut = 5 * SECTOR_BYTES;
        assert_eq!(replayed(&log[..cut], 0).unwrap(), [(1, 1)]);
        log[cut] ^= 4;
        assert!(
            replayed(&log, 0)
                .unwrap_err()
                .to_string()
                .contains("damaged")
        );
        log[cut..].fill(0);
        assert_eq!(replayed(&log, 0).unwrap(), [(1, 1)]);
    }

    #[test]
    fn a_log_goes_on_behind_its_last_whole_record() {
        let mut log = log(&[entry(1, 1), entry(1, 2)]);
        log.truncate(5 * SECTOR_BYTES);
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FIRST_SEGMENT), &log).unwrap();
        let mut end = Tail::read(dir.path(), 0).unwrap().end();
        log.truncate(end.offset as usize);
        log.extend([end.entry(vec![7; 9]), end.commit()].concat());
        assert_eq!(replayed(&log, 0).unwrap(), [(1, 1), (7, 2)]);
        assert_eq!(end.offset, log.len() as u64);
    }

    #[test]
    fn missing_entries_are_an_error() {
        let commit = (STATE, HardState { term: 1, commit: 2 }.encode_to_vec());
        assert!(replayed(&log(&[entry(1, 1), commit]), 0).is_err());
        assert!(replayed(&log(&[entry(1, 1), entry(1, 3)]), 0).is_err());
        assert!(replayed(&log(&[entry(1, 1)]), 2).is_err());
    }
}
