//! Decides when the leader stops keeping log entries for a lagging follower.
//!
//! Promises: a follower that is connected but not catching up cannot block the purge for ever.
//!
//! Not here: the append stream (`network/transport.rs`), when the log is purged
//! (`replication/purge.rs`).
//!
//! etcd: the leader compacts its log regardless of the followers, and sends a snapshot later.

use tokio::sync::watch;

/// The index up to which the leader wants to purge, even if followers still need the entries.
#[derive(Clone, Debug)]
pub(crate) struct LogCutoff(watch::Sender<u64>);

impl Default for LogCutoff {
    fn default() -> Self {
        Self(watch::channel(0).0)
    }
}

impl LogCutoff {
    pub(crate) fn set(&self, index: u64) {
        self.0.send_replace(index);
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}

/// How far a follower is behind the cutoff. It keeps its stream while the gap shrinks, because a
/// healthy follower is also far behind after a snapshot.
#[derive(Debug, Default)]
pub(crate) struct FollowerLag {
    /// The gap in entries at the previous check.
    gap: Option<u64>,
}

impl FollowerLag {
    /// Whether the gap has failed to shrink. Call it each time the cutoff is set.
    pub(crate) fn is_stalled(&mut self, matched: u64, cutoff: u64) -> bool {
        let gap = cutoff.checked_sub(matched).filter(|gap| *gap > 0);
        let before = std::mem::replace(&mut self.gap, gap);
        matches!((before, gap), (Some(before), Some(gap)) if gap >= before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_is_stalled_only_if_its_gap_does_not_shrink() {
        let mut lag = FollowerLag::default();
        // The follower gains ten entries per hundred written.
        for round in 1..9 {
            assert!(!lag.is_stalled(round * 110, 1_000 + round * 100));
        }
        assert!(lag.is_stalled(880, 1_900), "no progress");
        let mut hangs = FollowerLag::default();
        assert!(!hangs.is_stalled(0, 500), "its stream may be new");
        assert!(hangs.is_stalled(0, 500));
        assert!(!hangs.is_stalled(700, 600));
        assert!(!hangs.is_stalled(700, 800), "it had caught up");
    }
}
