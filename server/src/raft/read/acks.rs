//! Records which heartbeats the other members have acknowledged, as the proof of leadership.
//!
//! openraft's own record is no proof. It credits a late reply to an append to any later request
//! without entries, so a leader that was paused and replaced could confirm itself by old replies.

use std::collections::{BTreeSet, HashMap};
use std::time::Instant;

use ballast_api::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::raft::node::RaftNode;

/// For each member, the send time of the last heartbeat that it acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatAcks(watch::Sender<HashMap<MemberId, Ack>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ack {
    term: u64,
    sent: Instant,
}

impl HeartbeatAcks {
    pub(crate) fn record(&self, member: MemberId, term: u64, sent: Instant) {
        self.0.send_modify(|all| {
            // A late reply may come after that to a later heartbeat.
            let ack = Ack { term, sent };
            let last = all.entry(member).or_insert(ack);
            *last = ack.max(*last);
        });
    }

    /// Whether a majority of each voter set acknowledged a heartbeat of this term that was not sent
    /// before `since`. The leader counts itself.
    fn has_quorum(
        &self,
        sets: &[BTreeSet<u64>],
        leader: MemberId,
        term: u64,
        since: Instant,
    ) -> bool {
        let all = self.0.borrow();
        is_quorum(sets, |id| {
            let ack = all.get(&id);
            id == leader || ack.is_some_and(|ack| ack.term == term && ack.sent >= since)
        })
    }
}

/// Whether `counts` holds for a majority of each voter set.
fn is_quorum(sets: &[BTreeSet<u64>], counts: impl Fn(MemberId) -> bool) -> bool {
    let counted =
        |voters: &BTreeSet<u64>| voters.iter().filter(|id| counts(MemberId(**id))).count();
    sets.iter().all(|voters| 2 * counted(voters) > voters.len())
}

impl RaftNode {
    /// Whether a quorum has shown that this member led `term` at or after `since`.
    pub(super) fn has_led_since(&self, term: u64, since: Instant) -> bool {
        self.with_voters(|sets| {
            (self.heartbeat_acks).has_quorum(sets, self.member_id(), term, since)
        })
    }

    /// Whether this member and `other` are a quorum by themselves.
    pub(super) fn is_quorum_with(&self, other: MemberId) -> bool {
        self.with_voters(|sets| is_quorum(sets, |id| id == other || id == self.member_id()))
    }

    fn with_voters(&self, holds: impl FnOnce(&[BTreeSet<u64>]) -> bool) -> bool {
        let metrics = self.raft().server_metrics();
        let server = metrics.borrow_watched();
        holds(server.membership_config.membership().get_joint_config())
    }

    /// Waits until [`Self::has_led_since`] holds.
    pub(super) async fn wait_until_led_since(&self, term: u64, since: Instant) {
        let mut acks = self.heartbeat_acks.0.subscribe();
        while !self.has_led_since(term, since) {
            acks.changed().await.expect("`self` holds the sender");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock;

    #[test]
    fn a_quorum_is_a_majority_of_each_voter_set_with_recent_acks() {
        let acks = HeartbeatAcks::default();
        let now = clock::now();
        let at = |millis| now + Duration::from_millis(millis);
        let sets = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4])];
        let holds = |sets, term, since| acks.has_quorum(sets, MemberId(1), term, at(since));
        assert!(!holds(&sets[..1], 7, 0));
        acks.record(MemberId(2), 7, at(10));
        acks.record(MemberId(2), 7, at(5));
        assert!(holds(&sets[..1], 7, 10));
        assert!(!holds(&sets[..1], 7, 11), "it was sent too early");
        assert!(!holds(&sets[..1], 8, 9), "it belongs to an earlier term");
        assert!(!holds(&sets, 7, 9), "half of the second set");
        acks.record(MemberId(4), 7, at(11));
        assert!(holds(&sets, 7, 9));
    }
}
