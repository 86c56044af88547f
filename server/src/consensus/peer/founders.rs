//! Asks a founder whether it holds data from before the cluster's first log entry.
//!
//! `ballast restore`, `import` and a cut-over derive the cluster ID from the data too, while the
//! members' IDs follow from the flags alone. So a founder that starts empty as `new` has the right
//! member ID, but another cluster ID than a founder that was restored. Only `Members` is answered
//! across that difference.

use ballast_api::ballastpeerpb::{DataReport, MembersRequest};
use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};

use super::{Peers, Purpose};

/// A peer that started with data, and whose cluster has a place for this member.
#[derive(Debug)]
pub(crate) struct FounderWithData {
    pub(crate) id: MemberId,
    pub(crate) is_in_other_cluster: bool,
    pub(crate) report: DataReport,
}

/// Whether the list has this member, which has never published its client URLs.
pub(crate) fn awaits(members: &[Member], id: MemberId) -> bool {
    let is_awaited = |member: &Member| member.id == id.0 && member.client_ur_ls.is_empty();
    members.iter().any(is_awaited)
}

impl Peers {
    /// Asks these peers, and returns those that have data for this member.
    pub(crate) async fn founders_with_data(&self, ids: &[MemberId]) -> Vec<FounderWithData> {
        let ask = async |id: &MemberId| {
            let mut client = self.client(*id, Purpose::Control)?;
            let reply = tokio::time::timeout(self.patience(), client.members(MembersRequest {}));
            let reply = reply.await.ok()?.ok()?.into_inner();

            let report = reply.data.filter(|report| report.started_with_data)?;
            awaits(&reply.members, self.identity.member_id).then(|| FounderWithData {
                id: *id,
                is_in_other_cluster: ClusterId(reply.cluster_id) != self.identity.cluster_id,
                report,
            })
        };
        let replies = futures::future::join_all(ids.iter().map(ask)).await;
        replies.into_iter().flatten().collect()
    }
}
