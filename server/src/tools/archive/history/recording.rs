//! Keeps an answer in memory, until it is known to have enough changes.

use std::io;

use ballast_api::mvccpb::Event;
use ballast_archive::segment::revision_of;
use jiff::Timestamp;
use prost::Message as _;

use super::{Origin, Output};

/// Of a longer answer only the changes are counted, and the caller reads it a second time.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct Recording {
    /// Versions up to this revision are the state that the answer begins with.
    since: i64,
    /// The number of later versions, and of those that a restore changed.
    pub(super) changes: u64,
    versions: Vec<Recorded>,
    notes: Vec<String>,
    bytes: usize,
}

#[derive(Debug)]
struct Recorded {
    event: Event,
    time: Option<Timestamp>,
    origin: Origin,
}

impl Recording {
    pub(super) fn since(since: i64) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    /// Whether all versions have been kept, so that the recording can be played.
    pub(super) fn is_complete(&self) -> bool {
        self.bytes <= BYTES_MAX
    }

    pub(super) fn play(self, output: &mut dyn Output) -> io::Result<()> {
        for text in &self.notes {
            output.note(text);
        }
        for version in self.versions {
            output.version(version.event, version.time, version.origin)?;
        }
        Ok(())
    }
}

impl Output for Recording {
    fn version(&mut self, event: Event, time: Option<Timestamp>, origin: Origin) -> io::Result<()> {
        // A version that a restore brings back is a change, although it has its old revision.
        if revision_of(&event) > self.since || origin == Origin::Restore {
            self.changes += 1;
        }

        self.bytes += event.encoded_len() + size_of::<Event>();
        if self.is_complete() {
            // The event's bytes may be slices of a much larger buffer, which they would keep in
            // memory. A copy holds only its own.
            let copy = Event::decode(&event.encode_to_vec()[..])?;
            self.versions.push(Recorded {
                event: copy,
                time,
                origin,
            });
        }
        Ok(())
    }

    fn note(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }
}
