//! Refuses a peer that has reported a release below the floor.
//!
//! Promises: such a peer gets no request but the probes, and none of its own is served. The refusal
//! ends when a probe finds a later release. A peer that has never answered is not refused.
//!
//! Not here: the data of older releases, which always opens.

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::VersionsRequest;
use ballast_text::escape_controls;
use ballast_text::release::{FLOOR, is_below_floor};
use tokio::time::timeout;
use tonic::Status;

use super::Peers;

/// This member's release.
pub(crate) const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Both sides log this, so it names both releases.
fn refusal(id: MemberId, release: &str) -> String {
    format!(
        "member {id} runs Ballast {}, and {RELEASE} runs only beside {FLOOR} or later; stop all \
         members, and start each with {RELEASE} on its data, as \
         docs/operate/upgrading.md#upgrade-from-an-older-release describes",
        escape_controls(release.to_owned())
    )
}

pub(super) fn log_refusal(id: MemberId, refusal: &str) {
    tracing::error!(peer_id = %id, error = refusal, "refused a peer whose release is too old");
}

impl Peers {
    /// Fails if the peer's release is below the floor.
    pub(crate) fn check_release(&self, id: MemberId) -> Result<(), Status> {
        let known = self.known.read();
        match known.get(&id).and_then(|peer| peer.too_old.as_deref()) {
            Some(refusal) => Err(Status::failed_precondition(refusal)),
            None => Ok(()),
        }
    }

    /// Asks a peer for its release, with a call that every release answers.
    pub(super) async fn ask_for_release(&self, id: MemberId) -> Result<(), Status> {
        let Some(mut client) = self.client_for_probes(id) else {
            return Ok(());
        };
        let reply = timeout(self.patience(), client.versions(VersionsRequest {})).await;
        let reply = reply.map_err(|_| Status::deadline_exceeded("ping timed out"))??;

        self.record_release(id, &reply.into_inner().release);
        Ok(())
    }

    pub(super) fn record_release(&self, id: MemberId, release: &str) {
        let too_old = is_below_floor(release).then(|| refusal(id, release));
        {
            let mut known = self.known.write();
            let Some(peer) = known.get_mut(&id).filter(|peer| peer.too_old != too_old) else {
                return;
            };
            peer.too_old.clone_from(&too_old);

            // Streams may have been opened before the peer had reported its release.
            if too_old.is_some() {
                peer.flow.close();
                (peer.clients, peer.flow) = self.new_clients(id, &peer.dial_urls, Some(peer));
            }
        }

        if let Some(refusal) = too_old {
            log_refusal(id, &refusal);
            self.record_failure(id, &Status::failed_precondition(refusal));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ballast_api::ClusterId;

    use super::*;
    use crate::consensus::peer::Purpose;
    use crate::consensus::peer::identity::MemberIdentity;
    use crate::transport::dial::Dial;

    #[tokio::test]
    async fn a_peer_is_refused_from_its_report_of_an_old_release_until_that_of_a_later_one() {
        let identity = MemberIdentity {
            cluster_id: ClusterId(1),
            member_id: MemberId(2),
        };
        let (peers, id) = (
            Peers::new(identity, Dial::new(None, Duration::from_secs(1))),
            MemberId(3),
        );
        peers.set(id, &["http://127.0.0.1:1".to_owned()]);
        assert!(peers.check_release(id).is_ok(), "it has not answered");

        peers.record_reply(id);
        peers.record_release(id, "0.5.0");
        let refusal = peers.check_release(id).unwrap_err();
        assert!(refusal.message().contains("runs Ballast 0.5.0"));
        assert!(peers.client(id, Purpose::Log).is_none());

        // A reply that was under way does not make the peer count for a quorum.
        peers.record_reply(id);
        assert_eq!(peers.active_since(id), None);
        assert_eq!(peers.silent()[0].error, refusal.message());

        peers.record_release(id, FLOOR);
        peers.record_reply(id);
        assert!(peers.check_release(id).is_ok() && peers.active_since(id).is_some());
        assert!(peers.client(id, Purpose::Log).is_some());
    }
}
