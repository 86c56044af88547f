//! What the planner knows of a store's accounts: whose they are, and whether members await them.
//!
//! A new store has no accounts, and one that was restored or has hibernated has old ones. Its
//! members therefore start with `--await-role`, and refuse ordinary clients until the operator adds
//! that role as its *confirmation*. The role is replicated, so a restart needs no operator. Its
//! name has the StoreCluster's UID, the epoch and the generation, so no earlier one counts.

use super::{Slot, Transport, View};
use crate::cluster::desired::Source;
use crate::crd::{AuthMode, UserStatus};
use crate::store::accounts::{Accounts, CONFIRMATION_PREFIX, ROLE_PREFIX, ROOT};
use crate::store::{Admission, Alarm};

/// The result of reading a store's accounts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AccountsRead {
    /// They are not needed, or the store has no quorum.
    #[default]
    NotAsked,
    /// The client Secret has no certificate of root.
    NoCertificate,
    Failed(String),
    Found(Accounts),
}

impl View {
    pub fn accounts(&self) -> Option<&Accounts> {
        match &self.accounts_read {
            AccountsRead::Found(accounts) => Some(accounts),
            _ => None,
        }
    }

    /// The member that gets the calls about accounts, if any should be made.
    pub fn accounts_source(&self) -> Option<&Slot> {
        let healthy = self.voters().filter(|slot| slot.healthy);
        let source = healthy.max_by_key(|slot| self.is_leader(slot))?;

        (self.desired.auth.mode.is_some() || self.has_awaiting_volume()).then_some(source)
    }

    /// Whether authentication is enabled. None if this pass could not tell.
    pub fn auth_is_enabled(&self) -> Option<bool> {
        if let Some(accounts) = self.accounts() {
            return Some(accounts.enabled);
        }
        match self.leader()?.report()?.admission? {
            Admission::Closed => None,
            admission => Some(admission == Admission::ByPermission),
        }
    }

    /// Whether the operator may change and delete this user.
    pub fn manages_user(&self, accounts: &Accounts, user: &str) -> bool {
        let Some(held) = accounts.users.get(user).filter(|_| user != ROOT) else {
            return false;
        };
        let role = format!("{ROLE_PREFIX}{user}");

        // A user has no role while the operator creates it.
        if held.contains(&role) || (held.is_empty() && accounts.roles.contains_key(&role)) {
            return true;
        }

        // Somebody may have taken the role away, or a restore has gone back to before a hand-over.
        let Some(recorded) = self.recorded_user(user).filter(|recorded| recorded.managed) else {
            return false;
        };
        match self.desired.auth.clients.get(user) {
            // On a store that serves, a removed client's name is free for anybody.
            _ if recorded.removed_time.is_some() => self.is_closed(),
            // A client without permissions can be handed back, by giving its user another role.
            Some(permissions) if permissions.is_empty() => held.is_empty(),
            _ => true,
        }
    }

    pub fn recorded_user(&self, name: &str) -> Option<&UserStatus> {
        let users = &self.last_status.auth.as_ref()?.users;
        users.iter().find(|user| user.name == name)
    }

    /// The name of the role that confirms the accounts. The first pod fixes it for the others.
    pub fn confirmation(&self) -> String {
        let (uid, epoch) = (&self.desired.uid, self.in_place.epoch);
        let stem = format!("{CONFIRMATION_PREFIX}{uid}-{epoch}-");

        let mut awaited = self.pods().filter_map(|pod| pod.awaited_role.clone());
        let fixed = awaited.find(|role| role.starts_with(&stem));
        fixed.unwrap_or_else(|| format!("{stem}{}", self.desired.generation.unwrap_or(0)))
    }

    /// Whether a member that starts now must await the confirmation. Omitting `spec.auth` does not
    /// end that, because a reverted manifest must not open a store.
    pub fn awaits_confirmation(&self) -> bool {
        let status = &self.last_status;
        let is_waking =
            self.desired.replicas > 0 && status.auth.as_ref().is_some_and(|auth| auth.hibernated);
        let begins = (status.cluster_id.is_none() || is_waking) && self.pods().next().is_none();
        let is_confirmed = |accounts: &Accounts| accounts.roles.contains_key(&self.confirmation());

        (self.has_awaiting_volume() || (begins && self.starts_closed()))
            && self.desired.auth.mode != Some(AuthMode::Disabled)
            && !self.accounts().is_some_and(is_confirmed)
    }

    pub fn has_awaiting_volume(&self) -> bool {
        self.volumes().any(|volume| volume.marks.awaits_accounts)
    }

    /// Whether new or restored data must be kept from the clients. Without TLS, members could not
    /// tell the operator from a client.
    pub fn starts_closed(&self) -> bool {
        self.desired.auth.is_enabled() && self.transport.has_tls()
    }

    /// Whether the members refuse ordinary clients, or will when they start.
    pub fn is_closed(&self) -> bool {
        match self.leader().and_then(Slot::report) {
            Some(report) => report.admission == Some(Admission::Closed),
            None => self.awaits_confirmation(),
        }
    }

    /// A move compares this store with its copy, accounts included, once it has fenced it.
    pub fn is_fenced_by_move(&self) -> bool {
        let mut alarms = self.group.iter().flat_map(|group| &group.alarms);
        alarms.any(Alarm::is_write_block)
    }

    /// Whether the spec asks for authentication, and yet any certificate can use all keys.
    pub fn is_open_against_spec(&self) -> bool {
        self.desired.auth.is_enabled()
            && self.auth_was_enabled() == Some(false)
            && !self.is_closed()
    }

    /// Whether clients have permissions, and the store is not known to check any. Only its owner
    /// may close such a store, because its clients may rely on more than they declare.
    pub fn ignores_permissions(&self) -> bool {
        self.desired.auth.is_undecided() && self.auth_was_enabled() != Some(true)
    }

    /// Whether authentication is enabled, or was when the store last answered.
    fn auth_was_enabled(&self) -> Option<bool> {
        let recorded = self.last_status.auth.as_ref().map(|auth| auth.enabled);
        self.auth_is_enabled().or(recorded)
    }

    /// Whether the claims and the status must record that the store is closed by default. A store
    /// that is refused may yet be founded without permissions.
    pub fn remembers_closing(&self) -> bool {
        self.desired.auth.is_closed_by_default && (self.has_run() || self.auth_refusal().is_none())
    }

    /// Why this store cannot have the authentication that its spec asks for, whatever its accounts.
    pub fn auth_refusal(&self) -> Option<String> {
        let desired = &self.desired;
        if !desired.auth.is_enabled() {
            return None;
        }

        let obstacle = if self.final_transport() != Transport::Tls {
            "would lock out the clients that use plain text: once all clients have certificates, \
             set spec.tls to {mode: Enabled, plaintext: Refused}"
        } else if matches!(&desired.tls.source, Source::Secrets(names) if names.client.is_none()) {
            "would lock out the operator: let spec.tls.secrets.client name a certificate whose \
             common name is root"
        } else {
            return None;
        };

        Some(if desired.auth.is_implied {
            format!(
                "the clients' permissions need authentication, which {obstacle}, or set \
                 spec.auth.mode to Disabled, which lets every client use all keys"
            )
        } else {
            format!("spec.auth {obstacle}, or remove spec.auth")
        })
    }
}
