//! Plans a store's authentication, as `spec.auth` and the permissions in `spec.clients` declare it.
//!
//! ```text
//! create root and the clients' accounts -> enable authentication -> confirm that to the members
//! ```
//!
//! Each arrow is a new pass, so authentication is enabled, and a closed store is opened, only on
//! accounts that were read back. `view/accounts.rs` explains the confirmation.

mod changes;
mod objections;

use std::collections::BTreeSet;

pub(crate) use objections::{etcdctl, shell_name};

use super::{ReasonExt, Step};
use crate::cluster::desired::names::Holder;
use crate::cluster::view::{AccountsRead, Transport, View};
use crate::cluster::wait::{Reason, first_few};
use crate::crd::{AuthMode, RestorePhase, StoreRestore};
use crate::store::accounts::{AccountChange, Accounts, CONFIRMATION_PREFIX};

/// The most calls of one step, so that a pass stays short.
const CHANGES_MAX: usize = 100;

pub(super) fn plan(view: &View) -> Vec<Step> {
    if let Some(why) = view.auth_refusal() {
        return vec![Reason::AuthRefused.wait(why)];
    }

    if view.group.is_none() || view.desired.replicas == 0 || view.is_fenced_by_move() {
        return Vec::new();
    }

    match (view.desired.auth.mode, view.accounts()) {
        (None, _) => Vec::from_iter(view.is_closed().then(stays_closed)),
        (Some(AuthMode::Enabled), Some(accounts)) => enforce(view, accounts),
        (Some(AuthMode::Disabled), Some(accounts)) if accounts.enabled => vec![Step::DisableAuth],
        (Some(AuthMode::Disabled), Some(accounts)) => Vec::from_iter(confirm(view, accounts)),
        (Some(_), None) => Vec::from_iter(wait_for_accounts(view)),
    }
}

/// Whether a certificate for this client may log in as a user that somebody else keeps, although
/// the client declares permissions of its own.
pub(super) fn may_get_foreign_rights(view: &View, client: &str) -> bool {
    let auth = &view.desired.auth;
    let listed = view
        .desired
        .tls
        .clients
        .iter()
        .find(|(name, _)| name == client);
    let Some((_, user)) = listed else {
        return false;
    };
    if !auth.is_enabled() || auth.clients.get(user).is_none_or(Vec::is_empty) {
        return false;
    }

    match view.accounts() {
        Some(accounts) => objections::is_foreign(view, accounts, user),
        // A hibernated store wakes closed, and stays so until the accounts match.
        None => was_in_force(view) && view.desired.replicas > 0,
    }
}

/// Why a restore in place would shut out clients that the store serves now.
pub(super) fn objection_to_restore(view: &View) -> Option<String> {
    if !view.desired.auth.is_enabled() || view.group.is_none() || view.is_closed() {
        return None;
    }
    if view.accounts_read == AccountsRead::NoCertificate {
        let secret = view.desired.secret(&Holder::Client);
        return Some(format!(
            "Secret {secret} has no certificate with the common name root"
        ));
    }

    // Under authentication, a client without a user is shut out already.
    let accounts = view.accounts()?;
    let messages: Vec<String> = (objections::all(view, accounts).into_iter())
        .filter(|objection| !(objection.lacks_user && accounts.enabled))
        .map(|objection| objection.message)
        .collect();
    (!messages.is_empty()).then(|| first_few(&messages))
}

fn stays_closed() -> Step {
    Reason::AuthRefused.wait(
        "the store refuses its clients, because spec.auth was removed before the accounts were \
         confirmed: set spec.auth.mode to Enabled, or to Disabled, which lets every client use all \
         keys",
    )
}

fn wait_for_accounts(view: &View) -> Option<Step> {
    let has_work = view.desired.auth.is_enabled() || view.auth_is_enabled() == Some(true);
    if !has_work && !view.is_closed() {
        return None;
    }

    let secret = view.desired.secret(&Holder::Client);
    Some(match &view.accounts_read {
        AccountsRead::Failed(why) => {
            Reason::ReadingAccounts.wait(format!("cannot read the users and roles: {why}"))
        }
        AccountsRead::NoCertificate => Reason::WaitingForCertificate.wait(format!(
            "waiting for a certificate with the common name root in Secret {secret}, for spec.auth"
        )),
        AccountsRead::NotAsked | AccountsRead::Found(_) => Reason::ReadingAccounts
            .wait("waiting for a healthy member, to read the users and roles"),
    })
}

