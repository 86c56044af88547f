//! Keeps an answer in memory, until it is known to have enough changes.

use std::io;

use ballast_api::mvccpb::Event;
use ballast_archive::segment::revision_of;
use jiff::Timestamp;
use prost::Message as _;

use super::{Origin, Output};

/// A longer answer is only counted, and then read again.
const BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(super) struct Recording {
    /// Versions up to this revision are the state that the answer begins with.
    since: i64,
    pub(super) changes: u64,
    versions: Vec<(Event, Option<Timestamp>, Origin)>,
    notes: Vec<String>,
    bytes: usize,
}

impl Recording {
    pub(super) fn since(since: i64) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.bytes <= BYTES_MAX
    }

    pub(super) fn play(self, output: &mut dyn Output) -> io::Result<()> {
        self.notes.iter().for_each(|text| output.note(text));
        let mut versions = self.versions.into_iter();
        versions.try_for_each(|(event, time, origin)| output.version(event, time, origin))
    }
}

impl Output for Recording {
    fn version(&mut self, event: Event, time: Option<Timestamp>, origin: Origin) -> io::Result<()> {
        self.changes += u64::from(revision_of(&event) > self.since || origin == Origin::Restore);
        self.bytes += event.encoded_len() + size_of::<Event>();
        if self.is_complete() {
            // The event's bytes may be part of a whole segment.
            let own = Event::decode(&event.encode_to_vec()[..])?;
            self.versions.push((own, time, origin));
        }
        Ok(())
    }

    fn note(&mut self, text: &str) {
        self.notes.push(text.to_owned());
    }
}
