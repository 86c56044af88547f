//! Offers the Raft layer to the layers above. A caller asks a room or a handle itself.
//!
//! The methods here are those that nearly every caller needs, and those of a room's inner parts.
//!
//! Not here: what a method promises, which its room says, and how the rooms are built (`start.rs`).

use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_storage::mvcc::Store;
use futures::Stream;
use parking_lot::MutexGuard;
use tokio::sync::watch;
use tonic::Status;

use crate::consensus::peer::Peers;
use crate::consensus::raft::election::Elections;
use crate::consensus::raft::entry::SharedCommand;
use crate::consensus::raft::guards::disk::DiskGuard;
use crate::consensus::raft::guards::diverged::HistoryGuard;
use crate::consensus::raft::guards::empty_log::EmptyLogGuard;
use crate::consensus::raft::guards::other_origin::OriginGuard;
use crate::consensus::raft::guards::refusals::Refusals;
use crate::consensus::raft::guards::{DataGuards, founded_again, inbound, stalled};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::lifetime::Lifetime;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::members::MemberChanges;
use crate::consensus::raft::read::Reads;
use crate::consensus::raft::replication::Replication;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::transfer::Transfers;
use crate::consensus::raft::{ProposeError, RaftStatus};
use crate::state::apply::Applied;
use crate::verdict::Verdict;
use crate::verdict::revisions::Revisions;

/// A running member of the Raft cluster.
pub struct RaftNode {
    pub(super) elections: Arc<Elections>,
    pub(crate) reads: Arc<Reads>,
    pub(super) replication: Replication,
    pub members: Arc<MemberChanges>,
    pub(super) guards: Arc<DataGuards>,
    pub(crate) disk: Arc<DiskGuard>,

    pub log: LogView,
    pub roster: Roster,
    pub(crate) leadership: Arc<Leadership>,
    pub transfers: Transfers,
    pub(crate) lifetime: Lifetime,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// Writes and reads.
impl RaftNode {
    /// Not an `async fn`, so that the request, nearly 2 KiB in size, moves to the heap before a
    /// future captures it.
    pub fn propose(
        &self,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send {
        self.replication
            .proposer
            .propose(SharedCommand::new(request))
    }

    pub async fn propose_as_leader(
        &self,
        term: u64,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> Result<Applied, ProposeError> {
        let proposer = &self.replication.proposer;
        proposer.propose_as_leader(term, request).await
    }

    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        self.reads.read_barrier().await
    }

    pub fn log_growth_bytes(&self, store: &Store) -> std::io::Result<u64> {
        self.replication.purger.log_growth_bytes(store)
    }
}

/// The leader and the peers.
impl RaftNode {
    pub fn status(&self) -> RaftStatus {
        self.leadership.status()
    }

    pub fn changes(&self) -> watch::Receiver<RaftStatus> {
        self.leadership.changes()
    }

    pub fn is_leader(&self) -> bool {
        self.leadership.is_leader()
    }

    pub fn heartbeat_interval(&self) -> Duration {
        self.elections.timeouts.heartbeat
    }

    pub fn peers(&self) -> &Arc<Peers> {
        self.roster.peers()
    }
}

/// The calls of other members.
impl RaftNode {
    pub async fn pre_vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        self.elections.pre_vote(request).await
    }

    pub async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        self.elections.vote(request).await
    }

    pub fn propose_stream(
        self: Arc<Self>,
        batches: impl Stream<Item = Result<pb::Proposals, Status>> + Send + 'static,
    ) -> impl Stream<Item = Result<pb::Refusal, Status>> + Send + 'static {
        Arc::clone(&self.replication.proposer).propose_stream(batches)
    }

    pub fn append_stream(
        self: Arc<Self>,
        requests: impl Stream<Item = Result<pb::AppendRequest, Status>> + Send + 'static,
    ) -> impl Stream<Item = Result<pb::AppendReply, Status>> + Send + 'static {
        Arc::clone(&self.replication.follower).append_stream(requests)
    }

    pub async fn heartbeat(&self, request: pb::AppendRequest) -> Result<pb::AppendReply, Status> {
        self.replication.follower.heartbeat(request).await
    }

    pub(crate) fn show_heartbeat_to_guards(&self, beat: pb::AppendRequest) -> Result<(), Status> {
        self.replication.follower.show_heartbeat_to_guards(beat)
    }

    pub async fn transfer(
        &self,
        request: pb::TransferLeaderRequest,
    ) -> Result<pb::TransferLeaderReply, Status> {
        self.replication.follower.transfer(request).await
    }

    pub async fn receive_snapshot(
        &self,
        store: &Arc<Store>,
        from: MemberId,
        parts: impl Stream<Item = Result<pb::SnapshotPart, Status>> + Send,
    ) -> Result<pb::SnapshotReply, Status> {
        self.replication.installer.receive(store, from, parts).await
    }

    pub fn snapshot_for_rebuild(
        &self,
        store: Arc<Store>,
    ) -> impl Stream<Item = Result<pb::SnapshotPart, Status>> + Send + use<> {
        self.replication.transport.snapshot_for_rebuild(store)
    }
}

/// The guards, and the end.
impl RaftNode {
    pub fn refusals(&self) -> &Refusals {
        &self.guards.history.refusals
    }

    /// The verdict in force. No new one comes while the result is kept.
    pub(crate) fn verdict(&self) -> watch::Ref<'_, Verdict> {
        self.verdicts().borrow()
    }

    pub(crate) fn verdicts(&self) -> &watch::Sender<Verdict> {
        &self.guards.history.verdict
    }

    pub(crate) fn history(&self) -> &HistoryGuard {
        &self.guards.history
    }

    pub(crate) fn empty_log(&self) -> &EmptyLogGuard {
        &self.guards.empty_log
    }

    pub(crate) fn origin_guard(&self) -> &Arc<OriginGuard> {
        &self.guards.origin
    }

    /// No entry is applied while the result is kept.
    pub(crate) fn revisions(&self) -> MutexGuard<'_, Revisions> {
        self.guards.history.revisions.lock()
    }

    pub fn started_with_data(&self) -> bool {
        self.guards.initial.started_with_data
    }

    pub fn is_unused(&self) -> bool {
        self.guards.initial.is_unused()
    }

    pub fn origin(&self) -> Option<pb::Origin> {
        self.guards.origin.settled()
    }

    pub(crate) async fn check_other_leader(&self) -> Result<(), Status> {
        founded_again::check_other_leader(&self.roster, &self.lifetime.stop).await
    }

    pub(crate) async fn check_other_candidate(&self) -> Result<(), Status> {
        founded_again::check_other_candidate(&self.roster).await
    }

    pub(crate) async fn has_always_been_alone(&self) -> bool {
        founded_again::has_always_been_alone(&self.roster).await
    }

    pub async fn check_files(&self) {
        self.disk.files.check().await;
    }

    pub fn has_stalled_links(&self) -> bool {
        stalled::has_stalled_links(&self.roster, &self.leadership)
    }

    pub async fn wait_until_reachable(&self) {
        inbound::wait_until_reachable(&self.roster, self.heartbeat_interval()).await;
    }

    /// Stops Raft and closes the WAL. Proposals in flight fail with `Stopping`.
    pub async fn shutdown(&self) {
        self.lifetime.fail_requests();
        self.leadership.end();
        self.lifetime.close().await;
    }
}
