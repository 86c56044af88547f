//! Says why a link to a peer fails, in which direction, and what to do about it.

use std::error::Error;

use ballast_api::MemberId;
use tonic::Status;

use super::{Peers, probe};
use crate::runtime::clock;
use crate::transport::dial::channel::{CLOSED_AT_ONCE, NEEDS_TLS};
use crate::transport::tls::NAME_NOT_ALLOWED;
use crate::transport::tls::names::remedy_for_address;

/// etcd's way, in which each member goes from `http` straight to `https`, does not work here.
pub(super) const MOVE_TO_TLS: &str = "to move a running cluster to TLS, list both the http:// and the \
    https:// URL in every member's --listen-peer-urls, then run `etcdctl member update` for each, \
    and only then drop the http:// URLs";

/// A peer needs a probe of its own to notice that this member has started.
const COMPLAINTS_MIN: u32 = 3;

const NO_ADDRESS: &str = "failed to lookup address";
const REJECTED: &str = "remote error: tls";

/// One direction of a link, with the words by which a message calls its two ends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Link<'a> {
    pub(crate) from: &'a str,
    pub(crate) to: &'a str,
}

impl Link<'_> {
    /// The directions as a member's own log has them.
    pub(crate) const OUTBOUND: Self = Self {
        from: "this member",
        to: "that peer",
    };
    const INBOUND: Self = Self {
        from: "that peer",
        to: "this member",
    };

    /// The remedy for a failure of TLS. None for any other, because the peer may just be down.
    pub(crate) fn remedy_for_tls(self, failure: &str) -> Option<String> {
        let Self { from, to } = self;
        let says = |sign| failure.contains(sign);

        Some(if says(NEEDS_TLS) {
            MOVE_TO_TLS.to_owned()
        } else if says("certificate is valid for") || says("doesn't contain any SANs") {
            format!("give {to} a --peer-cert-file that names the host of its peer URL")
        } else if says("certificate has expired") {
            format!("renew {to}'s certificate or its CA, or correct the clocks")
        } else if says(NAME_NOT_ALLOWED) {
            format!(
                "give {to} a --peer-cert-file with a name that {from}'s --peer-cert-allowed-cn or \
                 --peer-cert-allowed-hostname allows"
            )
        } else if says("failed to verify certificate") {
            format!(
                "{from} rejects {to}'s certificate: compare its issuer with {from}'s \
                 --peer-trusted-ca-file"
            )
        } else if says(REJECTED) {
            format!(
                "{to} rejects {from}'s --peer-cert-file or TLS settings: see `rejected connection` \
                 in its log"
            )
        } else if says(CLOSED_AT_ONCE) {
            format!(
                "{to} rejects a connection from an address that is not in {from}'s certificate \
                 (see `rejected connection` in {to}'s log): {}",
                remedy_for_address(from)
            )
        } else if says("does not look like a TLS handshake") {
            format!("{to}'s URL says https, so add an https:// URL to its --listen-peer-urls")
        } else {
            return None;
        })
    }

    /// The remedy that the failure itself shows, if there is one.
    pub(crate) fn remedy(self, failure: &str) -> Option<String> {
        let Self { from, to } = self;
        self.remedy_for_tls(failure).or_else(|| {
            failure.contains(NO_ADDRESS).then(|| {
                format!(
                    "make that name resolve on {from}'s machine, or correct {to}'s URL with \
                     `etcdctl member update`"
                )
            })
        })
    }

    /// The remedy if the opposite direction works, so that both members are known to run.
    pub(crate) fn remedy_for_one_way(self, failure: &str) -> String {
        let Self { from, to } = self;
        self.remedy(failure).unwrap_or_else(|| {
            format!(
                "{to} can connect to {from}, but not the other way round, and members need both \
                 directions: let {from} through the firewall before {to}'s peer port, and check \
                 whether {to} listens at its peer URL"
            )
        })
    }
}

/// Why a call has failed. For a broken connection, the status itself says only "transport error".
pub(crate) fn cause(status: &Status) -> String {
    let sources = std::iter::successors(status.source(), |&error| error.source());
    let root = sources.last();
    root.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// A peer that rejects a certificate also closes the connection, and a call may see only that.
pub(super) fn is_effect_of(earlier: &str, cause: &str) -> bool {
    let closings = ["connection closed", "connection reset", "broken pipe"];
    let cause = cause.to_lowercase();
    let was_rejected = earlier.contains(REJECTED) || earlier.contains(CLOSED_AT_ONCE);
    was_rejected && closings.iter().any(|closing| cause.contains(closing))
}

impl Peers {
    /// The remedy for a peer that does not answer. None if it may just be down, or if it has given
    /// its own reason.
    pub(crate) fn remedy(&self, id: MemberId) -> Option<String> {
        let failure = self.known.read().get(&id)?.link_failure()?.to_owned();
        if self.still_calls(id) {
            Some(Link::OUTBOUND.remedy_for_one_way(&failure))
        } else {
            Link::OUTBOUND.remedy(&failure)
        }
    }

    /// Whether a peer's requests arrive, although this member cannot connect to that peer.
    pub(crate) fn still_calls(&self, id: MemberId) -> bool {
        let known = self.known.read();
        let silent = known.get(&id).filter(|peer| peer.link_failure().is_some());
        let called_at = silent.and_then(|peer| *peer.called_at.lock());
        called_at.is_some_and(|at| clock::now() - at <= probe::gap_max(self))
    }

    /// Why a peer that answers this member cannot connect to it, in that peer's words.
    pub(crate) fn inbound_failure(&self, id: MemberId) -> Option<String> {
        let known = self.known.read();
        let peer = known.get(&id)?;
        if peer.failure.is_some() || peer.complaints < COMPLAINTS_MIN {
            return None;
        }
        // Needed only beside release 0.6.0, whose members give no cause.
        let unknown = || "that peer's log has the cause".to_owned();
        Some(peer.complaint.clone().unwrap_or_else(unknown))
    }

    /// The peers that answer this member, and say that they cannot connect to it. By ascending id.
    pub(crate) fn complaints(&self) -> Vec<Complaint> {
        let mut ids = self.ids();
        ids.sort_unstable();
        let complaint = |id| {
            let error = self.inbound_failure(id)?;
            let remedy = Link::INBOUND.remedy_for_one_way(&error);
            Some(Complaint { id, error, remedy })
        };
        ids.into_iter().filter_map(complaint).collect()
    }
}

/// A peer that answers this member, but cannot connect to it.
#[derive(Debug)]
pub(crate) struct Complaint {
    pub(crate) id: MemberId,
    pub(crate) error: String,
    pub(crate) remedy: String,
}

/// Whether the peer itself has sent this status, so that the link works.
pub(super) fn is_refusal(status: &Status) -> bool {
    status.source().is_none() && status.code() != tonic::Code::DeadlineExceeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closing_of_a_rejected_connection_does_not_hide_the_rejection() {
        let rejection = format!("the peer closed the connection from 10.0.0.9 {CLOSED_AT_ONCE}");
        for closing in ["Broken pipe", "stream closed because of a broken pipe"] {
            assert!(is_effect_of(&rejection, closing), "{closing}");
        }
        assert!(!is_effect_of(&rejection, "Connection refused"));
    }

    #[test]
    fn a_peer_whose_name_is_not_allowed_needs_a_certificate_and_no_start() {
        let remedy = Link::OUTBOUND.remedy_for_tls("client certificate authentication failed");
        assert!(remedy.unwrap().contains("--peer-cert-allowed-cn"));
    }
}
