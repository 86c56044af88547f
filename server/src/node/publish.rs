//! Publishes this member's name and client URLs through the log, and waits for a leader.
//!
//! etcd: publishV3 in server/etcdserver/server.go.

use std::time::Duration;

use ballast_api::{etcdserverpb as pb, membershippb};

use super::{Node, StartError};
use crate::config::Config;
use crate::consensus::raft::ProposeError;
use crate::jobs::{cluster_version, sampling};
use crate::request::Context;
use crate::runtime::clock;
use crate::runtime::version::Version;
use crate::transport::net::url::Url;

/// The delay between attempts while there is no leader.
const PUBLISH_RETRY: Duration = Duration::from_millis(100);
const LOOK_INTERVAL: Duration = Duration::from_millis(20);
/// A member that can serve does so after this time, even if it lags too far to be promoted.
const PROMOTION_PATIENCE: Duration = Duration::from_secs(10);
/// After a longer wait for a read barrier, the store may have gone far beyond that barrier.
const BARRIER_STALE_AFTER: Duration = Duration::from_secs(1);

impl Node {
    /// Publishes this member's name and client URLs if they changed. A single member also sets the
    /// first cluster version.
    pub(super) async fn publish(&self, config: &Config) -> Result<(), StartError> {
        self.context.raft.empty_log().wait_for_first_entry().await;
        let cluster = &self.context.cluster;
        let client_urls: Vec<String> = texts(&config.advertise_client_urls);
        let known = cluster.member(cluster.member_id);
        if known
            .is_none_or(|member| member.name != config.name || member.client_ur_ls != client_urls)
        {
            let request = membershippb::ClusterMemberAttrSetRequest {
                member_id: cluster.member_id.0,
                member_attributes: Some(membershippb::Attributes {
                    name: config.name.clone(),
                    client_urls,
                }),
            };
            self.propose(pb::InternalRaftRequest {
                cluster_member_attr_set: Some(Box::new(request)),
                ..Default::default()
            })
            .await?;
            tracing::info!(
                local_member_id = %cluster.member_id,
                "published local member to cluster through raft"
            );
        }
        // With several members, the leader sets the version after asking each of them.
        if cluster.version().is_none() && cluster.members().len() == 1 {
            self.wait_for_leader().await?;
            cluster_version::set(&self.context, Version::own()).await;
        }

        // The times of changes begin here, where the member has caught up and serves nobody yet.
        let asked_at = clock::now();
        self.wait_for_leader().await?;
        if clock::now() - asked_at > BARRIER_STALE_AFTER {
            self.wait_for_leader().await?;
        }
        sampling::take_sample(&self.context);

        self.wait_to_be_reached(config).await;
        self.wait_for_promotion().await;
        Ok(())
    }

    /// A member at a new address can pass a read barrier while nothing is written, because it
    /// calls the leader. It would then be ready, and never get another entry.
    async fn wait_to_be_reached(&self, config: &Config) {
        let Context { raft, cluster, .. } = &*self.context;
        let advertised = texts(&config.initial_cluster.advertised);
        let may_have_moved = cluster
            .member(cluster.member_id)
            .is_some_and(|own| !own.peer_ur_ls.iter().any(|url| advertised.contains(url)));

        while may_have_moved
            && !raft.roster.other_voters().is_empty()
            && raft.peers().requests_received() == 0
        {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// An administrator who replaces members in turn stops the next one when this one is ready. By
    /// then this member should count towards the quorum.
    async fn wait_for_promotion(&self) {
        let promoted = async {
            while self.context.raft.roster.awaits_promotion() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(PROMOTION_PATIENCE, promoted).await;
    }

    /// Waits for a leader. etcd publishes at every start and so is never ready without one; a
    /// restart with nothing to publish must behave the same.
    async fn wait_for_leader(&self) -> Result<(), StartError> {
        loop {
            match self.context.raft.read_barrier().await {
                Ok(()) => return Ok(()),
                Err(ProposeError::Stopping) => {
                    return Err(StartError::Stopped(ProposeError::Stopping.to_string()));
                }
                Err(_) => tokio::time::sleep(PUBLISH_RETRY).await,
            }
        }
    }

    /// Retries a proposal until a leader accepts it.
    async fn propose(&self, mut request: pb::InternalRaftRequest) -> Result<(), StartError> {
        loop {
            request.header = Some(self.context.ids.header());
            match self.context.raft.propose(request.clone()).await {
                Ok(_) => return Ok(()),
                Err(ProposeError::Stopping) => {
                    return Err(StartError::Stopped(ProposeError::Stopping.to_string()));
                }
                Err(error) => {
                    tracing::debug!(error = %error, "cannot publish yet");
                    tokio::time::sleep(PUBLISH_RETRY).await;
                }
            }
        }
    }
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}
