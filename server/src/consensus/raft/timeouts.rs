//! Derives the times of elections and of the leader lease from the election timeout.
//!
//! ```text
//!  0           0.3      0.4        0.6        1 .. 1.2     2            4   election timeouts
//!  heartbeat   lease    promise    loyalty    campaign     new leader   late vote
//! ```
//!
//! Promises: the times keep this order with every valid setting. Lease reads are safe because a
//! lease ends before the promise, which a follower keeps by its loyalty, and after a restart by its
//! vote delay. A failover is quick because the loyalty ends before anybody campaigns.
//!
//! Not here: how long a guard or a transfer waits. No other time depends on those.

use std::time::Duration;

/// The promise at the default election timeout. A restarted member waits this long before it votes,
/// because it may have made its last promise with any setting.
pub(super) const PROMISE_MAX: Duration = Duration::from_millis(400);

/// How long a running node waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    pub(super) heartbeat: Duration,
    pub(super) election: Duration,
    /// For a proposal, a read barrier or a membership change.
    pub(super) request: Duration,
    /// From a member's start, or its last campaign, until it may campaign.
    pub(super) shortest_election: Duration,
    /// The time after a heartbeat for which a follower tells its leader that it will not vote.
    pub(super) promise: Duration,
    /// The time after a leader's message for which a follower really neither votes nor stands.
    pub(super) loyalty: Duration,
    /// The most that is added to the wait for a campaign, so that members rarely stand together.
    pub(super) jitter_max: Duration,
    /// For the winner of an election to sync its vote, behind another sync, and to call.
    pub(super) new_leader: Duration,
    /// For the reply to a request for a vote.
    pub(super) late_vote: Duration,
}

impl Timeouts {
    pub(super) fn new(heartbeat: Duration, election: Duration) -> Self {
        // A promise is sent in whole milliseconds.
        let shortest_ms = (election.as_millis() * 2 / 5).max(heartbeat.as_millis() + 1);
        let shortest_election = Duration::from_millis(shortest_ms as u64);

        Self {
            heartbeat,
            election,
            // As in etcd: 5 s for queueing and the disk, plus time for an election.
            request: Duration::from_secs(5) + 2 * election,
            shortest_election,
            promise: shortest_election.min(PROMISE_MAX),
            loyalty: shortest_election * 3 / 2,
            jitter_max: election / 5,
            new_leader: 2 * election,
            // The candidate and the voter may each have to finish one sync before they sync the
            // vote, and each sync may take nearly an election timeout.
            late_vote: 4 * election,
        }
    }
}

/// How long the leader relies on a promise, from the send time of the heartbeat. The rest allows
/// for a follower whose clock runs faster by a third.
pub(super) fn lease_duration(promise: Duration) -> Duration {
    promise * 3 / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeouts(heartbeat_ms: u64, election_ms: u64) -> Timeouts {
        Timeouts::new(
            Duration::from_millis(heartbeat_ms),
            Duration::from_millis(election_ms),
        )
    }

    /// Every election timeout that the flags accept, with its shortest and its longest heartbeat.
    fn valid_settings() -> impl Iterator<Item = Timeouts> {
        (5..=50_000).flat_map(|election| [timeouts(1, election), timeouts(election / 5, election)])
    }

    fn in_order(times: Timeouts) -> [Duration; 7] {
        [
            lease_duration(times.promise),
            times.promise,
            times.loyalty,
            times.election,
            times.election + times.jitter_max,
            times.new_leader,
            times.late_vote,
        ]
    }

    #[test]
    fn the_times_keep_their_order_with_every_valid_setting() {
        for times in valid_settings() {
            assert!(
                in_order(times).is_sorted_by(|earlier, later| earlier < later),
                "{times:?}"
            );
            // One lost heartbeat frees no follower, and a request outlasts an election.
            assert!(2 * times.heartbeat < times.loyalty, "{times:?}");
            assert!(times.new_leader < times.request, "{times:?}");
        }
    }

    #[test]
    fn a_member_that_restarts_with_another_setting_keeps_its_promise() {
        let longest_promise = valid_settings().map(|times| times.promise).max();
        assert_eq!(longest_promise, Some(PROMISE_MAX));
    }

    /// Members of the preceding release in the same cluster have these times.
    #[test]
    fn the_default_times_are_the_released_ones() {
        let millis = in_order(timeouts(100, 1000)).map(|time| time.as_millis());
        assert_eq!(millis, [300, 400, 600, 1000, 1200, 2000, 4000]);
    }
}
