//! Counts the bytes that arrive from each peer, and tells from its count whether ours arrive.
//!
//! The counts travel in the replies to probes, on a connection that carries no data.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::{PingReply, ReceivedBytes};
use bytes::Bytes;
use http::Request;
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tonic::body::Body;

use super::{PURPOSES, Peers, Purpose, identity};
use crate::runtime::clock;
use crate::transport::dial::channel::PING_INTERVAL;
use crate::transport::dial::liveness::Liveness;

/// What does not pass between a leader and a follower that answers its probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stall {
    Entries,
    /// The requests that the follower forwards.
    Proposals,
}

/// The traffic with one peer, for each purpose.
#[derive(Debug, Default)]
pub(super) struct Flow {
    received: Arc<[AtomicU64; PURPOSES.len()]>,
    sent: [Arc<Liveness>; PURPOSES.len()],
    /// From the peer's last reply to a probe.
    forwarding_stalled: bool,
}

impl Flow {
    /// Keeps only the counts, to which the peer's open calls go on adding.
    pub(super) fn for_new_clients(&self) -> Self {
        Self {
            received: Arc::clone(&self.received),
            ..Self::default()
        }
    }

    /// Ends all connections, with the calls that are open on them.
    pub(super) fn close(&self) {
        self.sent.iter().for_each(|liveness| liveness.close());
    }

    pub(super) fn liveness(&self, purpose: Purpose) -> Arc<Liveness> {
        Arc::clone(&self.sent[purpose as usize])
    }

    pub(super) fn record(&mut self, reply: &PingReply) {
        let probes_lost_at = self.sent[Purpose::Control as usize].timed_out_at();
        let report = |purpose: Purpose, bytes: fn(ReceivedBytes) -> u64| {
            self.sent[purpose as usize].report_delivered(reply.received.map(bytes), probes_lost_at);
        };
        report(Purpose::Log, |received| received.log);
        report(Purpose::Snapshot, |received| received.snapshot);
        report(Purpose::Forward, |received| received.forward);
        self.forwarding_stalled = reply.forwarding_stalled;
    }
}

impl Peers {
    /// Counts the body of a call as it arrives, if it is one that can be large.
    pub fn count_received(&self, request: Request<Incoming>) -> Request<Body> {
        let purpose = match request.uri().path() {
            "/ballastpeerpb.Peer/Append" => Purpose::Log,
            "/ballastpeerpb.Peer/Snapshot" => Purpose::Snapshot,
            "/ballastpeerpb.Peer/Propose" => Purpose::Forward,
            _ => return request.map(Body::new),
        };
        let sender = identity::claimed_sender(request.headers());
        let counts =
            sender.and_then(|id| Some(Arc::clone(&self.known.read().get(&id)?.flow.received)));
        // An unknown sender may be a member that has joined since this one last applied an entry.
        let counts = counts.unwrap_or_default();
        let count = move |frame: Frame<Bytes>| {
            let bytes = frame.data_ref().map_or(0, Bytes::len);
            counts[purpose as usize].fetch_add(bytes as u64, Ordering::Relaxed);
            frame
        };
        request.map(|body| Body::new(body.map_frame(count)))
    }

    /// The fields of a reply to that member's ping which describe the traffic with it.
    pub fn flow_report(&self, id: MemberId) -> PingReply {
        let known = self.known.read();
        let Some(peer) = known.get(&id) else {
            return PingReply::default();
        };
        let flow = &peer.flow;
        let received = |purpose: Purpose| flow.received[purpose as usize].load(Ordering::Relaxed);
        PingReply {
            received: Some(ReceivedBytes {
                log: received(Purpose::Log),
                snapshot: received(Purpose::Snapshot),
                forward: received(Purpose::Forward),
            }),
            link_failure: Some(peer.link_failure().unwrap_or_default().to_owned()),
            forwarding_stalled: flow.sent[Purpose::Forward as usize].is_stalled(self.stall_time()),
            ..PingReply::default()
        }
    }

    /// What has stopped moving, although the member has answered probes all along.
    pub fn stall(&self, id: MemberId) -> Option<Stall> {
        let (known, time) = (self.known.read(), self.stall_time());
        let peer = known.get(&id)?;
        if clock::now() - peer.active_since? < time {
            None
        } else if peer.flow.sent[Purpose::Log as usize].is_stalled(time) {
            Some(Stall::Entries)
        } else {
            peer.flow.forwarding_stalled.then_some(Stall::Proposals)
        }
    }

    /// An idle connection gets the answer to a ping within this time, and a busy one a count.
    fn stall_time(&self) -> Duration {
        PING_INTERVAL + self.patience()
    }
}
