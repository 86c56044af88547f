//! Fuzzes the reader of the WAL. The first part of an input is the sidecar; the rest are segments.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use ballast_storage::wal::{self, Identity, Wal, WalEntry, WalOptions, WalVote};
use ballast_storage::{LogPosition, StorageError};
use crc32c::{crc32c, crc32c_append};

use super::{SEPARATOR, Target, parts};

pub(super) const TARGET: Target = Target {
    name: "wal",
    seeds,
    check,
};

/// A segment of this size holds all that [`write`] writes.
pub(crate) const ONE_SEGMENT_BYTES: u64 = 2048;
const SIDECAR: &str = "synced.mark";

fn open(dir: &Path, segment_bytes: u64) -> Result<Arc<Wal>, StorageError> {
    Wal::open(WalOptions {
        segment_bytes,
        unsafe_no_fsync: true,
        ..WalOptions::new(dir, Identity::default())
    })
}

/// Waits for a write, so that the next one forms another group and may begin another segment.
fn wait_for(write: impl FnOnce(wal::Done)) {
    let (done, outcome) = mpsc::channel();
    write(Box::new(move |result| done.send(result).unwrap()));
    outcome.recv().unwrap().unwrap();
}

/// Writes a log with several kinds of records, and returns its entries.
pub(crate) fn write(dir: &Path, segment_bytes: u64) -> Vec<WalEntry> {
    let position = |index| LogPosition { term: 1, index };
    let entry = |index| WalEntry {
        position: position(index),
        kind: 1,
        payload: vec![7; index as usize].into(),
    };
    let entries: Vec<_> = (1..=6).map(entry).collect();
    let vote = WalVote {
        term: 1,
        voted_for: Some(1),
        committed: true,
    };

    let log = open(dir, segment_bytes).unwrap();
    wait_for(|done| log.save_vote(vote, done));
    wait_for(|done| log.append(entries.clone(), done));
    wait_for(|done| log.truncate_after(4, done));
    log.save_committed(position(3));
    wait_for(|done| log.append(entries[4..].to_vec(), done));
    wait_for(|done| log.purge(position(2), done));
    log.close().unwrap();
    entries[2..].to_vec()
}

/// Recomputes the chain of checksums (docs/internals/format.md), so that a mutation gets decoded.
/// Returns the last checksum.
pub(crate) fn repair_checksums(mut segment: &mut [u8]) -> u32 {
    let mut crc = 0;
    while let Some(&[length @ .., 1..=u8::MAX]) = segment.first_chunk::<5>() {
        let end = 12 + u32::from_le_bytes(length) as usize;
        let Some((record, rest)) = segment.split_at_mut_checked(end.next_multiple_of(8)) else {
            break;
        };
        crc = crc32c_append(crc32c_append(crc, &record[..8]), &record[12..end]);
        record[8..12].copy_from_slice(&crc.to_le_bytes());
        segment = rest;
    }
    crc
}

fn segments(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths
        .filter(|path| path.extension() == Some("wal".as_ref()))
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Gives a log to the tools and opens it. Returns its entries, or None if it is refused unchanged.
pub(crate) fn read(dir: &Path) -> Option<Vec<WalEntry>> {
    let before = segments(dir);
    let _ = (
        wal::inspect(dir),
        wal::dump::records(dir),
        wal::refuse_newer(dir, &|_| None),
    );
    let Ok(log) = open(dir, ONE_SEGMENT_BYTES) else {
        assert!(segments(dir) == before, "a refused log was changed");
        return None;
    };

    let entries = log.read(log.purged().index + 1, u64::MAX, usize::MAX);
    log.close().unwrap();
    Some(entries.unwrap())
}

/// Logs of one segment and of several. Without its sidecar, a log may have a torn tail.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for segment_bytes in [ONE_SEGMENT_BYTES, 512] {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), segment_bytes);
        for sidecar in [fs::read(dir.path().join(SIDECAR)).unwrap(), Vec::new()] {
            let mut files = vec![sidecar];
            files.extend(segments(dir.path()).into_values());
            seeds.push(files.join(SEPARATOR));
        }
    }
    seeds
}

fn check(input: &[u8]) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let mut files = parts(input).into_iter().map(<[u8]>::to_vec);

    let mut sidecar = files.next().unwrap();
    if let Some((body, checksum)) = sidecar.split_last_chunk_mut() {
        *checksum = crc32c(body).to_le_bytes();
    }
    fs::write(dir.path().join(SIDECAR), sidecar).unwrap();

    let mut last_crc = 0_u32;
    for mut segment in files {
        // The first record holds the previous segment's checksum, and this segment's number.
        let mut sequence = 0;
        if let Some(metadata) = segment.get_mut(..60) {
            metadata[24..28].copy_from_slice(&last_crc.to_le_bytes());
            sequence = u64::from_le_bytes(*metadata.last_chunk().unwrap());
        }
        last_crc = repair_checksums(&mut segment);
        let name = format!("{sequence:016x}-{:016x}.wal", 1);
        fs::write(dir.path().join(name), segment).unwrap();
    }
    read(dir.path()).is_some()
}
