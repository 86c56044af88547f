//! Models the server's Auth service. The suite `operator_model` holds it against a real member.

use std::collections::BTreeSet;

use ballast_operator::store::accounts::{AccountChange, Accounts, ROOT};

/// Applies a call of root. None if the server refuses it, and then nothing has changed.
pub(crate) fn apply(accounts: &mut Accounts, change: AccountChange) -> Option<()> {
    let Accounts {
        enabled,
        users,
        roles,
    } = accounts;
    let require = |holds: bool| holds.then_some(());

    match change {
        AccountChange::AddUser(user) => {
            require(!users.contains_key(&user))?;
            users.insert(user, BTreeSet::new());
        }
        AccountChange::DeleteUser(user) => {
            require(!(*enabled && user == ROOT))?;
            users.remove(&user)?;
        }
        AccountChange::AddRole(role) => {
            require(!roles.contains_key(&role))?;
            roles.insert(role, Vec::new());
        }
        AccountChange::DeleteRole(role) => {
            require(!(*enabled && role == ROOT))?;
            roles.remove(&role)?;
            for held in users.values_mut() {
                held.remove(&role);
            }
        }
        AccountChange::GrantRole { user, role } => {
            require(role == ROOT || roles.contains_key(&role))?;
            users.get_mut(&user)?.insert(role);
        }
        AccountChange::RevokeRole { user, role } => {
            require(!(*enabled && user == ROOT && role == ROOT))?;
            require(users.get_mut(&user)?.remove(&role))?;
        }
        AccountChange::GrantPermission(role, new) => {
            // Only the first permission with this key can be replaced.
            let granted = roles.get_mut(&role)?;
            require(!new.is_refused_beside(granted))?;
            match granted.iter_mut().find(|old| old.key == new.key) {
                Some(old) if old.has_range_of(&new) => *old = new,
                _ => granted.insert(granted.partition_point(|old| old.key <= new.key), new),
            }
        }
        AccountChange::RevokePermission(role, range) => {
            let granted = roles.get_mut(&role)?;
            require(granted.iter().any(|old| old.has_range_of(&range)))?;
            granted.retain(|old| !old.has_range_of(&range));
        }
        AccountChange::Enable => {
            require(users.get(ROOT)?.contains(ROOT))?;
            *enabled = true;
        }
        AccountChange::Disable => *enabled = false,
    }
    Some(())
}
