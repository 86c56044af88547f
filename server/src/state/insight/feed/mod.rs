//! Keeps the changes of recent log entries in one buffer, which each subscriber reads at its pace.
//!
//! Recording starts with the first subscriber and outlasts the last by [`LINGER`], so that a broken
//! stream can resume.
//!
//! Promises: a subscriber gets every change from its start index on, once and in log order, or
//! [`FeedError::Gap`]. Apply never waits for a subscriber to read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_api::ballast::v1::change::Subject;
use ballast_api::ballast::v1::changes_request::Kind;
use ballast_api::ballast::v1::{Change, ChangesRequest};
use ballast_api::mvccpb::{self, event::EventType};
use ballast_storage::mvcc::{Event, EventKind};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;

/// How far a subscriber may fall behind.
const BUFFER_BYTES_MAX: usize = 32 << 20;
/// A larger entry counts as this much, so that one huge deletion does not empty the buffer.
const ENTRY_BYTES_COUNTED_MAX: usize = BUFFER_BYTES_MAX / 2;
/// Memory per change besides its content.
const CHANGE_OVERHEAD_BYTES: usize = 256;
const SUBSCRIBERS_MAX: usize = 64;
/// Recording stops between one and two of these after the last subscriber has left.
const LINGER: Duration = Duration::from_mins(1);
/// A read ends after this many bytes, or after examining this many changes.
const READ_BYTES: usize = 256 << 10;
const READ_CHANGES_MAX: usize = 1024;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    #[error(
        "the changes from index {wanted} are no longer available; the oldest index is {oldest}"
    )]
    Gap { wanted: u64, oldest: u64 },
    #[error("the change feed already has {SUBSCRIBERS_MAX} streams")]
    Full,
}

/// The changes of one log entry: first to keys, then the others.
#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) index: u64,
    pub(super) revision: i64,
    pub(super) user: String,
    pub(super) keys: Arc<[Event]>,
    pub(super) others: Vec<Subject>,
}

impl Entry {
    fn len(&self) -> usize {
        self.keys.len() + self.others.len()
    }

    fn bytes(&self) -> usize {
        let keys = self
            .keys
            .iter()
            .map(|it| it.kv.key.len() + it.kv.value.len());
        let content: usize = keys
            .chain(self.others.iter().map(Subject::encoded_len))
            .sum();
        content + self.user.len() + self.len() * CHANGE_OVERHEAD_BYTES
    }

    /// The change at `offset`, if the request selects it.
    fn change(&self, offset: usize, request: &ChangesRequest) -> Option<Change> {
        let subject = match self.keys.get(offset) {
            Some(event) if !event.kv.key.starts_with(&request.prefix) => return None,
            Some(event) => Subject::Key(key_event(event, request.values)),
            None => self.others[offset - self.keys.len()].clone(),
        };
        let kind = match subject {
            Subject::Key(_) => Kind::Key,
            Subject::Lease(_) => Kind::Lease,
            Subject::Auth(_) => Kind::Auth,
            Subject::Member(_) => Kind::Member,
        };
        (request.kinds.is_empty() || request.kinds.contains(&kind.into())).then(|| Change {
            index: self.index,
            revision: self.revision,
            user: self.user.clone(),
            subject: Some(subject),
        })
    }
}

fn key_event(event: &Event, with_value: bool) -> mvccpb::Event {
    let mut kv = event.kv.clone();
    if !with_value {
        kv.value.clear();
    }
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }
}

/// One member's change feed.
#[derive(Debug, Default)]
pub struct Feed {
    /// Changes only under the lock of `buffer`.
    is_recording: AtomicBool,
    buffer: Mutex<Buffer>,
    /// Has one receiver per subscriber.
    grown: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct Buffer {
    /// Ascending by index, each with its size.
    entries: VecDeque<(Arc<Entry>, usize)>,
    bytes: usize,
    /// No change with this index or a higher one is missing.
    complete_from: u64,
    /// A subscriber has left since the last check for idleness.
    was_used: bool,
}

impl Buffer {
    fn check(&self, wanted: u64) -> Result<(), FeedError> {
        let oldest = self.complete_from;
        if wanted < oldest {
            return Err(FeedError::Gap { wanted, oldest });
        }
        Ok(())
    }
}

impl Feed {
    /// Must be called in log order, after the store reports the entry as applied.
    pub(super) fn record(&self, entry: impl FnOnce() -> Entry) {
        if !self.is_recording.load(Ordering::SeqCst) {
            return;
        }
        let entry = entry();
        let bytes = entry.bytes().min(ENTRY_BYTES_COUNTED_MAX);
        let mut buffer = self.buffer.lock();
        if entry.len() == 0 || !self.is_recording.load(Ordering::SeqCst) {
            return;
        }
        buffer.entries.push_back((Arc::new(entry), bytes));
        buffer.bytes += bytes;
        while buffer.bytes > BUFFER_BYTES_MAX
            && let Some((oldest, bytes)) = buffer.entries.pop_front()
        {
            buffer.bytes -= bytes;
            buffer.complete_from = buffer.complete_from.max(oldest.index + 1);
        }
        drop(buffer);
        self.grown.send_replace(());
    }

