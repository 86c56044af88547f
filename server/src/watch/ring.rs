//! Keeps the most recent commits in memory, so that a slightly lagging watcher needs no disk read.
//!
//! Promises: its revisions are consecutive; it is bounded in commits and in bytes.

use std::collections::VecDeque;
use std::sync::Arc;

use super::commit::Commit;

/// Enough that a watcher reconnecting after a brief network fault finds all the commits it missed.
const RING_COMMITS_MAX: usize = 8192;
/// Memory that the ring's commits may keep alive.
const RING_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default)]
pub(crate) struct Ring {
    commits: VecDeque<Arc<Commit>>,
    /// For each commit, its share of `bytes`.
    shares: VecDeque<usize>,
    bytes: usize,
    /// The newest revision pushed, even if its commit has been evicted.
    head: i64,
}

impl Ring {
    pub(crate) fn new(head: i64) -> Self {
        Self {
            head,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, commit: Arc<Commit>) {
        if commit.revision != self.head + 1 {
            // Lookups rely on consecutive revisions. Skipped ones are read from the store.
            self.commits.clear();
            self.shares.clear();
            self.bytes = 0;
        }
        self.head = commit.revision;
        self.bytes += commit.bytes;
        self.shares.push_back(commit.bytes);
        self.commits.push_back(commit);
        self.evict();
    }

    /// Counts the previous values that were loaded for a commit after it was pushed.
    pub(crate) fn recount(&mut self, commit: &Commit) {
        let first = self.commits.front().map_or(i64::MAX, |it| it.revision);
        let slot = usize::try_from(commit.revision - first).ok();
        if let Some(share) = slot.and_then(|slot| self.shares.get_mut(slot)) {
            self.bytes -= *share;
            *share = commit.bytes + commit.prev_bytes();
            self.bytes += *share;
            self.evict();
        }
    }

    fn evict(&mut self) {
        // A commit larger than the whole ring is evicted too, and read from the store.
        while (self.commits.len() > RING_COMMITS_MAX || self.bytes > RING_BYTES_MAX)
            && let Some(share) = self.shares.pop_front()
        {
            self.commits.pop_front();
            self.bytes -= share;
        }
    }

    pub(crate) fn head(&self) -> i64 {
        self.head
    }

    /// Whether every commit from `start` to the head is here.
    pub(crate) fn covers(&self, start: i64) -> bool {
        start > self.head || self.commits.front().is_some_and(|c| c.revision <= start)
    }

    /// Returns the commits from `start` on, up to the limits, or `None` if `start` has been
    /// evicted.
    pub(crate) fn commits_from(
        &self,
        start: i64,
        commits_max: usize,
        bytes_max: usize,
    ) -> Option<Vec<Arc<Commit>>> {
        if !self.covers(start) {
            return None;
        }
        let Some(first) = self.commits.front() else {
            return Some(Vec::new());
        };
        let skip = usize::try_from(start - first.revision).ok()?;
        let mut bytes = 0;
        let taken = self
            .commits
            .iter()
            .skip(skip)
            .take(commits_max)
            .take_while(|c| {
                let before = bytes;
                bytes += c.bytes;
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

    fn commit(revision: i64) -> Arc<Commit> {
        Arc::new(Commit::new(revision, Arc::new([])))
    }

    fn revisions(commits: &[Arc<Commit>]) -> Vec<i64> {
        commits.iter().map(|c| c.revision).collect()
    }

    #[test]
    fn old_commits_are_evicted_without_leaving_a_gap() {
        let mut ring = Ring::new(1);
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
        let mut ring = Ring::new(1);
        for revision in 2..=101 {
            let deletion = commit(revision);
            ring.push(Arc::clone(&deletion));
            deletion.count_prev(RING_BYTES_MAX as u64 / 10, u64::MAX);
            ring.recount(&deletion);
            ring.recount(&deletion);
        }
        assert!(ring.covers(92) && !ring.covers(91));
    }

    #[test]
    fn a_skipped_revision_empties_the_ring() {
        let mut ring = Ring::new(1);
        ring.push(commit(2));
        ring.push(commit(9));
        assert!(!ring.covers(2));
        assert!(!ring.covers(8));
        assert_eq!(
            revisions(&ring.commits_from(9, 3, usize::MAX).unwrap()),
            [9]
        );
    }
}
