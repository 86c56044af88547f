//! Holds the events of one revision and encodes each of them once for all watchers.
//!
//! An encoded event is a complete field of `WatchResponse` (tag 11, length, event), so a response
//! is a header followed by copies of these bytes.
//!
//! Not here: the response around them (`frame.rs`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use ballast_api::mvccpb::KeyValue;
use ballast_storage::mvcc::{Event, EventKind, View};
use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use super::backlog::{Backlog, Counted};

/// Tag of `WatchResponse.events`: field 11, length-delimited.
const EVENTS_TAG: u8 = 0x5a;
/// Tags of `Event`: type (varint), kv and prev_kv (length-delimited).
const TYPE_TAG: u8 = 0x08;
const KV_TAG: u8 = 0x12;
const PREV_KV_TAG: u8 = 0x1a;
/// Memory of an event besides its key and value: revisions, handles, framing of the encoded copy.
const EVENT_OVERHEAD_BYTES: usize = 192;

/// One revision's events, in write order.
#[derive(Debug)]
pub(crate) struct Commit {
    pub(crate) revision: i64,
    pub(crate) events: Arc<[Event]>,
    /// Allocated on first use: most revisions of a busy store have no watcher.
    encoded: OnceLock<Box<[Encoded]>>,
    /// Estimated memory that this commit keeps alive, without previous values.
    pub(crate) bytes: usize,
    /// The size of all previous values, and of those loaded so far.
    pub(super) stored_prev_bytes: usize,
    prev_bytes: AtomicU64,
    has_deferred: AtomicBool,
    queued: OnceLock<Counted>,
}

#[derive(Debug, Default)]
struct Encoded {
    plain: OnceLock<Bytes>,
    /// Empty if the previous value is deferred: left for each stream to read.
    with_prev: OnceLock<Bytes>,
}

impl Commit {
    pub(crate) fn new(revision: i64, events: Arc<[Event]>) -> Self {
        let bytes = events
            .iter()
            .map(|e| EVENT_OVERHEAD_BYTES + 2 * (e.kv.key.len() + e.kv.value.len()))
            .sum();
        Self {
            revision,
            stored_prev_bytes: events.iter().map(|e| e.prev_bytes as usize).sum(),
            events,
            encoded: OnceLock::new(),
            bytes,
            prev_bytes: AtomicU64::new(0),
            has_deferred: AtomicBool::new(false),
            queued: OnceLock::new(),
        }
    }

    /// Groups events read from the store by revision.
    pub(crate) fn from_history(events: Vec<Event>) -> Vec<Arc<Self>> {
        let mut commits = Vec::new();
        let mut events = events.into_iter();
        while let Some(first) = events.as_slice().first() {
            let revision = first.kv.mod_revision;
            let of_revision = |event: &Event| event.kv.mod_revision == revision;
            let count = events.as_slice().partition_point(of_revision);
            // With a known length, the events move into their place without a further copy.
            let next = |_| events.next().expect("they were counted");
            commits.push(Arc::new(Self::new(
                revision,
                (0..count).map(next).collect(),
            )));
        }
        commits
    }

    /// The memory that it keeps alive, with the previous values loaded by now.
    pub(super) fn held_bytes(&self) -> usize {
        self.bytes + self.prev_bytes.load(Ordering::Relaxed) as usize
    }

    /// Counts it in the backlog, unless another stream has done that.
    pub(super) fn count_in(&self, backlog: &Arc<Backlog>) {
        self.queued.get_or_init(|| backlog.count(self.held_bytes()));
    }

    fn slot(&self, event: usize) -> &Encoded {
        &self
            .encoded
            .get_or_init(|| (0..self.events.len()).map(|_| Encoded::default()).collect())[event]
    }

    /// The encoded event without `prev_kv`.
    pub(crate) fn plain(&self, event: usize) -> &Bytes {
        self.slot(event)
            .plain
            .get_or_init(|| encode(&self.events[event], None))
    }

    /// The encoded event with `prev_kv`, if [`prepare_prev`](Self::prepare_prev) found one. None if
    /// it deferred that. The result never changes, because a response's length is sent before its
    /// events.
    pub(crate) fn with_prev(&self, event: usize) -> Option<&Bytes> {
        let with_prev = &self.slot(event).with_prev;
        if self.events[event].prev.is_none() {
            return Some(self.plain(event));
        }
        Some(with_prev.get_or_init(|| self.plain(event).clone())).filter(|it| !it.is_empty())
    }

    /// Whether the event replaced a version that [`Self::with_prev`] does not hold.
    pub(crate) fn lacks_prev(&self, event: usize) -> bool {
        let Event { kind, kv, .. } = &self.events[event];
        let has_replaced = *kind == EventKind::Delete || kv.create_revision != kv.mod_revision;
        let is_plain = |bytes: &Bytes| bytes.len() == self.plain(event).len();
        has_replaced && self.with_prev(event).is_none_or(is_plain)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.has_deferred.load(Ordering::Acquire)
    }

    /// The size of what [`Self::read_with_prev`] returns.
    pub(crate) fn len_with_prev(&self, event: usize) -> usize {
        let event = &self.events[event];
        let prev_len = Some(event.prev_bytes as usize);
        delimited(content_len(event.kind, event.kv.encoded_len(), prev_len))
    }

