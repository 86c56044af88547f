//! Answers another member's request for a vote or a pre-vote.

use ballast_api::MemberId;
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};

use crate::consensus::raft::entry::{TypeConfig, Vote, decode_vote, log_id};
use crate::consensus::raft::node::RaftNode;

type Answer = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

/// Why a candidate asks for votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::consensus::raft) enum Occasion {
    /// The candidate has not heard from a leader.
    Campaign,
    /// The leader of the term before the candidate's has handed over, and has given up its lease.
    /// Such a request cannot unseat a later leader however late it arrives, because that leader's
    /// term is at least the candidate's.
    Transfer,
}

impl RaftNode {
    pub(in crate::consensus::raft) async fn decide_vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
        occasion: Occasion,
    ) -> Answer {
        if occasion == Occasion::Campaign {
            self.vote_delay.wait().await;
        }
        let _deciding = self.elections.stood_in.lock().await;
        if occasion == Occasion::Campaign && self.has_live_leader() {
            return Ok(self.answer_without_voting(false));
        }

        // openraft skips its own, longer lease for a transfer by the leader that it follows. Only
        // the receiving side may claim one, because only it knows whether its promise has ended.
        request.leadership_transfer_from = Some(self.settled_vote().await?);
        let term = request.vote.leader_id.term;
        let answer = self.raft().vote(request).await?;
        if answer.vote_granted {
            self.await_leader(term);
        }
        Ok(answer)
    }

    /// Whether this member would vote for the sender. Nothing is stored.
    pub(in crate::consensus::raft) async fn decide_pre_vote(
        &self,
        request: VoteRequest<TypeConfig>,
    ) -> Answer {
        self.vote_delay.wait().await;
        let _deciding = self.elections.stood_in.lock().await;
        // openraft may be syncing the vote of a new leader.
        self.settled_vote().await?;

        let (candidate, own_log) = (request.vote.leader_id, log_id(self.wal.last()));
        let granted = self.wants_election()
            && candidate.term > self.stored_term()
            && request.last_log_id >= own_log
            && self.gives_way_to(MemberId(candidate.voted_for), request.last_log_id > own_log);
        Ok(self.answer_without_voting(granted))
    }

    /// Returns openraft's vote. It waits while openraft syncs one.
    async fn settled_vote(&self) -> Result<Vote, Fatal<TypeConfig>> {
        // `with_raft_state` would log an error if the candidate stopped waiting.
        let (sender, vote) = tokio::sync::oneshot::channel();
        let asking = self.raft().external_request(move |state| {
            let _ = sender.send(*state.vote_ref());
        });
        asking.await?;
        vote.await.map_err(|_| Fatal::Stopped)
    }

    fn answer_without_voting(&self, granted: bool) -> VoteResponse<TypeConfig> {
        let stored = self.wal.vote().map(|vote| decode_vote(&vote));
        let vote = stored.unwrap_or_else(|| Vote::new(0, self.member_id.0));
        VoteResponse::new(vote, log_id(self.wal.last()), granted)
    }
}
