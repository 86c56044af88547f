//! Computes the conditions that tell a person about certificates. They are present only while true.

use crate::clock;
use crate::cluster::plan::{authority_lost, expiry_message, switch_time};
use crate::cluster::view::{Clients, Presence, View};
use crate::cluster::wait::Reason;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::labels::RESTART_CLIENTS_ANNOTATION;

/// The problem of a store whose clients are locked out.
pub(super) fn lost(view: &View) -> Option<ConditionState> {
    let wait = authority_lost(view)?;
    Some(ConditionState::new(
        Status::True,
        wait.reason.name(),
        wait.message,
    ))
}

/// The ClientRestartNeeded condition. A restart helps only once the clients' Secrets are written.
pub(super) fn client_restart_needed(view: &View) -> Option<ConditionState> {
    let all = &view.certificates;
    let authority = all.authority.as_ref()?;
    let mut clients = all.leaves.iter().filter(|(holder, _)| holder.is_client());
    if authority.clients? == Clients::LockedOut {
        return lost(view);
    }
    let deadline = switch_time(view, authority);
    // The user's own `ca.crt` may keep the old authority, and then no step ends the rotation.
    let is_over = !authority.overlapping && view.now >= deadline;
    if is_over || clients.any(|(_, leaf)| leaf.presence == Presence::Differs) {
        return None;
    }
    let message = format!(
        "the store's authority changes at {}: before then, restart the clients that read ca.crt \
         only at startup, such as kube-apiserver, and then run \
         `kubectl annotate secret {} {RESTART_CLIENTS_ANNOTATION}-`",
        clock::at(deadline).0,
        view.desired.authority_secret()
    );
    let reason = Reason::RotatingAuthority.name();
    Some(ConditionState::new(Status::True, reason, message))
}

/// The CertificateWarning condition. Its reason is that of the first warning.
pub(super) fn warning(view: &View) -> Option<ConditionState> {
    let all = &view.certificates;
    let outlives = all.expiry.as_ref().filter(|it| it.authority.is_some());
    let outlives = outlives.map(|it| (reason::OUTLIVES_AUTHORITY, expiry_message(view, it)));
    let is_open = all.authority.as_ref()?.trusts_whole_root;
    let open = is_open.then(|| {
        let message = "members accept every certificate under the root authority, also those of \
            other intermediates: set spec.tls.trust to Issuer, or to Root if that is intended";
        (reason::TRUSTS_WHOLE_ROOT, message.to_owned())
    });
    let (reason, message) = open
        .into_iter()
        .chain(outlives)
        .reduce(|(reason, first), (_, next)| (reason, format!("{first}; {next}")))?;
    Some(ConditionState::new(Status::True, reason, message))
}
