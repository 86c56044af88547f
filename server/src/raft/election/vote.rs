//! Answers another member's request for a vote or a pre-vote.

use ballast_api::MemberId;
use openraft::errors::RaftError;
use openraft::raft::{VoteRequest, VoteResponse};

use crate::raft::entry::{TypeConfig, Vote, decode_vote, log_id};
use crate::raft::node::RaftNode;

type Answer = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

impl RaftNode {
    pub(in crate::raft) async fn decide_vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
    ) -> Answer {
        // In a transfer the leader has given up its lease.
        let is_transfer = request.leadership_transfer;
        if !is_transfer {
            self.vote_delay.wait().await;
        }
        let _deciding = self.elections.stood_in.lock().await;
        if !is_transfer && self.has_live_leader() {
            return Ok(self.answer_without_voting(false));
        }
        // This skips openraft's longer lease. It is set only here, on the receiving side: a member
        // of an earlier release would skip its only lease.
        request.leadership_transfer = true;
        let term = request.vote.leader_id.term;
        let answer = self.raft().vote(request).await?;
        if answer.vote_granted {
            self.await_leader(term);
        }
        Ok(answer)
    }

    /// Whether this member would vote for the sender. Nothing is stored.
    pub(in crate::raft) async fn decide_pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> Answer {
        self.vote_delay.wait().await;
        let _deciding = self.elections.stood_in.lock().await;
        // Waits while openraft syncs a vote, which may be that of a new leader. `with_raft_state`
        // would log an error if the candidate stopped waiting.
        let (running, has_run) = tokio::sync::oneshot::channel::<()>();
        self.raft().external_request(|_| drop(running)).await?;
        drop(has_run.await);
        let (candidate, own_log) = (request.vote.leader_id, log_id(self.wal.last()));
        let granted = self.wants_election()
            && candidate.term > self.stored_term()
            && request.last_log_id >= own_log
            && self.gives_way_to(MemberId(candidate.voted_for), request.last_log_id > own_log);
        Ok(self.answer_without_voting(granted))
    }

    fn answer_without_voting(&self, granted: bool) -> VoteResponse<TypeConfig> {
        let stored = self.wal.vote().map(|vote| decode_vote(&vote));
        let vote = stored.unwrap_or_else(|| Vote::new(0, self.member_id.0));
        VoteResponse::new(vote, log_id(self.wal.last()), granted)
    }
}
