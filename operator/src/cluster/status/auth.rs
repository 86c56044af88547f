//! Records the state of authentication, and computes the conditions Authenticated and AuthWarning.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::clock;
use crate::cluster::desired::Source;
use crate::cluster::plan::{Decision, Step, etcdctl, shell_name};
use crate::cluster::view::View;
use crate::cluster::wait::{Reason, first_few};
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{AuthMode, FormerCertificate, StoreClusterStatus, UserStatus};
use crate::store::accounts::{Accounts, ROOT};

/// The most users that the status lists. The clients that were removed longest ago give way.
const USERS_MAX: usize = 1000;

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    status.closed_by_default = view.remembers_closing();

    if let Some(recorded) = &mut status.auth {
        let is_stopped = view.pods().next().is_none();
        recorded.hibernated = is_stopped && (recorded.hibernated || view.desired.replicas == 0);

        // Clients also come and go while the store does not answer.
        for user in &mut recorded.users {
            user.clients = clients_of(view, &user.name);
            user.former_certificate = former_certificate(view, &user.name);
        }
    }

    let Some(enabled) = view.auth_is_enabled() else {
        return;
    };

    // No client of a new store can have relied on open access if its restored data is closed.
    let is_first_answer = status.auth.is_none() && view.desired.restore.is_some();
    status.closed_by_default |= is_first_answer && enabled && view.desired.auth.is_undecided();

    let recorded = status.auth.get_or_insert_default();
    recorded.enabled = enabled;

    if let Some(accounts) = view.accounts().filter(|_| view.desired.auth.is_enabled()) {
        let known = recorded.users.iter().map(|user| &user.name);
        let names: BTreeSet<&String> = accounts.users.keys().chain(known).collect();
        let mut users: Vec<UserStatus> = (names.into_iter())
            .filter_map(|name| user(view, accounts, name))
            .collect();

        users.sort_by_key(|user| user.removed_time.as_ref().map(|time| Reverse(time.0)));
        users.truncate(USERS_MAX);
        recorded.users = users;
    }
}

/// A user is listed for as long as a client's certificate may be valid for it.
fn user(view: &View, accounts: &Accounts, name: &str) -> Option<UserStatus> {
    let former_certificate = former_certificate(view, name);
    let removed_time = if view.desired.auth.clients.contains_key(name) {
        None
    } else {
        let recorded = view.recorded_user(name)?.removed_time.clone();
        let time = recorded.unwrap_or_else(|| clock::at(view.now));
        let is_old = view.now - time.0.as_second() > view.desired.tls.validity_secs;
        if is_old && former_certificate.is_none() {
            return None;
        }
        Some(time)
    };

    let exists = accounts.users.contains_key(name);
    let managed = if exists {
        view.manages_user(accounts, name)
    } else {
        view.recorded_user(name)?.managed
    };

    Some(UserStatus {
        name: name.to_owned(),
        managed,
        exists,
        removed_time,
        clients: clients_of(view, name),
        former_certificate,
    })
}

/// The names in `spec.clients` whose common name is this user.
fn clients_of(view: &View, name: &str) -> Vec<String> {
    (view.desired.tls.clients.iter())
        .filter(|(_, user)| user == name)
        .map(|(client, _)| client.clone())
        .collect()
}

/// A removed client's certificate for this user, while it may be valid.
fn former_certificate(view: &View, name: &str) -> Option<FormerCertificate> {
    last_given_up(view, view.recorded_user(name)?, &clients_of(view, name))
        .filter(|certificate| may_be_valid(view, certificate))
}