fn enforce(view: &View, accounts: &Accounts) -> Vec<Step> {
    // Nobody could see the restored accounts beforehand, so one client's must not keep all out.
    if view.is_closed() && view.in_place.restores.iter().any(is_growing) {
        let mut revocations = changes::undeclared(view, accounts);
        revocations.truncate(CHANGES_MAX);
        if !revocations.is_empty() {
            return vec![Step::UpdateAccounts(revocations)];
        }
    }

    let objections = objections::all(view, accounts);
    let messages: Vec<String> = objections
        .iter()
        .map(|objection| objection.message.clone())
        .collect();
    let refusal = (!messages.is_empty()).then(|| Reason::AuthRefused.wait(first_few(&messages)));
    let mut steps = Vec::from_iter(refusal);

    // A closed store keeps a client without a user out as well, so an outage would gain nothing.
    let is_outage = view.is_closed() && has_earlier_data(view);
    let is_refused = (objections.iter()).any(|objection| !(is_outage && objection.lacks_user));

    // Somebody has disabled authentication. That is undone first, whatever else is wrong.
    if !accounts.enabled && was_in_force(view) && !view.is_closed() {
        let mut changes = changes::for_root(accounts);
        changes.push(AccountChange::Enable);
        steps.push(Step::UpdateAccounts(changes));
        return steps;
    }

    // Once authentication is enabled, one client's problem must not keep a removed client in.
    if is_refused && !accounts.enabled {
        return steps;
    }

    let mut changes = changes::all(view, accounts);
    changes.extend(old_confirmations(view, accounts));
    changes.truncate(CHANGES_MAX);

    if !changes.is_empty() {
        steps.push(Step::UpdateAccounts(changes));
    } else if !accounts.enabled {
        // `roll.rs` restarts the members that still accept plain text, and says so.
        let requires_tls = view.pods().all(|pod| pod.transport == Transport::Tls);
        steps.extend(requires_tls.then_some(Step::EnableAuth));
    } else if !(is_refused && view.is_closed()) {
        steps.extend(confirm(view, accounts));
    }
    steps
}

fn is_growing(restore: &StoreRestore) -> bool {
    restore.phase() == Some(RestorePhase::Growing)
}

/// Whether the store was restored or has served, so that tenants wait for it.
fn has_earlier_data(view: &View) -> bool {
    view.in_place.epoch > 0 || view.desired.restore.is_some() || was_in_force(view)
}

/// Whether the clients were limited to their permissions when the store last answered.
fn was_in_force(view: &View) -> bool {
    let recorded = view.last_status.auth.as_ref();
    recorded.is_some_and(|auth| auth.enabled)
}

/// The confirmations that a pod needs whenever its container starts, or that the next pod will.
fn needed_confirmations(view: &View) -> BTreeSet<String> {
    let of_pods = view.pods().filter_map(|pod| pod.awaited_role.clone());
    let of_next_pod = view.awaits_confirmation().then(|| view.confirmation());
    of_pods.chain(of_next_pod).collect()
}

fn confirm(view: &View, accounts: &Accounts) -> Option<Step> {
    let mut needed = needed_confirmations(view).into_iter();
    let missing = needed.find(|role| !accounts.roles.contains_key(role))?;
    Some(Step::ConfirmAccounts(missing))
}

/// Deletes the confirmations that no pod needs, such as those that a restore has brought along.
fn old_confirmations(view: &View, accounts: &Accounts) -> Vec<AccountChange> {
    let mut kept = needed_confirmations(view);
    kept.insert(view.confirmation());

    (accounts.roles.keys())
        .filter(|role| role.starts_with(CONFIRMATION_PREFIX) && !kept.contains(*role))
        .filter(|role| accounts.users.values().all(|held| !held.contains(*role)))
        .map(|role| AccountChange::DeleteRole(role.clone()))
        .collect()
}
