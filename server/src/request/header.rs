//! Builds response headers: cluster id, member id, revision, Raft term and leader.
//!
//! etcd: server/etcdserver/api/v3rpc/header.go.

use ballast_api::etcdserverpb as pb;
use ballast_api::{ClusterId, MemberId};
use tokio::sync::watch;

use crate::consensus::raft::{RaftNode, RaftStatus};
use crate::state::cluster::Cluster;

/// Fills headers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Headers {
    raft: watch::Receiver<RaftStatus>,
    cluster_id: ClusterId,
    member_id: MemberId,
}

impl Headers {
    pub fn new(raft: &RaftNode, cluster: &Cluster) -> Self {
        Self {
            raft: raft.changes(),
            cluster_id: cluster.cluster_id,
            member_id: cluster.member_id,
        }
    }

    pub fn at(&self, revision: i64) -> pb::ResponseHeader {
        let raft = *self.raft.borrow();
        pb::ResponseHeader {
            cluster_id: self.cluster_id.0,
            member_id: self.member_id.0,
            revision,
            raft_term: raft.term,
            leader_id: MemberId::to_wire(raft.leader),
        }
    }
}
