//! Describes the member that a restore, import, export or mirror creates.

use std::path::PathBuf;

use ballast_api::etcdserverpb::Member;
use ballast_api::{ClusterId, MemberId};

use crate::state::cluster;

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

    /// A line about the other founders, or nothing if there are none.
    pub(crate) fn advice_on_others(&self) -> String {
        let count = self.members.len();
        if count == 1 {
            return String::new();
        }
        format!(
            "--initial-cluster lists {count} members, and the store serves once a majority runs. Start those \
             without this data on empty directories with --initial-cluster-state=existing\n"
        )
    }

    /// Without `contents` this is etcd's cluster ID. With numbers that describe the data, members
    /// that were given different data refuse each other; Raft would take them to be equal.
    pub(crate) fn cluster_id(&self, contents: &[u64]) -> ClusterId {
        cluster::cluster_id(&self.members, contents)
    }
}
