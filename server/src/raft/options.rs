//! The settings of the Raft layer, and how they map to those of openraft and of the log.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_storage::runner::{Runner, Threads};
use ballast_storage::wal::{Identity, SEGMENT_BYTES, Unobserved, WalObserver, WalOptions};
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use crate::clock::Clock;
use crate::peer::identity::MemberIdentity;
use crate::peer::{Dial, Peers};
use crate::raft::command::{Nodes, PeerNode};
use crate::raft::observe::ApplyObserver;

/// Entries committed but not applied before proposals are refused (etcd: maxGapBetweenApplyAndCommitIndex).
pub(super) const APPLY_GAP_MAX: u64 = 5000;

/// How to start a member.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    pub member_id: u64,
    pub cluster_id: u64,
    /// The voters of a new group, equal on all of them; only looked at when the log is empty. None joins a group that there is.
    pub founders: Option<Nodes>,
    pub peers: Arc<Peers>,
    /// From here on this member alone votes, whoever did before: etcd's force-new-cluster. A new member has nobody to leave.
    pub force_alone: bool,
    /// `member/wal`.
    pub wal_dir: PathBuf,
    /// Where a snapshot of another member is kept while it arrives.
    pub snapshot_path: PathBuf,
    pub wal_segment_bytes: u64,
    pub max_wals: usize,
    pub unsafe_no_fsync: bool,
    /// Who takes the steps of the log's writer.
    pub runner: Arc<dyn Runner>,
    pub wal_observer: Arc<dyn WalObserver>,
    pub apply_observer: Arc<dyn ApplyObserver>,
    pub heartbeat: Duration,
    /// etcd's election-timeout.
    pub election: Duration,
    /// Whether the leader answers reads by its lease.
    pub lease_reads: bool,
    /// Entries applied between two purges of the log, and entries kept behind the marker.
    pub snapshot_count: u64,
    pub catchup_entries: u64,
}

impl RaftOptions {
    pub fn new(member_id: u64, cluster_id: u64, wal_dir: impl Into<PathBuf>) -> Self {
        let whose = MemberIdentity {
            cluster_id,
            member_id,
        };
        let dial = Dial::new(None, Duration::from_secs(1));
        let wal_dir = wal_dir.into();
        Self {
            member_id,
            cluster_id,
            snapshot_path: wal_dir.with_file_name("snapshot.received"),
            founders: Some(Nodes::from([(member_id, PeerNode::default())])),
            peers: Arc::new(Peers::new(whose, dial, Clock::default())),
            force_alone: false,
            wal_dir,
            wal_segment_bytes: SEGMENT_BYTES,
            max_wals: 5,
            unsafe_no_fsync: false,
            runner: Arc::new(Threads),
            wal_observer: Arc::new(Unobserved),
            apply_observer: Arc::new(Unobserved),
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(1000),
            lease_reads: false,
            snapshot_count: 10_000,
            catchup_entries: 5_000,
        }
    }

    pub(crate) fn wal(&self) -> WalOptions {
        let identity = Identity {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
        };
        WalOptions {
            segment_bytes: self.wal_segment_bytes,
            max_wals: self.max_wals,
            unsafe_no_fsync: self.unsafe_no_fsync,
            observer: Arc::clone(&self.wal_observer),
            // Recent entries are kept decoded by the log store; here only what is not yet written.
            cache_bytes: 0,
            ..WalOptions::new(&self.wal_dir, identity)
        }
    }

    /// Nobody is a candidate sooner after it last heard the leader, or began.
    pub(super) fn shortest_election_millis(&self) -> u64 {
        let heartbeat = self.heartbeat.as_millis() as u64;
        let election = self.election.as_millis() as u64;
        (election * 2 / 5).max(heartbeat + 1)
    }

    /// The library elects after a lease of its greatest timeout and then the timeout itself: 0.4 to 0.6 of etcd's figure makes the
    /// same time without a leader.
    pub(super) fn config(&self) -> Config {
        let heartbeat = self.heartbeat.as_millis() as u64;
        let election = self.election.as_millis() as u64;
        let election_timeout_min = self.shortest_election_millis();
        let election_timeout_max = (election * 3 / 5).max(election_timeout_min + 1);
        Config {
            cluster_name: format!("{:x}", self.cluster_id),
            heartbeat_interval: heartbeat.max(1),
            election_timeout_min,
            election_timeout_max,
            quorum_loss_probe_interval: Some(election_timeout_max * 2 + heartbeat),
            enable_pre_vote: Some(true),
            // Leading again without an election would need a state machine that flushes before it answers.
            enable_leader_restore: Some(false),
            // The library's loop stands still while this is full, so proposals must be refused first.
            state_machine_channel_size: Some(2 * APPLY_GAP_MAX),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.catchup_entries,
            replication_lag_threshold: self.catchup_entries,
            removed_leader_step_down: StepDownPolicy::After(heartbeat),
            ..Config::default()
        }
    }
}
