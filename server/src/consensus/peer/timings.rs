//! Keeps what the probes and the name look-ups have measured of each peer.

use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::{DataReport, PingReply};

use super::{PeerState, Peers};
use crate::runtime::clock;
use crate::telemetry::metrics::recent::Recent;
use crate::transport::dial::addresses::LookUpState;
use crate::transport::net::url::Url;

/// Twice the time between two probes.
const RECENT_FOR: Duration = Duration::from_secs(2);

/// The results of the last probes of one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Probed {
    pub(crate) round_trips: Recent,
    /// How far the peer's wall clock is ahead.
    pub(crate) clock_ahead_ms: Option<i64>,
    /// None if the peer has always been alone, so that it has another log.
    pub(crate) data: Option<DataReport>,
    pub(crate) files_gone: bool,
    /// Counts the replies, so that a reader knows a new one.
    pub(crate) replies: u64,
    /// When the last answered probe was sent. Its reply is no older than that.
    asked_at: Option<Instant>,
}

/// A peer that did not answer the last request to it.
#[derive(Clone, Debug)]
pub(crate) struct Silence {
    pub(crate) id: MemberId,
    pub(crate) urls: String,
    pub(crate) error: String,
}

impl Probed {
    pub(super) fn record(&mut self, took: Duration, reply: &PingReply) {
        self.round_trips.record(clock::now(), took);
        let halfway = clock::wall_ms() - took.as_millis() as i64 / 2;
        self.clock_ahead_ms = reply.time_ms.map(|time| time.saturating_sub(halfway));
        self.data.clone_from(&reply.data);
        self.files_gone = reply.files_gone;
        self.replies += 1;
        self.asked_at = clock::now().checked_sub(took);
    }

    /// The last entry that the peer has applied, if the peer has said so a moment ago.
    pub(crate) fn recent_index(&self) -> Option<u64> {
        let is_recent = clock::now() - self.asked_at? < RECENT_FOR;
        is_recent.then_some(self.data.as_ref()?.log_index)
    }
}

impl Peers {
    /// None while the member does not answer.
    pub(crate) fn probed(&self, id: MemberId) -> Option<Probed> {
        let known = self.known.read();
        let peer = known.get(&id)?;
        peer.active_since.map(|_| peer.probed.clone())
    }

    /// What the peer has told of its data in its last reply to a probe.
    pub(crate) fn report_of(&self, id: MemberId) -> Option<DataReport> {
        self.probed(id)?.data
    }

    /// Whether the peer has said that it serves no keys because of a data mismatch.
    pub(crate) fn withholds_keys(&self, id: MemberId) -> bool {
        let known = self.report_of(id).and_then(|report| report.mismatches);
        known.is_some_and(|known| known.stopped)
    }

    /// Returns once a peer has replied to a probe since the last call. For one caller only.
    pub(crate) async fn probe_answered(&self) {
        self.probe_answered.notified().await;
    }

    /// The peers that do not answer, by ascending id.
    pub(crate) fn silent(&self) -> Vec<Silence> {
        let silence = |(id, peer): (&MemberId, &PeerState)| {
            Some(Silence {
                id: *id,
                urls: peer.urls.join(","),
                error: peer.failure.clone()?,
            })
        };
        let mut silent: Vec<_> = self.known.read().iter().filter_map(silence).collect();
        silent.sort_by_key(|silence| silence.id);
        silent
    }

    /// The slowest look-up among the member's URLs. None if they have no host names.
    pub(crate) fn look_up_state(&self, id: MemberId) -> Option<LookUpState> {
        let addresses = tcp_addresses(self.known.read().get(&id)?);
        let states = addresses.iter().map(|it| self.dial.addresses.state(it));
        states.flatten().max()
    }

    /// Looks all names up again without waiting, so that a failing name server is noticed before a
    /// connection needs it, and so is its recovery.
    pub(super) fn refresh_names(&self) {
        let addresses: Vec<String> = self.known.read().values().flat_map(tcp_addresses).collect();
        for address in &addresses {
            let look_up = || self.dial.network.look_up(address);
            self.dial.addresses.refresh(address, look_up);
        }
    }
}

fn tcp_addresses(peer: &PeerState) -> Vec<String> {
    let urls = peer.urls.iter().filter_map(|url| Url::parse(url).ok());
    let urls = urls.filter(|url| url.host().is_some());
    urls.map(|url| url.address).collect()
}
