//! Reads and changes a store's users and roles. Only these calls use the certificate of root.

use std::collections::{BTreeMap, BTreeSet};

use ballast_api::authpb::{self, permission};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::{self as pb, auth_client::AuthClient};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tonic::Status;
use tonic::transport::Channel;

use crate::crd::{Access, PermissionSpec};

/// The user and the role that may do everything.
pub const ROOT: &str = "root";
/// The operator's role for a user is named by this and the user's name.
pub const ROLE_PREFIX: &str = "ballast.dev/";
/// How the empty roles begin by which the operator confirms the accounts to the members.
pub const CONFIRMATION_PREFIX: &str = "ballast.dev:confirmed:";

/// Calls that wait together share one round of the read barrier.
const CONCURRENT_READS: usize = 64;
/// How often the accounts are read if somebody changes them meanwhile.
const READ_ATTEMPTS: usize = 3;

/// A store's users and roles at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accounts {
    pub enabled: bool,
    /// The roles of each user.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// All roles. Only those with `ROLE_PREFIX` have their permissions here.
    pub roles: BTreeMap<String, Vec<Permission>>,
}

/// Access to the keys from `key` up to `range_end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    pub access: Access,
    pub key: Vec<u8>,
    pub range_end: Vec<u8>,
}

impl Permission {
    pub fn of(spec: &PermissionSpec) -> Self {
        let key = spec.prefix.clone().into_bytes();

        // UTF-8 has no byte 0xff, so nothing carries over.
        let mut range_end = key.clone();
        if let Some(last) = range_end.last_mut() {
            *last += 1;
        }

        Self {
            access: spec.access,
            key,
            range_end,
        }
    }

    pub fn has_range_of(&self, other: &Self) -> bool {
        self.key == other.key && self.range_end == other.range_end
    }

    /// Whether a member refuses to grant this to a role that has `granted`.
    ///
    /// A grant replaces only the first permission with its key. It is refused if a later one has
    /// the same range and allows more.
    pub fn is_refused_beside(&self, granted: &[Self]) -> bool {
        let mut later_with_key = granted.iter().filter(|old| old.key == self.key).skip(1);
        self.access != Access::ReadWrite
            && later_with_key.any(|old| old.has_range_of(self) && old.access != self.access)
    }
}

/// One call of the Auth service. A call that was made already fails, because then the accounts are
/// no longer those for which it was planned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccountChange {
    /// Adds a user without a password.
    AddUser(String),
    DeleteUser(String),
    AddRole(String),
    DeleteRole(String),
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    GrantPermission(String, Permission),
    /// Revokes all of the role's permissions that have this range.
    RevokePermission(String, Permission),
    Enable,
    Disable,
}

impl AccountChange {
    pub fn describe(&self) -> String {
        let text = |permission: &Permission| {
            let key = String::from_utf8_lossy(&permission.key);
            format!("{:?} on {key:?}", permission.access)
        };

        match self {
            Self::AddUser(user) => format!("adding user {user:?}"),
            Self::DeleteUser(user) => format!("deleting user {user:?}"),
            Self::AddRole(role) => format!("adding role {role:?}"),
            Self::DeleteRole(role) => format!("deleting role {role:?}"),
            Self::GrantRole { user, role } => format!("granting role {role:?} to {user:?}"),
            Self::RevokeRole { user, role } => format!("revoking role {role:?} from {user:?}"),
            Self::GrantPermission(role, new) => format!("granting {} to {role:?}", text(new)),
            Self::RevokePermission(role, old) => format!("revoking {} from {role:?}", text(old)),
            Self::Enable => "enabling authentication".to_owned(),
            Self::Disable => "disabling authentication".to_owned(),
        }
    }
}

/// Reads all accounts. No single call gives them, so the auth revision shows that they belong
/// together.
pub(super) async fn read(channel: Channel) -> Result<Accounts, Status> {
    let mut client = AuthClient::new(channel);

    for _ in 0..READ_ATTEMPTS {
        let before = client.auth_status(pb::AuthStatusRequest {}).await?;
        let (users, roles) =
            tokio::try_join!(read_users(client.clone()), read_roles(client.clone()))?;
        let after = client.auth_status(pb::AuthStatusRequest {}).await?;

        if before.get_ref().auth_revision == after.get_ref().auth_revision {
            return Ok(Accounts {
                enabled: after.get_ref().enabled,
                users,
                roles,
            });
        }
    }
    Err(Status::aborted("somebody else keeps changing them"))
}

