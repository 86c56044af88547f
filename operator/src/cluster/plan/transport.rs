//! Plans the change of peer URLs when a running store moves to TLS, or back.
//!
//! ```text
//! (roll.rs: all accept both schemes) -> change each URL -> (roll.rs: all accept the final ones)
//! ```
//!
//! `learner.rs` takes precedence over this change, so only the URLs of voters change.

use super::{Next, Step};
use crate::cluster::view::{Slot, Transport, View};
use crate::cluster::wait::Reason;
use crate::store::Group;

/// Corrects the URL of a first member that was restarted with the other scheme before the operator
/// had seen its member list. No learner could reach it at the listed URL.
pub(super) fn first_member(view: &View) -> Option<Step> {
    if view.voters().count() != 1 {
        return None;
    }
    let slot = view.leader()?;
    let transport = slot.usable_pod()?.transport;
    let listed_scheme = slot.member.as_ref()?.scheme();

    let accepts_listed_scheme = transport == Transport::Both || transport.scheme() == listed_scheme;
    (!accepts_listed_scheme).then_some(Step::SetPeerUrl {
        ordinal: slot.ordinal,
        scheme: transport.scheme(),
    })
}

/// Gives the next voter's peer URL the final scheme, once every member accepts both schemes.
pub(super) fn plan(view: &View, _: &Group) -> Next {
    let scheme = view.final_transport().scheme();
    let has_old_scheme = |slot: &&Slot| {
        let member = slot.member.as_ref();
        member.is_some_and(|member| member.scheme() != scheme)
    };
    let Some(next) = view.voters().find(has_old_scheme) else {
        return Ok(None);
    };

    // A pod with one scheme could not reach all of its peers during the change. `roll.rs` restarts
    // such pods, and a wait here would hold it back.
    let all_accept_both = view.pods().all(|pod| pod.transport == Transport::Both);
    if !all_accept_both {
        return Ok(None);
    }

    // A pod that is created without a quorum gets the transport that the claims are annotated with,
    // so they must say both schemes too.
    let is_prepared = |slot: &Slot| {
        let annotated = slot
            .volume
            .as_ref()
            .and_then(|volume| volume.marks.transport);
        slot.healthy && annotated == Some(Transport::Both)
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
