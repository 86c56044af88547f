//! Models a store's accounts and the members' gates, and judges each of the operator's calls.

use std::collections::BTreeSet;

use ballast_operator::cluster::desired::names::Holder;
use ballast_operator::cluster::view::{AccountsRead, Transport, View};
use ballast_operator::crd::{Access, AuthMode};
use ballast_operator::store::Admission;
use ballast_operator::store::accounts::{
    AccountChange, Accounts, CONFIRMATION_PREFIX, Permission, ROLE_PREFIX, ROOT,
};
use rand::prelude::*;

use super::kubelet::Pod;
use super::{World, auth_service};
use crate::invariants::{Verdict, ensure};

pub(crate) const PREFIXES: [&str; 4] = ["/", "/a/", "/a/x/", "/b/"];
pub(crate) const ACCESSES: [Access; 3] = [Access::ReadWrite, Access::Read, Access::Write];
/// The users of clients that never clash with a stranger's.
pub(crate) const TENANTS: [&str; 3] = ["a", "b", "it's \"c\""];
/// The users that strangers keep. Each has a role of its own name.
pub(crate) const STRANGERS: [&str; 2] = ["kamaji", "person"];

#[derive(Clone, Default)]
pub(crate) struct Auth {
    pub accounts: Accounts,
    /// The accounts that new or restored data brings along.
    pub in_backup: Accounts,
    /// The data was founded under `spec.auth`, and its accounts have never matched that spec.
    pub must_stay_closed: bool,
    /// The store was founded empty, with permissions and without `spec.auth`.
    pub is_founded_closed: bool,
}

/// A call that somebody makes as root, about one of these users and roles.
pub(crate) fn random_change(
    rng: &mut impl RngExt,
    users: &[&str],
    roles: &[&str],
) -> AccountChange {
    let user = (*users.choose(rng).unwrap()).to_owned();
    let role = (*roles.choose(rng).unwrap()).to_owned();
    let key = PREFIXES.choose(rng).unwrap();
    let permission = Permission {
        access: *ACCESSES.choose(rng).unwrap(),
        key: key.as_bytes().to_vec(),
        range_end: match rng.random_range(0..3) {
            0 => b"0z".to_vec(),
            _ => format!("{}0", &key[..key.len() - 1]).into_bytes(),
        },
    };

    match rng.random_range(0..16) {
        0 | 1 => AccountChange::AddUser(user),
        2 => AccountChange::DeleteUser(user),
        3 | 4 => AccountChange::AddRole(role),
        5 => AccountChange::DeleteRole(role),
        6 | 7 => AccountChange::GrantRole { user, role },
        8 => AccountChange::RevokeRole { user, role },
        9 => AccountChange::RevokePermission(role, permission),
        10 => AccountChange::Enable,
        11 => AccountChange::Disable,
        _ => AccountChange::GrantPermission(role, permission),
    }
}

/// Those of `PREFIXES` whose first key the user may read or write.
fn reach(accounts: &Accounts, user: &str, access: Access) -> BTreeSet<&'static str> {
    let allows = |role: &String, key: &[u8]| {
        let mut granted = accounts.roles.get(role).into_iter().flatten();
        role == ROOT
            || granted.any(|permission| {
                [access, Access::ReadWrite].contains(&permission.access)
                    && (&permission.key[..]..&permission.range_end[..]).contains(&key)
            })
    };
    let may = |key: &&str| {
        let mut held = accounts.users.get(user).into_iter().flatten();
        !accounts.enabled || held.any(|role| allows(role, key.as_bytes()))
    };
    PREFIXES.into_iter().filter(may).collect()
}