async fn read_users(
    mut client: AuthClient<Channel>,
) -> Result<BTreeMap<String, BTreeSet<String>>, Status> {
    let listed = client.user_list(pb::AuthUserListRequest {}).await?;

    let reads = stream::iter(listed.into_inner().users).map(|name| {
        let mut client = client.clone();
        async move {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let user = or_empty(client.user_get(request).await, Error::UserNotFound)?;
            Ok::<_, Status>((name, BTreeSet::from_iter(user.roles)))
        }
    });
    reads.buffer_unordered(CONCURRENT_READS).try_collect().await
}

async fn read_roles(
    mut client: AuthClient<Channel>,
) -> Result<BTreeMap<String, Vec<Permission>>, Status> {
    let listed = client.role_list(pb::AuthRoleListRequest {}).await?;

    let reads = stream::iter(listed.into_inner().roles).map(|name| {
        let mut client = client.clone();
        async move {
            if !name.starts_with(ROLE_PREFIX) {
                return Ok((name, Vec::new()));
            }
            let request = pb::AuthRoleGetRequest { role: name.clone() };
            let role = or_empty(client.role_get(request).await, Error::RoleNotFound)?;
            Ok::<_, Status>((name, role.perm.iter().map(from_wire).collect()))
        }
    });
    reads.buffer_unordered(CONCURRENT_READS).try_collect().await
}

/// A listed account is missing if it was deleted meanwhile, or if its name is not UTF-8.
fn or_empty<T: Default>(
    result: Result<tonic::Response<T>, Status>,
    missing: Error,
) -> Result<T, Status> {
    match result {
        Err(status) if status.message() == missing.text() => Ok(T::default()),
        result => result.map(tonic::Response::into_inner),
    }
}

fn from_wire(permission: &authpb::Permission) -> Permission {
    Permission {
        access: match permission.perm_type() {
            permission::Type::Read => Access::Read,
            permission::Type::Write => Access::Write,
            permission::Type::Readwrite => Access::ReadWrite,
        },
        key: permission.key.to_vec(),
        range_end: permission.range_end.to_vec(),
    }
}

fn to_wire(permission: Permission) -> authpb::Permission {
    let kind = match permission.access {
        Access::Read => permission::Type::Read,
        Access::Write => permission::Type::Write,
        Access::ReadWrite => permission::Type::Readwrite,
    };
    authpb::Permission {
        perm_type: kind.into(),
        key: permission.key.into(),
        range_end: permission.range_end.into(),
    }
}

pub(super) async fn send(channel: Channel, change: AccountChange) -> Result<(), Status> {
    let mut client = AuthClient::new(channel);
    match change {
        AccountChange::AddUser(name) => {
            let request = pb::AuthUserAddRequest {
                name,
                options: Some(authpb::UserAddOptions { no_password: true }),
                ..pb::AuthUserAddRequest::default()
            };
            client.user_add(request).await.map(drop)
        }
        AccountChange::DeleteUser(name) => {
            let request = pb::AuthUserDeleteRequest { name };
            client.user_delete(request).await.map(drop)
        }
        AccountChange::AddRole(name) => {
            let request = pb::AuthRoleAddRequest { name };
            client.role_add(request).await.map(drop)
        }
        AccountChange::DeleteRole(role) => {
            let request = pb::AuthRoleDeleteRequest { role };
            client.role_delete(request).await.map(drop)
        }
        AccountChange::GrantRole { user, role } => {
            let request = pb::AuthUserGrantRoleRequest { user, role };
            client.user_grant_role(request).await.map(drop)
        }
        AccountChange::RevokeRole { user, role } => {
            let request = pb::AuthUserRevokeRoleRequest { name: user, role };
            client.user_revoke_role(request).await.map(drop)
        }
        AccountChange::GrantPermission(name, permission) => {
            let perm = Some(to_wire(permission));
            let request = pb::AuthRoleGrantPermissionRequest { name, perm };
            client.role_grant_permission(request).await.map(drop)
        }
        AccountChange::RevokePermission(role, permission) => {
            let request = pb::AuthRoleRevokePermissionRequest {
                role,
                key: permission.key.into(),
                range_end: permission.range_end.into(),
            };
            client.role_revoke_permission(request).await.map(drop)
        }
        AccountChange::Enable => client.auth_enable(pb::AuthEnableRequest {}).await.map(drop),
        AccountChange::Disable => {
            let request = pb::AuthDisableRequest {};
            client.auth_disable(request).await.map(drop)
        }
    }
}
