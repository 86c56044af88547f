//! Keeps the URLs, connections and reachability of the other members.
//!
//! - `identity.rs` identifies the sender of a request, and checks that it belongs to this cluster.
//! - `floor.rs` refuses a peer whose release is too old.
//! - `founders.rs` finds a founder that was restored, for one that starts empty.
//! - `flow.rs` tells both ends whether bytes move.
//! - `probe.rs` measures reachability and round-trip time, and `timings.rs` keeps the results.
//! - `read_hints.rs` tells the peers of reads for which their watchers may wait.
//! - `explain.rs` says why a link fails, and `traffic.rs` counts its bytes for the metrics.
//!
//! Promises: log replication, heartbeats and votes, snapshots, and forwarded requests each have
//! their own connection, so that none blocks another.
//!
//! Not here: making a connection (`transport/dial/`), Raft messages (`raft/network/`), and the peer
//! service (`rpc/peer.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp.

pub(crate) mod explain;
pub(crate) mod floor;
mod flow;
pub(crate) mod founders;
pub mod identity;
pub mod probe;
mod read_hints;
mod timings;
mod traffic;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::PingReply;
use ballast_api::ballastpeerpb::peer_client::PeerClient;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::runtime::clock;
use crate::runtime::logging::Repeats;
use crate::runtime::threads::Spawner;
use crate::telemetry::metrics::peer::PeerMetrics;
use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;
use flow::Flow;
pub use flow::Stall;
use identity::{AnnouncedOrigin, IdentityHeader, MemberIdentity};
use read_hints::Outbox;
use timings::Probed;
use traffic::Counted;

/// A gRPC client for one member.
pub type Client = PeerClient<InterceptedService<Counted<Channel>, IdentityHeader>>;

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Log,
    /// Heartbeats, votes, transfers, and hints at reads.
    Control,
    Snapshot,
    /// Proposals, reads, lease requests and membership changes forwarded to the leader.
    Forward,
}

impl Purpose {
    /// The multiplier for this connection's ping timeout. An interrupted entry or snapshot must
    /// start over, so their connections wait longer. The control connection detects a dead member.
    pub const fn ping_timeout_factor(self) -> u32 {
        match self {
            Self::Control => 1,
            Self::Forward => 2,
            Self::Log => 5,
            Self::Snapshot => 20,
        }
    }

    /// Encoding and encrypting entries is much of a leader's work, and grows with their size.
    /// Heartbeats and votes must never wait behind clients.
    const fn spawner(self) -> Spawner {
        match self {
            Self::Log => Spawner::Movable,
            Self::Control | Self::Snapshot | Self::Forward => Spawner::Staying,
        }
    }
}

/// In the order of their numbers.
const PURPOSES: [Purpose; 4] = [
    Purpose::Log,
    Purpose::Control,
    Purpose::Snapshot,
    Purpose::Forward,
];

/// How many of a member's previous URLs are still tried after an update.
const PREVIOUS_URLS_MAX: usize = 4;

/// The other members, by id.
#[derive(Debug)]
pub struct Peers {
    pub identity: MemberIdentity,
    origin: AnnouncedOrigin,
    dial: Dial,
    known: RwLock<HashMap<MemberId, PeerState>>,
    requests_received: AtomicU64,
    has_heard_itself: AtomicBool,
    probe_answered: Notify,
    /// A peer that answers probes and refuses entries becomes inactive again and again.
    lapses: Repeats<5>,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct PeerState {
    urls: Vec<String>,
    /// `urls`, followed by the member's previous URLs, newest first.
    dial_urls: Vec<String>,
    clients: Vec<Client>,
    flow: Flow,
    probed: Probed,
    read_hints: Arc<Outbox>,
    /// When the peer became reachable.
    active_since: Option<Instant>,
    /// Why a request to the peer failed, if none has succeeded since.
    failure: Option<String>,
    /// The peer itself has answered with that failure.
    has_refused: bool,
    /// The log does not say that the peer became inactive, so it need not say that it is back.
    is_lapse_unlogged: bool,
    /// When the peer last called although it does not answer.
    called_at: Mutex<Option<Instant>>,
    /// In how many replies to probes in a row the peer has said that it cannot reach this member.
    complaints: u32,
    /// The cause that the peer gave in the last of those replies.
    complaint: Option<String>,
    /// A request has reached another member since the last probe.
    misdirected: bool,
    /// It has another origin or history, so it is of no use for a quorum even if it answers.
    is_apart: bool,
    /// The refusal of a peer that has reported a release below the floor.
    too_old: Option<String>,
    metrics: PeerMetrics,
}

impl PeerState {
    /// Why the last request did not get through to the peer.
    fn link_failure(&self) -> Option<&str> {
        self.failure.as_deref().filter(|_| !self.has_refused)
    }
}

impl Peers {
    pub fn new(identity: MemberIdentity, dial: Dial) -> Self {
        Self {
            identity,
            origin: AnnouncedOrigin::default(),
            dial,
            known: RwLock::default(),
            requests_received: AtomicU64::default(),
            has_heard_itself: AtomicBool::default(),
            probe_answered: Notify::new(),
            lapses: Repeats::new(),
        }
    }

