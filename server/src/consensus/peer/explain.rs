//! Says why a link to a peer fails, in which direction, and what to do about it.

use std::error::Error;

use ballast_api::MemberId;
use tonic::Status;

use super::channel::NEEDS_TLS;
use super::{Peers, probe};
use crate::runtime::clock;
use crate::transport::tls::NAME_NOT_ALLOWED;

/// etcd's way, in which each member goes from `http` straight to `https`, does not work here.
pub(super) const MOVE_TO_TLS: &str = "to move a running cluster to TLS, list both the http:// and the \
    https:// URL in every member's --listen-peer-urls, then run `etcdctl member update` for each, \
    and only then drop the http:// URLs";

/// A peer needs a probe of its own to notice that this member has started.
const COMPLAINTS_MIN: u32 = 3;

/// A part of an error's text, and its remedy. The first match counts.
const REMEDIES: [(&str, &str); 9] = [
    (NEEDS_TLS, MOVE_TO_TLS),
    ("certificate is valid for", WRONG_HOST),
    ("doesn't contain any SANs", WRONG_HOST),
    (
        "certificate has expired",
        "renew that peer's certificate or its CA, or correct the clocks",
    ),
    (
        NAME_NOT_ALLOWED,
        "give that peer a --peer-cert-file with a name that this member's --peer-cert-allowed-cn or --peer-cert-allowed-hostname allows",
    ),
    (
        "failed to verify certificate",
        "this member rejects that peer's certificate: compare its issuer with this member's --peer-trusted-ca-file",
    ),
    (
        REJECTED,
        "that peer rejects this member's --peer-cert-file or TLS settings: see `rejected connection` in its log",
    ),
    (
        "does not look like a TLS handshake",
        "that peer's URL says https, so add an https:// URL to its --listen-peer-urls",
    ),
    (
        NO_ADDRESS,
        "make that name resolve on this machine, or correct the peer's URL with `etcdctl member update`",
    ),
];
const NO_ADDRESS: &str = "failed to lookup address";
const REJECTED: &str = "remote error: tls";
const WRONG_HOST: &str = "give that peer a --peer-cert-file that names the host of its peer URL";
const ONE_WAY: &str = "that peer runs and can connect to this member, but not the other way round: \
    check its peer URL, the firewall before its peer port, and `rejected connection` in its log";

/// Why a call has failed. For a broken connection, the status itself says only "transport error".
pub(crate) fn cause(status: &Status) -> String {
    let sources = std::iter::successors(status.source(), |&error| error.source());
    let root = sources.last();
    root.map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// The remedy for a failure of TLS. A name without an address may be that of a peer that is down.
pub(crate) fn remedy_for_tls(failure: &str) -> Option<&'static str> {
    let (sign, remedy) = REMEDIES.iter().find(|(sign, _)| failure.contains(sign))?;
    (*sign != NO_ADDRESS).then_some(*remedy)
}

/// A peer that rejects a certificate also closes the connection, and a call may see only that.
pub(super) fn is_effect_of(earlier: &str, cause: &str) -> bool {
    let closings = ["connection closed", "Connection reset", "Broken pipe"];
    earlier.contains(REJECTED) && closings.iter().any(|closing| cause.contains(closing))
}

impl Peers {
    /// The remedy for a peer that does not answer. None if it may just be down, or if it has given
    /// its own reason.
    pub(crate) fn remedy(&self, id: MemberId) -> Option<&'static str> {
        let known = self.known.read();
        let peer = known.get(&id)?;
        let failure = peer.failure.as_ref().filter(|_| !peer.has_refused)?;
        if let Some((_, remedy)) = REMEDIES.iter().find(|(sign, _)| failure.contains(sign)) {
            return Some(remedy);
        }

        let called_at = (*peer.called_at.lock())?;
        let still_calls = clock::now() - called_at <= probe::gap_max(self);
        still_calls.then_some(ONE_WAY)
    }

    /// The peers that answer this member, and say that it does not answer them. By ascending id.
    pub(crate) fn unable_to_call(&self) -> Vec<MemberId> {
        let known = self.known.read();
        let complaining = known
            .iter()
            .filter(|(_, peer)| peer.failure.is_none() && peer.complaints >= COMPLAINTS_MIN);
        let mut ids: Vec<_> = complaining.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }
}

/// Whether the peer itself has sent this status, so that the link works.
pub(super) fn is_refusal(status: &Status) -> bool {
    status.source().is_none() && status.code() != tonic::Code::DeadlineExceeded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_whose_name_is_not_allowed_needs_a_certificate_and_no_start() {
        let remedy = remedy_for_tls("client certificate authentication failed");
        assert!(remedy.unwrap().contains("--peer-cert-allowed-cn"));
    }
}
