//! Packs deliveries from the mailbox into as few responses per watcher as possible.
//!
//! Live events of many revisions share a response up to a size that every client accepts. Catch-up
//! events share one up to etcd's 1,000 revisions, whatever their size. A revision is split only for
//! a watcher that requested fragments.
//!
//! Promises: a large response is written a chunk at a time, so no watcher has a copy of it. A
//! watcher that asked for previous values gets them, or is refused at the first revision that lacks
//! one. The exception is a watcher's very first revision, if that is the compacted one.
//!
//! etcd: sendFragments in server/etcdserver/api/v3rpc/watch.go; batches in watcher_group.go.

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_storage::mvcc::Store;
use bytes::{Bytes, BytesMut};
use tonic::Status;

use super::deferred::Deferred;
use super::watchers::{Watcher, Watchers};
use crate::request::status;
use crate::state::watch::frame::{self, Head, HeaderIds};
use crate::state::watch::{Commit, Delivery, Events};
use crate::transport::net::grpc_frames::FRAME_HEADER_BYTES;

/// A response of live events takes no further revision beyond this size, well below the 4 MiB that
/// gRPC libraries accept by default.
const LIVE_BYTES_MAX: usize = 1 << 20;
/// The events of a response are copied until the chunk has this size.
const COPIED_BYTES_MAX: usize = 256 << 10;
/// Revisions in one response, as in etcd.
const REVISIONS_MAX: usize = 1000;

/// Estimated size of the frame prefix, header and watch id. Member and cluster ids take ten bytes
/// each.
const HEAD_BYTES_ESTIMATE: usize = 48;

const NIL: u32 = u32::MAX;

/// Deliveries that are written together.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) sources: Vec<Events>,
    /// For catch-up events, the revision in the response headers.
    history: Option<i64>,
    links: Vec<Link>,
    /// Each watcher's slot and first link, ordered by first event.
    order: Vec<(u32, u32)>,
    at: usize,
    /// The link of the current watcher's next event.
    cursor: u32,
    unfinished: Option<Response>,
    deferred: Option<Deferred>,
    /// The store's compact revision, if a compaction has reached some of the events.
    compacted: Option<i64>,
}

/// How far [`Batch::write`] has come.
#[derive(Debug)]
pub(super) enum Written {
    All,
    Part,
    /// This watcher must be cancelled before the batch goes on.
    Refused {
        watch_id: i64,
        why: Refusal,
    },
}

/// Why a watcher cannot get the previous values of a revision.
#[derive(Clone, Copy, Debug)]
pub(super) enum Refusal {
    Compacted {
        compact_revision: i64,
    },
    /// The response would have to be held whole, and exceeds the limit for that.
    TooLarge {
        revision: i64,
    },
}

/// A response that has been begun. It is one message, or a message for each fragment.
#[derive(Debug)]
struct Response {
    head: Head,
    prev_kv: bool,
    /// The links after the events of the current message, and after all its events.
    message_end: u32,
    end: u32,
}

/// An event as a watcher gets it.
enum Found<'a> {
    Encoded(&'a Bytes),
    Unread(&'a Deferred, &'a Commit, usize),
}

/// A node in the linked list of one watcher's entries.
#[derive(Debug)]
struct Link {
    source: u32,
    entry: u32,
    next: u32,
}

/// The settings that all responses of a batch share.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResponseSettings {
    pub(super) ids: HeaderIds,
    pub(super) term: u64,
    pub(super) leader: Option<MemberId>,
    pub(super) fragment_bytes: usize,
    /// Whether a chunk ends after the head of a large response. The conversion to gzip or JSON can
    /// then wait for its turn, before any event has been copied.
    pub(super) announces_large: bool,
    /// The limit of one revision's events with their previous values, if that conversion follows.
    pub(super) recoded_bytes_max: Option<u64>,
}

