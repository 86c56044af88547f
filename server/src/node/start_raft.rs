//! Connects a loaded replica to its peers, checks it against them if asked to, and starts Raft.

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::etcdserverpb as pb;

use super::{Host, StartError};
use crate::config::data_dir::DataDir;
use crate::config::{Config, gates};
use crate::consensus::bootstrap::{Identity, forcing};
use crate::consensus::peer::Peers;
use crate::consensus::peer::identity::MemberIdentity;
use crate::consensus::raft::observe::ApplyMetrics;
use crate::consensus::raft::open::open_parts;
use crate::consensus::raft::{PeerNode, RaftNode, RaftOptions};
use crate::consensus::replica::Replica;
use crate::jobs::corruption_check::alarms;
use crate::request::startup::{Stage, Startup};
use crate::telemetry::metrics;
use crate::transport::dial::Dial;

pub(super) async fn start_raft(
    replica: &Replica,
    config: &Config,
    identity: &Identity,
    host: &dyn Host,
    dial: Dial,
    data_dir: &DataDir,
    startup: &Startup,
) -> Result<Arc<RaftNode>, StartError> {
    let applier = host.apply_through(replica.applier());
    let local = MemberIdentity {
        cluster_id: replica.cluster.cluster_id,
        member_id: replica.cluster.member_id,
    };
    let peers = Arc::new(Peers::new(local, dial));
    for member in identity.known.iter().chain(&replica.cluster.members()) {
        peers.set(MemberId(member.id), &member.peer_ur_ls);
    }

    let founders = identity.founds.then(|| {
        let node =
            |member: &pb::Member| (MemberId(member.id), PeerNode::at(member.peer_ur_ls.clone()));
        replica.cluster.members().iter().map(node).collect()
    });
    let options = RaftOptions {
        founders,
        peers,
        snapshot_path: data_dir.received_snapshot(),
        rolled_back_path: data_dir.rolled_back(),
        landmarks_path: data_dir.landmarks(),
        runner: host.runner(),
        wal_segment_bytes: host.wal_segment_bytes(),
        max_wals: config.wals_max.map(|count| count as usize),
        unsafe_no_fsync: config.unsafe_no_fsync,
        heartbeat: config.heartbeat,
        election: config.election,
        lease_reads: config.lease_reads,
        force_alone: config.force_new_cluster,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.snapshot_catchup_entries,
        wal_observer: Arc::new(metrics::disk::WalMetrics::default()),
        apply_observer: Arc::new(ApplyMetrics::new(config.warn_apply_after)),
        ..RaftOptions::new(
            replica.cluster.member_id,
            replica.cluster.cluster_id,
            &data_dir.wal,
        )
    };

    // A forced member has left its peers once its log is open.
    let has_run_with_peers = replica.store.applied().index > 0 && !config.force_new_cluster;
    startup.enter(Stage::ReadingLog);
    let parts = open_parts(&options, &replica.store, applier).await?;
    if config.gate(gates::INITIAL_CORRUPT_CHECK) && has_run_with_peers {
        let others = alarms::Others {
            ids: replica.cluster.other_ids(),
            peers: &options.peers,
            guard: parts.origin_guard(),
            timeout: config.corruption.timeout,
        };
        let checked = alarms::check_at_start(local.member_id, &replica.store, &others, startup);
        checked.await.map_err(StartError::Corrupt)?;
    }

    // Raft applies the entries that the database lacks.
    startup.enter(Stage::ReadingLog);
    let raft = RaftNode::start_on(parts, options, Arc::clone(&replica.store)).await?;
    forcing::record(config)?;
    Ok(raft)
}
