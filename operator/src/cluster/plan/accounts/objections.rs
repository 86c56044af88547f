//! Finds the clients whose accounts cannot be made to match the spec, and words the advice.

use std::collections::BTreeSet;

use crate::cluster::view::View;
use crate::store::accounts::{Accounts, ROLE_PREFIX, ROOT};

pub(super) struct Objection {
    pub(super) message: String,
    /// The client can do nothing. Otherwise it may be able to do more than it should.
    pub(super) lacks_user: bool,
}

pub(super) fn all(view: &View, accounts: &Accounts) -> Vec<Objection> {
    let clients = view.desired.auth.clients.iter();
    clients
        .filter(|(user, _)| *user != ROOT)
        .filter_map(|(user, permissions)| {
            let message = if permissions.is_empty() {
                lockout(view, accounts, user)?
            } else {
                clash(view, accounts, user)?
            };
            let lacks_user = accounts.users.get(user).is_none_or(BTreeSet::is_empty);
            Some(Objection {
                message,
                lacks_user,
            })
        })
        .collect()
}

/// A client without permissions needs a user that somebody else keeps.
fn lockout(view: &View, accounts: &Accounts, user: &str) -> Option<String> {
    let name = shell_name(user);
    let grant = etcdctl(view, &format!("user grant-role {name} ROLE"));
    let has_no_role = accounts.users.get(user).is_none_or(BTreeSet::is_empty);
    let problem = if view.manages_user(accounts, user) && !has_no_role {
        let revoke = etcdctl(
            view,
            &format!("user revoke-role {name} {ROLE_PREFIX}{name}"),
        );
        format!(
            "would be locked out without permissions, so its user keeps the earlier ones: to keep \
             that user yourself, create a role, run {grant} and then {revoke}; otherwise"
        )
    } else if has_no_role {
        format!(
            "has neither permissions nor a user with a role, so authentication locks it out: \
             make sure that this user and a role exist and run {grant},"
        )
    } else {
        return None;
    };
    Some(format!(
        "the client {user:?} {problem} give it permissions in spec.clients, or remove it there"
    ))
}

/// Whether the user exists, and somebody else keeps it.
pub(super) fn is_foreign(view: &View, accounts: &Accounts, user: &str) -> bool {
    accounts.users.contains_key(user) && !view.manages_user(accounts, user)
}

/// A client with permissions must not have a user that somebody else keeps.
fn clash(view: &View, accounts: &Accounts, user: &str) -> Option<String> {
    if !is_foreign(view, accounts, user) {
        return None;
    }

    let name = shell_name(user);
    let mut commands = Vec::new();
    if !accounts.roles.contains_key(&format!("{ROLE_PREFIX}{user}")) {
        commands.push(etcdctl(view, &format!("role add {ROLE_PREFIX}{name}")));
    }
    let grant = format!("user grant-role {name} {ROLE_PREFIX}{name}");
    commands.push(etcdctl(view, &grant));

    Some(format!(
        "somebody else keeps the user {user:?}, so its client's permissions are not applied, \
         and a missing certificate is not issued: remove the permissions from spec.clients or, to \
         let the operator replace that user's roles, run {}",
        commands.join(" and then ")
    ))
}

/// The quoted command that runs etcdctl as root.
pub(crate) fn etcdctl(view: &View, arguments: &str) -> String {
    let store = &view.desired.name;
    format!("`kubectl ballast shell {store} -- etcdctl {arguments}`")
}

/// The user's name for a command, or a placeholder if a shell or etcdctl could misread that name.
pub(crate) fn shell_name(user: &str) -> &str {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_.:/@".contains(letter);
    if user.chars().all(is_plain) && !user.starts_with('-') {
        user
    } else {
        "USER"
    }
}
