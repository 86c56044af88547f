//! Sends the leader's heartbeats, and runs openraft's timer only while an election may be due.
//!
//! That timer fires five times for each heartbeat on every member, which would be most of the work
//! of a store at rest. It only starts elections and heartbeats.
//!
//! Promises: it runs from the earliest moment at which openraft could campaign, so no election
//! comes later for it.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::raft::entry::{Stored, TypeConfig};
use crate::raft::leadership::is_only_voter;
use crate::raft::node::RaftNode;

/// What the time is needed for.
enum Pace {
    /// A leader without other members needs no timer at all.
    Alone,
    Leads,
    /// The leader has been heard, and no election is due for this long.
    Follows(Duration),
    MayCampaign,
}

impl RaftNode {
    pub(super) async fn keep_pace(self: Arc<Self>) {
        let (mut metrics, mut stopping) = (self.raft().server_metrics(), self.stopping());
        let mut heartbeats = interval(self.timeouts.heartbeat);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let pace = self.pace(&metrics.borrow_and_update());
            let may_campaign = matches!(pace, Pace::MayCampaign);
            self.raft().runtime_config().tick(may_campaign);
            let next = async {
                match pace {
                    Pace::Alone => std::future::pending().await,
                    Pace::Leads => {
                        heartbeats.tick().await;
                        // It fails only if Raft has stopped, which ends `metrics` too.
                        let _ = self.raft().trigger().heartbeat().await;
                    }
                    Pace::Follows(time) => sleep(time).await,
                    Pace::MayCampaign => sleep(self.timeouts.heartbeat).await,
                }
            };
            tokio::select! {
                () = next => {}
                changed = metrics.changed() => if changed.is_err() { return },
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    fn pace(&self, server: &RaftServerMetrics<TypeConfig>) -> Pace {
        let me = self.member_id.0;
        let has_others = |group: &Stored| group.membership().nodes().any(|(id, _)| *id != me);
        if server.state == ServerState::Leader {
            let groups = [
                &server.membership_config,
                &server.committed_membership_config,
            ];
            let is_alone = !groups.into_iter().any(|group| has_others(group));
            return if is_alone { Pace::Alone } else { Pace::Leads };
        }
        // The only voter campaigns at once, as when its leader is being removed.
        let has_leader = server.current_leader.is_some_and(|leader| leader != me)
            && !is_only_voter(me, &server.membership_config);
        let quiet = self.leader_contact_lasts(self.timeouts.shortest_election);
        (quiet.filter(|_| has_leader)).map_or(Pace::MayCampaign, Pace::Follows)
    }
}
