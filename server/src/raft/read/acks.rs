//! Records which heartbeats the other members have acknowledged, and when.
//!
//! The leader lease rests on this record. openraft's own also counts the reply to a snapshot, with
//! which a follower promises nothing about its next vote. Nor does it say when a reply arrived,
//! which decides whether a leader on slow links still has its quorum.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use ballast_api::MemberId;
use parking_lot::Mutex;

use crate::raft::members::is_quorum;
use crate::raft::node::RaftNode;

/// For each member, the last heartbeat that it acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatAcks(Arc<Mutex<HashMap<MemberId, Ack>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Ack {
    term: u64,
    sent: Instant,
    answered: Instant,
}

impl HeartbeatAcks {
    pub(crate) fn record(&self, member: MemberId, term: u64, sent: Instant, answered: Instant) {
        let ack = Ack {
            term,
            sent,
            answered,
        };

        // A heartbeat worker of an earlier term or membership may finish late.
        let mut all = self.0.lock();
        let last = all.entry(member).or_insert(ack);
        *last = ack.max(*last);
    }

    /// The latest time since which a quorum has replied in this term. It shows that the quorum is
    /// there, and proves nothing about a read.
    pub(in crate::raft) fn quorum_answered_at(
        &self,
        sets: &[BTreeSet<u64>],
        leader: MemberId,
        term: u64,
    ) -> Option<Instant> {
        let all = self.0.lock();
        let answered = |id: MemberId| Some(all.get(&id).filter(|ack| ack.term == term)?.answered);
        let is_reached =
            |since: &Instant| is_quorum(sets, |id| id == leader || answered(id) >= Some(*since));
        all.keys()
            .copied()
            .filter_map(answered)
            .filter(is_reached)
            .max()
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
        let all = self.0.lock();
        is_quorum(sets, |id| {
            let ack = all.get(&id);
            id == leader || ack.is_some_and(|ack| ack.term == term && ack.sent >= since)
        })
    }
}

impl RaftNode {
    /// Whether a quorum has shown that this member led `term` at or after `since`.
    pub(super) fn has_led_since(&self, term: u64, since: Instant) -> bool {
        let group = self.group_in_effect();
        let sets = group.membership().get_joint_config();
        (self.heartbeat_acks).has_quorum(sets, self.member_id(), term, since)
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
        acks.record(MemberId(2), 7, at(10), at(30));
        acks.record(MemberId(2), 7, at(5), at(40));
        assert!(holds(&sets[..1], 7, 10));
        assert!(!holds(&sets[..1], 7, 11), "it was sent too early");
        assert!(!holds(&sets[..1], 8, 9), "it belongs to an earlier term");
        assert!(!holds(&sets, 7, 9), "half of the second set");
        let answered = |sets, term| acks.quorum_answered_at(sets, MemberId(1), term);
        assert_eq!(answered(&sets[..1], 7), Some(at(30)));
        assert_eq!((answered(&sets[..1], 8), answered(&sets, 7)), (None, None));
        acks.record(MemberId(4), 7, at(11), at(20));
        assert!(holds(&sets, 7, 9));
        assert_eq!(answered(&sets, 7), Some(at(20)));
    }
}
