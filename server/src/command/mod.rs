//! The one list of replicated commands: `Command`, and the label that each has in metrics.
//!
//! Apply, the alarms, metrics, logs and spans all match on `Command` without a wildcard. A new
//! field of `InternalRaftRequest` does not compile until it is listed here, and a new variant does
//! not compile until each of them handles it. The log's decoder refuses `Unknown`.
//!
//! Not here: what a command does (`state/apply/`).

mod auth;
pub(crate) mod describe;

use ballast_api::{etcdserverpb as pb, membershippb};

pub(crate) use auth::AuthCommand;

/// A command of the log.
#[derive(Clone, Copy, Debug)]
pub enum Command<'a> {
    Put(&'a pb::PutRequest),
    Txn(&'a pb::TxnRequest),
    DeleteRange(&'a pb::DeleteRangeRequest),
    Compaction(&'a pb::CompactionRequest),
    LeaseGrant(&'a pb::LeaseGrantRequest),
    LeaseRevoke(&'a pb::LeaseRevokeRequest),
    LeaseCheckpoint(&'a pb::LeaseCheckpointRequest),
    Alarm(&'a pb::AlarmRequest),
    MemberAttributes(&'a membershippb::ClusterMemberAttrSetRequest),
    ClusterVersion(&'a membershippb::ClusterVersionSetRequest),
    Downgrade(&'a membershippb::DowngradeInfoSetRequest),
    /// Changes nothing, as in etcd.
    DowngradeVersionTest,
    Auth(AuthCommand<'a>),
    /// A read through the log, no command, or several. No release so far writes these.
    Unknown,
}

impl<'a> Command<'a> {
    /// The command of a request that this member has built or decoded, and that so has only one.
    pub fn of(request: &'a pb::InternalRaftRequest) -> Self {
        // Each write is asked several times, and the other fields fill many lines of the cache.
        match (&request.txn, &request.put) {
            (Some(txn), _) => Self::Txn(txn),
            (_, Some(put)) => Self::Put(put),
            _ => Self::only_one_of(request),
        }
    }

    /// `Unknown` unless the request has exactly one command.
    pub fn only_one_of(request: &'a pb::InternalRaftRequest) -> Self {
        let pb::InternalRaftRequest {
            header: _,
            id: _,
            range,
            put,
            delete_range,
            txn,
            compaction,
            lease_grant,
            lease_revoke,
            alarm,
            lease_checkpoint,
            auth_enable,
            auth_disable,
            auth_status,
            authenticate,
            auth_user_add,
            auth_user_delete,
            auth_user_get,
            auth_user_change_password,
            auth_user_grant_role,
            auth_user_revoke_role,
            auth_user_list,
            auth_role_list,
            auth_role_add,
            auth_role_delete,
            auth_role_get,
            auth_role_grant_permission,
            auth_role_revoke_permission,
            cluster_version_set,
            cluster_member_attr_set,
            downgrade_info_set,
            downgrade_version_test,
        } = request;
        let auth = auth_enable.is_some()
            || auth_disable.is_some()
            || auth_status.is_some()
            || authenticate.is_some()
            || auth_user_add.is_some()
            || auth_user_delete.is_some()
            || auth_user_get.is_some()
            || auth_user_change_password.is_some()
            || auth_user_grant_role.is_some()
            || auth_user_revoke_role.is_some()
            || auth_user_list.is_some()
            || auth_role_list.is_some()
            || auth_role_add.is_some()
            || auth_role_delete.is_some()
            || auth_role_get.is_some()
            || auth_role_grant_permission.is_some()
            || auth_role_revoke_permission.is_some();
        let commands = [
            put.as_ref().map(Self::Put),
            txn.as_ref().map(Self::Txn),
            delete_range.as_ref().map(Self::DeleteRange),
            compaction.as_ref().map(Self::Compaction),
            lease_grant.as_ref().map(Self::LeaseGrant),
            lease_revoke.as_ref().map(Self::LeaseRevoke),
            lease_checkpoint.as_ref().map(Self::LeaseCheckpoint),
            alarm.as_ref().map(Self::Alarm),
            cluster_member_attr_set
                .as_deref()
                .map(Self::MemberAttributes),
            cluster_version_set.as_ref().map(Self::ClusterVersion),
            downgrade_info_set.as_ref().map(Self::Downgrade),
            downgrade_version_test
                .as_ref()
                .map(|_| Self::DowngradeVersionTest),
            auth.then(|| AuthCommand::of(request).map_or(Self::Unknown, Self::Auth)),
            range.as_ref().map(|_| Self::Unknown),
        ];
        let mut commands = commands.iter().flatten();
        match (commands.next(), commands.next()) {
            (Some(only), None) => *only,
            _ => Self::Unknown,
        }
    }

    /// The label of this command in metrics, logs and spans.
    pub const fn op(self) -> Op {
        match self {
            Self::Put(_) => Op::Put,
            Self::Txn(_) => Op::Txn,
            Self::DeleteRange(_) => Op::DeleteRange,
            Self::Compaction(_) => Op::Compaction,
            Self::LeaseGrant(_) => Op::LeaseGrant,
            Self::LeaseRevoke(_) => Op::LeaseRevoke,
            Self::LeaseCheckpoint(_) => Op::LeaseCheckpoint,
            Self::Alarm(_) => Op::Alarm,
            Self::MemberAttributes(_) => Op::ClusterMemberAttrSet,
            Self::ClusterVersion(_) => Op::ClusterVersionSet,
            Self::Downgrade(_) => Op::DowngradeInfoSet,
            Self::DowngradeVersionTest => Op::DowngradeVersionTest,
            Self::Auth(command) => command.op(),
            Self::Unknown => Op::Unknown,
        }
    }
}

/// The kinds of requests, reads included, under the names that etcd's metrics use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    DowngradeVersionTest,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    Unknown,
}

impl Op {
    pub const fn name(self) -> &'static str {
        match self {
            Op::Range => "Range",
            Op::ReadonlyTxn => "ReadonlyTxn",
            Op::Put => "Put",
            Op::DeleteRange => "DeleteRange",
            Op::Txn => "Txn",
            Op::Compaction => "Compaction",
            Op::LeaseGrant => "LeaseGrant",
            Op::LeaseRevoke => "LeaseRevoke",
            Op::LeaseCheckpoint => "LeaseCheckpoint",
            Op::Alarm => "Alarm",
            Op::ClusterVersionSet => "ClusterVersionSet",
            Op::ClusterMemberAttrSet => "ClusterMemberAttrSet",
            Op::DowngradeInfoSet => "DowngradeInfoSet",
            Op::DowngradeVersionTest => "DowngradeVersionTest",
            Op::Authenticate => "Authenticate",
            Op::AuthEnable => "AuthEnable",
            Op::AuthDisable => "AuthDisable",
            Op::AuthUserAdd => "AuthUserAdd",
            Op::AuthUserDelete => "AuthUserDelete",
            Op::AuthUserChangePassword => "AuthUserChangePassword",
            Op::AuthUserGrantRole => "AuthUserGrantRole",
            Op::AuthUserRevokeRole => "AuthUserRevokeRole",
            Op::AuthRoleAdd => "AuthRoleAdd",
            Op::AuthRoleDelete => "AuthRoleDelete",
            Op::AuthRoleGrantPermission => "AuthRoleGrantPermission",
            Op::AuthRoleRevokePermission => "AuthRoleRevokePermission",
            Op::Unknown => "unknown",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_downgrade_is_counted_under_the_name_that_etcd_gives_it() {
        let request = pb::InternalRaftRequest {
            downgrade_info_set: Some(membershippb::DowngradeInfoSetRequest::default()),
            ..Default::default()
        };
        assert_eq!(Command::of(&request).op().name(), "DowngradeInfoSet");
    }
}
