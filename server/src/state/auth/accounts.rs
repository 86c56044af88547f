//! Keeps users and roles, and applies the commands that change them.
//!
//! Promises: the tables hold the bytes of etcd's buckets, and the auth revision advances as etcd's
//! does. A refused command changes nothing.
//!
//! etcd: server/auth/store.go.

use std::collections::BTreeMap;

use ballast_api::authpb::{Permission, Role, User, permission};
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::WriteTxn;
use ballast_storage::schema::{Table, auth};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message;

use super::key_set::{self, KeySet};
use crate::command::AuthCommand;

/// The user that must exist while authentication is enabled, and the role that may do everything.
pub(crate) const ROOT: &str = "root";
/// The auth revision of a store that never had a user or a role.
pub(crate) const FIRST_REVISION: u64 = 1;

/// All users and roles.
#[derive(Debug)]
pub struct Accounts {
    enabled: bool,
    revision: u64,
    users: BTreeMap<Bytes, Account>,
    roles: BTreeMap<Bytes, Role>,
}

/// A user, with the keys that its roles grant.
#[derive(Debug)]
pub(super) struct Account {
    user: User,
    /// The auth revision before the user was added, or 0 if that was before this process started.
    added_after: u64,
    /// The same for the last change of the password. Only the checks of streams read it.
    password_changed_after: u64,
    pub(super) readable: KeySet,
    pub(super) writable: KeySet,
}

impl Account {
    pub(super) fn has_role(&self, role: &str) -> bool {
        self.user.roles.iter().any(|own| own == role)
    }
}