    /// `applied` returns the index of the last entry that the store has applied.
    pub fn subscribe(
        self: &Arc<Self>,
        request: ChangesRequest,
        applied: impl FnOnce() -> u64,
    ) -> Result<Subscriber, FeedError> {
        let mut buffer = self.buffer.lock();
        if self.grown.receiver_count() >= SUBSCRIBERS_MAX {
            return Err(FeedError::Full);
        }
        // In this order, every entry after `applied` finds the feed recording.
        let was_recording = self.is_recording.swap(true, Ordering::SeqCst);
        let next = applied() + 1;
        if !was_recording {
            buffer.complete_from = next;
            tokio::spawn(Arc::clone(self).stop_when_idle());
        }
        let index = match request.start_index {
            0 => next,
            index => index,
        };
        buffer.check(index)?;
        Ok(Subscriber {
            feed: Arc::clone(self),
            grown: self.grown.subscribe(),
            request,
            index,
            offset: 0,
        })
    }

    async fn stop_when_idle(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LINGER).await;
            let mut buffer = self.buffer.lock();
            if !std::mem::take(&mut buffer.was_used) && self.grown.receiver_count() == 0 {
                self.is_recording.store(false, Ordering::SeqCst);
                *buffer = Buffer::default();
                return;
            }
        }
    }

    /// The first entry with this index or a higher one.
    fn entry_from(&self, index: u64) -> Result<Option<Arc<Entry>>, FeedError> {
        let buffer = self.buffer.lock();
        buffer.check(index)?;
        let at = buffer
            .entries
            .partition_point(|(entry, _)| entry.index < index);
        Ok(buffer.entries.get(at).map(|(entry, _)| Arc::clone(entry)))
    }
}

/// A position in the feed. It holds no entries, so a stalled client costs no memory.
#[derive(Debug)]
pub struct Subscriber {
    feed: Arc<Feed>,
    grown: watch::Receiver<()>,
    request: ChangesRequest,
    index: u64,
    /// How many changes of the entry at `index` have been read.
    offset: usize,
}

impl Subscriber {
    /// Every change with a lower index has been read.
    pub fn next_index(&self) -> u64 {
        self.index
    }

    /// Waits for at least one change that the request selects. Cancelling it loses nothing.
    pub async fn next(&mut self) -> Result<Vec<Change>, FeedError> {
        loop {
            let before = (self.index, self.offset);
            let changes = self.read()?;
            if !changes.is_empty() {
                return Ok(changes);
            }
            if (self.index, self.offset) == before {
                self.grown.changed().await.expect("`feed` holds the sender");
            } else {
                tokio::task::yield_now().await;
            }
        }
    }

    fn read(&mut self) -> Result<Vec<Change>, FeedError> {
        let (mut changes, mut bytes) = (Vec::new(), 0);
        for _ in 0..READ_CHANGES_MAX {
            let entry = match self.feed.entry_from(self.index) {
                Ok(Some(entry)) if bytes < READ_BYTES => entry,
                // Changes from before a gap are delivered first, and the next read fails.
                Err(gap) if changes.is_empty() => return Err(gap),
                _ => break,
            };
            if let Some(change) = entry.change(self.offset, &self.request) {
                bytes += change.encoded_len();
                changes.push(change);
            }
            (self.index, self.offset) = match self.offset + 1 {
                read if read == entry.len() => (entry.index + 1, 0),
                read => (entry.index, read),
            };
        }
        Ok(changes)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.feed.buffer.lock().was_used = true;
    }
}

#[cfg(test)]
mod tests;
