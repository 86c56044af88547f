//! Plans the change of peer URLs when a running store moves to TLS, or back.
//!
//! ```text
//! (roll.rs: all accept both schemes) -> change each URL -> (roll.rs: all accept the final ones)
//! ```
//!
//! It runs after `learner.rs`, so only the URLs of voters change.

use super::{Next, Step};
use crate::cluster::view::{Slot, Transport, View};
use crate::cluster::wait::Reason;
use crate::store::Group;

/// Corrects the URL of a first member that was restarted with the other scheme before the operator
/// had seen its member list. No learner could reach it.
pub(super) fn first_member(view: &View) -> Option<Step> {
    let slot = view.leader().filter(|_| view.voters().count() == 1)?;
    let transport = slot.usable_pod()?.transport;
    let (ordinal, scheme) = (slot.ordinal, transport.scheme());
    (transport != Transport::Both && slot.member.as_ref()?.scheme() != scheme)
        .then_some(Step::SetPeerUrl { ordinal, scheme })
}

pub(super) fn plan(view: &View, _: &Group) -> Next {
    let scheme = view.final_transport().scheme();
    let next = view
        .voters()
        .find(|slot| slot.member.as_ref().is_some_and(|m| m.scheme() != scheme));
    let Some(next) = next.filter(|_| view.pods().all(|pod| pod.transport == Transport::Both))
    else {
        return Ok(None);
    };
    // The marks decide the transport of pods that are created without a quorum.
    let is_prepared = |slot: &Slot| {
        slot.healthy
            && slot
                .volume
                .as_ref()
                .is_some_and(|v| v.marks.transport == Some(Transport::Both))
    };
    if let Some(slot) = view.voters().find(|slot| !is_prepared(slot)) {
        let name = view.name(slot);
        return Err(Reason::WaitingForMembers.because(format!(
            "waiting for {name} to be healthy, to change peer URLs"
        )));
    }
    Ok(Some(Step::SetPeerUrl {
        ordinal: next.ordinal,
        scheme,
    }))
}