    /// Sets a member's peer URLs, and reconnects if they changed. The member listens on new URLs
    /// only after a restart, so this process keeps the previous ones as a fallback.
    pub fn set(&self, id: MemberId, urls: &[String]) {
        if id == self.identity.member_id || urls.is_empty() {
            return;
        }
        let mut known = self.known.write();
        if known.get(&id).is_some_and(|peer| peer.urls == urls) {
            return;
        }
        let before = known.remove(&id);
        let last = before.iter().flat_map(|peer| &peer.dial_urls);
        let last = last.filter(|url| !urls.contains(url));
        let dial_urls = urls.iter().chain(last);
        let dial_urls = dial_urls.take(urls.len() + PREVIOUS_URLS_MAX);
        let dial_urls: Vec<String> = dial_urls.cloned().collect();
        let refused = |url: &String| Url::parse(url).is_ok_and(|url| self.dial.refuses(&url));
        if urls.iter().all(refused) {
            tracing::warn!(
                remote_peer_id = %id,
                urls = %urls.join(","),
                advice = explain::MOVE_TO_TLS,
                "not connecting to a member without a TLS peer URL, because this member requires peer certificates"
            );
        }
        let (clients, flow) = self.new_clients(id, &dial_urls, before.as_ref());
        let urls = urls.to_vec();
        let peer = if let Some(before) = before {
            tracing::info!(remote_peer_id = %id, urls = %urls.join(","), "updated remote peer");
            PeerState {
                urls,
                dial_urls,
                clients,
                flow,
                ..before
            }
        } else {
            tracing::info!(remote_peer_id = %id, urls = %urls.join(","), "added remote peer");
            PeerState {
                urls,
                dial_urls,
                clients,
                flow,
                probed: Probed::default(),
                read_hints: Arc::default(),
                active_since: None,
                failure: None,
                has_refused: false,
                is_lapse_unlogged: false,
                called_at: Mutex::default(),
                complaints: 0,
                complaint: None,
                misdirected: false,
                is_apart: false,
                too_old: None,
                metrics: PeerMetrics::new(self.identity.member_id, id),
            }
        };
        known.insert(id, peer);
    }

    /// The previous URL at which a member answers, if none of its present ones took the connection.
    pub(crate) fn previous_url_in_use(&self, id: MemberId) -> Option<Url> {
        let known = self.known.read();
        let peer = known.get(&id).filter(|peer| peer.failure.is_none())?;
        let in_use = peer.flow.liveness(Purpose::Control).url()?;
        let mut present = peer.urls.iter().filter_map(|url| Url::parse(url).ok());
        present.all(|url| url != in_use).then_some(in_use)
    }

    /// One client for each purpose, which connects on first use.
    fn new_clients(
        &self,
        id: MemberId,
        urls: &[String],
        before: Option<&PeerState>,
    ) -> (Vec<Client>, Flow) {
        let flow = before.map_or_else(Flow::default, |peer| peer.flow.for_new_clients());
        let urls: Vec<Url> = urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
        let metrics = PeerMetrics::new(self.identity.member_id, id);
        let client = |purpose: &Purpose| {
            let dial = Dial {
                ping_timeout: self.dial.ping_timeout * purpose.ping_timeout_factor(),
                ..self.dial.clone()
            };
            let header = self.header_for(id);
            let liveness = flow.liveness(*purpose);
            let channel = channel::open_watched(&urls, &dial, liveness, purpose.spawner());
            let channel = Counted::calling(channel, Some(&metrics));
            PeerClient::with_interceptor(channel, header)
                .max_decoding_message_size(usize::MAX)
                .max_encoding_message_size(usize::MAX)
        };
        (PURPOSES.iter().map(client).collect(), flow)
    }

