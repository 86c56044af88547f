//! Transfers the leadership to another member.
//!
//! openraft accepts any target and rejects writes during the transfer. So the target is checked
//! first: it must be a reachable voter that serves keys, and has nearly the whole log.
//!
//! etcd: MoveLeader and TransferLeadership in server/etcdserver/server.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use tokio::time::timeout;

use crate::consensus::peer::{Purpose, probe};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::Raft;
use crate::consensus::raft::timeouts::Timeouts;
use crate::runtime::clock;

/// The target may lag by this many entries. It receives them before it campaigns.
const LAG_MAX: u64 = 1000;
/// How often the leader checks whether the target has caught up.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A voter that answers, and has no disk fault.
#[derive(Clone, Copy, Debug)]
pub(super) struct Healthy {
    pub(super) id: MemberId,
    /// The end of its log.
    pub(super) matched: u64,
    pub(super) applied: u64,
}

/// A handle that moves the leadership away from this member. Clones share it.
#[derive(Clone)]
pub struct Transfers {
    raft: Raft,
    roster: Roster,
    leadership: Arc<Leadership>,
    timeouts: Timeouts,
}

impl Transfers {
    pub(super) fn new(
        raft: Raft,
        roster: Roster,
        leadership: Arc<Leadership>,
        timeouts: Timeouts,
    ) -> Self {
        Self {
            raft,
            roster,
            leadership,
            timeouts,
        }
    }

    /// Makes `target` the leader. Returns false if it is not ready within three election timeouts,
    /// or is not elected within the request timeout.
    pub async fn transfer_leadership(&self, target: MemberId) -> bool {
        let started = clock::now();
        tracing::info!(
            current_leader_member_id = %self.roster.own_id(),
            transferee_member_id = %target,
            "leadership transfer starting"
        );
        let moved = self.move_to(target).await == Some(target);
        let took = clock::now() - started;
        if moved {
            tracing::info!(new_leader_member_id = %target, ?took, "leadership transfer finished");
        } else {
            tracing::warn!(transferee_member_id = %target, ?took, "leadership transfer failed; check that the transferee is reachable and caught up");
        }
        moved
    }

    /// Returns the leader that follows.
    async fn move_to(&self, target: MemberId) -> Option<MemberId> {
        let ready = async {
            while !self.may_take_over(target) {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        timeout(self.timeouts.election * 3, ready).await.ok()?;
        let (mut changes, term) = (self.leadership.changes(), self.leadership.status().term);
        self.leadership.expect_leader(term + 1);
        self.raft.trigger().transfer_leader(target.0).await.ok()?;
        let elected = changes.wait_for(|now| now.term > term && now.leader.is_some());
        // Slow disks may need the whole timeout, but a target that has stopped needs none.
        let stopped = async {
            while self.roster.is_active(target) {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            elected = timeout(self.timeouts.request, elected) => elected.ok()?.ok()?.leader,
            () = stopped => None,
        }
    }

    fn may_take_over(&self, id: MemberId) -> bool {
        self.roster.is_active(id)
            && !self.roster.peers().withholds_keys(id)
            && self.roster.other_voters().contains(&id)
            && self
                .roster
                .progress_of(id)
                .is_some_and(|(matched, last)| matched + LAG_MAX >= last)
    }

    /// The term in which this member could resign, if it leads.
    pub(super) fn term_to_resign(&self) -> Option<u64> {
        self.leadership.term_to_resign()
    }

    /// Starts a transfer whose end this member may not see. If it fails, an election follows,
    /// because openraft has stopped sending heartbeats.
    pub(super) async fn resign_to(&self, term: u64, successor: MemberId) -> bool {
        self.leadership.resign(term);
        let trigger = self.raft.trigger();
        trigger.transfer_leader(successor.0).await.is_ok()
    }

    /// Transfers the leadership before a shutdown, to spare clients an election timeout.
    pub(crate) async fn hand_over(&self) {
        if !self.leadership.is_leader() {
            return;
        }
        let Some(target) = self.choose_successor().await else {
            tracing::info!("skipped leadership transfer; no other voter is ready to take over");
            return;
        };

        // An election may have taken place while the voters were asked.
        if self.leadership.is_leader() {
            self.transfer_leadership(target).await;
        }
    }

    /// The voter that has been connected longest, as in etcd. Those that report a sound disk come
    /// first, because any other might resign at once, perhaps to this member.
    async fn choose_successor(&self) -> Option<MemberId> {
        let mut ready = self.roster.other_voters();
        ready.retain(|id| self.may_take_over(*id));
        ready.sort_by_cached_key(|id| self.roster.peers().active_since(*id));

        let ask = |&id| async move { self.ask_if_healthy(id).await.map(|_| id) };
        let answers: FuturesOrdered<_> = ready.iter().map(ask).collect();
        let fit = answers.filter_map(std::future::ready).next().await;

        // On a slow machine or link, a sound voter may answer too late.
        fit.or(ready.first().copied())
    }

    /// None unless the voter answers soon, and has no disk fault.
    pub(super) async fn ask_if_healthy(&self, id: MemberId) -> Option<Healthy> {
        self.roster.peers().active_since(id)?;
        let mut client = self.roster.peers().client(id, Purpose::Control)?;
        let answer = probe::ping(&mut client, self.timeouts.election / 2).await;
        let answer = answer.ok().filter(|answer| !answer.disk_fault)?;

        Some(Healthy {
            id,
            matched: self.roster.progress_of(id)?.0,
            applied: answer.data?.log_index,
        })
    }
}
