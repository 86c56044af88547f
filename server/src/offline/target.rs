//! Describes the member that a restore, import, export or mirror creates.

use std::path::PathBuf;

use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};

use crate::cluster;

/// A member of a new cluster.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) data_dir: PathBuf,
    pub(crate) member_id: MemberId,
    pub(crate) members: Vec<Member>,
}

impl Target {
    pub(crate) fn member_ids(&self) -> Vec<u64> {
        self.members.iter().map(|member| member.id).collect()
    }

    /// Without `contents` this is etcd's cluster ID. With numbers that describe the data, members
    /// that were given different data refuse each other; Raft would take them to be equal.
    pub(crate) fn cluster_id(&self, contents: &[u64]) -> ClusterId {
        cluster::cluster_id(&self.members, contents)
    }
}