    /// Another member that has taken over this one's address would keep the connections open for
    /// good. New ones look the name up again.
    fn reconnect_if_misdirected(&self, id: MemberId) {
        if let Some(peer) = self.known.write().get_mut(&id)
            && std::mem::take(&mut peer.misdirected)
        {
            (peer.clients, peer.flow) = self.new_clients(id, &peer.dial_urls, Some(peer));
        }
    }

    /// How long a member may take to answer a request that waits for no disk. It follows
    /// `--election-timeout`.
    pub fn patience(&self) -> Duration {
        self.dial.patience
    }

    pub(crate) fn tls(&self) -> Option<&Arc<Tls>> {
        self.dial.tls.as_ref()
    }

    /// Whether a membership change may name a peer URL without TLS.
    pub fn admits_plaintext_members(&self) -> bool {
        let tls = self.dial.tls.as_ref();
        tls.is_none_or(|tls| tls.admits_plaintext_members())
    }

    pub fn remove(&self, id: MemberId) {
        if let Some(peer) = self.known.write().remove(&id) {
            if peer.active_since.is_some() {
                peer.metrics.became_inactive();
            }
            tracing::info!(removed_remote_peer_id = %id, "removed remote peer");
        }
    }

    /// Removes the peers for which `ids` returns false.
    pub fn retain(&self, ids: &dyn Fn(MemberId) -> bool) {
        let gone: Vec<MemberId> = self
            .known
            .read()
            .keys()
            .copied()
            .filter(|id| !ids(*id))
            .collect();
        for id in gone {
            self.remove(id);
        }
    }

    /// None if the member's URLs are unknown, or if its release is too old.
    pub fn client(&self, id: MemberId, purpose: Purpose) -> Option<Client> {
        let known = self.known.read();
        let peer = known.get(&id).filter(|peer| peer.too_old.is_none())?;
        Some(peer.clients[purpose as usize].clone())
    }

    /// A peer whose release is too old is probed too, so that its upgrade is noticed.
    fn client_for_probes(&self, id: MemberId) -> Option<Client> {
        let known = self.known.read();
        Some(known.get(&id)?.clients[Purpose::Control as usize].clone())
    }

    /// Names this member as the sender of requests to `id`.
    pub(crate) fn header_for(&self, id: MemberId) -> IdentityHeader {
        IdentityHeader::new(self.identity, id, &self.origin)
    }

    /// A client with a connection of its own, for a member that need not be a peer.
    pub fn client_at(&self, id: MemberId, urls: &[String]) -> Client {
        let urls: Vec<Url> = urls.iter().filter_map(|url| Url::parse(url).ok()).collect();
        let channel = Counted::calling(channel::open(&urls, &self.dial), None);
        PeerClient::with_interceptor(channel, self.header_for(id))
    }

    pub fn ids(&self) -> Vec<MemberId> {
        self.known.read().keys().copied().collect()
    }

    /// Records that a member replied to a request.
    pub fn record_reply(&self, id: MemberId) {
        self.mark_active(id, true);
    }

    /// Records a request from a member. It proves only the inbound direction, so after a failed
    /// request only a reply makes the member active again.
    pub fn record_request(&self, id: MemberId) {
        if id == self.identity.member_id {
            return self.has_heard_itself.store(true, Ordering::Release);
        }
        self.requests_received.fetch_add(1, Ordering::Relaxed);
        self.mark_active(id, false);

        if let Some(peer) = self.known.read().get(&id)
            && peer.failure.is_some()
        {
            *peer.called_at.lock() = Some(clock::now());
        }
    }

    /// Whether a request under this member's own id has arrived.
    pub fn has_heard_itself(&self) -> bool {
        self.has_heard_itself.load(Ordering::Acquire)
    }

    /// The number of requests from all members since the start.
    pub fn requests_received(&self) -> u64 {
        self.requests_received.load(Ordering::Relaxed)
    }