impl Accounts {
    /// Takes the contents of the three auth tables. `None` if the revision is malformed.
    pub fn load(settings: &[(Bytes, Bytes)], users: Vec<User>, roles: Vec<Role>) -> Option<Self> {
        let setting = |name: &[u8]| {
            let found = settings.iter().find(|(key, _)| key == name);
            found.map(|(_, value)| &value[..])
        };
        let revision = match setting(auth::REVISION) {
            Some(bytes) => u64::from_be_bytes(bytes.try_into().ok()?),
            None => FIRST_REVISION,
        };
        let roles = roles.into_iter().map(|role| (role.name.clone(), role));
        let mut accounts = Self {
            enabled: setting(auth::ENABLED) == Some(auth::ON),
            // Until the users are indexed, so that they count as added before every revision.
            revision: 0,
            users: BTreeMap::new(),
            roles: roles.collect(),
        };
        for user in users {
            accounts.index(user);
        }
        accounts.revision = revision.max(FIRST_REVISION);
        Some(accounts)
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn user_names(&self) -> Vec<String> {
        names(&self.users)
    }

    pub fn role_names(&self) -> Vec<String> {
        names(&self.roles)
    }

    pub fn has_role(&self, name: &str) -> bool {
        self.roles.contains_key(name.as_bytes())
    }

    pub(super) fn account(&self, name: &str) -> Result<&Account, Error> {
        self.users.get(name.as_bytes()).ok_or(Error::UserNotFound)
    }

    /// Whether a user that existed at `revision` still does, and not another of the same name.
    /// Without a revision, any user of that name counts.
    pub fn has_user_since(&self, name: &str, revision: Option<u64>) -> bool {
        self.account(name)
            .is_ok_and(|account| revision.is_none_or(|at| account.added_after < at))
    }

    /// Whether the user's password has changed since a token was valid at `revision`.
    pub fn has_new_password_since(&self, name: &str, revision: u64) -> bool {
        self.account(name)
            .is_ok_and(|account| account.password_changed_after >= revision)
    }

    /// A permission on the very range of a grant that allows more, and that the grant would not
    /// replace.
    pub fn permission_outlasting(
        &self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Option<&Permission> {
        let new = request.perm.as_ref().filter(|new| key_set::is_valid(new))?;
        let all = &self.roles.get(request.name.as_bytes())?.key_permission;
        let allows_more = |old: &Permission| {
            let mut kinds = [permission::Type::Read, permission::Type::Write].into_iter();
            kinds.any(|kind| allows(old, kind) && !allows(new, kind))
        };

        // The first permission with the key is replaced if it has the grant's range.
        let mut later_with_key = all.iter().filter(|old| old.key == new.key).skip(1);
        later_with_key.find(|old| old.range_end == new.range_end && allows_more(old))
    }

    pub fn user(&self, name: &str) -> Result<User, Error> {
        Ok(self.account(name)?.user.clone())
    }

    fn role(&self, name: &str) -> Result<Role, Error> {
        let role = self.roles.get(name.as_bytes());
        role.cloned().ok_or(Error::RoleNotFound)
    }

    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        let granted = self.role(role)?.key_permission;
        let everything = Permission {
            perm_type: permission::Type::Readwrite as i32,
            key: Bytes::new(),
            range_end: Bytes::from_static(&[0]),
        };
        Ok(if role == ROOT {
            vec![everything]
        } else {
            granted
        })
    }

    /// The hash that a login must match. `None` for a user that was added without a password.
    pub fn password_hash(&self, name: &str) -> Result<Option<Bytes>, Error> {
        if !self.enabled {
            return Err(Error::AuthNotEnabled);
        }
        let user = &self.account(name).map_err(|_| Error::AuthFailed)?.user;
        Ok(has_password(user).then(|| user.password.clone()))
    }

    pub(super) fn apply(
        &mut self,
        txn: &mut WriteTxn<'_>,
        command: AuthCommand<'_>,
    ) -> Result<(), Error> {
        if self.enabled && removes_root(command) {
            return Err(Error::InvalidAuthMgmt);
        }
        // The arms that return early leave the auth revision as it is.
        match command {
            AuthCommand::Query => return Ok(()),
            AuthCommand::Authenticate(login) => return self.password_hash(&login.name).map(drop),
            AuthCommand::Enable => return self.enable(txn),
            AuthCommand::Disable if !self.enabled => return Ok(()),
            AuthCommand::Disable => {
                self.enabled = false;
                txn.set_auth_enabled(false);
            }
            AuthCommand::UserAdd(request) => self.add_user(txn, request)?,
            AuthCommand::UserDelete(request) => {
                let name = request.name.as_bytes();
                self.users.remove(name).ok_or(Error::UserNotFound)?;
                txn.table_delete(Table::AuthUser, name);
            }
            AuthCommand::UserChangePassword(request) => {
                let user = with_hash(self.user(&request.name)?, &request.hashed_password)?;
                self.put_user(txn, user);
                if let Some(account) = self.users.get_mut(request.name.as_bytes()) {
                    account.password_changed_after = self.revision;
                }
            }
            AuthCommand::UserGrantRole(request) => {
                let mut user = self.user(&request.user)?;
                if request.role != ROOT {
                    self.role(&request.role)?;
                }
                let Err(at) = user.roles.binary_search(&request.role) else {
                    return Ok(());
                };
                user.roles.insert(at, request.role.clone());
                self.put_user(txn, user);
            }
            AuthCommand::UserRevokeRole(request) => {
                if !self.account(&request.name)?.has_role(&request.role) {
                    return Err(Error::RoleNotGranted);
                }
                self.revoke_role(txn, self.user(&request.name)?, &request.role);
            }
            AuthCommand::RoleAdd(request) => self.add_role(txn, &request.name)?,
            AuthCommand::RoleDelete(request) => {
                let name = request.role.as_bytes();
                self.roles.remove(name).ok_or(Error::RoleNotFound)?;
                txn.table_delete(Table::AuthRole, name);
                for user in self.holders(&request.role) {
                    self.revoke_role(txn, user, &request.role);
                }
            }
            AuthCommand::RoleGrantPermission(request) => self.grant(txn, request)?,
            AuthCommand::RoleRevokePermission(request) => self.revoke(txn, request)?,
        }
        self.revision += 1;
        let revision = Bytes::copy_from_slice(&self.revision.to_be_bytes());
        txn.table_put(Table::Auth, auth::REVISION, revision);
        Ok(())
    }

    fn enable(&mut self, txn: &mut WriteTxn<'_>) -> Result<(), Error> {
        let root = self.account(ROOT).map_err(|_| Error::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.enabled = true;
        txn.set_auth_enabled(true);
        Ok(())
    }

    fn add_user(
        &mut self,
        txn: &mut WriteTxn<'_>,
        request: &pb::AuthUserAddRequest,
    ) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.account(&request.name).is_ok() {
            return Err(Error::UserAlreadyExist);
        }
        let user = User {
            name: request.name.clone().into(),
            options: Some(request.options.unwrap_or_default()),
            ..User::default()
        };
        self.put_user(txn, with_hash(user, &request.hashed_password)?);
        Ok(())
    }

    fn revoke_role(&mut self, txn: &mut WriteTxn<'_>, mut user: User, role: &str) {
        user.roles.retain(|own| own != role);
        self.put_user(txn, user);
    }

    fn add_role(&mut self, txn: &mut WriteTxn<'_>, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.role(name).is_ok() {
            return Err(Error::RoleAlreadyExist);
        }
        self.put_role(txn, name, Vec::new());
        Ok(())
    }