impl Batch {
    pub(super) fn new(sources: Vec<Events>, history: Option<i64>, watchers: &mut Watchers) -> Self {
        let mut links: Vec<Link> =
            Vec::with_capacity(sources.iter().map(|s| s.entries.len()).sum());
        let mut order = Vec::new();
        for (source, events) in sources.iter().enumerate() {
            for (index, entry) in events.entries.iter().enumerate() {
                // The watcher may have been cancelled since the event was queued.
                let Some(watcher) = watchers.by_slot_mut(entry.slot) else {
                    continue;
                };
                let link = links.len() as u32;
                if watcher.last_link == NIL {
                    order.push((entry.slot, link));
                } else {
                    links[watcher.last_link as usize].next = link;
                }
                watcher.last_link = link;
                links.push(Link {
                    source: source as u32,
                    entry: index as u32,
                    next: NIL,
                });
            }
        }
        for (slot, _) in &order {
            if let Some(watcher) = watchers.by_slot_mut(*slot) {
                watcher.last_link = NIL;
            }
        }
        let cursor = order.first().map_or(NIL, |(_, link)| *link);
        Self {
            sources,
            history,
            links,
            order,
            at: 0,
            cursor,
            unfinished: None,
            deferred: None,
            compacted: None,
        }
    }

    /// Takes consecutive live deliveries, or one catch-up delivery, from the front of `inbox`.
    pub(super) fn take(
        inbox: &mut std::collections::VecDeque<Delivery>,
        watchers: &mut Watchers,
    ) -> Option<Self> {
        let mut sources = Vec::new();
        while let Some(Delivery::Live(_)) = inbox.front() {
            if let Some(Delivery::Live(events)) = inbox.pop_front() {
                sources.push(events);
            }
        }
        if !sources.is_empty() {
            return Some(Self::new(sources, None, watchers));
        }
        match inbox.pop_front()? {
            Delivery::History { events, revision } => {
                Some(Self::new(vec![events], Some(revision), watchers))
            }
            other => {
                inbox.push_front(other);
                None
            }
        }
    }

    /// Holds on to the previous values that are yet to be read, and notes whether some are gone.
    pub(super) fn find_previous_values(&mut self, store: &Arc<Store>) {
        self.deferred = Deferred::open(store, &self.sources);

        // The view is taken last, so that it shows any compaction that has cost a value.
        let compact_revision = store.view().compact_revision();
        let mut commits = self.sources.iter().flat_map(|events| &events.commits);
        let is_reached = commits.any(|commit| commit.revision <= compact_revision);
        self.compacted = is_reached.then_some(compact_revision);
    }

    /// The number of watchers with events, a lower bound on the number of responses.
    pub(super) fn watchers(&self) -> usize {
        self.order.len()
    }

    /// Writes responses until `out` holds `bytes_max`.
    pub(super) fn write(
        &mut self,
        out: &mut BytesMut,
        bytes_max: usize,
        settings: ResponseSettings,
        watchers: &mut Watchers,
    ) -> Result<Written, Status> {
        self.reserve(out, bytes_max, watchers);
        while let Some((slot, _)) = self.order.get(self.at) {
            if out.len() >= bytes_max {
                return Ok(Written::Part);
            }
            let Some(watcher) = watchers.by_slot_mut(*slot) else {
                // The watcher was cancelled between two chunks.
                self.next_watcher();
                continue;
            };

            // The watcher still gets the revisions before one that it is refused.
            let until = match self.first_refusal(watcher, settings) {
                Some((link, why)) if link == self.cursor => {
                    let watch_id = watcher.watch_id;
                    return Ok(Written::Refused { watch_id, why });
                }
                Some((link, _)) => link,
                None => NIL,
            };

            watcher.idle = false;
            let bytes = self.begin_response(out, settings, watcher, until);
            let is_announced = settings.announces_large && bytes > bytes_max;
            if is_announced || !self.finish_response(out, settings)? {
                return Ok(Written::Part);
            }
        }
        Ok(Written::All)
    }

