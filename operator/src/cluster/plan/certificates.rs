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
//!
//! A *leaf* is the Secret of one holder: a member, a client, the operator or the backup pods. A
//! leaf has *switched* once its certificate comes from the authority that should sign from now on.

use super::questions::DECIDE_ON_AUTH;
use super::{Next, ReasonExt, Step, accounts, blocker, repair, roll, shrink, transport};
use crate::clock;
use crate::cluster::build::secret::subject;
use crate::cluster::desired::Source;
use crate::cluster::desired::names::Holder;
use crate::cluster::view::{
    Authority, Cause, Clients, Expiry, Leaf, Presence, Response, Slot, Supply, Transport, View,
};
use crate::cluster::wait::{Reason, Wait, first_few};
use crate::crd::conditions;
use crate::crd::conditions::CLIENT_RESTART_NEEDED;
use crate::crd::labels::RESTART_CLIENTS_ANNOTATION;
use crate::store::Group;

/// A certificate that expires this soon is replaced without waiting for members to trust the next
/// authority.
const URGENT_SECS: i64 = 600;

/// The steps and waits of all of the store's Secrets.
pub(super) fn plan(view: &View) -> Vec<Step> {
    let certificates = &view.certificates;
    let mut steps = Vec::new();

    steps.extend(certificates.surplus.iter().cloned().map(Step::DeleteSecret));
    if let Some(authority) = &certificates.authority {
        steps.extend(plan_authority(view, authority));
    }
    for (holder, leaf) in &certificates.leaves {
        if is_withheld(view, holder, leaf) {
            continue;
        }
        steps.extend(plan_supply(holder, leaf));
        steps.extend(plan_leaf(view, holder, leaf));
    }
    steps.extend(refuse_limited_clients(view));
    if let Some(expiry) = &certificates.expiry
        && expiry.is_near
    {
        steps.push(Reason::CertificateExpiring.wait(expiry_message(view, expiry)));
    }

    // Members that share a Secret of the user's also share its problem, which is reported once.
    steps.dedup();
    steps
}

/// A client gets no new certificate that could do more than its permissions allow.
fn is_withheld(view: &View, holder: &Holder, leaf: &Leaf) -> bool {
    let Holder::NamedClient(client) = holder else {
        return false;
    };

    // While `spec.auth` is pending or refused, any certificate reads everything.
    let is_open = view.is_open_against_spec() && requires_certificates(view);

    // Only the certificate that a client holds shows that it could log in as its user before.
    let gains_user = leaf.certificate.is_none() || leaf.is_renamed;

    (is_new(view, holder, leaf) && is_open)
        || would_be_unlimited(view, holder, leaf)
        || (gains_user && accounts::may_get_foreign_rights(view, client))
}

/// Whether the holder has never had a certificate.
fn is_new(view: &View, holder: &Holder, leaf: &Leaf) -> bool {
    leaf.certificate.is_none() && recorded_end(view, &view.desired.secret(holder)).is_none()
}

/// Whether a certificate is what lets a client in. Clients that still use plain text can do
/// everything anyway, and need their certificates first.
fn requires_certificates(view: &View) -> bool {
    view.pods().all(|pod| pod.transport == Transport::Tls)
}

/// Whether the holder is a new client with permissions, in a store that would not check them.
fn would_be_unlimited(view: &View, holder: &Holder, leaf: &Leaf) -> bool {
    if !view.ignores_permissions() || !is_new(view, holder, leaf) {
        return false;
    }

    let user = subject(&view.desired, holder).common_name;
    let permissions = view.desired.auth.clients.get(&user);
    permissions.is_some_and(|all| !all.is_empty())
        && view.transport == Transport::Tls
        && requires_certificates(view)
}

/// Says why those clients get no certificate.
fn refuse_limited_clients(view: &View) -> Option<Step> {
    let secrets: Vec<String> = (view.certificates.leaves.iter())
        .filter(|(holder, leaf)| would_be_unlimited(view, holder, leaf))
        .map(|(holder, _)| view.desired.secret(holder))
        .collect();

    (!secrets.is_empty()).then(|| {
        Reason::AuthRefused.wait(format!(
            "the store does not check permissions, so a new client that has any gets no \
             certificate ({}): {DECIDE_ON_AUTH}",
            first_few(&secrets)
        ))
    })
}

