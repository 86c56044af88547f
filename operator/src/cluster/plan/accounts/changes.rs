//! Lists the calls that bring a store's accounts to those of its spec.
//!
//! Promises: the operator may die between any two calls. A client can read throughout whatever
//! it may both before and after. No call changes a user that the operator does not manage, except
//! that root gets the role root.

use crate::cluster::view::View;
use crate::crd::PermissionSpec;
use crate::store::accounts::{AccountChange, Accounts, Permission, ROLE_PREFIX, ROOT};

pub(super) fn all(view: &View, accounts: &Accounts) -> Vec<AccountChange> {
    let clients = &view.desired.auth.clients;
    let mut changes = for_root(accounts);

    // Removals come before the other clients, because they are urgent.
    for user in accounts.users.keys() {
        if !clients.contains_key(user) && view.manages_user(accounts, user) {
            changes.push(AccountChange::DeleteUser(user.clone()));
        }
    }

    for (user, permissions) in clients {
        let is_free = !accounts.users.contains_key(user) && user != ROOT;
        if !permissions.is_empty() && (is_free || view.manages_user(accounts, user)) {
            changes.extend(for_client(accounts, user, permissions));
        }
    }

    // A role goes after its user, because it is the evidence that the user is the operator's. It
    // stays while anybody holds it, because its deletion would change that account.
    for role in accounts.roles.keys() {
        if let Some(user) = role.strip_prefix(ROLE_PREFIX)
            && !clients.contains_key(user)
            && accounts.users.values().all(|held| !held.contains(role))
        {
            changes.push(AccountChange::DeleteRole(role.clone()));
        }
    }
    changes
}

/// Takes the operator's role from the user of each client that no longer declares permissions.
pub(super) fn undeclared(view: &View, accounts: &Accounts) -> Vec<AccountChange> {
    (view.desired.auth.clients.iter())
        .filter(|(user, permissions)| permissions.is_empty() && view.manages_user(accounts, user))
        .filter_map(|(user, _)| {
            let role = accounts
                .users
                .get(user)?
                .get(&format!("{ROLE_PREFIX}{user}"))?;
            Some(AccountChange::RevokeRole {
                user: user.clone(),
                role: role.clone(),
            })
        })
        .collect()
}

/// An existing root keeps its password.
pub(super) fn for_root(accounts: &Accounts) -> Vec<AccountChange> {
    let grant = AccountChange::GrantRole {
        user: ROOT.to_owned(),
        role: ROOT.to_owned(),
    };
    match accounts.users.get(ROOT) {
        None => vec![AccountChange::AddUser(ROOT.to_owned()), grant],
        Some(held) if !held.contains(ROOT) => vec![grant],
        Some(_) => Vec::new(),
    }
}

fn for_client(accounts: &Accounts, user: &str, declared: &[PermissionSpec]) -> Vec<AccountChange> {
    let role = format!("{ROLE_PREFIX}{user}");
    let mut changes = Vec::new();

    // The role comes first, so that a user without a role is known to be the operator's.
    let granted = accounts.roles.get(&role);
    if granted.is_none() {
        changes.push(AccountChange::AddRole(role.clone()));
    }
    changes.extend(for_role(
        &role,
        granted.map_or(&[], Vec::as_slice),
        declared,
    ));

    let held = accounts.users.get(user);
    if held.is_none() {
        changes.push(AccountChange::AddUser(user.to_owned()));
    }
    if held.is_none_or(|held| !held.contains(&role)) {
        changes.push(AccountChange::GrantRole {
            user: user.to_owned(),
            role: role.clone(),
        });
    }

    for other in held.into_iter().flatten().filter(|other| **other != role) {
        changes.push(AccountChange::RevokeRole {
            user: user.to_owned(),
            role: other.clone(),
        });
    }
    changes
}

fn for_role(role: &str, granted: &[Permission], declared: &[PermissionSpec]) -> Vec<AccountChange> {
    let grant = |new: &Permission| AccountChange::GrantPermission(role.to_owned(), new.clone());
    let revoke = |old: &Permission| AccountChange::RevokePermission(role.to_owned(), old.clone());

    // Grants come first, because a watch ends as soon as its user may not read. A grant replaces
    // the access to its range, so among them the widest access comes first.
    let mut wanted: Vec<Permission> = declared.iter().map(Permission::of).collect();
    wanted.sort_by_key(|permission| permission.access);
    let (mut changes, mut kept) = (Vec::new(), granted.to_vec());
    for new in wanted.iter().filter(|new| !granted.contains(new)) {
        // The store refuses to narrow a permission that is not the first with its key, so those
        // before it go first. Only a person can have granted them.
        while new.is_refused_beside(&kept)
            && let Some(first) = kept.iter().find(|old| old.key == new.key).cloned()
        {
            kept.retain(|old| !old.has_range_of(&first));
            changes.push(revoke(&first));
        }
        changes.push(grant(new));
    }

    let mut revoked: Vec<&Permission> = Vec::new();
    for old in kept.iter().filter(|old| !wanted.contains(old)) {
        if revoked.iter().any(|other| other.has_range_of(old)) {
            continue;
        }
        match wanted.iter().find(|new| new.has_range_of(old)) {
            None => changes.push(revoke(old)),
            // As in etcd, a role can come to hold one range twice, and a revocation takes both.
            Some(new) if granted.contains(new) => changes.extend([revoke(old), grant(new)]),
            Some(_) => {}
        }
        revoked.push(old);
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::Access;

    #[test]
    fn a_grant_that_the_store_would_refuse_follows_a_revocation() {
        let spec = |access| PermissionSpec {
            prefix: "/a/".to_owned(),
            access,
        };
        let wide = Permission::of(&spec(Access::ReadWrite));
        let narrow = Permission::of(&spec(Access::Read));
        let single_key = Permission {
            range_end: Vec::new(),
            ..wide.clone()
        };
        let grant = AccountChange::GrantPermission("r".to_owned(), narrow);
        let revoke =
            |old: &Permission| AccountChange::RevokePermission("r".to_owned(), old.clone());
        let narrowing = |granted: &[Permission]| for_role("r", granted, &[spec(Access::Read)]);

        // The grant replaces the wider permission only if that is the first with its key.
        assert_eq!(
            narrowing(&[wide.clone(), single_key.clone()]),
            [grant.clone(), revoke(&single_key)]
        );
        assert_eq!(
            narrowing(&[single_key.clone(), wide.clone()]),
            [revoke(&single_key), grant.clone()]
        );
        assert_eq!(
            narrowing(&[single_key.clone(), wide.clone(), wide.clone()]),
            [revoke(&single_key), revoke(&wide), grant]
        );
    }
}