/// The certificate of the last client that has given up this user. `clients` have the user now.
fn last_given_up(
    view: &View,
    recorded: &UserStatus,
    clients: &[String],
) -> Option<FormerCertificate> {
    let desired = &view.desired;
    let validity_secs = desired.tls.validity_secs;

    // One edit may remove a client, and give its common name to another.
    if recorded.clients.iter().any(|name| !clients.contains(name)) {
        // The validity may have been longer when the certificates were issued.
        let issued = (view.last_status.certificates.iter())
            .filter(|certificate| certificate.name != desired.authority_secret())
            .filter_map(|certificate| certificate.not_after.clone());
        let earlier = (recorded.former_certificate.iter()).map(|former| former.not_after.clone());
        return Some(FormerCertificate {
            removed_time: clock::at(view.now),
            not_after: (issued.chain(earlier)).fold(clock::at(view.now + validity_secs), Ord::max),
        });
    }

    // Release 0.5.0 recorded only the time of the removal.
    recorded.former_certificate.clone().or_else(|| {
        let removed_time = recorded.removed_time.clone()?;
        Some(FormerCertificate {
            not_after: clock::at(removed_time.0.as_second() + validity_secs),
            removed_time,
        })
    })
}

/// Whether the certificate has neither expired nor lost its CA. Only the operator's own CA is known
/// to get a new key when it is replaced.
fn may_be_valid(view: &View, certificate: &FormerCertificate) -> bool {
    let has_new_authority = (view.certificates.authority.as_ref()).is_some_and(|authority| {
        authority.extended_at > certificate.removed_time.0.as_second() && !authority.overlapping
    });
    let is_distrusted = has_new_authority && matches!(view.desired.tls.source, Source::Operator);
    view.now <= certificate.not_after.0.as_second() && !is_distrusted
}

/// None while nothing is known of a store that does not declare authentication.
pub(super) fn authenticated(
    status: &StoreClusterStatus,
    view: &View,
    decision: &Decision,
) -> Option<ConditionState> {
    let state = |status, reason, message| Some(ConditionState::new(status, reason, message));
    let mode = view.desired.auth.mode;

    if view.is_closed() {
        let message = "the members refuse their clients until the accounts match the spec";
        return state(Status::False, reason::AWAITING_ACCOUNTS, message);
    }
    if mode == Some(AuthMode::Enabled) && view.auth_is_enabled().is_none() {
        let message = "the store is not running or is unreachable";
        return state(Status::Unknown, reason::STORE_UNREACHABLE, message);
    }

    if !status.auth.as_ref()?.enabled {
        let message = match mode {
            None => "every client can read and write all keys: set spec.auth to limit them",
            Some(AuthMode::Disabled) => {
                "every client can read and write all keys, as spec.auth asks"
            }
            Some(AuthMode::Enabled) => {
                "every client can read and write all keys until spec.auth is applied"
            }
        };
        return state(Status::False, reason::OPEN_TO_ALL_CLIENTS, message);
    }
    if mode.is_none() {
        let message = "authentication is enabled, but without spec.auth a restore may disable it";
        return state(Status::True, reason::ENABLED_UNMANAGED, message);
    }

    // `kubectl wait` must not end before a removed client is out.
    let is_held = view.desired.paused || view.is_fenced_by_move();
    if view.accounts().is_none() || is_held || is_unapplied(decision) {
        let message = "authentication is enabled, but the accounts are not known to match the spec";
        return state(Status::Unknown, reason::ACCOUNTS_PENDING, message);
    }

    let message = if view.desired.auth.clients.contains_key(ROOT) {
        "each client is limited to its permissions, but the one named root may do everything"
    } else {
        "each client is limited to its permissions"
    };
    state(Status::True, reason::ACCOUNTS_MATCH, message)
}

/// Whether a part of `spec.auth` or of the permissions is pending or refused.
pub(super) fn is_unapplied(decision: &Decision) -> bool {
    decision.pending.iter().any(|step| match step {
        Step::Wait(wait) => wait.reason == Reason::AuthRefused,
        _ => step.changes_accounts(),
    })
}

