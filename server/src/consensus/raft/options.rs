//! The settings of the Raft layer, and how they map to those of openraft and of the log.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::{ClusterId, MemberId};
use ballast_storage::runner::{Runner, Threads};
use ballast_storage::wal::{Identity, SEGMENT_BYTES, Unobserved, WalObserver, WalOptions};
use openraft::{Config, SnapshotPolicy, StepDownPolicy};

use crate::consensus::peer::Peers;
use crate::consensus::peer::identity::MemberIdentity;
use crate::consensus::raft::entry::PeerNode;
use crate::consensus::raft::observe::ApplyObserver;
use crate::consensus::raft::timeouts::Timeouts;
use crate::transport::dial::Dial;

/// Proposals are rejected while more entries than this are committed but not applied (etcd:
/// maxGapBetweenApplyAndCommitIndex).
pub(super) const APPLY_GAP_MAX: u64 = 5000;

/// The default of `--max-wals`.
pub(super) const WALS_DEFAULT: usize = 5;

/// The settings that a [`super::RaftNode`] starts with.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    pub member_id: MemberId,
    pub cluster_id: ClusterId,
    /// The initial voters of a new cluster, the same on each of them. Used only when the log is
    /// empty. None joins an existing cluster.
    pub founders: Option<BTreeMap<MemberId, PeerNode>>,
    pub peers: Arc<Peers>,
    /// `--force-new-cluster`: makes this member the only voter. Ignored when the log is empty.
    pub force_alone: bool,
    /// `member/wal`.
    pub wal_dir: PathBuf,
    /// The temporary file for a snapshot that is being received.
    pub snapshot_path: PathBuf,
    /// The file that keeps a member from starting once it was found to be rolled back.
    pub rolled_back_path: PathBuf,
    pub landmarks_path: PathBuf,
    pub wal_segment_bytes: u64,
    /// `--max-wals`, if it is given. Otherwise a small store keeps fewer segments than its default.
    pub max_wals: Option<usize>,
    pub unsafe_no_fsync: bool,
    /// Runs the WAL writer: on a thread, or step by step in the simulation.
    pub runner: Arc<dyn Runner>,
    pub wal_observer: Arc<dyn WalObserver>,
    pub apply_observer: Arc<dyn ApplyObserver>,
    pub heartbeat: Duration,
    /// `--election-timeout`.
    pub election: Duration,
    /// `--leader-lease-reads`.
    pub lease_reads: bool,
    /// How many entries are applied between two purges of the log.
    pub snapshot_count: u64,
    /// How many entries a purge keeps for lagging followers.
    pub catchup_entries: u64,
}

impl RaftOptions {
    /// Options for a single member, as tests use them. The server takes its settings and their
    /// defaults from `config/flags.rs` instead (see `node/start_raft.rs`).
    pub fn new(member_id: MemberId, cluster_id: ClusterId, wal_dir: impl Into<PathBuf>) -> Self {
        let identity = MemberIdentity {
            cluster_id,
            member_id,
        };
        let dial = Dial::new(None, Duration::from_secs(1));
        let wal_dir = wal_dir.into();
        Self {
            member_id,
            cluster_id,
            snapshot_path: wal_dir.with_file_name("snapshot.received"),
            rolled_back_path: wal_dir.with_file_name("rolled-back"),
            landmarks_path: wal_dir.with_file_name("landmarks"),
            founders: Some(BTreeMap::from([(member_id, PeerNode::default())])),
            peers: Arc::new(Peers::new(identity, dial)),
            force_alone: false,
            wal_dir,
            wal_segment_bytes: SEGMENT_BYTES,
            max_wals: None,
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
            cluster_id: self.cluster_id.0,
            member_id: self.member_id.0,
        };
        WalOptions {
            segment_bytes: self.wal_segment_bytes,
            max_wals: self.max_wals.unwrap_or(WALS_DEFAULT),
            unsafe_no_fsync: self.unsafe_no_fsync,
            observer: Arc::clone(&self.wal_observer),
            // The log store caches recent entries, so the WAL holds only unwritten ones.
            cache_bytes: 0,
            ..WalOptions::new(&self.wal_dir, identity)
        }
    }

    pub(super) fn timeouts(&self) -> Timeouts {
        Timeouts::new(self.heartbeat, self.election)
    }

    /// openraft's timeouts only bound how late an answer may be; `election/` decides when to vote,
    /// to campaign and to send heartbeats.
    pub(super) fn config(&self) -> Config {
        let heartbeat = self.heartbeat.as_millis() as u64;
        let election = self.election.as_millis() as u64;
        let late_vote = self.timeouts().late_vote.as_millis() as u64;
        Config {
            cluster_name: self.cluster_id.to_string(),
            // The time for a heartbeat's reply. `network/transport.rs` gives up a little earlier.
            heartbeat_interval: election + heartbeat,
            // The time for a vote's reply, and openraft's lease, which only its writes still heed.
            election_timeout_min: late_vote,
            election_timeout_max: late_vote + 1,
            enable_tick: false,
            enable_elect: false,
            // To resume leadership after a restart without an election, the state machine would
            // have to flush before it responds.
            enable_leader_restore: Some(false),
            // openraft's core loop blocks while this channel is full, so proposals must be rejected
            // before it fills.
            state_machine_channel_size: Some(2 * APPLY_GAP_MAX),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.catchup_entries,
            replication_lag_threshold: self.catchup_entries,
            removed_leader_step_down: StepDownPolicy::After(heartbeat),
            ..Config::default()
        }
    }
}