/// The next step for the authority's Secret: the start of a rotation, its end, or a wait between.
fn plan_authority(view: &View, authority: &Authority) -> Option<Step> {
    let secret_name = || view.desired.authority_secret();
    if let Some(wait) = blocker(authority.presence, "Secret", secret_name) {
        return Some(wait);
    }
    // Another issuer's authority becomes known only with the first certificate that it supplies.
    if authority.unknown {
        return None;
    }

    if !is_recorded(view, authority) || authority.unlabelled {
        return Some(Step::TrustAuthority);
    }
    if !needs_overlap(view, authority) {
        return None;
    }

    // The first overlap lasts until every certificate is of the new authority. `plan_leaf` reissues
    // them, so all that is left to do here is to say what they wait for.
    let Some(switched_at) = last_switch(view) else {
        return may_switch(view, authority).err().map(Step::Wait);
    };

    // The second overlap lasts until the old authority is distrusted.
    if !authority.overlapping {
        return None;
    }
    Some(match may_retire(view, authority, switched_at) {
        Ok(()) => Step::RetireAuthority,
        Err(wait) => Step::Wait(wait),
    })
}

/// When the last certificate changed to the new authority. None while one has yet to change.
fn last_switch(view: &View) -> Option<i64> {
    let mut latest = 0;
    for leaf in view.certificates.leaves.values() {
        if leaf.certificate.is_some() {
            latest = latest.max(leaf.switched_at?);
        }
    }
    Some(latest)
}

/// Whether the authority's Secret is ready for certificates to be written: it trusts the authority
/// that signs them, and it records that clients are locked out if they are. A new certificate would
/// erase the evidence of that.
fn is_recorded(view: &View, authority: &Authority) -> bool {
    authority.presence == Presence::Current
        && (authority.clients == Some(Clients::LockedOut) || !locks_clients_out(view, authority))
}

/// Whether clients are about to meet a member's certificate whose authority they may not trust.
fn locks_clients_out(view: &View, authority: &Authority) -> bool {
    must_switch_early(view, authority) || secrets_went_back(view)
}

/// Whether a member that clients know has lost its certificate, and can only get one of an
/// authority that they have not had the time to load.
fn must_switch_early(view: &View, authority: &Authority) -> bool {
    let clients_are_restarting =
        authority.clients.is_some() && view.now < switch_time(view, authority);
    let clients_may_lack_authority = authority.is_new || clients_are_restarting;

    let has_lost_certificate = |slot: &Slot| {
        let leaf = view.certificates.leaves.get(&Holder::Member(slot.ordinal));
        leaf.is_some_and(|leaf| leaf.certificate.is_none()) && has_served_tls(view, slot)
    };
    clients_may_lack_authority && view.slots.values().any(has_lost_certificate)
}

/// Whether the slot has a voter that clients may have reached over TLS. The claim says who votes,
/// because members without certificates may have no quorum to ask.
fn has_served_tls(view: &View, slot: &Slot) -> bool {
    let Some(volume) = &slot.volume else {
        return false;
    };

    // The clients get their Secret once the first member has answered, which may be before its
    // claim is annotated. Until then the claim has the transport of its creation, so a member that
    // has since been started in plain text may cause a needless report. That is the safer mistake.
    let is_founder = view.slots.values().all(|slot| slot.marked_id().is_none());
    let is_voter = (is_founder || volume.marks.member_id.is_some()) && !volume.marks.learner;
    if !is_voter || !view.has_member(slot) {
        return false;
    }

    if let Some(pod) = &slot.pod {
        return pod.transport.has_tls();
    }

    // While a store is converted to TLS, its claims are annotated before any member has a
    // certificate. So the annotation counts only once no pod is left that speaks plain text alone.
    volume.marks.transport.is_some_and(Transport::has_tls)
        && view.pods().all(|pod| pod.transport.has_tls())
}

/// Whether the authority and a member's certificate were replaced by earlier copies, and the
/// authority's Secret does not say so yet. Clients may have dropped that earlier authority.
///
/// Such copies agree with each other, so only the status shows it. What the operator issues later
/// also ends later, so a certificate that ends before the recorded end is an earlier one.
pub fn secrets_went_back(view: &View) -> bool {
    let desired = &view.desired;
    let Some(authority) = &view.certificates.authority else {
        return false;
    };
    // Another issuer's certificates may have any life, so their ends say nothing of their order.
    if desired.tls.source != Source::Operator {
        return false;
    }
    if authority.clients == Some(Clients::LockedOut) || awaits_lost_authority(view) {
        return false;
    }

    // None is less than any time, so a member without a usable certificate counts as earlier. An
    // authority without an end does not, because the operator is about to create that one.
    let authority_is_earlier = authority.not_after.is_some()
        && authority.not_after < recorded_end(view, &desired.authority_secret());
    let a_member_is_earlier = view.certificates.leaves.iter().any(|(holder, leaf)| {
        matches!(holder, Holder::Member(_))
            && leaf.not_after < recorded_end(view, &desired.secret(holder))
    });
    authority_is_earlier && a_member_is_earlier
}

/// The end of the certificate in this Secret, as the last status has it.
pub fn recorded_end(view: &View, secret: &str) -> Option<i64> {
    let mut recorded = view.last_status.certificates.iter();
    let certificate = recorded.find(|certificate| certificate.name == secret)?;
    Some(certificate.not_after.as_ref()?.0.as_second())
}

