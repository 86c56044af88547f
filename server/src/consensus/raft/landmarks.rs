//! Remembers a few entries of this member's history beyond the purge of its log, and across starts.
//!
//! A snapshot replaces whatever its receiver holds, so the two must have one history. The log that
//! would show that is gone by then. Instead, the first applied entry of each term is kept, with its
//! revision. The very first tells a cluster that began empty from one that was restored. A snapshot
//! carries its sender's landmarks, and its receiver checks them (`guards/diverged.rs`) and takes
//! them over.
//!
//! Promises: every landmark is true. Some may be missing, which only weakens the checks, so the
//! file is never synced, and a damaged one counts as empty. Earlier releases ignore it.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use ballast_api::ballastpeerpb as pb;
use ballast_storage::LogPosition;
use prost::Message;
use tokio::sync::watch;

use crate::runtime::tasks::blocking;

const LANDMARKS_MAX: usize = 256;

/// The landmarks of one member, ascending.
#[derive(Debug)]
pub(crate) struct Landmarks {
    path: PathBuf,
    known: watch::Sender<Vec<pb::Landmark>>,
    storing: tokio::sync::Mutex<()>,
}

impl Landmarks {
    /// Leaves out those after `applied`, which the log may have lost in a power cut. Blocking.
    pub(crate) fn load(path: &Path, applied: u64) -> Self {
        let bytes = std::fs::read(path).unwrap_or_default();
        let mut known = decode(&bytes).unwrap_or_default();
        known.retain(|landmark| landmark.index <= applied);
        Self {
            path: path.to_owned(),
            known: watch::Sender::new(known),
            storing: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn get(&self) -> Vec<pb::Landmark> {
        self.known.borrow().clone()
    }

    /// Keeps an applied entry if it is the first known one of its term.
    pub(crate) fn record(&self, at: LogPosition, revision: i64) {
        let last_term = self.known.borrow().last().map(|landmark| landmark.term);
        if at.index == 0 || last_term >= Some(at.term) {
            return;
        }

        let LogPosition { term, index } = at;
        self.known.send_modify(|known| {
            known.push(pb::Landmark {
                term,
                index,
                revision,
            });
            if known.len() > LANDMARKS_MAX {
                known.remove(1);
            }
        });
    }

    /// Takes those of an installed snapshot's sender. One of an earlier release has none.
    pub(crate) async fn replace(&self, landmarks: Vec<pb::Landmark>) {
        if !landmarks.is_empty() {
            self.known.send_replace(landmarks);
            // The process restarts in a moment.
            self.store().await;
        }
    }

    /// Stores the landmarks now, and after each change.
    pub(crate) async fn store_changes(&self) {
        let mut changes = self.known.subscribe();
        loop {
            self.store().await;
            // `self` holds the sender.
            let _ = changes.changed().await;
        }
    }

    async fn store(&self) {
        let _alone = self.storing.lock().await;
        let (path, known) = (self.path.clone(), self.get());
        if let Ok(Err(error)) = blocking(move || save(&path, &known)).await {
            tracing::warn!(%error, "failed to store the landmarks of the log; check the disk");
        }
    }
}

/// Replaces the file, or removes it if there are no landmarks. Blocking.
pub(crate) fn save(path: &Path, landmarks: &[pb::Landmark]) -> io::Result<()> {
    if landmarks.is_empty() {
        return std::fs::remove_file(path).or_else(|error| match error.kind() {
            ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        });
    }

    let landmarks = landmarks.to_vec();
    let mut bytes = pb::Landmarks { landmarks }.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    let part = path.with_extension("part");
    std::fs::write(&part, bytes)?;
    std::fs::rename(part, path)
}

fn decode(bytes: &[u8]) -> Option<Vec<pb::Landmark>> {
    let (message, checksum) = bytes.split_last_chunk()?;
    let is_whole = crc32c::crc32c(message) == u32::from_le_bytes(*checksum);
    let decoded = pb::Landmarks::decode(message).ok().filter(|_| is_whole)?;
    Some(decoded.landmarks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_entry_of_each_term_survives_a_start_unless_the_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("landmarks");
        let landmarks = Landmarks::load(&path, 0);
        for index in 0..1_000 {
            let term = index / 2;
            landmarks.record(LogPosition { term, index }, 7);
        }
        save(&path, &landmarks.get()).unwrap();

        let indexes = |applied| -> Vec<u64> {
            let loaded = Landmarks::load(&path, applied).get();
            loaded.iter().map(|landmark| landmark.index).collect()
        };
        assert_eq!(indexes(999).len(), LANDMARKS_MAX);
        assert_eq!(indexes(493), [1, 490, 492]);

        let mut bytes = std::fs::read(&path).unwrap();
        bytes[5] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(indexes(999), [0_u64; 0]);
    }
}
