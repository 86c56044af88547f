//! Finds the one command that a request holds.
//!
//! Promises: the log's decoder and `apply` both ask here, so a command is either applied or refused when it is read. A new
//! field of `InternalRaftRequest` does not compile until it is listed below.

use ballast_api::{etcdserverpb as pb, membershippb};

/// A command of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind<'a> {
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
    /// About users, roles or authentication, which this release does not have.
    Auth,
    /// A read through the log, no command, or several. No release so far writes these.
    Unknown,
}

impl<'a> Kind<'a> {
    pub(crate) fn of(request: &'a pb::InternalRaftRequest) -> Self {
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
            cluster_member_attr_set.as_ref().map(Self::MemberAttributes),
            cluster_version_set.as_ref().map(Self::ClusterVersion),
            downgrade_info_set.as_ref().map(Self::Downgrade),
            downgrade_version_test
                .as_ref()
                .map(|_| Self::DowngradeVersionTest),
            auth.then_some(Self::Auth),
            range.as_ref().map(|_| Self::Unknown),
        ];
        let mut commands = commands.iter().flatten();
        match (commands.next(), commands.next()) {
            (Some(only), None) => *only,
            _ => Self::Unknown,
        }
    }
}
