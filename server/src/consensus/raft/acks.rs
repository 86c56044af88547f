//! Records which heartbeats the other members have acknowledged, and when.
//!
//! The leader lease rests on this record. openraft's own also counts the reply to a snapshot, with
//! which a follower promises nothing about its next vote. Nor does it say when a reply arrived,
//! which decides whether a leader on slow links still has its quorum.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use parking_lot::Mutex;

use crate::consensus::raft::roster::is_quorum;

/// For each member, the last heartbeat that it acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeartbeatAcks(Arc<Mutex<HashMap<MemberId, Ack>>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ack {
    pub(crate) term: u64,
    pub(crate) sent: Instant,
    pub(crate) answered: Instant,
    /// For how long after the heartbeat the member votes for no other leader. Zero if the
    /// member has left the reply to openraft.
    pub(crate) promise: Duration,
}

impl HeartbeatAcks {
    pub(crate) fn record(&self, member: MemberId, ack: Ack) {
        // A heartbeat worker of an earlier term or membership may finish late.
        let mut all = self.0.lock();
        let last = all.entry(member).or_insert(ack);
        *last = ack.max(*last);
    }

    /// The latest time since which a quorum has replied in this term. It shows that the quorum is
    /// there, and proves nothing about a read.
    pub(crate) fn quorum_answered_at(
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

    /// Whether a majority of each voter set has an acknowledgement of this term that `counts`. The
    /// leader counts itself.
    pub(crate) fn has_quorum(
        &self,
        sets: &[BTreeSet<u64>],
        leader: MemberId,
        term: u64,
        counts: impl Fn(&Ack) -> bool,
    ) -> bool {
        let all = self.0.lock();
        is_quorum(sets, |id| {
            let ack = all.get(&id);
            id == leader || ack.is_some_and(|ack| ack.term == term && counts(ack))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    #[test]
    fn a_quorum_is_a_majority_of_each_voter_set_with_recent_acks() {
        let acks = HeartbeatAcks::default();
        let now = clock::now();
        let at = |millis| now + Duration::from_millis(millis);
        let sets = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 4])];
        let holds = |sets, term, since| {
            acks.has_quorum(sets, MemberId(1), term, |ack| ack.sent >= at(since))
        };
        let ack = |sent, answered| Ack {
            term: 7,
            sent: at(sent),
            answered: at(answered),
            promise: Duration::ZERO,
        };
        assert!(!holds(&sets[..1], 7, 0));
        acks.record(MemberId(2), ack(10, 30));
        acks.record(MemberId(2), ack(5, 40));
        assert!(holds(&sets[..1], 7, 10));
        assert!(!holds(&sets[..1], 7, 11), "it was sent too early");
        assert!(!holds(&sets[..1], 8, 9), "it belongs to an earlier term");
        assert!(!holds(&sets, 7, 9), "half of the second set");
        let answered = |sets, term| acks.quorum_answered_at(sets, MemberId(1), term);
        assert_eq!(answered(&sets[..1], 7), Some(at(30)));
        assert_eq!((answered(&sets[..1], 8), answered(&sets, 7)), (None, None));
        acks.record(MemberId(4), ack(11, 20));
        assert!(holds(&sets, 7, 9));
        assert_eq!(answered(&sets, 7), Some(at(20)));
    }
}
