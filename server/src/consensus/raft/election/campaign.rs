//! Asks the other voters whether they would elect this member, and starts the election if so.

use std::collections::BTreeSet;
use std::mem::DropGuard;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::VoteReply;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::errors::Fatal;
use openraft::raft::VoteRequest;

use super::Elections;
use super::round::Round;
use super::vote::Occasion;
use crate::consensus::raft::entry::{TypeConfig, Vote, log_id};
use crate::consensus::raft::network::wire;
use crate::consensus::raft::roster::{is_only_voter, is_quorum};

impl Elections {
    /// Returns the term in which a quorum would vote for this member. It may be cancelled.
    pub(super) async fn ask_for_pre_votes(&self) -> Option<u64> {
        let group = self.roster.in_effect();
        let (me, term) = (self.roster.own_id(), self.log.stored_term() + 1);
        let last = log_id(self.log.last());
        let others: BTreeSet<MemberId> = self.roster.other_voters().into_iter().collect();
        let ask = |id: MemberId| {
            let node = group.get_node(&id.0).cloned().unwrap_or_default();
            let request = VoteRequest::new(Vote::new(term, me.0), last);
            async move {
                let reply = self.transport.ask_for_pre_vote(id, &node, &request).await;
                let counts = |reply: &VoteReply| {
                    (reply.applied).is_none_or(|applied| self.history.may_count_vote(id, &applied))
                };
                let answer = reply.filter(counts).map(wire::vote_reply_from_pb);
                (id, answer.and_then(Result::ok))
            }
        };
        let mut answers: FuturesUnordered<_> = others.iter().copied().map(ask).collect();

        // The round also ends if this call is cancelled.
        let round = DropGuard::new(&self.round, |round| {
            round.lock().unanswered.clear();
        });
        *round.lock() = Round {
            unanswered: others,
            has_given_way: false,
        };
        let mut granted = BTreeSet::from([me]);
        while !is_quorum(group.membership().get_joint_config(), |id| {
            granted.contains(&id)
        }) {
            let (id, answer) = answers.next().await?;
            round.lock().unanswered.remove(&id);
            match answer {
                Some(answer) if answer.vote_granted => drop(granted.insert(id)),
                // Catches up with the others' term, or every round would be refused for it.
                Some(answer) if answer.vote.leader_id.term >= term => {
                    let later = answer.vote.leader_id;
                    let vote = Vote::new(later.term, later.voted_for);
                    let request = VoteRequest::new(vote, last);
                    let _ = self.decide_vote(request, Occasion::Campaign).await;
                    return None;
                }
                _ => {}
            }
        }
        let has_given_way = round.lock().has_given_way;
        (!has_given_way).then_some(term)
    }

    /// Starts the election of `term`, unless a leader or a candidate has called since the
    /// pre-votes. It must not be cancelled.
    pub(super) async fn stand(&self, term: u64) -> Result<(), Fatal<TypeConfig>> {
        let mut stood_in = self.loyalty.stood_in.lock().await;
        if self.loyalty.wants_election() && self.log.stored_term() < term {
            self.raft.trigger().elect(false).await?;
            let current = self
                .raft
                .with_raft_state(|state| state.vote_ref().leader_id.term);
            *stood_in = current.await?;
        }
        Ok(())
    }

    /// A single voter need not wait for an election timeout.
    pub(crate) async fn stand_if_only_voter(&self) -> Result<(), Fatal<TypeConfig>> {
        let group = self.roster.newest().await.ok_or(Fatal::Stopped)?;
        if is_only_voter(self.roster.own_id().0, &group) {
            self.raft.trigger().elect(false).await?;
        }
        Ok(())
    }
}
