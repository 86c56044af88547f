//! Describes changes to leases, users, roles and members for the change feed.
//!
//! Promises: of an auth command only names and permissions are copied, never a password or a hash.

use ballast_api::authpb::{Permission, permission};
use ballast_api::ballast::v1::change::Subject;
use ballast_api::ballast::v1::{
    AuthChange, LeaseChange, MemberChange, auth_change, lease_change, member_change,
};
use ballast_api::etcdserverpb as pb;

use crate::command::{AuthCommand, Command};

/// What a successful command changed, apart from keys and members.
pub(super) fn command(request: &pb::InternalRaftRequest) -> Option<Subject> {
    use lease_change::Action;
    let lease = |action: Action, id, ttl| {
        let action = action.into();
        Some(Subject::Lease(LeaseChange { action, id, ttl }))
    };
    match Command::of(request) {
        Command::LeaseGrant(grant) => lease(Action::Grant, grant.id, grant.ttl),
        Command::LeaseRevoke(revoke) => lease(Action::Revoke, revoke.id, 0),
        Command::Auth(command) => auth(command).map(Subject::Auth),
        Command::Put(_)
        | Command::Txn(_)
        | Command::DeleteRange(_)
        | Command::Compaction(_)
        | Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::MemberAttributes(_)
        | Command::ClusterVersion(_)
        | Command::Downgrade(_)
        | Command::DowngradeVersionTest
        | Command::Unknown => None,
    }
}

fn auth(command: AuthCommand<'_>) -> Option<AuthChange> {
    use auth_change::Action;
    let mut permission = None;
    let (action, user, role): (_, &str, &str) = match command {
        AuthCommand::Enable => (Action::Enable, "", ""),
        AuthCommand::Disable => (Action::Disable, "", ""),
        AuthCommand::UserAdd(it) => (Action::UserAdd, &it.name, ""),
        AuthCommand::UserDelete(it) => (Action::UserDelete, &it.name, ""),
        AuthCommand::UserChangePassword(it) => (Action::UserChangePassword, &it.name, ""),
        AuthCommand::UserGrantRole(it) => (Action::UserGrantRole, &it.user, &it.role),
        AuthCommand::UserRevokeRole(it) => (Action::UserRevokeRole, &it.name, &it.role),
        AuthCommand::RoleAdd(it) => (Action::RoleAdd, "", &it.name),
        AuthCommand::RoleDelete(it) => (Action::RoleDelete, "", &it.role),
        AuthCommand::RoleGrantPermission(it) => {
            permission.clone_from(&it.perm);
            (Action::RoleGrantPermission, "", &it.name)
        }
        AuthCommand::RoleRevokePermission(it) => {
            permission = Some(Permission {
                perm_type: permission::Type::Readwrite.into(),
                key: it.key.clone(),
                range_end: it.range_end.clone(),
            });
            (Action::RoleRevokePermission, "", &it.role)
        }
        AuthCommand::Authenticate(_) | AuthCommand::Query => return None,
    };
    Some(AuthChange {
        action: action.into(),
        user: user.to_owned(),
        role: role.to_owned(),
        permission,
    })
}

/// The differences between two member lists.
pub(super) fn members(before: &[pb::Member], after: &[pb::Member]) -> Vec<Subject> {
    use member_change::Action;
    let removed = before
        .iter()
        .filter(|old| after.iter().all(|new| new.id != old.id));
    let changed = after.iter().filter_map(|new| {
        let action = match before.iter().find(|old| old.id == new.id) {
            None => Action::Add,
            Some(old) if old == new => return None,
            Some(old) if old.is_learner && !new.is_learner => Action::Promote,
            Some(_) => Action::Update,
        };
        Some((action, new))
    });
    let all = removed.map(|old| (Action::Remove, old)).chain(changed);
    all.map(|(action, member)| {
        Subject::Member(MemberChange {
            action: action.into(),
            member: Some(member.clone()),
        })
    })
    .collect()
}