/// Whether the last status reported locked-out clients. An earlier authority that appears then is
/// taken for the one that they still trust.
pub fn awaits_lost_authority(view: &View) -> bool {
    conditions::get(&view.last_status.conditions, CLIENT_RESTART_NEEDED)
        .is_some_and(|condition| condition.reason == Reason::AuthorityLost.name())
}

/// What `TrustAuthority` records about the clients: whether they must restart, and how soon.
pub fn clients_after_trust(view: &View, authority: &Authority) -> Option<Clients> {
    if authority.clients == Some(Clients::LockedOut) || locks_clients_out(view, authority) {
        return Some(Clients::LockedOut);
    }

    // Only a change of authority concerns clients. A store's first authority is no change.
    let mut leaves = view.certificates.leaves.values();
    let has_any_certificate = leaves.any(|leaf| leaf.certificate.is_some());
    if !authority.is_new || !has_any_certificate {
        return authority.clients;
    }

    // A user who asked for the rotation, or chose an overlap, is prepared to restart the clients.
    // Otherwise nobody may be watching, so they get as long as the old certificates allow.
    Some(match authority.cause {
        Cause::Spec => Clients::WithinOverlap,
        Cause::Secret if view.desired.tls.has_overlap => Clients::WithinOverlap,
        Cause::Secret | Cause::Renewal => Clients::BeforeExpiry,
    })
}

