//! Applies changes to the member list, the cluster version and the downgrade target.
//!
//! etcd: server/etcdserver/api/membership.

use ballast_api::MemberId;
use ballast_api::etcdserverpb::Member;
use ballast_api::membershippb;
use ballast_storage::mvcc::WriteTxn;
use ballast_storage::schema::{Table, meta};
use bytes::Bytes;
use prost::Message;

use super::GroupMember;
use crate::runtime::fatal;
use crate::runtime::version::{TooOld, Version};
use crate::state::cluster::Cluster;

/// Stores a member's name and client URLs. An unknown member is ignored.
pub(super) fn set_attributes(
    txn: &mut WriteTxn<'_>,
    cluster: &Cluster,
    request: &membershippb::ClusterMemberAttrSetRequest,
) {
    let Some(attributes) = &request.member_attributes else {
        return;
    };
    let member = cluster.set_attributes(
        MemberId(request.member_id),
        attributes.name.clone(),
        attributes.client_urls.clone(),
    );
    if let Some(member) = member {
        txn.table_put(
            Table::Member,
            &member.id.to_be_bytes(),
            member.encode_to_vec().into(),
        );
    }
}

/// Replaces the member list. A member missing from it was removed, and its id is never reused.
pub(super) fn set_members(txn: &mut WriteTxn<'_>, cluster: &Cluster, members: &[GroupMember]) {
    let known = cluster.members();
    let mut now = Vec::with_capacity(members.len());
    for member in members {
        let mut row = known
            .iter()
            .find(|row| row.id == member.id.0)
            .cloned()
            .unwrap_or_else(|| Member {
                id: member.id.0,
                ..Default::default()
            });
        if !member.peer_urls.is_empty() {
            row.peer_ur_ls.clone_from(&member.peer_urls);
        }
        row.is_learner = member.is_learner;
        txn.table_put(
            Table::Member,
            &row.id.to_be_bytes(),
            row.encode_to_vec().into(),
        );
        now.push(row);
    }
    let gone = known
        .iter()
        .filter(|row| members.iter().all(|member| member.id.0 != row.id));
    for row in gone {
        txn.table_delete(Table::Member, &row.id.to_be_bytes());
        txn.table_put(Table::MemberRemoved, &row.id.to_be_bytes(), Bytes::new());
    }
    cluster.set_members(now);
}

/// Exits before applying a cluster version that this build does not support. The next start refuses
/// that version too.
pub(super) fn stop_if_too_old(request: &membershippb::ClusterVersionSetRequest) {
    if let Some(determined) = Version::parse(&request.ver).filter(|ver| *ver > Version::own()) {
        fatal::stop_as_too_old(TooOld(determined));
    }
}

pub(super) fn set_version(
    txn: &mut WriteTxn<'_>,
    cluster: &Cluster,
    request: &membershippb::ClusterVersionSetRequest,
) {
    txn.table_put(
        Table::Meta,
        meta::CLUSTER_VERSION,
        Bytes::copy_from_slice(request.ver.as_bytes()),
    );
    cluster.set_version(&request.ver);
}

/// Starts or cancels a downgrade.
pub(super) fn set_downgrade(
    txn: &mut WriteTxn<'_>,
    cluster: &Cluster,
    request: &membershippb::DowngradeInfoSetRequest,
) {
    if request.enabled {
        let json = format!(r#"{{"target-version":"{}","enabled":true}}"#, request.ver);
        txn.table_put(Table::Meta, meta::DOWNGRADE, json.into());
        cluster.set_downgrade(Some(request.ver.clone()));
    } else {
        txn.table_delete(Table::Meta, meta::DOWNGRADE);
        cluster.set_downgrade(None);
    }
}
