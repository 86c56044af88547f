//! Serves linearizable reads from the leader lease, without a ReadIndex round.
//!
//! ```text
//!  leader     s: a heartbeat is sent ---------------- s + 3/4 promise: the lease expires
//!  follower        t >= s: accepts it, and promises to grant no vote before t + promise
//! ```
//!
//! While a quorum's promises hold, no other leader can have been elected, so the commit index
//! covers every acknowledged write. Each follower names its promise in its reply, because the
//! members' election timeouts may differ.
//!
//! - A follower neither votes nor stands for 0.6 election timeouts after a heartbeat (`election/`).
//! - A restarted follower has forgotten its last heartbeat, and may have another election timeout
//!   now. So it votes and campaigns only after the longest promise that any member gives
//!   (`election/vote.rs`). Every member does so, with or without lease reads.
//! - openraft serves no reads once the leader has begun a leadership transfer.
//! - Suspending a machine stops the monotonic clock, which measures all these times. A follower
//!   then waits longer than promised, which is safe. A leader ignores heartbeats that it sent
//!   before the suspend ([`LeaseReads::awake_since`]).
//!
//! Assumptions: no member's clock runs at more than 4/3 of another's speed, and no machine is
//! stopped without its kernel's knowledge, as a paused, migrated or restored virtual machine may
//! be. A stopped process or thread is harmless, because the clock keeps running.
//!
//! Not here: ReadIndex rounds (`barrier.rs`), the lengths of these times (`raft/timeouts.rs`).
//!
//! etcd: ReadOnlyLeaseBased in its raft library, which the server does not offer and which does not
//! cover the restarted follower.

use std::time::{Duration, Instant};

use openraft::raft::linearizable_read::LinearizerOption;
use parking_lot::Mutex;

use super::Reads;
use crate::consensus::raft::acks::Ack;
use crate::consensus::raft::entry::position;
use crate::consensus::raft::timeouts::lease_duration;
use crate::runtime::clock;

/// The state that decides whether the leader lease is valid.
#[derive(Debug)]
pub(crate) struct LeaseReads {
    /// The longest lease, by the leader's own promise. None when lease reads are off.
    lease: Option<Duration>,
    awake: Mutex<SuspendTracker>,
}

/// The machine's total time in suspend, and when it was last seen to grow.
#[derive(Clone, Copy, Debug)]
struct SuspendTracker {
    slept: Duration,
    since: Instant,
}

impl LeaseReads {
    pub(crate) fn new(lease: Option<Duration>) -> Self {
        let awake = SuspendTracker {
            slept: clock::slept().unwrap_or_default(),
            since: clock::now(),
        };
        Self {
            lease,
            awake: Mutex::new(awake),
        }
    }

    /// The time since which the machine has not been suspended. None if it cannot be measured now.
    fn awake_since(&self) -> Option<Instant> {
        let slept = clock::slept()?;
        Some(self.awake.lock().update(slept, clock::now()))
    }
}

impl SuspendTracker {
    /// Takes the current total time in suspend, and returns when the last suspend was detected.
    fn update(&mut self, slept: Duration, now: Instant) -> Instant {
        if slept > self.slept + 2 * clock::SLEPT_PRECISION {
            *self = Self { slept, since: now };
        }
        self.since
    }
}

impl Reads {
    /// Returns an index that covers every write acknowledged before the call. None unless lease
    /// reads are on and this member holds a valid leader lease.
    pub(crate) async fn index_by_lease(&self) -> Option<u64> {
        let reads = &self.lease;
        let lease = reads.lease?;
        let option = LinearizerOption::new(Some(lease), false).with_wait_timeout(Duration::ZERO);
        let linearizer = self.raft.get_read_linearizer(option).await.ok()?;
        let at = position(linearizer.read_log_id().log_id());

        // If the lease is valid now, no other leader existed when the index was read.
        let (awake_since, now) = (reads.awake_since()?, clock::now());
        let holds = |ack: &Ack| {
            ack.sent >= awake_since && now < ack.sent + lease.min(lease_duration(ack.promise))
        };
        let group = self.roster.in_effect();
        let sets = group.membership().get_joint_config();
        let is_valid = self
            .acks
            .has_quorum(sets, self.roster.own_id(), at.term, holds);
        is_valid.then_some(at.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suspend_is_detected_once_and_clock_jitter_is_ignored() {
        let now = clock::now();
        let at = |millis| now + Duration::from_millis(millis);
        let millis = Duration::from_millis;
        let mut awake = SuspendTracker {
            slept: millis(500),
            since: now,
        };
        assert_eq!(awake.update(millis(501), at(1)), now);
        assert_eq!(awake.update(millis(499), at(2)), now);
        assert_eq!(awake.update(millis(700), at(3)), at(3));
        assert_eq!(awake.update(millis(700), at(4)), at(3));
        // Short suspends add up.
        assert_eq!(awake.update(millis(702), at(5)), at(3));
        assert_eq!(awake.update(millis(704), at(6)), at(6));
    }

    #[test]
    fn the_clock_reports_a_stable_suspend_time() {
        let samples = (0..1_000).filter_map(|_| clock::slept());
        let samples: Vec<Duration> = samples.collect();
        assert!(!samples.is_empty());
        let (least, most) = (samples.iter().min().unwrap(), samples.iter().max().unwrap());
        assert!(
            most.saturating_sub(*least) <= 2 * clock::SLEPT_PRECISION,
            "{samples:?}"
        );
    }
}
