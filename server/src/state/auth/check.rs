//! Says what each request needs, and checks that against a user's roles.
//!
//! The same check runs when a request arrives and when its command is applied.
//!
//! etcd: server/etcdserver/apply/auth.go, isOpPermitted in server/auth/store.go.

use ballast_api::LeaseId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use pb::request_op::Request;

use super::Principal;
use super::accounts::{Accounts, ROOT};
use super::key_set::KeySet;
use crate::command::{AuthCommand, Command, describe};
use crate::state::lease::Lessor;

/// What a request does with keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// What a request needs while authentication is enabled.
#[derive(Clone, Copy, Debug)]
pub enum Need<'a> {
    Nothing,
    /// Any credentials.
    Login,
    /// A certificate, or a token that was verified at the current auth revision.
    FreshLogin,
    /// The root role.
    Admin,
    AdminOrUser(&'a str),
    AdminOrRole(&'a str),
    /// A key and a range end, as in a `RangeRequest`.
    Range(Access, &'a [u8], &'a [u8]),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    /// What its compares and both of its branches need, at every depth.
    Txn(&'a pb::TxnRequest),
    /// Access to every key of this lease.
    Lease(Access, LeaseId),
    Leases(Access, &'a [LeaseId]),
    /// Read access to these keys, which ascend.
    Keys(&'a [Bytes]),
}

impl<'a> Need<'a> {
    /// What apply checks for a command.
    pub fn of(command: Command<'a>) -> Self {
        match command {
            Command::Put(put) => Self::Put(put),
            Command::Txn(txn) => Self::Txn(txn),
            Command::DeleteRange(delete) => Self::Delete(delete),
            Command::LeaseRevoke(revoke) => Self::Lease(Access::Write, LeaseId(revoke.id)),
            Command::Auth(AuthCommand::Authenticate(_)) => Self::FreshLogin,
            Command::Auth(_) => Self::Admin,
            // As in etcd, these are checked only on arrival, if a client can send them at all.
            Command::Compaction(_)
            | Command::LeaseGrant(_)
            | Command::LeaseCheckpoint(_)
            | Command::Alarm(_)
            | Command::MemberAttributes(_)
            | Command::ClusterVersion(_)
            | Command::Downgrade(_)
            | Command::DowngradeVersionTest
            | Command::Unknown => Self::Nothing,
        }
    }

    /// Names what was asked for, without values.
    pub fn describe(self) -> String {
        match self {
            Self::AdminOrUser(name) => format!("user:{name:?}"),
            Self::AdminOrRole(name) => format!("role:{name:?}"),
            Self::Range(_, key, range_end) => describe::keys(key, range_end),
            Self::Put(put) => describe::put(put),
            Self::Delete(delete) => describe::delete_range(delete),
            Self::Txn(txn) => describe::txn(txn),
            Self::Lease(_, id) | Self::Leases(_, &[id]) => format!("lease:{id}"),
            _ => String::new(),
        }
    }
}

impl Accounts {
    /// Checks that `user` has what a request needs.
    pub fn check(&self, user: &Principal, need: Need<'_>, lessor: &Lessor) -> Result<(), Error> {
        if !self.is_enabled() || matches!(user, Principal::Server) {
            return Ok(());
        }
        let checker = Checker {
            accounts: self,
            lessor,
            user,
        };
        checker.check(need)
    }
}

struct Checker<'a> {
    accounts: &'a Accounts,
    lessor: &'a Lessor,
    user: &'a Principal,
}

impl Checker<'_> {
    fn check(&self, need: Need<'_>) -> Result<(), Error> {
        match need {
            Need::Nothing => Ok(()),
            Need::Login => require(!self.user.name().is_empty(), Error::UserEmpty),
            Need::FreshLogin => {
                self.check(Need::Login)?;
                let verified_at = self.user.token_revision();
                let is_fresh = verified_at.is_none_or(|at| at >= self.accounts.revision());
                require(is_fresh, Error::AuthOldRevision)
            }
            Need::AdminOrUser(name) if name == self.user.name() => Ok(()),
            Need::Admin | Need::AdminOrUser(_) => self.role(ROOT),
            Need::AdminOrRole(role) => self.role(role).or_else(|_| self.role(ROOT)),
            Need::Range(access, key, end) => self.keys(access, |set| set.covers(key, end)),
            Need::Put(put) => {
                self.write(&put.key, &[], put.prev_kv)?;
                // Otherwise the new key would keep the lease's owner from revoking it.
                LeaseId::from_wire(put.lease).map_or(Ok(()), |id| self.lease(Access::Write, id))
            }
            Need::Delete(delete) => self.write(&delete.key, &delete.range_end, delete.prev_kv),
            Need::Txn(txn) => self.txn(txn),
            Need::Lease(access, id) => self.check(Need::Leases(access, &[id])),
            Need::Leases(access, ids) => {
                self.check(Need::Login)?;
                ids.iter().try_for_each(|id| self.lease(access, *id))
            }
            Need::Keys(keys) => {
                let last = keys.last().map(|key| &key[..]);
                self.lease_keys(Access::Read, keys.iter().map(|key| &key[..]), last)
            }
        }
    }

    fn role(&self, role: &str) -> Result<(), Error> {
        self.check(Need::Login)?;
        let account = self.accounts.account(self.user.name())?;
        require(account.has_role(role), Error::PermissionDenied)
    }

    fn keys(&self, access: Access, covers: impl FnOnce(&KeySet) -> bool) -> Result<(), Error> {
        self.check(Need::FreshLogin)?;
        let allowed = self
            .accounts
            .account(self.user.name())
            .is_ok_and(|account| {
                let granted = match access {
                    Access::Read => &account.readable,
                    Access::Write => &account.writable,
                };
                account.has_role(ROOT) || covers(granted)
            });
        require(allowed, Error::PermissionDenied)
    }

    fn write(&self, key: &[u8], range_end: &[u8], prev_kv: bool) -> Result<(), Error> {
        if prev_kv {
            self.check(Need::Range(Access::Read, key, range_end))?;
        }
        self.check(Need::Range(Access::Write, key, range_end))
    }

    fn lease(&self, access: Access, id: LeaseId) -> Result<(), Error> {
        let checked = self.lessor.with_keys(id, |keys| {
            self.lease_keys(access, keys.ascending(), keys.last())
        });
        checked.unwrap_or(Ok(()))
    }

    fn lease_keys<'k>(
        &self,
        access: Access,
        keys: impl Iterator<Item = &'k [u8]>,
        last: Option<&[u8]>,
    ) -> Result<(), Error> {
        // As in etcd, a lease without keys and the role root pass at any auth revision.
        match last {
            Some(last) if self.role(ROOT).is_err() => {
                self.keys(access, |set| set.covers_all(keys, last))
            }
            _ => Ok(()),
        }
    }

    fn txn(&self, txn: &pb::TxnRequest) -> Result<(), Error> {
        for compare in &txn.compare {
            self.check(Need::Range(Access::Read, &compare.key, &compare.range_end))?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            self.check(match &op.request {
                Some(Request::RequestRange(range)) => {
                    Need::Range(Access::Read, &range.key, &range.range_end)
                }
                Some(Request::RequestPut(put)) => Need::Put(put),
                Some(Request::RequestDeleteRange(delete)) => Need::Delete(delete),
                Some(Request::RequestTxn(txn)) => Need::Txn(txn),
                None => Need::Nothing,
            })?;
        }
        Ok(())
    }
}

fn require(condition: bool, error: Error) -> Result<(), Error> {
    condition.then_some(()).ok_or(error)
}
