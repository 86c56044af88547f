//! Keeps the most recent commits in memory, so that a slightly lagging watcher needs no disk read.
//!
//! Promises: its revisions are consecutive; it is bounded in commits and in bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use super::commit::Commit;

/// Enough that a watcher reconnecting after a brief network fault finds all the commits it missed.
const RING_COMMITS_MAX: usize = 8192;

#[derive(Debug, Default)]
pub(crate) struct Ring {
    /// Each commit with its share of `bytes`.
    commits: VecDeque<(Arc<Commit>, usize)>,
    bytes: usize,
    /// Memory that the commits may keep alive.
    bytes_max: usize,
    /// The newest revision pushed, even if its commit has been evicted.
    head: i64,
}

impl Ring {
    pub(crate) fn new(head: i64, bytes_max: usize) -> Self {
        Self {
            bytes_max,
            head,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, commit: Arc<Commit>) {
        if commit.revision != self.head + 1 {
            // Lookups rely on consecutive revisions. Skipped ones are read from the store.
            self.commits.clear();
            self.bytes = 0;
        }
        self.head = commit.revision;
        let share = commit.bytes;
        self.bytes += share;
        self.commits.push_back((commit, share));
        self.evict();
    }

    /// Counts the previous values that were loaded for a commit after it was pushed.
    pub(crate) fn recount(&mut self, commit: &Commit) {
        let slot = usize::try_from(commit.revision - self.first()).ok();
        if let Some((_, share)) = slot.and_then(|slot| self.commits.get_mut(slot)) {
            self.bytes -= *share;
            *share = commit.held_bytes();
            self.bytes += *share;
            self.evict();
        }
    }

    fn evict(&mut self) {
        // A commit larger than the whole ring is evicted too, and read from the store.
        while (self.commits.len() > RING_COMMITS_MAX || self.bytes > self.bytes_max)
            && let Some((_, share)) = self.commits.pop_front()
        {
            self.bytes -= share;
        }
    }

    pub(crate) fn head(&self) -> i64 {
        self.head
    }

    /// The oldest revision that is here, or else the one after the head.
    pub(crate) fn first(&self) -> i64 {
        self.head + 1 - self.commits.len() as i64
    }

    /// Returns the commits from `start` on, up to the limits, or `None` if `start` has been
    /// evicted. Their previous values count, because the caller may load them.
    pub(crate) fn commits_from(
        &self,
        start: i64,
        commits_max: usize,
        bytes_max: usize,
    ) -> Option<Vec<Arc<Commit>>> {
        let skip = usize::try_from(start.checked_sub(self.first())?).ok()?;
        let mut bytes = 0;
        let taken = self
            .commits
            .iter()
            .skip(skip)
            .take(commits_max)
            .map(|(commit, _)| commit)
            .take_while(|c| {
                let before = bytes;
                bytes += c.bytes + c.stored_prev_bytes;
                before < bytes_max
            })
            .cloned()
            .collect();
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ballast_storage::mvcc::RECENT_BYTES_MAX;

    fn commit(revision: i64) -> Arc<Commit> {
        Arc::new(Commit::new(revision, Arc::new([])))
    }

    fn revisions(commits: &[Arc<Commit>]) -> Vec<i64> {
        commits.iter().map(|c| c.revision).collect()
    }

    #[test]
    fn old_commits_are_evicted_without_leaving_a_gap() {
        let mut ring = Ring::new(1, RECENT_BYTES_MAX);
        let last = RING_COMMITS_MAX as i64 + 11;
        for revision in 2..=last {
            ring.push(commit(revision));
        }
        assert!(ring.commits_from(11, 9, usize::MAX).is_none());
        assert_eq!(
            revisions(&ring.commits_from(12, 3, usize::MAX).unwrap()),
            [12, 13, 14]
        );
        assert_eq!(
            revisions(&ring.commits_from(last, 3, usize::MAX).unwrap()),
            [last]
        );
        assert!(
            ring.commits_from(last + 1, 3, usize::MAX)
                .unwrap()
                .is_empty()
        );
    }

    #[test]
    fn previous_values_count_towards_the_bound() {
        let mut ring = Ring::new(1, RECENT_BYTES_MAX);
        for revision in 2..=101 {
            let deletion = commit(revision);
            ring.push(Arc::clone(&deletion));
            deletion.count_prev(RECENT_BYTES_MAX as u64 / 10);
            ring.recount(&deletion);
            ring.recount(&deletion);
        }
        assert_eq!(ring.first(), 92);
    }

    #[test]
    fn a_skipped_revision_empties_the_ring() {
        let mut ring = Ring::new(1, RECENT_BYTES_MAX);
        ring.push(commit(2));
        ring.push(commit(9));
        assert_eq!(ring.first(), 9);
        assert_eq!(
            revisions(&ring.commits_from(9, 3, usize::MAX).unwrap()),
            [9]
        );
    }
}
