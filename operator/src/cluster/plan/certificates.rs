//! Plans a store's Secrets: issues and renews certificates, and rotates the authority.
//!
//! ```text
//! trust both authorities -> overlap -> reissue all certificates -> overlap -> distrust the old
//! ```
//!
//! A phase ends only when every running member reports that it has loaded its files. Members are
//! never restarted for this. A change of issuer is a rotation like any other.
//!
//! Many clients read `ca.crt` only at startup. They are told to restart in the first overlap, which
//! is long if nobody asked for the rotation, but always ends before the members' certificates do.

use super::{Next, ReasonExt, Step, blocker, repair, roll, shrink, transport};
use crate::clock;
use crate::cluster::desired::Source;
use crate::cluster::desired::names::Holder;
use crate::cluster::view::{
    Authority, Cause, Clients, Expiry, Leaf, Presence, Response, Slot, Supply, Transport, View,
};
use crate::cluster::wait::{Reason, Wait};
use crate::crd::conditions;
use crate::crd::conditions::CLIENT_RESTART_NEEDED;
use crate::crd::labels::RESTART_CLIENTS_ANNOTATION;
use crate::store::Group;

/// A certificate that expires this soon is replaced without waiting for members to trust the next.
const URGENT_SECS: i64 = 600;

pub(super) fn plan(view: &View) -> Vec<Step> {
    let all = &view.certificates;
    let mut steps: Vec<_> = all
        .surplus
        .iter()
        .cloned()
        .map(Step::DeleteSecret)
        .collect();
    steps.extend(all.authority.as_ref().and_then(|a| authority(view, a)));
    for (holder, leaf) in &all.leaves {
        steps.extend(supply(holder, leaf));
        steps.extend(secret(view, holder, leaf));
    }
    let near = all.expiry.as_ref().filter(|expiry| expiry.is_near);
    steps.extend(near.map(|it| Reason::CertificateExpiring.wait(expiry_message(view, it))));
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
    if !is_recorded(view, authority) || authority.unlabelled {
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
    // No client can still be using a certificate of an expired authority.
    let secs = view.desired.tls.overlap_secs * i64::from(!authority.previous_has_ended);
    let retire = members_have_loaded(view, authority)
        .and_then(|()| overlap(view, switched_at + secs, "certificate"));
    Some(retire.map_or_else(Step::Wait, |()| Step::RetireAuthority))
}

/// Whether the authority's Secret says all that must be said before a certificate is written.
fn is_recorded(view: &View, authority: &Authority) -> bool {
    authority.presence == Presence::Current
        && (authority.clients == Some(Clients::LockedOut) || !locks_clients_out(view, authority))
}

/// Whether a member that clients know has lost its certificate, and can only get one of an
/// authority that they have not had the time to load; or has got back a certificate of an
/// authority that they may have dropped.
fn locks_clients_out(view: &View, authority: &Authority) -> bool {
    let is_early = authority.clients.is_some() && view.now < switch_time(view, authority);
    let has_served_tls = |slot: &Slot| {
        let marks = slot.volume.as_ref().map(|volume| &volume.marks);
        let is_voter = marks.is_some_and(|marks| marks.member_id.is_some() && !marks.learner);
        let transport = slot.pod.as_ref().map(|pod| pod.transport);
        // While a store is converted, its claims are marked before any member has a certificate.
        let recorded = || {
            marks?
                .transport
                .filter(|_| view.pods().all(|p| p.transport.has_tls()))
        };
        is_voter
            && view.has_member(slot)
            && transport.or_else(recorded).is_some_and(Transport::has_tls)
    };
    let lacks_certificate = |slot: &Slot| {
        let leaf = view.certificates.leaves.get(&Holder::Member(slot.ordinal));
        leaf.is_some_and(|leaf| leaf.certificate.is_none())
    };
    let is_lost = (authority.is_new || is_early)
        && (view.slots.values()).any(|slot| lacks_certificate(slot) && has_served_tls(slot));
    is_lost || secrets_went_back(view)
}

/// Whether the authority and a member's certificate were replaced by earlier copies, and the
/// authority's Secret does not say so yet. Such copies agree with each other, so only the status
/// shows it: what the operator issues later also ends later.
pub fn secrets_went_back(view: &View) -> bool {
    let (desired, status) = (&view.desired, &view.last_status);
    let Some(authority) = &view.certificates.authority else {
        return false;
    };
    let ends_earlier = |secret: String, end: Option<i64>| {
        let recorded = status.certificates.iter().find(|it| it.name == secret);
        end < recorded.and_then(|it| Some(it.not_after.as_ref()?.0.as_second()))
    };
    let mut members = view
        .certificates
        .leaves
        .iter()
        .filter(|(holder, _)| matches!(holder, Holder::Member(_)));
    desired.tls.source == Source::Operator
        && authority.clients != Some(Clients::LockedOut)
        && authority.not_after.is_some()
        && ends_earlier(desired.authority_secret(), authority.not_after)
        && members.any(|(holder, leaf)| ends_earlier(desired.secret(holder), leaf.not_after))
        && !awaits_lost_authority(view)
}

/// Whether the last status reported locked-out clients. An earlier authority that appears then is
/// taken for the one that they still trust.
pub fn awaits_lost_authority(view: &View) -> bool {
    let told = conditions::get(&view.last_status.conditions, CLIENT_RESTART_NEEDED);
    told.is_some_and(|told| told.reason == Reason::AuthorityLost.name())
}

/// What `TrustAuthority` records about the clients.
pub fn clients_after_trust(view: &View, authority: &Authority) -> Option<Clients> {
    if authority.clients == Some(Clients::LockedOut) || locks_clients_out(view, authority) {
        return Some(Clients::LockedOut);
    }
    let mut leaves = view.certificates.leaves.values();
    if !authority.is_new || leaves.all(|leaf| leaf.certificate.is_none()) {
        return authority.clients;
    }
    Some(match authority.cause {
        Cause::Spec => Clients::WithinOverlap,
        Cause::Secret if view.desired.tls.has_overlap => Clients::WithinOverlap,
        Cause::Secret | Cause::Renewal => Clients::BeforeExpiry,
    })
}

/// When members get certificates of the new authority. A quarter of what their certificates had
/// left is kept for an operator that is down, and for clients to load their own new certificate.
pub fn switch_time(view: &View, authority: &Authority) -> i64 {
    let (since, secs) = (authority.extended_at, view.desired.tls.overlap_secs);
    let Some(end) = authority.previous_until else {
        return since + secs;
    };
    let latest = since + (end - since).max(0) * 3 / 4;
    if authority.clients == Some(Clients::BeforeExpiry) && secs > 0 {
        latest
    } else {
        latest.min(since + secs)
    }
}

/// The problem of a store whose members changed their authority before clients could load it.
pub fn authority_lost(view: &View) -> Option<Wait> {
    let clients = view.certificates.authority.as_ref()?.clients?;
    let secret = view.desired.authority_secret();
    (clients == Clients::LockedOut).then(|| {
        Reason::AuthorityLost.because(format!(
            "Secrets were lost or replaced, so members have certificates of a new authority, and \
             clients lose each member at its next restart: restart the clients to load the new \
             ca.crt, then run `kubectl annotate secret {secret} {RESTART_CLIENTS_ANNOTATION}-`; \
             no member is updated until then"
        ))
    })
}

/// Clients that are locked out depend on their open connections, so working members stay.
pub(super) fn hold_members(view: &View, group: &Group) -> Next {
    let Some(wait) = authority_lost(view) else {
        return Ok(None);
    };
    let held = [repair::volumes, shrink::plan, transport::plan, roll::plan];
    if held.iter().all(|next| next(view, group) == Ok(None)) {
        return Ok(None);
    }
    Err(wait)
}

/// Says when a supplied certificate ends, and what to do about it.
pub fn expiry_message(view: &View, expiry: &Expiry) -> String {
    let (secret, end) = (&expiry.secret, clock::at(expiry.not_after).0);
    let what = match &expiry.authority {
        Some(name) => format!("outlives its authority {name}, and stops working at {end}"),
        None => format!("expires at {end}"),
    };
    let is_managed = matches!(view.desired.tls.source, Source::CertManager(_));
    let remedy = match (is_managed, expiry.authority.is_some()) {
        (true, true) if !expiry.is_near => {
            "it is reissued after cert-manager has renewed the authority, and clients may have to \
             restart then; a longer duration of the authority makes that rare"
        }
        (true, true) => "renew the issuer's authority",
        (true, false) => "see why cert-manager does not renew it",
        (false, true) => "put certificates of a new authority into the Secrets of spec.tls.secrets",
        (false, false) => "put a new certificate into that Secret",
    };
    format!("the certificate in Secret {secret} {what}: {remedy}")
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
        if !is_recorded(view, authority) {
            return None;
        }
        // For short lives this comes halfway between `switch_time` and the end.
        let margin = |end: i64| ((end - authority.extended_at) / 8).clamp(0, URGENT_SECS);
        let urgent = (leaf.not_after).is_none_or(|end| leaf.due && end - view.now <= margin(end));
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
    overlap(view, switch_time(view, authority), "ca.crt")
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

fn overlap(view: &View, end: i64, file: &str) -> Result<(), Wait> {
    if view.now >= end {
        return Ok(());
    }
    let end = clock::at(end).0;
    Err(Reason::RotatingAuthority.because(format!(
        "rotating the authority: clients must load the new {file} by {end}"
    )))
}
