//! Offers the Raft layer to the layers above. Each method passes its call on to one room.
//!
//! Not here: what a method promises, which its room says, and how the rooms are built (`start.rs`).

use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_storage::LogPosition;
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
use crate::consensus::raft::members::{Change, ChangeLock, Group, MemberChanges};
use crate::consensus::raft::read::Reads;
use crate::consensus::raft::replication::Replication;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::transfer::Transfers;
use crate::consensus::raft::{DiskFault, End, ProposeError, RaftStatus};
use crate::state::apply::Applied;
use crate::verdict::Verdict;
use crate::verdict::revisions::Revisions;

/// A running member of the Raft cluster.
pub struct RaftNode {
    pub(super) elections: Arc<Elections>,
    pub(super) reads: Arc<Reads>,
    pub(super) replication: Replication,
    pub(super) members: Arc<MemberChanges>,
    pub(super) guards: Arc<DataGuards>,
    pub(super) disk: Arc<DiskGuard>,

    pub(super) log: LogView,
    pub(super) roster: Roster,
    pub(super) leadership: Arc<Leadership>,
    pub(super) transfers: Transfers,
    pub(super) lifetime: Lifetime,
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

    pub async fn confirmed_index(&self) -> Option<u64> {
        self.reads.confirmed_index().await
    }
}

/// The log.
impl RaftNode {
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.log.applied()
    }

    pub(crate) fn last_entry(&self) -> LogPosition {
        self.log.last()
    }

    pub fn purged_index(&self) -> u64 {
        self.log.purged().index
    }

    pub fn log_growth_bytes(&self, store: &Store) -> std::io::Result<u64> {
        self.replication.purger.log_growth_bytes(store)
    }
}

/// The leader.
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

    pub async fn wait_for_leader(&self) -> Result<MemberId, ProposeError> {
        self.leadership.wait_for_leader().await
    }

    pub(crate) async fn has_leader_after_succession(&self) -> bool {
        self.leadership.has_leader_after_succession().await
    }

    pub(crate) fn returned_ms(&self) -> i64 {
        self.leadership.returned_ms()
    }

    pub async fn transfer_leadership(&self, target: MemberId) -> bool {
        self.transfers.transfer_leadership(target).await
    }

    pub async fn hand_over(&self) {
        self.transfers.hand_over().await;
    }

    pub fn heartbeat_interval(&self) -> Duration {
        self.elections.timeouts.heartbeat
    }
}

/// The members.
impl RaftNode {
    pub fn member_id(&self) -> MemberId {
        self.roster.own_id()
    }

    pub fn peers(&self) -> &Arc<Peers> {
        self.roster.peers()
    }

    pub(crate) fn voters(&self) -> Vec<MemberId> {
        self.roster.voters()
    }

    pub fn other_voters(&self) -> Vec<MemberId> {
        self.roster.other_voters()
    }

    pub(crate) fn is_only_node(&self) -> bool {
        self.roster.is_only_node()
    }

    pub(crate) fn is_quorum(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        self.roster.is_quorum(counts)
    }

    pub(crate) fn awaits_promotion(&self) -> bool {
        self.roster.awaits_promotion()
    }

    pub fn progress_of(&self, id: MemberId) -> Option<(u64, u64)> {
        self.roster.progress_of(id)
    }

    pub async fn lock_changes(&self) -> ChangeLock<'_> {
        self.members.lock().await
    }

    pub async fn group<'a>(&self, lock: &'a ChangeLock<'_>) -> Result<Group<'a>, ProposeError> {
        self.members.group(lock).await
    }

    pub async fn change(
        &self,
        group: &mut Group<'_>,
        change: &Change,
    ) -> Result<u64, ProposeError> {
        self.members.change(group, change).await
    }

    pub async fn complete_urls(
        &self,
        group: &mut Group<'_>,
        known: &[(MemberId, Vec<String>)],
    ) -> Result<(), ProposeError> {
        self.members.complete_urls(group, known).await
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

    pub async fn read_index_for(&self, member: MemberId, term: u64) -> Option<u64> {
        self.reads.read_index_for(member, term).await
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

/// The guards.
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

    pub fn disk_fault(&self) -> Option<DiskFault> {
        self.disk.fault()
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
}

/// The end.
impl RaftNode {
    /// Waits until this member must stop, and returns the reason.
    pub async fn failed(&self) -> End {
        self.lifetime.failed().await
    }

    /// Stops this member because it was removed from the cluster.
    pub fn removed(&self) {
        self.lifetime.stop.set_removed();
    }

    /// A removed member gets no more entries, so the requests that wait for one can only fail.
    pub fn fail_requests_if_removed(&self) {
        if self.lifetime.is_removed() {
            self.fail_requests();
        }
    }

    /// Ends the proposals and reads that wait, and all later ones, with `Stopping`.
    pub fn fail_requests(&self) {
        self.lifetime.stopping.cancel();
    }

    /// Stops Raft and closes the WAL. Proposals in flight fail with `Stopping`.
    pub async fn shutdown(&self) {
        self.fail_requests();
        self.leadership.end();
        self.lifetime.close().await;
    }
}
