//! Runs one watch stream: handles its requests and orders its responses.
//!
//! Promises: `created` precedes the watcher's events, because one task writes both. Progress is
//! written only after every event taken from the mailbox. A watcher gets no event that was applied
//! after its user lost the permission, or after the password of its token was changed.
//!
//! etcd: serverWatchStream in server/etcdserver/api/v3rpc/watch.go.

use std::collections::{BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_api::etcdserverpb::watch_create_request::FilterType;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use tokio::time::Sleep;
use tonic::{Code, Status, Streaming};

use super::Shared;
use super::batch::{Batch, Refusal, ResponseSettings, Written};
use super::checks::{Checked, Checks};
use super::watchers::{Watcher, Watchers};
use crate::serve::rpc::wire::require_leader;
use crate::state::auth::{Access, Epoch, Need};
use crate::state::watch::frame::{self, Head};
use crate::state::watch::{CreateWatch, Delivery, KeyRange, StreamHandle};
use crate::transport::caller::Caller;
use crate::transport::net::ticks::Ticker;

/// The size at which a chunk is sent. No request is read while a full chunk is pending, which
/// bounds the control responses.
const CHUNK_BYTES: usize = 32 << 10;
/// After a batch of this many responses the stream pauses, so that events arriving meanwhile share
/// one response per watcher. A client with that many watchers spends more time on responses than on
/// their events.
const PAUSE_RESPONSES_MIN: usize = 64;
const PAUSE_PER_RESPONSE: Duration = Duration::from_micros(100);
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Progress requests that may be pending on one stream.
const PROGRESS_REQUESTS_MAX: u32 = 16;
/// An estimate of the memory of a watcher, here and in the hub, without its keys.
const WATCHER_BYTES: usize = 512;
/// The watch id of stream-wide progress notifications and of rejected create requests.
const INVALID_WATCH_ID: i64 = -1;

/// Clients compare this text, which is how grpc-go prints a status.
fn cancel_reason(status: &Status) -> String {
    let (code, message) = (status.code(), status.message());
    format!("rpc error: code = {code:?} desc = {message}")
}

/// As in etcd, the response that ends a compacted watcher has no revision and no reason.
fn compacted_head(watch_id: i64, compact_revision: i64) -> Head {
    Head {
        watch_id,
        canceled: true,
        compact_revision,
        ..Head::default()
    }
}

pub(super) struct Session {
    shared: Arc<Shared>,
    /// Creates watchers, which needs valid credentials each time.
    caller: Caller,
    /// The caller as the user of the existing watchers, which outlive a token's TTL.
    owner: Caller,
    /// The epoch at which all watchers were last checked.
    checked: Option<Epoch>,
    /// Requests wait for the check of an earlier one; events do not.
    checks: Checks,
    /// `None` once the client has half-closed the stream. Events are still sent.
    inbound: Option<Streaming<pb::WatchRequest>>,
    stream: StreamHandle,
    watchers: Watchers,
    taken: Vec<Delivery>,
    inbox: VecDeque<Delivery>,
    batch: Option<Batch>,
    /// Each response is held whole, to be compressed or converted to JSON.
    is_recoded: bool,
    pause: Option<Pin<Box<Sleep>>>,
    /// The number of pending progress requests, and the revision that their responses must reach.
    progress_requests: u32,
    progress_target: i64,
    /// The slots that are due a progress notification, after a tick or a read of their range, and
    /// the revision that it must reach.
    due: BTreeSet<u32>,
    due_target: i64,
    ticker: Option<Ticker>,
    /// Set if the stream requires a leader.
    leader_lost: Option<BoxFuture<'static, ()>>,
}

impl Drop for Session {
    fn drop(&mut self) {
        for watcher in self.watchers.slots.values() {
            self.unfollow_reads(watcher);
        }
        let ids: Vec<_> = self.watchers.slots.values().map(|w| w.id).collect();
        self.stream.close(ids.into_iter());
    }
}

impl Session {
    pub(super) fn new(
        shared: Arc<Shared>,
        caller: Caller,
        inbound: Streaming<pb::WatchRequest>,
        needs_leader: bool,
        is_recoded: bool,
    ) -> Self {
        Self {
            stream: StreamHandle::open(&shared.hub, caller.account.clone()),
            leader_lost: needs_leader.then(|| {
                require_leader::lost(shared.leadership.clone(), shared.config.election_timeout)
                    .fuse()
                    .boxed()
            }),
            checks: Checks::new(shared.member.clone()),
            shared,
            owner: caller.clone(),
            checked: None,
            caller,
            inbound: Some(inbound),
            watchers: Watchers::default(),
            taken: Vec::new(),
            inbox: VecDeque::new(),
            batch: None,
            is_recoded,
            pause: None,
            progress_requests: 0,
            progress_target: 0,
            due: BTreeSet::new(),
            due_target: 0,
            ticker: None,
        }
    }

    /// Appends about one chunk of responses to `out`; appending nothing means pending. An error
    /// ends the stream after `out` is sent.
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        out: &mut BytesMut,
    ) -> Result<(), Status> {
        if !self.finish_response(out)? {
            return Ok(());
        }
        if let Some(lost) = &mut self.leader_lost
            && lost.poll_unpin(cx).is_ready()
        {
            return Err(Error::NoLeader.into());
        }
        loop {
            self.poll_requests(cx, out)?;
            self.cancel_forbidden(out);
            self.poll_ticker(cx);
            if self.is_paused(cx) {
                return Ok(());
            }
            self.write_events(out)?;
            if out.len() >= CHUNK_BYTES || self.is_within_response() || self.is_paused(cx) {
                return Ok(());
            }
            if self
                .stream
                .mailbox
                .poll_take(cx, &mut self.taken)
                .is_ready()
            {
                self.inbox.extend(self.taken.drain(..));
                continue;
            }
            // Check these after registering the waker, or a change between the two would be missed.
            if self.stream.mailbox.is_closed() {
                return Err(Error::Stopped.into());
            }
            if self.is_unchecked() {
                continue;
            }
            self.write_progress(out);
            return Ok(());
        }
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>, out: &mut BytesMut) -> Result<(), Status> {
        while out.len() < CHUNK_BYTES {
            if let Some(request) = self.checks.next(cx) {
                match &request {
                    // Users and roles may have changed while the request waited.
                    Checked::Create(..) => self.checked = None,
                    // This member could not decide. etcd's client gives up a watch that is refused,
                    // but resumes the watches of a stream that ends.
                    Checked::RefusedCreate(status) if status.code() == Code::Unavailable => {
                        return Err(status.clone());
                    }
                    _ => {}
                }
                self.handle(request, out);
                continue;
            }

            let has_room = self.checks.has_room(&self.caller.account);
            let Some(inbound) = self.inbound.as_mut().filter(|_| has_room) else {
                return Ok(());
            };
            match Pin::new(inbound).poll_next(cx) {
                Poll::Ready(Some(request)) => self.receive(request?, out),
                Poll::Ready(None) => self.inbound = None,
                Poll::Pending => return Ok(()),
            }
        }
        Ok(())
    }

    fn receive(&mut self, request: pb::WatchRequest, out: &mut BytesMut) {
        let Some(request) = request.request_union else {
            // etcd also ignores unknown request types.
            return tracing::info!("ignoring watch request of unknown type");
        };
        if let Some(request) = self.checks.submit(request, &self.caller) {
            self.handle(request, out);
        }
    }

    fn handle(&mut self, request: Checked, out: &mut BytesMut) {
        match request {
            Checked::Create(request, user) => {
                self.owner.keep_user(user.name(), user.token_revision());
                let created = self.create(request);
                self.answer_create(created, out);
            }
            Checked::RefusedCreate(status) => self.answer_create(Err(cancel_reason(&status)), out),
            Checked::Cancel { watch_id } => self.cancel(watch_id, String::new(), out),
            Checked::Progress => {
                self.progress_requests = (self.progress_requests + 1).min(PROGRESS_REQUESTS_MAX);
                self.progress_target = self.stream.hub().revision();
            }
        }
    }

    fn cancel(&mut self, watch_id: i64, cancel_reason: String, out: &mut BytesMut) {
        let head = Head {
            revision: self.stream.hub().revision(),
            watch_id,
            canceled: true,
            cancel_reason,
            ..Head::default()
        };
        self.remove(head, out);
    }

    /// Removes the watcher that `last` names, and sends it that response.
    fn remove(&mut self, last: Head, out: &mut BytesMut) {
        let Some(watcher) = self.watchers.remove(last.watch_id) else {
            return;
        };
        self.unfollow_reads(&watcher);
        self.stream.cancel(watcher.id);
        self.write_control(out, last);
    }

    /// Cancels a watcher that cannot get the previous values that it asked for.
    fn refuse(&mut self, watch_id: i64, why: Refusal, out: &mut BytesMut) {
        match why {
            Refusal::Compacted { compact_revision } => {
                self.remove(compacted_head(watch_id, compact_revision), out);
            }
            Refusal::TooLarge { revision } => {
                let status = Status::resource_exhausted(format!(
                    "ballast: with prev_kv, the events of revision {revision} exceed half of \
                     --response-memory-bytes; watch with fragment, or by gRPC without gzip"
                ));
                self.cancel(watch_id, cancel_reason(&status), out);
            }
        }
    }

    /// Whether users or roles have changed since the watchers were checked.
    fn is_unchecked(&self) -> bool {
        self.shared.member.as_ref().map(|it| it.auth.epoch()) != self.checked
    }

    /// Cancels the watchers whose range their user may no longer read. Apply changes the epoch
    /// before it delivers a later event, so this must run between taking events and writing them.
    fn cancel_forbidden(&mut self, out: &mut BytesMut) {
        let Some(member) = self.shared.member.as_ref().filter(|_| self.is_unchecked()) else {
            return;
        };
        self.checked = Some(member.auth.epoch());
        let mut forbidden = Vec::new();
        for watcher in self.watchers.active() {
            let need = Need::Range(Access::Read, &watcher.range.key, &watcher.range.end);
            if let Err(status) = member.authorize_stream(&mut self.owner, need) {
                forbidden.push((watcher.watch_id, cancel_reason(&status)));
            }
        }
        for (watch_id, reason) in forbidden {
            self.cancel(watch_id, reason, out);
        }
    }

    /// The error is the `cancel_reason`.
    fn answer_create(&mut self, created: Result<Head, String>, out: &mut BytesMut) {
        let head = created.unwrap_or_else(|reason| Head {
            revision: self.stream.hub().revision(),
            watch_id: INVALID_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason: reason,
            ..Head::default()
        });
        self.write_control(out, head);
    }

    /// Registers a watcher. The error is the `cancel_reason` for the client.
    fn create(&mut self, request: pb::WatchCreateRequest) -> Result<Head, String> {
        if request.start_revision < 0 {
            return Err(Error::Compacted.text().to_owned());
        }
        let key = if request.key.is_empty() {
            // An empty key means the smallest key, so with an open end it covers all keys.
            Bytes::from_static(&[0])
        } else {
            request.key
        };
        let range = KeyRange {
            key,
            end: request.range_end,
        };
        if range.is_empty() {
            return Err("mvcc: watcher range is empty".to_owned());
        }
        self.caller
            .account
            .admit()
            .map_err(|status| status.message().to_owned())?;
        let charge = self
            .caller
            .account
            .charge(WATCHER_BYTES + range.key.len() + range.end.len());
        let Some(watch_id) = self.watchers.choose_id(request.watch_id) else {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".to_owned());
        };
        let slot = self.watchers.next_slot;
        self.watchers.next_slot += 1;
        let filter = |kind: FilterType| request.filters.contains(&(kind as i32));
        let (id, revision) = self.stream.create(
            slot,
            CreateWatch {
                range: range.clone(),
                start_revision: request.start_revision,
                no_put: filter(FilterType::Noput),
                no_delete: filter(FilterType::Nodelete),
                prev_kv: request.prev_kv,
            },
        );
        if request.progress_notify {
            self.stream.follow_reads(&range.key, id, slot);
        }
        self.watchers.ids.insert(watch_id, slot);
        self.watchers.slots.insert(
            slot,
            Watcher {
                id,
                watch_id,
                prev_kv: request.prev_kv,
                fragment: request.fragment,
                start_revision: request.start_revision,
                range,
                progress_notify: request.progress_notify,
                idle: true,
                compacted: false,
                last_link: u32::MAX,
                _charge: charge,
            },
        );
        if request.progress_notify && self.ticker.is_none() {
            let interval = self.shared.config.progress_interval;
            self.ticker = Some(self.caller.ticks.join(interval));
        }
        Ok(Head {
            revision,
            watch_id,
            created: true,
            ..Head::default()
        })
    }

    fn unfollow_reads(&self, watcher: &Watcher) {
        if watcher.progress_notify {
            self.stream.unfollow_reads(&watcher.range.key, watcher.id);
        }
    }

    fn is_paused(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(pause) = &mut self.pause {
            if pause.as_mut().poll(cx).is_pending() {
                return true;
            }
            self.pause = None;
        }
        false
    }

    /// Returns false while a large response is unfinished.
    fn finish_response(&mut self, out: &mut BytesMut) -> Result<bool, Status> {
        let settings = self.batch.is_some().then(|| self.settings());
        let unfinished = self.batch.as_mut().zip(settings);
        unfinished.map_or(Ok(true), |(batch, settings)| {
            batch.finish_response(out, settings)
        })
    }

    pub(super) fn is_within_response(&self) -> bool {
        self.batch.as_ref().is_some_and(Batch::is_within_response)
    }

    fn take_batch(&mut self) -> Option<Batch> {
        let mut batch = Batch::take(&mut self.inbox, &mut self.watchers)?;
        batch.find_previous_values(&self.shared.hub.store);
        Some(batch)
    }

    /// Writes up to one chunk of the deliveries taken from the mailbox.
    fn write_events(&mut self, out: &mut BytesMut) -> Result<(), Status> {
        let settings = self.settings();
        while out.len() < CHUNK_BYTES {
            if self.batch.is_none() {
                self.batch = self.take_batch();
            }
            if let Some(batch) = &mut self.batch {
                match batch.write(out, CHUNK_BYTES, settings, &mut self.watchers)? {
                    Written::All => {}
                    Written::Part => break,
                    Written::Refused { watch_id, why } => {
                        self.refuse(watch_id, why, out);
                        continue;
                    }
                }
                for events in &batch.sources {
                    self.stream.sent(events);
                }
                let responses = batch.watchers();
                self.batch = None;
                if responses >= PAUSE_RESPONSES_MIN {
                    let pause = (PAUSE_PER_RESPONSE * responses as u32).min(PAUSE_MAX);
                    self.pause = Some(Box::pin(tokio::time::sleep(pause)));
                    break;
                }
                continue;
            }
            match self.inbox.pop_front() {
                Some(Delivery::Compacted {
                    slot,
                    compact_revision,
                }) => self.write_compacted(out, slot, compact_revision),
                Some(other) => self.inbox.push_front(other),
                None => break,
            }
        }
        Ok(())
    }

    fn write_compacted(&mut self, out: &mut BytesMut, slot: u32, compact_revision: i64) {
        let Some(watcher) = self.watchers.by_slot_mut(slot) else {
            return;
        };
        watcher.compacted = true;
        let head = compacted_head(watcher.watch_id, compact_revision);
        self.write_control(out, head);
    }

    fn poll_ticker(&mut self, cx: &mut Context<'_>) {
        if !self.ticker.as_mut().is_some_and(|it| it.has_ticked(cx)) {
            return;
        }
        for (slot, watcher) in &mut self.watchers.slots {
            if watcher.progress_notify && !watcher.compacted {
                // A watcher that received events since the last tick needs no notification.
                if watcher.idle {
                    self.due.insert(*slot);
                }
                watcher.idle = true;
            }
        }
    }

    /// Writes requested and due progress notifications. All deliveries must have been written.
    fn write_progress(&mut self, out: &mut BytesMut) {
        if self.progress_requests > 0
            && let Some(revision) = self.stream.progress(self.progress_target, true)
        {
            // As in etcd, send nothing if the stream has no watcher, or has one that starts at a
            // future revision: the client would resume that watcher too early.
            let respond = self.watchers.active().next().is_some()
                && self.watchers.active().all(|w| w.start_revision <= revision);
            let requests = std::mem::take(&mut self.progress_requests);
            if respond {
                for _ in 0..requests {
                    self.write_progress_of(out, INVALID_WATCH_ID, revision);
                }
            }
        }
        let (read, revision) = self.stream.mailbox.take_progress();
        self.due.extend(read);
        self.due_target = self.due_target.max(revision);
        if !self.due.is_empty() {
            self.write_due_progress(out);
        }
    }

    fn write_due_progress(&mut self, out: &mut BytesMut) {
        // A watcher has received all events up to `revision` only if it stayed synced while
        // `revision` was read. Compare its state before and after.
        let before: Vec<_> = self
            .due
            .iter()
            .filter_map(|slot| Some((*slot, self.watchers.slots.get(slot)?)))
            .filter(|(_, watcher)| !watcher.compacted)
            .map(|(slot, w)| {
                let synced_from = self.stream.synced_from(w.id);
                (slot, w.id, w.watch_id, w.start_revision, synced_from)
            })
            .collect();
        let Some(revision) = self.stream.progress(self.due_target, false) else {
            return;
        };
        self.due.clear();
        self.due_target = 0;
        for (slot, id, watch_id, start_revision, synced_from) in before {
            if synced_from.is_none() || self.stream.synced_from(id) != synced_from {
                // Retry once the watcher has caught up, which wakes the stream.
                self.due.insert(slot);
            } else if start_revision <= revision {
                self.write_progress_of(out, watch_id, revision);
            }
        }
    }

    fn write_progress_of(&self, out: &mut BytesMut, watch_id: i64, revision: i64) {
        let head = Head {
            revision,
            watch_id,
            ..Head::default()
        };
        self.write_control(out, head);
    }

    fn write_control(&self, out: &mut BytesMut, head: Head) {
        let settings = self.settings();
        let head = Head {
            term: settings.term,
            leader: settings.leader,
            ..head
        };
        frame::write_head(out, settings.ids, &head, 0);
    }

    fn settings(&self) -> ResponseSettings {
        let raft = *self.shared.leadership.borrow();
        ResponseSettings {
            ids: self.shared.ids,
            term: raft.term,
            leader: raft.leader,
            fragment_bytes: self.shared.config.fragment_bytes,
            announces_large: self.is_recoded,
            recoded_bytes_max: self.is_recoded.then(|| self.shared.hub.prev_bytes_max()),
        }
    }
}
