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
            self.bytes = 0;
        }
        self.head = commit.revision;
        self.bytes += commit.bytes;
        self.commits.push_back(commit);
        while self.commits.len() > RING_COMMITS_MAX || self.bytes > RING_BYTES_MAX {
            // A commit larger than the whole ring is evicted too, and read from the store.
            let Some(old) = self.commits.pop_front() else {
                break;
            };
            self.bytes -= old.bytes;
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
