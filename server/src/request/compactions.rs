//! Remembers how old this member's history is and who compacts it, for the Status metadata.
//!
//! Promises: an age is never too high. It is too low if the member started after the event, because
//! nothing here is stored. Memory grows only with the logarithm of the history's age.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// kube-apiserver writes this key before each of its compactions, whatever its `--etcd-prefix`.
pub(crate) const API_SERVER_KEY: &[u8] = b"compact_rev_key";
/// Kept revisions are the history's age divided by this apart.
const RESOLUTION: u32 = 256;

#[derive(Debug, Default)]
pub(crate) struct Compactions(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When revisions above the compact revision were first seen. Includes the newest.
    history: VecDeque<(i64, Instant)>,
    key_revision: Option<i64>,
    key_changed: Option<Instant>,
    requested: Option<(i64, Instant)>,
    is_automatic: bool,
}

/// The times since what the member saw. Each is None if it saw no such thing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Ages {
    /// Of the oldest and of the newest revision above the compact revision.
    pub(crate) history: Option<(Duration, Duration)>,
    pub(crate) key: Option<Duration>,
    /// With the revision of the compaction that a client asked this member for.
    pub(crate) requested: Option<(i64, Duration)>,
}

impl Compactions {
    /// Notes the store's state. `key_revision` is that of [`API_SERVER_KEY`].
    pub(crate) fn observe(
        &self,
        revision: i64,
        compact_revision: i64,
        key_revision: Option<i64>,
        now: Instant,
    ) {
        let state = &mut *self.0.lock();
        if state.key_revision != key_revision {
            // kube-apiserver compacts to a revision below the key's, so a key that a compaction has
            // passed is from an earlier time, which a member that just started cannot know.
            let is_current = key_revision.is_some_and(|it| it > compact_revision);
            state.key_changed = is_current.then_some(now);
            state.key_revision = key_revision;
        }
        // An empty store has revision 1.
        let floor = compact_revision.max(1);
        let history = &mut state.history;
        history.drain(..history.partition_point(|(it, _)| *it <= floor));
        if revision <= history.back().map_or(floor, |(newest, _)| *newest) {
            return;
        }
        if let Some(before_last) = history.len().checked_sub(2) {
            let (oldest, last) = (history[0].1, history[before_last + 1].1);
            if last - history[before_last].1 < (now - oldest) / RESOLUTION {
                history.pop_back();
            }
        }
        history.push_back((revision, now));
    }

    /// Notes a compaction that a client asked this member for.
    pub(crate) fn note_request(&self, revision: i64, now: Instant) {
        self.0.lock().requested = Some((revision, now));
    }

    /// Notes that this member compacts by a rule of its own whenever it leads.
    pub(crate) fn note_automatic(&self) {
        self.0.lock().is_automatic = true;
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.0.lock().is_automatic
    }

    pub(crate) fn ages(&self, now: Instant) -> Ages {
        let state = self.0.lock();
        let ends = state.history.front().zip(state.history.back());
        Ages {
            history: ends.map(|(oldest, newest)| (now - oldest.1, now - newest.1)),
            key: state.key_changed.map(|at| now - at),
            requested: state.requested.map(|(revision, at)| (revision, now - at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_month_without_compaction_takes_little_memory_and_keeps_its_ages() {
        const MONTH: u64 = 30 * 86_400;
        let (compactions, start) = (Compactions::default(), crate::runtime::clock::now());
        let at = |second| start + Duration::from_secs(second);
        for second in (0..=MONTH).step_by(10) {
            compactions.observe(2 + second as i64, -1, None, at(second));
        }
        assert!(compactions.0.lock().history.len() < 3000);
        let oldest = || compactions.ages(at(MONTH)).history.unwrap().0.as_secs();
        assert_eq!(oldest(), MONTH);
        compactions.observe(2 + MONTH as i64, MONTH as i64 / 2, None, at(MONTH));
        assert!((MONTH * 49 / 100..=MONTH / 2).contains(&oldest()));
    }
}
