//! Remembers when this member last came back from a long time without a leader.
//!
//! The others may have committed writes meanwhile, so the member can speak only for the time since.

use std::time::{Duration, Instant};

use crate::runtime::clock;

/// A member that has no leader for more election timeouts than this has been away. An election,
/// even with a split vote, takes fewer.
const ABSENCE_TIMEOUTS: u32 = 5;

#[derive(Debug)]
pub(super) struct Attendance {
    /// When this member started or last had a leader. None while nobody can commit without it.
    attended_at: Option<Instant>,
    /// When its last absence ended, since 1970; 0 if it has not been away.
    returned_ms: i64,
}

impl Default for Attendance {
    fn default() -> Self {
        Self {
            attended_at: Some(clock::now()),
            returned_ms: 0,
        }
    }
}

impl Attendance {
    /// Records that this member has a leader. Unless it `leads_alone`, that must be recorded again
    /// at least once in each election timeout.
    pub(super) fn record(&mut self, leads_alone: bool, election_timeout: Duration) {
        let now = clock::now();
        let longest_gap = ABSENCE_TIMEOUTS * election_timeout;
        if (self.attended_at).is_some_and(|attended_at| now - attended_at > longest_gap) {
            self.returned_ms = clock::wall_ms();
        }
        self.attended_at = (!leads_alone).then_some(now);
    }

    pub(super) fn returned_ms(&self) -> i64 {
        self.returned_ms
    }
}