    /// The first link of the first revision whose previous values the current watcher cannot get.
    fn first_refusal(
        &self,
        watcher: &Watcher,
        settings: ResponseSettings,
    ) -> Option<(u32, Refusal)> {
        // Fragments are converted one by one, so they may add up to any size.
        let bytes_max = settings
            .recoded_bytes_max
            .filter(|_| self.deferred.is_some() && !watcher.fragment);
        if !watcher.prev_kv || (bytes_max.is_none() && self.compacted.is_none()) {
            return None;
        }

        let revision_of = |link: u32| self.resolve(&self.links[link as usize]).0.revision;
        let refusal_of = |links: &[u32]| {
            // A client that is told of a compaction may resume at that revision, so a watch must be
            // able to begin there. As in etcd, those events have no previous values.
            let revision = revision_of(links[0]);
            if let Some(compact_revision) = self.compacted
                && revision <= compact_revision
                && revision != watcher.start_revision
                && links.iter().any(|link| self.lacks_prev(*link))
            {
                return Some(Refusal::Compacted { compact_revision });
            }

            let is_unread = |link: &u32| matches!(self.find(*link, true), Found::Unread(..));
            let bytes: usize = links.iter().map(|link| self.len(*link, true)).sum();
            let is_too_large = bytes as u64 > bytes_max? && links.iter().any(is_unread);
            is_too_large.then_some(Refusal::TooLarge { revision })
        };

        let links: Vec<u32> = self.chain(self.cursor, NIL).collect();
        links
            .chunk_by(|one, next| revision_of(*one) == revision_of(*next))
            .find_map(|of_revision| Some((of_revision[0], refusal_of(of_revision)?)))
    }

    /// Whether the event has a previous value that is neither loaded nor left to read.
    fn lacks_prev(&self, link: u32) -> bool {
        let (commit, event) = self.resolve(&self.links[link as usize]);
        commit.lacks_prev(event) && !matches!(self.find(link, true), Found::Unread(..))
    }

    pub(super) fn is_within_response(&self) -> bool {
        self.unfinished.is_some()
    }

    fn next_watcher(&mut self) {
        self.at += 1;
        self.cursor = self.order.get(self.at).map_or(NIL, |(_, link)| *link);
    }

    /// Reserves the expected space. The watchers of one stream mostly get events of the same size.
    fn reserve(&self, out: &mut BytesMut, bytes_max: usize, watchers: &mut Watchers) {
        if let Some((slot, _)) = self.order.get(self.at)
            && let Some(watcher) = watchers.by_slot_mut(*slot)
        {
            let watchers = self.order.len() - self.at;
            let per_watcher = HEAD_BYTES_ESTIMATE + self.len(self.cursor, watcher.prev_kv);
            out.reserve((watchers * per_watcher).min(bytes_max + per_watcher));
        }
    }

    fn resolve(&self, link: &Link) -> (&Arc<Commit>, usize) {
        let source = &self.sources[link.source as usize];
        let entry = source.entries[link.entry as usize];
        (&source.commits[entry.commit as usize], entry.event as usize)
    }