/// When the first overlap ends, and members get certificates of the new authority.
pub fn switch_time(view: &View, authority: &Authority) -> i64 {
    let overlap_secs = view.desired.tls.overlap_secs;
    let overlap_end = authority.extended_at + overlap_secs;
    let Some(old_certificates_end) = authority.previous_until else {
        return overlap_end;
    };

    // A quarter of what the old certificates had left is kept for an operator that is down, and for
    // clients to load their own new certificate.
    let secs_left = (old_certificates_end - authority.extended_at).max(0);
    let latest = authority.extended_at + secs_left * 3 / 4;

    // `overlapSeconds: 0` skips the first overlap, whatever has caused the rotation.
    if authority.clients == Some(Clients::BeforeExpiry) && overlap_secs > 0 {
        latest
    } else {
        latest.min(overlap_end)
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

/// Keeps working members running while clients are locked out, because those clients depend on the
/// connections that they still have. Its wait holds back the disruptive procedures that follow it.
pub(super) fn hold_members(view: &View, group: &Group) -> Next {
    let Some(wait) = authority_lost(view) else {
        return Ok(None);
    };

    let held = [repair::volumes, shrink::plan, transport::plan, roll::plan];
    let has_work_to_hold = held
        .iter()
        .any(|procedure| procedure(view, group) != Ok(None));
    if has_work_to_hold {
        Err(wait)
    } else {
        Ok(None)
    }
}

/// Says when a supplied certificate ends, and what to do about it.
pub fn expiry_message(view: &View, expiry: &Expiry) -> String {
    let secret = &expiry.secret;
    let end = clock::at(expiry.not_after).0;
    let what = match &expiry.authority {
        Some(name) => format!("outlives its authority {name}, and stops working at {end}"),
        None => format!("expires at {end}"),
    };

    let remedy = match (&view.desired.tls.source, &expiry.authority) {
        (Source::CertManager(_), Some(_)) if !expiry.is_near => {
            "it is reissued after cert-manager has renewed the authority, and clients may have to \
             restart then; a longer duration of the authority makes that rare"
        }
        (Source::CertManager(_), Some(_)) => "renew the issuer's authority",
        (Source::CertManager(_), None) => "see why cert-manager does not renew it",
        (_, Some(_)) => "put certificates of a new authority into the Secrets of spec.tls.secrets",
        (_, None) => "put a new certificate into that Secret",
    };
    format!("the certificate in Secret {secret} {what}: {remedy}")
}

/// Asks the issuer for the holder's certificate, or says why the issuer has supplied no usable one.
fn plan_supply(holder: &Holder, leaf: &Leaf) -> Option<Step> {
    match &leaf.supply {
        Supply::Ready | Supply::NotNeeded => None,
        Supply::NotRequested => Some(Step::RequestCertificate(holder.clone())),
        Supply::Pending(why) => Some(Reason::WaitingForCertificate.wait(why)),
        Supply::Invalid(why) => Some(Reason::CertificateInvalid.wait(why)),
    }
}

/// The next step for the holder's Secret: a new certificate, or an update of everything else in it.
fn plan_leaf(view: &View, holder: &Holder, leaf: &Leaf) -> Option<Step> {
    if let Some(wait) = blocker(leaf.presence, "Secret", || view.desired.secret(holder)) {
        return Some(wait);
    }

    if let Some(authority) = &view.certificates.authority {
        // A leaf copies its `ca.crt` from the authority's Secret, which therefore goes first.
        if !is_recorded(view, authority) {
            return None;
        }
        if leaf.supply == Supply::Ready && should_issue(view, authority, leaf) {
            return Some(Step::IssueCertificate(holder.clone()));
        }
    }

    // A Secret that needs a certificate is created with it. The client's Secret of a store in plain
    // text needs none, and is created here.
    let needs_update = leaf.presence == Presence::Differs
        || (leaf.presence == Presence::Absent && leaf.supply == Supply::NotNeeded);
    needs_update.then(|| Step::UpdateSecret(holder.clone()))
}

/// Whether the leaf should get a new certificate now.
fn should_issue(view: &View, authority: &Authority, leaf: &Leaf) -> bool {
    // A renewal by the same authority needs no preparation of members or clients.
    if leaf.switched_at.is_some() {
        return leaf.due;
    }

    is_urgent(view, authority, leaf)
        || !needs_overlap(view, authority)
        || may_switch(view, authority).is_ok()
}

/// Whether the leaf cannot wait for the first overlap, because its certificate is missing or about
/// to expire.
fn is_urgent(view: &View, authority: &Authority, leaf: &Leaf) -> bool {
    let Some(end) = leaf.not_after else {
        return true;
    };

    // A fixed margin could take up the whole overlap of a short-lived certificate. `switch_time`
    // leaves at least the last quarter, so the last eighth begins well after it.
    let margin_secs = ((end - authority.extended_at) / 8).clamp(0, URGENT_SECS);
    leaf.due && end - view.now <= margin_secs
}

/// Whether certificates must wait until members and clients trust their authority.
///
/// With the operator's own authority, a rotation shows in an old one that is still trusted. The
/// user's Secrets may name the old and the new one together, and then both count as current. So the
/// certificates of another issuer always wait.
fn needs_overlap(view: &View, authority: &Authority) -> bool {
    authority.overlapping || view.desired.tls.source != Source::Operator
}

/// Whether members and clients are ready for certificates of the new authority: it is in every
/// Secret, the members have loaded it, and the clients have had their time.
fn may_switch(view: &View, authority: &Authority) -> Result<(), Wait> {
    for (holder, leaf) in &view.certificates.leaves {
        if leaf.presence == Presence::Differs {
            let secret = view.desired.secret(holder);
            let message = format!("adding the new authority to {secret}");
            return Err(Reason::RotatingAuthority.because(message));
        }
    }

    members_have_loaded(view, authority)?;
    wait_for_clients(view, switch_time(view, authority), "ca.crt")
}

/// Whether the old authority may be distrusted: the members have loaded their new certificates, and
/// the clients have had their time since the last one was issued at `switched_at`.
fn may_retire(view: &View, authority: &Authority, switched_at: i64) -> Result<(), Wait> {
    members_have_loaded(view, authority)?;

    // No client can still be using a certificate of an expired authority.
    let overlap_secs = if authority.previous_has_ended {
        0
    } else {
        view.desired.tls.overlap_secs
    };
    wait_for_clients(view, switched_at + overlap_secs, "certificate")
}

/// Requires that every running member uses the authorities and the certificate that are in its
/// Secret now. The kubelet updates a pod's files some time after the Secret has changed.
fn members_have_loaded(view: &View, authority: &Authority) -> Result<(), Wait> {
    for slot in view.slots.values() {
        if !slot.usable_pod().is_some_and(|pod| pod.transport.has_tls()) {
            continue;
        }
        let Some(leaf) = view.certificates.leaves.get(&Holder::Member(slot.ordinal)) else {
            continue;
        };

        let reason = match &slot.response {
            // A member that is not running reads its files when it starts.
            Response::NotAsked => continue,
            // A member that runs and does not answer may still use its old files.
            Response::Failed(_) => Reason::WaitingForMembers,
            Response::Report(report) => {
                let has_authorities = report.trust.as_ref() == Some(&authority.trust);
                let has_certificate = report.certificate == leaf.certificate;
                if has_authorities && has_certificate {
                    continue;
                }
                Reason::LoadingCertificates
            }
        };
        return Err(reason.because(format!(
            "waiting for {} to load its new certificate files",
            view.name(slot)
        )));
    }
    Ok(())
}

/// Gives clients until `deadline` to load a new `file`. They cannot be asked whether they have.
fn wait_for_clients(view: &View, deadline: i64, file: &str) -> Result<(), Wait> {
    if view.now >= deadline {
        return Ok(());
    }

    let end = clock::at(deadline).0;
    Err(Reason::RotatingAuthority.because(format!(
        "rotating the authority: clients must load the new {file} by {end}"
    )))
}