    fn mark_active(&self, id: MemberId, answered: bool) {
        let becomes_active = |peer: &PeerState| {
            let is_inactive = peer.active_since.is_none() && peer.too_old.is_none();
            is_inactive && (answered || peer.failure.is_none())
        };
        if !self.known.read().get(&id).is_some_and(becomes_active) {
            return;
        }
        if let Some(peer) = self.known.write().get_mut(&id)
            && becomes_active(peer)
        {
            peer.active_since = Some(clock::now());
            peer.failure = None;
            peer.metrics.became_active();
            if !peer.is_lapse_unlogged {
                tracing::info!(peer_id = %id, "peer became active");
            }
        }
    }

    /// Records that a request to a member failed.
    pub fn record_failure(&self, id: MemberId, why: &Status) {
        if let Some(peer) = self.known.write().get_mut(&id) {
            // A call may give up before its attempt to connect does, whose error would say more.
            let is_connected = peer.flow.liveness(Purpose::Control).is_connected();
            let cause = if why.code() == Code::DeadlineExceeded && !is_connected {
                let urls = peer.urls.iter().filter_map(|url| Url::parse(url).ok());
                let texts = urls.map(|url| channel::describe_timeout(&url, &self.dial));
                texts.collect::<Vec<_>>().join("; ")
            } else {
                explain::cause(why)
            };

            let earlier = peer.failure.take();
            let earlier = earlier.filter(|earlier| explain::is_effect_of(earlier, &cause));
            let failure = peer.failure.insert(earlier.unwrap_or(cause));
            peer.has_refused = explain::is_refusal(why);
            peer.misdirected |= identity::is_unknown_member(why);
            peer.metrics.send_failed();
            if peer.active_since.take().is_some() {
                peer.metrics.became_inactive();
                let passed = self.lapses.pass(&id.to_string(), failure, clock::now());
                peer.is_lapse_unlogged = passed.is_none();
                if let Some(suppressed) = passed {
                    tracing::warn!(peer_id = %id, error = %failure, suppressed, "peer became inactive (message send to peer failed)");
                }
            }
        }
    }

    fn record_ping(&self, id: MemberId, took: Duration, reply: &PingReply) {
        if let Some(peer) = self.known.write().get_mut(&id) {
            // A request that this member has refused came over a sound link.
            let complains = reply.unreachable.contains(&self.identity.member_id.0)
                && reply.link_failure.as_deref() != Some("");
            peer.complaint.clone_from(&reply.link_failure);
            peer.complaints = if complains { peer.complaints + 1 } else { 0 };
            peer.flow.record(reply);
            peer.probed.record(took, reply);
            peer.metrics.answered_in(took);
        }
        self.probe_answered.notify_one();
    }

    /// When the member became reachable. None if it is unreachable, or takes no entries from here.
    pub fn active_since(&self, id: MemberId) -> Option<Instant> {
        let known = self.known.read();
        known.get(&id).filter(|peer| !peer.is_apart)?.active_since
    }

    /// Names the peers that have another origin or history.
    pub(crate) fn set_apart(&self, ids: &[MemberId]) {
        for (id, peer) in self.known.write().iter_mut() {
            peer.is_apart = ids.contains(id);
        }
    }

    /// Has every request from now on name this origin.
    pub(crate) fn announce_origin(&self, digest: u64) {
        self.origin.set(digest);
    }

    /// The members that did not answer the last request to them.
    pub fn unreachable(&self) -> Vec<MemberId> {
        let known = self.known.read();
        let silent = known.iter().filter(|(_, peer)| peer.failure.is_some());
        silent.map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::ClusterId;

    use super::*;

    /// Otherwise the peer would flap between active and inactive on a one-way link.
    #[tokio::test]
    async fn a_peer_that_sends_requests_but_does_not_reply_stays_inactive() {
        let identity = MemberIdentity {
            cluster_id: ClusterId(1),
            member_id: MemberId(2),
        };
        let dial = Dial::new(None, Duration::from_secs(1));
        let peers = Peers::new(identity, dial);
        let is_active = || peers.active_since(MemberId(3)).is_some();
        peers.set(MemberId(3), &["http://127.0.0.1:1".to_owned()]);
        peers.record_request(MemberId(3));
        assert!(is_active());
        peers.record_failure(MemberId(3), &Status::unavailable("refused"));
        peers.record_request(MemberId(3));
        assert!(!is_active());
        peers.record_reply(MemberId(3));
        assert!(is_active());
    }
}