    /// Reads the previous value, and encodes the event with it. None if it is compacted. May block.
    pub(crate) fn read_with_prev(&self, event: usize, view: &View) -> Option<Bytes> {
        let event = &self.events[event];
        match view.record(event.prev?) {
            Ok(record) => Some(encode(event, Some(&*record?))),
            Err(error) => {
                tracing::error!(%error, prev = ?event.prev, "failed to read prev_kv of a watch event");
                crate::runtime::fatal::stop_on_storage_error(&error);
                None
            }
        }
    }

    /// Loads the event's `prev_kv`, once for all watchers. May block on a disk read. Once the
    /// revision's previous values have reached `bytes_max`, the others are deferred.
    pub(crate) fn prepare_prev(&self, event: usize, view: &View, bytes_max: u64) {
        if self.events[event].prev.is_none() {
            return;
        }
        // etcd reads the key one revision earlier, which fails for an event at the compacted
        // revision even if the record still exists. Kubernetes takes the missing `prev_kv` to mean
        // that its watch is too old.
        if self.revision <= view.compact_revision() {
            return;
        }
        let slot = self.slot(event);
        if slot.with_prev.get().is_some() {
            return;
        }
        if self.prev_bytes.load(Ordering::Relaxed) >= bytes_max {
            self.has_deferred.store(true, Ordering::Release);
            slot.with_prev.get_or_init(Bytes::new);
            return;
        }
        // If it was compacted in the meantime, the watchers that want it are cancelled. The
        // dispatcher and catch-up may race here, and either result will do.
        if let Some(bytes) = self.read_with_prev(event, view)
            && slot.with_prev.set(bytes).is_ok()
        {
            self.count_prev(self.events[event].prev_bytes.into());
        }
    }

    pub(super) fn count_prev(&self, bytes: u64) {
        self.prev_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

fn content_len(kind: EventKind, kv_len: usize, prev_len: Option<usize>) -> usize {
    let type_len = 2 * usize::from(kind == EventKind::Delete);
    type_len + delimited(kv_len) + prev_len.map_or(0, delimited)
}

fn encode(event: &Event, prev: Option<&KeyValue>) -> Bytes {
    let kv_len = event.kv.encoded_len();
    let prev_len = prev.map(Message::encoded_len);
    let len = content_len(event.kind, kv_len, prev_len);
    let mut out = BytesMut::with_capacity(delimited(len));
    out.put_u8(EVENTS_TAG);
    encode_varint(len as u64, &mut out);
    if event.kind == EventKind::Delete {
        out.put_slice(&[TYPE_TAG, 1]);
    }
    put_kv(KV_TAG, &event.kv, kv_len, &mut out);
    if let (Some(prev), Some(prev_len)) = (prev, prev_len) {
        put_kv(PREV_KV_TAG, prev, prev_len, &mut out);
    }
    out.freeze()
}

/// The size of a length-delimited field with a one-byte tag.
fn delimited(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

fn put_kv(tag: u8, kv: &KeyValue, len: usize, out: &mut BytesMut) {
    out.put_u8(tag);
    encode_varint(len as u64, out);
    kv.encode_raw(out);
}

#[cfg(test)]
mod tests {
    use ballast_api::etcdserverpb::WatchResponse;
    use ballast_api::mvccpb;

    use super::*;

    fn event(kind: EventKind, revision: i64) -> Event {
        Event {
            kind,
            kv: KeyValue {
                key: Bytes::from_static(b"k"),
                mod_revision: revision,
                value: Bytes::from(vec![7; 300]),
                ..KeyValue::default()
            },
            prev: None,
            prev_bytes: 0,
        }
    }

    #[test]
    fn an_encoded_event_is_a_field_of_the_response() {
        let delete = event(EventKind::Delete, 9);
        let prev = event(EventKind::Put, 3).kv;
        let response = WatchResponse::decode(encode(&delete, Some(&prev))).unwrap();
        assert_eq!(
            response.events,
            [mvccpb::Event {
                r#type: mvccpb::event::EventType::Delete as i32,
                kv: Some(delete.kv.clone()),
                prev_kv: Some(prev),
            }]
        );
        let expected = WatchResponse {
            events: response.events,
            ..WatchResponse::default()
        };
        assert_eq!(
            expected.encode_to_vec(),
            encode(&delete, expected.events[0].prev_kv.as_ref())
        );
    }

    #[test]
    fn all_watchers_share_one_encoding_of_an_event() {
        let commit = Arc::new(Commit::new(9, Arc::from([event(EventKind::Put, 9)])));
        let pointers: Vec<usize> = std::thread::scope(|scope| {
            let watchers: Vec<_> = (0..8)
                .map(|_| scope.spawn(|| commit.plain(0).as_ptr() as usize))
                .collect();
            watchers
                .into_iter()
                .map(|watcher| watcher.join().unwrap())
                .collect()
        });
        assert!(pointers.iter().all(|at| *at == pointers[0]), "{pointers:?}");
        // With no previous record, both forms are the same buffer.
        assert_eq!(commit.with_prev(0).unwrap().as_ptr() as usize, pointers[0]);
    }

    #[test]
    fn history_is_grouped_by_revision() {
        let events = [4, 4, 5, 7].map(|r| event(EventKind::Put, r)).to_vec();
        let commits = Commit::from_history(events);
        let shape: Vec<_> = commits
            .iter()
            .map(|c| (c.revision, c.events.len()))
            .collect();
        assert_eq!(shape, [(4, 2), (5, 1), (7, 1)]);
    }
}
