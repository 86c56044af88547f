//! Remembers a few entries of this member's history beyond the purge of its log, and across starts.
//!
//! A snapshot replaces whatever its receiver holds, so the two must have one history. The log that
//! would show that is gone by then. Instead, each term's first entry, first command and last entry
//! are kept, with their revisions. Histories part at an election, so these tell them apart even if
//! they repeat a term. A snapshot carries its sender's landmarks, and its receiver checks them
//! (`verdict/histories.rs`) and takes them over.
//!
//! Promises: every landmark is true. Some may be missing, which only weakens the checks, so the
//! file is never synced, and a damaged one counts as empty.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use ballast_api::ballastpeerpb as pb;
use prost::Message;
use tokio::sync::watch;

use crate::runtime::tasks::blocking;

const LANDMARKS_MAX: usize = 3 * 256;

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
        let stored: pb::Landmarks = decode_checked(&bytes).unwrap_or_default();
        let mut known = stored.landmarks;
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

    pub(crate) fn last_command(&self) -> Option<pb::Landmark> {
        let known = self.known.borrow();
        known
            .iter()
            .rfind(|landmark| landmark.request_id != 0)
            .copied()
    }

    /// Takes each applied entry, with the one before it, and keeps those that are landmarks.
    pub(crate) fn record(&self, previous: pb::Landmark, entry: pb::Landmark) {
        let last = self.known.borrow().last().copied();
        let begins_term = last.is_none_or(|last| last.term < entry.term);
        let is_first_command =
            entry.request_id != 0 && last.is_some_and(|last| last.request_id == 0);
        if entry.index == 0 || !(begins_term || is_first_command) {
            return;
        }

        self.known.send_modify(|known| {
            if previous.term < entry.term && last.is_some_and(|last| last.index < previous.index) {
                known.push(previous);
            }
            known.push(entry);
            while known.len() > LANDMARKS_MAX {
                known.remove(1);
            }
        });
    }

    /// Takes those of an installed snapshot's sender.
    pub(crate) async fn replace(&self, landmarks: Vec<pb::Landmark>) {
        self.known.send_replace(landmarks);
        // The process restarts in a moment.
        self.store().await;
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
    let bytes = encode_checked(&pb::Landmarks { landmarks });
    let part = path.with_extension("part");
    std::fs::write(&part, bytes)?;
    std::fs::rename(part, path)
}

/// The message, and then its CRC-32C.
pub(super) fn encode_checked(message: &impl Message) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// None if the bytes are not what [`encode_checked`] has made.
pub(super) fn decode_checked<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    let (message, checksum) = bytes.split_last_chunk()?;
    let is_whole = crc32c::crc32c(message) == u32::from_le_bytes(*checksum);
    M::decode(message).ok().filter(|_| is_whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_entries_of_each_term_survive_a_start_unless_the_file_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("landmarks");
        let landmarks = Landmarks::load(&path, 0);
        // Each term has ten entries, of which the first two are no commands.
        let entry = |index: u64| pb::Landmark {
            term: index / 10,
            index,
            revision: 7,
            request_id: if index % 10 < 2 { 0 } else { index },
        };
        for index in 1..3_000 {
            landmarks.record(entry(index - 1), entry(index));
        }
        save(&path, &landmarks.get()).unwrap();

        let indexes = |applied| -> Vec<u64> {
            let loaded = Landmarks::load(&path, applied).get();
            loaded.iter().map(|landmark| landmark.index).collect()
        };
        assert_eq!(indexes(2_999).len(), LANDMARKS_MAX);
        assert_eq!(indexes(451), [1, 440, 442, 449, 450]);

        let mut bytes = std::fs::read(&path).unwrap();
        bytes[5] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(indexes(2_999), [0_u64; 0]);
    }
}
