//! Plans a store's Secrets: issues and renews certificates, and rotates the authority.
//!
//! ```text
//! trust both authorities -> overlap -> reissue all certificates -> overlap -> distrust the old
//! ```
//!
//! A phase ends only when every running member reports that it has loaded its files. Members are
//! never restarted for this. A change of issuer is a rotation like any other.

use super::{Reason, Step, Wait, blocker};
use crate::clock;
use crate::cluster::names::Holder;
use crate::cluster::validate::tls::Source;
use crate::cluster::view::{Authority, Leaf, Presence, Response, Slot, Supply, View};

/// A certificate that expires this soon is replaced without waiting for a rotation's overlap.
const URGENT_SECS: i64 = 600;

/// Whether a pod for this slot would find a certificate, and the operator could talk to it.
pub(super) fn are_ready(view: &View, slot: &Slot) -> bool {
    let has = |holder: &Holder| {
        view.certificates
            .leaves
            .get(holder)
            .is_some_and(|leaf| leaf.certificate.is_some())
    };
    !view.transport.has_tls() || (has(&Holder::Member(slot.ordinal)) && has(&Holder::Operator))
}

pub(super) fn plan(view: &View) -> Vec<Step> {
    let all = &view.certificates;
    let mut steps = Vec::from_iter(all.authority.as_ref().and_then(|a| authority(view, a)));
    for (holder, leaf) in &all.leaves {
        steps.extend(supply(holder, leaf));
        steps.extend(secret(view, holder, leaf));
    }
    steps.extend(all.surplus.iter().cloned().map(Step::DeleteSecret));
    // Members that share a Secret of the user's also share its problem.
    steps.dedup();
    steps
}

fn authority(view: &View, authority: &Authority) -> Option<Step> {
    if let Some(wait) = blocker(authority.presence, "Secret", || {
        view.desired.authority_secret()
    }) {
        return Some(wait);
    }
    if authority.unknown {
        return None;
    }
    if authority.presence != Presence::Current || authority.unlabelled {
        return Some(Step::TrustAuthority);
    }
    if !needs_overlap(view, authority) {
        return None;
    }
    let mut switched_at = 0;
    for leaf in view
        .certificates
        .leaves
        .values()
        .filter(|leaf| leaf.certificate.is_some())
    {
        match leaf.switched_at {
            Some(time) => switched_at = switched_at.max(time),
            None => return may_switch(view, authority).err().map(Step::Wait),
        }
    }
    if !authority.overlapping {
        return None;
    }
    let retire = members_have_loaded(view, authority)
        .and_then(|()| overlap(view, switched_at, "certificate"));
    Some(retire.map_or_else(Step::Wait, |()| Step::RetireAuthority))
}

fn supply(holder: &Holder, leaf: &Leaf) -> Option<Step> {
    match &leaf.supply {
        Supply::Ready | Supply::NotNeeded => None,
        Supply::NotRequested => Some(Step::RequestCertificate(holder.clone())),
        Supply::Pending(why) => Some(Reason::WaitingForCertificate.wait(why)),
        Supply::Invalid(why) => Some(Reason::CertificateInvalid.wait(why)),
    }
}

fn secret(view: &View, holder: &Holder, leaf: &Leaf) -> Option<Step> {
    if let Some(wait) = blocker(leaf.presence, "Secret", || view.desired.secret(holder)) {
        return Some(wait);
    }
    if let Some(authority) = &view.certificates.authority {
        if authority.presence != Presence::Current {
            return None;
        }
        let urgent = leaf
            .not_after
            .is_none_or(|end| leaf.due && end - view.now < URGENT_SECS);
        let wanted = match leaf.switched_at {
            Some(_) => leaf.due,
            None => {
                urgent || !needs_overlap(view, authority) || may_switch(view, authority).is_ok()
            }
        };
        if wanted && leaf.supply == Supply::Ready {
            return Some(Step::IssueCertificate(holder.clone()));
        }
    }
    let update = leaf.presence == Presence::Differs
        || (leaf.presence == Presence::Absent && leaf.supply == Supply::NotNeeded);
    update.then(|| Step::UpdateSecret(holder.clone()))
}

/// Whether certificates must wait until all trust their authority. The user's Secrets may name the
/// old and the new one together, and then none is left over to show that a rotation has begun.
fn needs_overlap(view: &View, authority: &Authority) -> bool {
    authority.overlapping || view.desired.tls.source != Source::Operator
}

/// Whether members and clients are ready for certificates of the new authority.
fn may_switch(view: &View, authority: &Authority) -> Result<(), Wait> {
    let mut leaves = view.certificates.leaves.iter();
    if let Some((holder, _)) = leaves.find(|(_, leaf)| leaf.presence == Presence::Differs) {
        let secret = view.desired.secret(holder);
        return Err(
            Reason::RotatingAuthority.because(format!("adding the new authority to {secret}"))
        );
    }
    members_have_loaded(view, authority)?;
    overlap(view, authority.extended_at, "ca.crt")
}

fn members_have_loaded(view: &View, authority: &Authority) -> Result<(), Wait> {
    for slot in view.slots.values() {
        let uses_tls = slot.usable_pod().is_some_and(|pod| pod.transport.has_tls());
        let Some(leaf) = view
            .certificates
            .leaves
            .get(&Holder::Member(slot.ordinal))
            .filter(|_| uses_tls)
        else {
            continue;
        };
        let reason = match &slot.response {
            // A member that is not running reads its files when it starts.
            Response::NotAsked => continue,
            Response::Report(r)
                if r.trust.as_ref() == Some(&authority.trust)
                    && r.certificate == leaf.certificate =>
            {
                continue;
            }
            Response::Report(_) => Reason::LoadingCertificates,
            Response::Failed(_) => Reason::WaitingForMembers,
        };
        return Err(reason.because(format!(
            "waiting for {} to load its new certificate files",
            view.name(slot)
        )));
    }
    Ok(())
}

fn overlap(view: &View, since: i64, file: &str) -> Result<(), Wait> {
    let end = since + view.desired.tls.overlap_secs;
    if view.now >= end {
        return Ok(());
    }
    let end = clock::at(end).0;
    Err(Reason::RotatingAuthority.because(format!(
        "rotating the authority: clients must load the new {file} by {end}"
    )))
}
