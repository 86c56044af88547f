//! Times the leader's heartbeats and a follower's campaigns. openraft's own timer never runs.
//!
//! Promises: a follower campaigns 1 to 1.2 election timeouts after it last heard its leader. A
//! leader that reaches no quorum sends no heartbeats, so that the members it does reach may vote.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Elections;
use crate::consensus::raft::entry::{Stored, TypeConfig};
use crate::runtime::clock;

/// What the time is needed for.
enum Pace {
    /// A learner, or a leader without other members, needs no timer.
    Rests,
    Leads,
    /// No campaign is due for this long.
    Follows(Duration),
    Campaigns,
}

/// When this member may campaign next.
#[derive(Clone, Copy)]
struct Turn {
    not_before: Instant,
    /// Added to every wait, so that members rarely campaign together.
    jitter: Duration,
}

impl Elections {
    /// Ends by itself when the member stops, because a candidacy must not be cancelled.
    pub(crate) async fn keep_pace(
        self: Arc<Self>,
        mut role_changes: watch::Receiver<()>,
        stopping: CancellationToken,
    ) {
        let metrics = self.raft.server_metrics();
        let mut heartbeats = interval(self.timeouts.heartbeat);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut turn = self.turn_after(self.timeouts.shortest_election);
        loop {
            role_changes.mark_unchanged();
            let pace = self.pace(&metrics.borrow_watched(), turn);
            let next = async {
                match pace {
                    Pace::Rests => std::future::pending().await,
                    Pace::Leads => {
                        heartbeats.tick().await;
                        self.send_heartbeats().await;
                    }
                    Pace::Follows(time) => sleep(time).await,
                    Pace::Campaigns => return self.campaign().await,
                }
                None
            };
            let would_win = tokio::select! {
                term = next => term,
                changed = role_changes.changed() => if changed.is_ok() { None } else { return },
                () = stopping.cancelled() => return,
            };
            if let Some(term) = would_win
                && self.stand(term).await.is_err()
            {
                return;
            }
            match pace {
                Pace::Leads => turn = self.turn_after(self.timeouts.election),
                Pace::Campaigns => turn = self.turn_after(self.timeouts.shortest_election),
                Pace::Rests | Pace::Follows(_) => {}
            }
        }
    }

    /// Returns the term in which this member may stand, and would win. It may be cancelled.
    async fn campaign(&self) -> Option<u64> {
        self.vote_delay.wait().await;
        let may_lead = self.history.verdict.borrow().may_lead();
        if !may_lead || self.initial.must_leave_the_lead(&self.roster).await {
            return None;
        }

        let round = timeout(self.timeouts.election, self.ask_for_pre_votes());
        round.await.ok()?
    }

    async fn send_heartbeats(&self) {
        let is_active = |id| id == self.roster.own_id() || self.roster.is_active(id);
        let may_lead =
            self.leadership.term_to_resign().is_some() && self.roster.is_quorum(is_active);
        self.transport.allow_heartbeats(may_lead);
        // It fails only if Raft has stopped, which ends the role's changes too.
        let _ = self.raft.trigger().heartbeat().await;
    }

    fn turn_after(&self, wait: Duration) -> Turn {
        Turn {
            not_before: clock::now() + wait,
            jitter: self.timeouts.jitter_max.mul_f64(rand::random()),
        }
    }

    fn pace(&self, server: &RaftServerMetrics<TypeConfig>, turn: Turn) -> Pace {
        let me = self.roster.own_id().0;
        let groups: [&Stored; 2] = [
            &server.membership_config,
            &server.committed_membership_config,
        ];
        if server.state == ServerState::Leader {
            let mut members = groups.iter().flat_map(|group| group.nodes());
            let is_alone = members.all(|(id, _)| *id == me);
            return if is_alone { Pace::Rests } else { Pace::Leads };
        }
        // A voter whose removal is not committed may be the only one that can commit it.
        if !groups
            .iter()
            .flat_map(|it| it.voter_ids())
            .any(|id| id == me)
        {
            return Pace::Rests;
        }
        let held_until = turn.not_before.max(
            self.loyalty
                .leader_awaited_until()
                .unwrap_or(turn.not_before),
        );
        let held = (held_until + turn.jitter).saturating_duration_since(clock::now());
        let heard = self
            .leadership
            .leader_contact_lasts(self.timeouts.election + turn.jitter);
        match held.max(heard.unwrap_or_default()) {
            Duration::ZERO => Pace::Campaigns,
            // A leader that calls and then dies ends the wait for it early.
            time => Pace::Follows(time.min(self.timeouts.election)),
        }
    }
}
