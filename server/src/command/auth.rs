//! Lists the replicated commands about users, roles and tokens, and describes them without secrets.

use std::fmt;

use ballast_api::etcdserverpb as pb;

use super::Op;

/// A command of the Auth service.
#[derive(Clone, Copy, Debug)]
pub enum AuthCommand<'a> {
    Enable,
    Disable,
    /// Registers a simple token.
    Authenticate(&'a pb::InternalAuthenticateRequest),
    UserAdd(&'a pb::AuthUserAddRequest),
    UserDelete(&'a pb::AuthUserDeleteRequest),
    UserChangePassword(&'a pb::AuthUserChangePasswordRequest),
    UserGrantRole(&'a pb::AuthUserGrantRoleRequest),
    UserRevokeRole(&'a pb::AuthUserRevokeRoleRequest),
    RoleAdd(&'a pb::AuthRoleAddRequest),
    RoleDelete(&'a pb::AuthRoleDeleteRequest),
    RoleGrantPermission(&'a pb::AuthRoleGrantPermissionRequest),
    RoleRevokePermission(&'a pb::AuthRoleRevokePermissionRequest),
    /// A read, which only etcd sends through its log. It changes nothing.
    Query,
}

impl<'a> AuthCommand<'a> {
    /// `None` unless the request holds exactly one.
    pub(super) fn of(it: &'a pb::InternalRaftRequest) -> Option<Self> {
        let commands = [
            it.auth_enable.map(|_| Self::Enable),
            it.auth_disable.map(|_| Self::Disable),
            it.authenticate.as_deref().map(Self::Authenticate),
            it.auth_user_add.as_deref().map(Self::UserAdd),
            it.auth_user_delete.as_deref().map(Self::UserDelete),
            it.auth_user_change_password
                .as_deref()
                .map(Self::UserChangePassword),
            it.auth_user_grant_role.as_deref().map(Self::UserGrantRole),
            it.auth_user_revoke_role
                .as_deref()
                .map(Self::UserRevokeRole),
            it.auth_role_add.as_deref().map(Self::RoleAdd),
            it.auth_role_delete.as_deref().map(Self::RoleDelete),
            it.auth_role_grant_permission
                .as_deref()
                .map(Self::RoleGrantPermission),
            it.auth_role_revoke_permission
                .as_deref()
                .map(Self::RoleRevokePermission),
            it.auth_status.map(|_| Self::Query),
            it.auth_user_get.as_ref().map(|_| Self::Query),
            it.auth_user_list.map(|_| Self::Query),
            it.auth_role_get.as_ref().map(|_| Self::Query),
            it.auth_role_list.map(|_| Self::Query),
        ];
        let mut commands = commands.into_iter().flatten();
        commands.next().filter(|_| commands.next().is_none())
    }

    pub const fn op(self) -> Op {
        match self {
            Self::Enable => Op::AuthEnable,
            Self::Disable => Op::AuthDisable,
            Self::Authenticate(_) => Op::Authenticate,
            Self::UserAdd(_) => Op::AuthUserAdd,
            Self::UserDelete(_) => Op::AuthUserDelete,
            Self::UserChangePassword(_) => Op::AuthUserChangePassword,
            Self::UserGrantRole(_) => Op::AuthUserGrantRole,
            Self::UserRevokeRole(_) => Op::AuthUserRevokeRole,
            Self::RoleAdd(_) => Op::AuthRoleAdd,
            Self::RoleDelete(_) => Op::AuthRoleDelete,
            Self::RoleGrantPermission(_) => Op::AuthRoleGrantPermission,
            Self::RoleRevokePermission(_) => Op::AuthRoleRevokePermission,
            Self::Query => Op::Unknown,
        }
    }
}

/// The arguments in protobuf's text format, in ASCII, without passwords, hashes and tokens.
impl fmt::Display for AuthCommand<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = |name: &str| field("user", name.as_bytes());
        let role = |name: &str| field("role", name.as_bytes());
        let range = |key, end| format!("{} {}", field("key", key), field("range_end", end));
        match self {
            Self::Enable | Self::Disable | Self::Query => Ok(()),
            Self::Authenticate(it) => f.write_str(&user(&it.name)),
            Self::UserAdd(it) => f.write_str(&user(&it.name)),
            Self::UserDelete(it) => f.write_str(&user(&it.name)),
            Self::UserChangePassword(it) => f.write_str(&user(&it.name)),
            Self::UserGrantRole(it) => write!(f, "{} {}", user(&it.user), role(&it.role)),
            Self::UserRevokeRole(it) => write!(f, "{} {}", user(&it.name), role(&it.role)),
            Self::RoleAdd(it) => f.write_str(&role(&it.name)),
            Self::RoleDelete(it) => f.write_str(&role(&it.role)),
            Self::RoleGrantPermission(it) => {
                f.write_str(&role(&it.name))?;
                let Some(perm) = &it.perm else { return Ok(()) };
                let kind = perm.perm_type().as_str_name();
                write!(f, " type:{kind} {}", range(&perm.key, &perm.range_end))
            }
            Self::RoleRevokePermission(it) => {
                write!(f, "{} {}", role(&it.role), range(&it.key, &it.range_end))
            }
        }
    }
}

fn field(name: &str, value: &[u8]) -> String {
    format!("{name}:\"{}\"", value.escape_ascii())
}