impl World {
    /// The same by the spec.
    fn declared_reach(&self, user: &str, access: Access) -> BTreeSet<&'static str> {
        let may = |key: &&str| {
            let mut declared = self.desired.auth.clients.get(user).into_iter().flatten();
            declared.any(|permission| {
                [access, Access::ReadWrite].contains(&permission.access)
                    && key.starts_with(&permission.prefix)
            })
        };
        PREFIXES.into_iter().filter(may).collect()
    }

    /// Whether each tenant, listed or not, can do exactly what the spec says.
    pub(crate) fn accounts_match(&self) -> bool {
        let matches = |user: &&str| {
            [Access::Read, Access::Write].into_iter().all(|access| {
                reach(&self.auth.accounts, user, access) == self.declared_reach(user, access)
            })
        };
        TENANTS.iter().all(matches)
    }

    pub(super) fn restore_accounts(&mut self) {
        self.auth.accounts = self.auth.in_backup.clone();
        let begins_closed = self.auth.is_founded_closed && self.status.cluster_id.is_none();
        self.auth.must_stay_closed = self.desired.auth.is_enabled() || begins_closed;
    }

    pub(crate) fn admission(&self, pod: &Pod) -> Admission {
        let accounts = &self.auth.accounts;
        match &pod.facts.awaited_role {
            Some(role) if !accounts.roles.contains_key(role) => Admission::Closed,
            _ if accounts.enabled => Admission::ByPermission,
            _ => Admission::All,
        }
    }

    pub(crate) fn read_accounts(&self, view: &View) -> AccountsRead {
        let Some(source) = view.accounts_source() else {
            return AccountsRead::NotAsked;
        };
        let pod = &self.pods[&source.ordinal];
        let root = self.secrets.leaves.get(&Holder::Client);
        match root.filter(|_| pod.facts.transport.has_tls()) {
            None => AccountsRead::NoCertificate,
            Some(root) if root.handshake(&pod.files, self.clock.now) => {
                AccountsRead::Found(self.auth.accounts.clone())
            }
            Some(_) => AccountsRead::Failed("no connection".to_owned()),
        }
    }

    pub(crate) fn change_accounts(&mut self, view: &View, changes: &[AccountChange]) -> Verdict {
        for change in changes {
            self.call()?;
            let before = self.auth.accounts.clone();
            let result = auth_service::apply(&mut self.auth.accounts, change.clone());
            self.record(result.ok_or("the operator makes a call that the store refuses"));
            self.record(self.judge_call(view, &before, change));
        }
        Ok(())
    }

    fn judge_call(&self, view: &View, before: &Accounts, change: &AccountChange) -> Verdict {
        let (after, mode) = (&self.auth.accounts, self.desired.auth.mode);
        ensure(
            mode.is_some() || self.auth.is_founded_closed,
            "accounts change without spec.auth",
        )?;

        for name in STRANGERS {
            ensure(
                before.users.get(name) == after.users.get(name)
                    && before.roles.get(name) == after.roles.get(name),
                "a stranger's account changes",
            )?;
        }
        ensure(
            !before.users.contains_key(ROOT) || after.users.contains_key(ROOT),
            "root loses its password",
        )?;

        if mode == Some(AuthMode::Disabled) {
            return ensure(before.users == after.users, "Disabled changes a user");
        }
        if matches!(change, AccountChange::AddRole(role) if role.starts_with(CONFIRMATION_PREFIX)) {
            return ensure(self.accounts_match(), "wrong accounts are confirmed");
        }

        // Somebody who disables authentication, or grants a range twice, may cause an interruption.
        let was_enabled = (view.last_status.auth.as_ref()).is_some_and(|auth| auth.enabled);
        if was_enabled && *change == AccountChange::Enable {
            return Ok(());
        }
        for user in TENANTS {
            let granted = before.roles.get(&format!("{ROLE_PREFIX}{user}"));
            let mut pairs = granted.into_iter().flat_map(|all| all.windows(2));
            if pairs.any(|pair| pair[0].key == pair[1].key) {
                continue;
            }
            let kept =
                &reach(before, user, Access::Read) & &self.declared_reach(user, Access::Read);
            ensure(
                kept.is_subset(&reach(after, user, Access::Read)),
                "a watch ends although the spec allows it",
            )?;
        }
        Ok(())
    }

    /// Checks what the running members let their clients and the operator do.
    pub(super) fn check_admission(&mut self) {
        let will_begin_empty =
            !self.raft.has_data && self.pods.is_empty() && self.desired.restore.is_none();
        self.auth.is_founded_closed |= will_begin_empty && self.desired.auth.is_undecided();

        let mode = self.desired.auth.mode;
        if self.auth.must_stay_closed && (mode == Some(AuthMode::Disabled) || self.accounts_match())
        {
            self.auth.must_stay_closed = false;
        }

        let mut verdict = Ok(());
        for pod in self.pods.values().filter(|pod| pod.process.is_some()) {
            let admission = self.admission(pod);
            if self.auth.must_stay_closed && admission != Admission::Closed {
                verdict = Err("a new or restored store is open");
            }
            if self.auth.accounts.enabled && pod.facts.transport == Transport::Plain {
                verdict = Err("the operator is locked out");
            }
        }
        self.record(verdict);
    }
}