    fn grant(
        &mut self,
        txn: &mut WriteTxn<'_>,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Result<(), Error> {
        let new = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !key_set::is_valid(new) {
            return Err(Error::InvalidAuthMgmt);
        }
        let mut all = self.role(&request.name)?.key_permission;
        // As in etcd, only the first permission with this key can be replaced.
        match all.iter_mut().find(|old| old.key == new.key) {
            Some(old) if old.range_end == new.range_end => old.perm_type = new.perm_type,
            _ => {
                // Copied, because a slice would keep the whole network frame alive.
                let copy = Permission {
                    perm_type: new.perm_type,
                    key: Bytes::copy_from_slice(&new.key),
                    range_end: Bytes::copy_from_slice(&new.range_end),
                };
                all.insert(all.partition_point(|old| old.key <= new.key), copy);
            }
        }
        self.put_role(txn, &request.name, all);
        Ok(())
    }

    fn revoke(
        &mut self,
        txn: &mut WriteTxn<'_>,
        request: &pb::AuthRoleRevokePermissionRequest,
    ) -> Result<(), Error> {
        let mut all = self.role(&request.role)?.key_permission;
        let before = all.len();
        all.retain(|old| old.key != request.key || old.range_end != request.range_end);
        if all.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(txn, &request.role, all);
        Ok(())
    }

    fn holders(&self, role: &str) -> Vec<User> {
        let holders = self.users.values().filter(|account| account.has_role(role));
        holders.map(|account| account.user.clone()).collect()
    }

    fn put_role(&mut self, txn: &mut WriteTxn<'_>, name: &str, key_permission: Vec<Permission>) {
        let role = Role {
            name: name.to_owned().into(),
            key_permission,
        };
        txn.table_put(Table::AuthRole, &role.name, role.encode_to_vec().into());
        self.roles.insert(role.name.clone(), role);
        for user in self.holders(name) {
            self.index(user);
        }
    }

    fn put_user(&mut self, txn: &mut WriteTxn<'_>, user: User) {
        txn.table_put(Table::AuthUser, &user.name, user.encode_to_vec().into());
        self.index(user);
    }

    /// Keeps a user in memory, with the permissions that its roles have now.
    fn index(&mut self, user: User) {
        let keys = |kind: permission::Type| {
            let roles = user.roles.iter();
            let roles = roles.filter_map(|role| self.roles.get(role.as_bytes()));
            let granted = roles.flat_map(|role| &role.key_permission);
            KeySet::of(granted.filter(|granted| allows(granted, kind)))
        };
        let known = self.users.get(&user.name);
        let account = Account {
            added_after: known.map_or(self.revision, |account| account.added_after),
            password_changed_after: known.map_or(0, |account| account.password_changed_after),
            readable: keys(permission::Type::Read),
            writable: keys(permission::Type::Write),
            user,
        };
        self.users.insert(account.user.name.clone(), account);
    }
}

fn allows(granted: &Permission, kind: permission::Type) -> bool {
    [kind as i32, permission::Type::Readwrite as i32].contains(&granted.perm_type)
}

fn removes_root(command: AuthCommand<'_>) -> bool {
    match command {
        AuthCommand::UserDelete(request) => request.name == ROOT,
        AuthCommand::UserRevokeRole(request) => request.name == ROOT && request.role == ROOT,
        AuthCommand::RoleDelete(request) => request.role == ROOT,
        _ => false,
    }
}

fn has_password(user: &User) -> bool {
    !user.options.is_some_and(|options| options.no_password)
}

/// Sets the password hash, which the log carries in base64, unless the user has no password.
fn with_hash(mut user: User, hash: &str) -> Result<User, Error> {
    if has_password(&user) {
        let hash = STANDARD.decode(hash).map_err(|_| Error::InvalidAuthMgmt)?;
        user.password = hash.into();
    }
    Ok(user)
}

fn names<T>(by_name: &BTreeMap<Bytes, T>) -> Vec<String> {
    let names = by_name.keys().map(|name| String::from_utf8_lossy(name));
    names.map(String::from).collect()
}
