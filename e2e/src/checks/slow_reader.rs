//! Checks that a slow watcher receives every event in order, or is canceled as compacted.
//!
//! The check assumes that each revision from 2 on is exactly one watched event.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::WatchResponse;

/// The progress of several watchers, whose ids count from 0.
#[derive(Debug)]
pub struct SlowReader {
    head: i64,
    /// The last revision that each unfinished watcher received.
    seen: BTreeMap<i64, i64>,
    /// Watchers that were canceled as compacted.
    pub canceled: usize,
    /// Watchers that received all events.
    pub whole: usize,
    pub events: usize,
}

impl SlowReader {
    pub fn new(watchers: usize, head: i64) -> Self {
        Self {
            head,
            seen: (0..).take(watchers).map(|id| (id, 1)).collect(),
            canceled: 0,
            whole: 0,
            events: 0,
        }
    }

    /// Whether every watcher has finished or was canceled.
    pub fn is_done(&self) -> bool {
        self.seen.is_empty()
    }

    pub fn observe(&mut self, response: WatchResponse) -> Result<()> {
        let id = response.watch_id;
        let last = self
            .seen
            .get_mut(&id)
            .context("unknown or finished watch id")?;
        if response.canceled {
            ensure!(
                response.compact_revision > *last,
                "{response:?} after {last}"
            );
            self.canceled += 1;
            self.seen.remove(&id);
            return Ok(());
        }
        for event in response.events {
            let revision = event.kv.context("the event has no key-value")?.mod_revision;
            ensure!(revision == *last + 1, "{revision} after {last}: a gap");
            *last = revision;
            self.events += 1;
        }
        if *last == self.head {
            self.whole += 1;
            self.seen.remove(&id);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::mvccpb::{Event, KeyValue};

    use super::*;

    fn events(revisions: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue {
                mod_revision: *revision,
                ..KeyValue::default()
            }),
            ..Event::default()
        };
        WatchResponse {
            events: revisions.iter().map(event).collect(),
            ..WatchResponse::default()
        }
    }

    #[test]
    fn a_gap_or_a_needless_cancellation_is_an_error() {
        let compacted = |revision| WatchResponse {
            canceled: true,
            compact_revision: revision,
            ..WatchResponse::default()
        };
        let mut reader = SlowReader::new(1, 5);
        reader.observe(events(&[2, 3])).unwrap();
        assert!(reader.observe(events(&[5])).is_err());
        assert!(reader.observe(compacted(3)).is_err());
        reader.observe(events(&[4, 5])).unwrap();
        assert!(reader.is_done());
        assert_eq!((reader.whole, reader.canceled, reader.events), (1, 0, 4));
        let mut reader = SlowReader::new(1, 5);
        reader.observe(compacted(3)).unwrap();
        assert!(reader.is_done());
    }
}
