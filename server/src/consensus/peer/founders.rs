//! Asks a founder whether it holds data from before the cluster's first log entry.
//!
//! `ballast restore`, `import` and a cut-over derive the cluster ID from the data too, while the
//! members' IDs follow from the flags alone. So a founder that starts empty as `new` has the right
//! member ID, but another cluster ID than a founder that was restored. Only `Members` is answered
//! across that difference.

use ballast_api::ballastpeerpb::{DataReport, MembersReply, MembersRequest};
use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};

use super::{Peers, Purpose};

/// A peer that started with data, and whose cluster has a place for this member.
#[derive(Debug)]
pub(crate) struct FounderWithData {
    pub(crate) is_in_other_cluster: bool,
}

/// Whether the list has this member, which has never published its client URLs.
pub(crate) fn awaits(members: &[Member], id: MemberId) -> bool {
    let is_awaited = |member: &Member| member.id == id.0 && member.client_ur_ls.is_empty();
    members.iter().any(is_awaited)
}

fn lists(reply: &MembersReply, id: MemberId) -> bool {
    reply.members.iter().any(|member| member.id == id.0)
}

impl Peers {
    /// Asks these peers, and returns those that have data for this member.
    pub(crate) async fn founders_with_data(&self, ids: &[MemberId]) -> Vec<FounderWithData> {
        let ask = async |id: &MemberId| {
            let reply = self.ask_for_members(*id).await?;
            let has_data = reply.data.is_some_and(|report| report.started_with_data);
            (has_data && awaits(&reply.members, self.identity.member_id)).then(|| FounderWithData {
                is_in_other_cluster: ClusterId(reply.cluster_id) != self.identity.cluster_id,
            })
        };
        let replies = futures::future::join_all(ids.iter().map(ask)).await;
        replies.into_iter().flatten().collect()
    }

    /// The report of a peer that lists this member under another cluster ID.
    pub(crate) async fn report_from_other_cluster(&self, id: MemberId) -> Option<DataReport> {
        let reply = self.ask_for_members(id).await?;
        let is_other_cluster = ClusterId(reply.cluster_id) != self.identity.cluster_id;
        let lists_this_member = lists(&reply, self.identity.member_id);
        reply.data.filter(|_| is_other_cluster && lists_this_member)
    }

    /// Whether a member of another cluster runs at this peer's address, has applied commands, and
    /// cannot be a side in a mismatch: it is not that peer, or it does not list this member.
    pub(crate) async fn is_address_of_used_store(&self, id: MemberId) -> bool {
        self.ask_at_address(id).await.is_some_and(|reply| {
            let is_other_cluster = ClusterId(reply.cluster_id) != self.identity.cluster_id;
            let is_side = reply.member_id == id.0 && lists(&reply, self.identity.member_id);
            let is_used = reply.data.is_some_and(|report| report.log_index > 1);
            is_other_cluster && !is_side && is_used
        })
    }

    /// None unless the process at the peer's address is that peer. A member that was added later
    /// has an ID that no restore derives, so a backup at its address does not pass for it.
    async fn ask_for_members(&self, id: MemberId) -> Option<MembersReply> {
        let reply = self.ask_at_address(id).await?;
        (reply.member_id == id.0).then_some(reply)
    }

    async fn ask_at_address(&self, id: MemberId) -> Option<MembersReply> {
        let mut client = self.client(id, Purpose::Control)?;
        let reply = tokio::time::timeout(self.patience(), client.members(MembersRequest {}));
        Some(reply.await.ok()?.ok()?.into_inner())
    }
}