/// What works as declared, but probably not as intended. The reason is that of the worst finding.
pub(super) fn warning(status: &StoreClusterStatus, view: &View) -> Option<ConditionState> {
    let desired = &view.desired;
    let prefixes: Vec<Prefix<'_>> = (desired.auth.clients.iter())
        .flat_map(|(user, permissions)| {
            permissions.iter().map(move |permission| Prefix {
                user,
                text: &permission.prefix,
            })
        })
        .collect();

    let enforced = status.auth.iter().filter(|auth| auth.enabled);
    let mut users = enforced.flat_map(|auth| &auth.users);
    let has_abandoned_users = users.any(|user| user.managed && user.exists);
    if desired.auth.mode.is_none() && (!prefixes.is_empty() || has_abandoned_users) {
        return Some(ConditionState::new(
            Status::True,
            reason::PERMISSIONS_NOT_APPLIED,
            "the operator neither applies permissions nor deletes the users of removed clients: \
             set spec.auth.mode to Enabled",
        ));
    }
    if !desired.auth.is_enabled() {
        return None;
    }

    let no_compaction = (desired.compaction.is_none() && !prefixes.is_empty()).then(|| {
        "only root may compact, so the history grows unless a client is root: set spec.compaction"
            .to_owned()
    });
    let mut kinds = vec![
        (reason::USER_REMAINS, remaining_users(status, view)),
        (reason::COMMON_NAME_REUSED, reused_names(status)),
        (reason::PREFIXES_OVERLAP, overlaps(&prefixes)),
        (reason::DOUBTFUL_PREFIX, doubtful(&prefixes)),
        (reason::NO_COMPACTION, Vec::from_iter(no_compaction)),
    ];
    kinds.retain(|(_, findings)| !findings.is_empty());

    let (worst, _) = kinds.first()?;
    let messages: Vec<String> = kinds.iter().map(|(_, found)| first_few(found)).collect();
    Some(ConditionState::new(
        Status::True,
        worst,
        messages.join("; "),
    ))
}

/// A prefix on which a client has a permission.
#[derive(Clone, Copy)]
struct Prefix<'a> {
    user: &'a str,
    text: &'a str,
}

fn remaining_users(status: &StoreClusterStatus, view: &View) -> Vec<String> {
    let users = status.auth.iter().flat_map(|auth| &auth.users);
    users
        .filter(|user| user.removed_time.is_some() && user.exists && !user.managed)
        .map(|UserStatus { name, .. }| {
            let remedy = if name == ROOT {
                "replace the store's CA, unless you have done so since".to_owned()
            } else {
                let command = etcdctl(view, &format!("user delete {}", shell_name(name)));
                format!("run {command}")
            };
            format!(
                "a removed client's certificate still works, because the operator does not manage \
                 its user {name:?}: to shut it out, {remedy}"
            )
        })
        .collect()
}

fn reused_names(status: &StoreClusterStatus) -> Vec<String> {
    let users = status.auth.iter().flat_map(|auth| &auth.users);
    users
        .filter(|user| !user.clients.is_empty())
        .filter_map(|user| {
            let until = user.former_certificate.as_ref()?.not_after.0;
            Some(format!(
                "a removed client had the common name {:?} too, so its certificate may use the keys \
                 of the client {} until {until}: give that client another commonName, and restart \
                 it with its new certificate",
                user.name,
                user.clients.join(" and ")
            ))
        })
        .collect()
}

/// One finding for each prefix that contains another client's.
fn overlaps(prefixes: &[Prefix<'_>]) -> Vec<String> {
    // In sorted order, the prefixes that one contains follow it directly.
    let mut sorted = prefixes.to_vec();
    sorted.sort_by_key(|prefix| prefix.text);

    let mut findings = Vec::new();
    for (index, outer) in sorted.iter().enumerate() {
        let mut contained =
            (sorted[index + 1..].iter()).take_while(|inner| inner.text.starts_with(outer.text));
        if let Some(inner) = contained.find(|inner| inner.user != outer.user) {
            findings.push(format!(
                "the prefix {:?} of {:?} covers the prefix {:?} of {:?}",
                outer.text, outer.user, inner.text, inner.user
            ));
        }
    }
    findings
}

fn doubtful(prefixes: &[Prefix<'_>]) -> Vec<String> {
    let finding = |Prefix { user, text }: &Prefix<'_>| {
        let doubt = if text.contains('*') {
            "has a star, which is no wildcard here"
        } else if text.trim() != *text {
            "begins or ends with white space, which is part of it"
        } else if !text.ends_with('/') {
            "lacks a final slash, so it also covers longer names"
        } else {
            return None;
        };
        Some(format!("the prefix {text:?} of {user:?} {doubt}"))
    };
    prefixes.iter().filter_map(finding).collect()
}