    fn find(&self, link: u32, prev_kv: bool) -> Found<'_> {
        let (commit, event) = self.resolve(&self.links[link as usize]);
        if !prev_kv {
            return Found::Encoded(commit.plain(event));
        }
        match (commit.with_prev(event), &self.deferred) {
            (Some(bytes), _) => Found::Encoded(bytes),
            (None, Some(deferred)) if deferred.covers(commit) => {
                Found::Unread(deferred, commit, event)
            }
            (None, _) => Found::Encoded(commit.plain(event)),
        }
    }

    fn len(&self, link: u32, prev_kv: bool) -> usize {
        match self.find(link, prev_kv) {
            Found::Encoded(bytes) => bytes.len(),
            Found::Unread(_, commit, event) => commit.len_with_prev(event),
        }
    }

    /// Begins a response with events from the cursor up to at most `until`, and returns its size.
    fn begin_response(
        &mut self,
        out: &mut BytesMut,
        settings: ResponseSettings,
        watcher: &Watcher,
        until: u32,
    ) -> usize {
        let (watch_id, prev_kv, fragment) = (watcher.watch_id, watcher.prev_kv, watcher.fragment);
        let (end, last_revision, bytes) = self.measure(prev_kv, until);
        let head = Head {
            revision: self.history.unwrap_or(0).max(last_revision),
            term: settings.term,
            leader: settings.leader,
            watch_id,
            ..Head::default()
        };
        let mut response = Response {
            head,
            prev_kv,
            message_end: end,
            end,
        };
        let single = self.links[self.cursor as usize].next == end;
        let size = frame::head_len(settings.ids, &response.head) + bytes;
        if !fragment || single || size < settings.fragment_bytes {
            out.reserve(FRAME_HEADER_BYTES + size.min(COPIED_BYTES_MAX));
            frame::write_head(out, settings.ids, &response.head, bytes);
        } else {
            self.begin_fragment(out, settings, &mut response);
        }
        self.unfinished = Some(response);
        size
    }

    fn begin_fragment(&self, out: &mut BytesMut, settings: ResponseSettings, of: &mut Response) {
        of.head.fragment = true;
        of.message_end = self.cut(self.cursor, of.end, of.prev_kv, settings, &of.head);
        of.head.fragment = of.message_end != of.end;
        let events = self.chain(self.cursor, of.message_end);
        let bytes = events.map(|link| self.len(link, of.prev_kv)).sum();
        frame::write_head(out, settings.ids, &of.head, bytes);
    }

    /// Goes on with a response that has been begun, if there is one. Nothing else may be written
    /// to the stream until this has returned true. After an error the stream must be reset.
    pub(super) fn finish_response(
        &mut self,
        out: &mut BytesMut,
        settings: ResponseSettings,
    ) -> Result<bool, Status> {
        let Some(mut response) = self.unfinished.take() else {
            return Ok(true);
        };
        while self.cursor != response.end {
            if out.len() >= COPIED_BYTES_MAX {
                self.unfinished = Some(response);
                return Ok(false);
            }
            if self.cursor == response.message_end {
                self.begin_fragment(out, settings, &mut response);
            }
            match self.find(self.cursor, response.prev_kv) {
                Found::Encoded(bytes) => out.extend_from_slice(bytes),
                Found::Unread(deferred, commit, event) => {
                    let Some(bytes) = deferred.read(commit, event) else {
                        self.unfinished = Some(response);
                        return Err(status::cut_off());
                    };
                    out.extend_from_slice(&bytes);
                }
            }
            self.cursor = self.links[self.cursor as usize].next;
        }
        if self.cursor == NIL {
            self.next_watcher();
        }
        Ok(true)
    }

    /// Iterates over the links from `start` up to but excluding `end`.
    fn chain(&self, start: u32, end: u32) -> impl Iterator<Item = u32> + '_ {
        let mut at = start;
        std::iter::from_fn(move || {
            let here = at;
            if here == end {
                return None;
            }
            at = self.links[here as usize].next;
            Some(here)
        })
    }

    /// Sizes the response that starts at the cursor. Returns the link after it, its last revision
    /// and the bytes of its events.
    fn measure(&self, prev_kv: bool, until: u32) -> (u32, i64, usize) {
        let mut at = self.cursor;
        let mut last_revision = 0;
        let mut revisions = 0;
        let mut bytes = 0;
        while at != until {
            let link = &self.links[at as usize];
            let revision = self.resolve(link).0.revision;
            if revision != last_revision {
                let too_large = self.history.is_none() && bytes > LIVE_BYTES_MAX;
                if too_large || revisions == REVISIONS_MAX {
                    break;
                }
                revisions += 1;
                last_revision = revision;
            }
            bytes += self.len(at, prev_kv);
            at = link.next;
        }
        (at, last_revision, bytes)
    }

    /// Returns the link of the event that would bring the fragment to the limit. A fragment has at
    /// least one event.
    fn cut(
        &self,
        start: u32,
        end: u32,
        prev_kv: bool,
        settings: ResponseSettings,
        head: &Head,
    ) -> u32 {
        let mut size = frame::head_len(settings.ids, head);
        for link in self.chain(start, end) {
            size += self.len(link, prev_kv);
            if link != start && size >= settings.fragment_bytes {
                return link;
            }
        }
        end
    }
}
