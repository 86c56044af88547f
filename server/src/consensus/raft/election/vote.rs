//! Answers another member's request for a vote or a pre-vote.

use std::time::Duration;

use ballast_api::{MemberId, ballastpeerpb as pb};
use openraft::errors::{Fatal, RaftError};
use openraft::raft::{VoteRequest, VoteResponse};
use tonic::Status;

use super::Elections;
use crate::consensus::raft::entry::{TypeConfig, Vote, decode_vote, log_id};
use crate::consensus::raft::network::wire::{self, stopped, unreadable};

type Answer = Result<VoteResponse<TypeConfig>, RaftError<TypeConfig>>;

/// Why a candidate asks for votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    /// The candidate has not heard from a leader.
    Campaign,
    /// The leader of the term before the candidate's has handed over, and has given up its lease.
    /// Such a request cannot unseat a later leader however late it arrives, because that leader's
    /// term is at least the candidate's.
    Transfer,
}

/// Delays votes after a restart: the member may have renewed a leader's lease just before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VoteDelay(Option<tokio::time::Instant>);

impl VoteDelay {
    /// A member acknowledges a leader before it has stored that leader's term, so every member that
    /// `has_run` waits.
    pub(crate) fn new(has_run: bool, delay: Duration) -> Self {
        Self(has_run.then(|| tokio::time::Instant::now() + delay))
    }

    /// Returns when this member may vote.
    pub(super) async fn wait(self) {
        if let Some(until) = self.0 {
            tokio::time::sleep_until(until).await;
        }
    }
}

impl Elections {
    pub(crate) async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        let occasion = if request.leadership_transfer {
            Occasion::Transfer
        } else {
            Occasion::Campaign
        };
        let request = wire::vote_request_from_pb(request).map_err(|error| unreadable(&error))?;
        let reply = self.decide_vote(request, occasion).await.map_err(stopped)?;
        Ok(wire::vote_reply_to_pb(&reply))
    }

    pub(crate) async fn pre_vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        let request = wire::vote_request_from_pb(request).map_err(|error| unreadable(&error))?;
        let reply = self.decide_pre_vote(request).await.map_err(stopped)?;
        Ok(pb::VoteReply {
            applied: reply
                .vote_granted
                .then(|| self.history.applied_entry())
                .flatten(),
            ..wire::vote_reply_to_pb(&reply)
        })
    }

    pub(super) async fn decide_vote(
        &self,
        mut request: VoteRequest<TypeConfig>,
        occasion: Occasion,
    ) -> Answer {
        if occasion == Occasion::Campaign {
            self.vote_delay.wait().await;
        }
        let _deciding = self.loyalty.stood_in.lock().await;
        if occasion == Occasion::Campaign && self.loyalty.has_live_leader() {
            return Ok(self.answer_without_voting(false));
        }

        // openraft skips its own, longer lease for a transfer by the leader that it follows. Only
        // the receiving side may claim one, because only it knows whether its promise has ended.
        request.leadership_transfer_from = Some(self.settled_vote().await?);
        let term = request.vote.leader_id.term;
        let answer = self.raft.vote(request).await?;
        if answer.vote_granted {
            self.loyalty.await_leader(term);
        }
        Ok(answer)
    }

    /// Whether this member would vote for the sender. Nothing is stored.
    async fn decide_pre_vote(&self, request: VoteRequest<TypeConfig>) -> Answer {
        self.vote_delay.wait().await;
        let _deciding = self.loyalty.stood_in.lock().await;
        // openraft may be syncing the vote of a new leader.
        self.settled_vote().await?;

        let (candidate, own_log) = (request.vote.leader_id, log_id(self.log.last()));
        let (own_id, other_id) = (self.roster.own_id(), MemberId(candidate.voted_for));
        let granted = self.loyalty.wants_election()
            && candidate.term > self.log.stored_term()
            && request.last_log_id >= own_log
            && (self.round.lock()).gives_way(own_id, other_id, request.last_log_id > own_log);
        Ok(self.answer_without_voting(granted))
    }

    /// Returns openraft's vote. It waits while openraft syncs one.
    async fn settled_vote(&self) -> Result<Vote, Fatal<TypeConfig>> {
        // `with_raft_state` would log an error if the candidate stopped waiting.
        let (sender, vote) = tokio::sync::oneshot::channel();
        let asking = self.raft.external_request(move |state| {
            let _ = sender.send(*state.vote_ref());
        });
        asking.await?;
        vote.await.map_err(|_| Fatal::Stopped)
    }

    fn answer_without_voting(&self, granted: bool) -> VoteResponse<TypeConfig> {
        let stored = self.log.vote().map(|vote| decode_vote(&vote));
        let vote = stored.unwrap_or_else(|| Vote::new(0, self.roster.own_id().0));
        VoteResponse::new(vote, log_id(self.log.last()), granted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_restarted_member_delays_its_vote() {
        let begun = tokio::time::Instant::now();
        let wait = Duration::from_millis(400);
        let vote_delay = VoteDelay::new(true, wait);
        // A new member has renewed no lease, so it does not wait.
        VoteDelay::new(false, Duration::MAX / 4).wait().await;
        vote_delay.wait().await;
        assert!(begun.elapsed() >= wait);
    }
}
