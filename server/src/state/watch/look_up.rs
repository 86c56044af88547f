//! Serves unsynced watchers whose range has had few events, without reading the whole history.
//!
//! After a member's restart, an API server resumes a watcher for each kind, and most kinds have
//! hardly changed. The index names their events, so each of them catches up in one step.
//!
//! Promises: a round spends a bounded time here, and a stream gets no more than its mailbox has
//! room for. A watcher that is not served here loses nothing: it reads the history instead.

use std::collections::HashMap;
use std::time::Duration;

use ballast_storage::mvcc::Span;
use ballast_storage::{MvccError, ReadError};

use super::hand_over::{CatchingUp, History};
use super::hub::Hub;
use super::watcher_set::{KeyRange, WatcherId};
use crate::runtime::clock;

/// After this time in one round, the watchers that need the history get their step.
const ROUND_TIME: Duration = Duration::from_millis(20);
/// A round begins by collecting the watchers' ranges. It gets this much more time for each, so
/// that with many ranges most of the round is still left for the look-up itself.
const ROUND_TIME_PER_RANGE: Duration = Duration::from_micros(5);
/// A mailbox with room has at least half of it free, and counts each event twice.
const MAILBOX_BYTES_PER_EVENT_BYTE: usize = 4;

impl Hub {
    pub(super) fn look_up_ranges(&self) -> Result<(), ReadError> {
        let ranges = self.ranges_to_look_up();
        let until = clock::now() + ROUND_TIME + ROUND_TIME_PER_RANGE * ranges.len() as u32;
        for (range, ids) in ranges {
            self.look_up(&range, &ids)?;
            if clock::now() >= until {
                // The next round takes the other ranges, even if this one has no step to read.
                self.catch_up.raise();
                break;
            }
        }
        Ok(())
    }

    /// The watchers that would need the database, by their range.
    fn ranges_to_look_up(&self) -> HashMap<KeyRange, Vec<WatcherId>> {
        let core = self.core.lock();
        let in_memory_from = self.ring.lock().ring.first();
        let bytes_max = self.look_up_bytes_max();

        let mut ranges: HashMap<_, Vec<_>> = HashMap::new();
        for (id, lag) in &core.unsynced {
            let watcher = &core.watchers[id];
            if lag.exceeds_bytes < bytes_max
                && watcher.target.min_revision < in_memory_from
                && core.mailbox(watcher.target.stream).has_room_or_signals()
            {
                ranges.entry(watcher.range.clone()).or_default().push(*id);
            }
        }
        ranges
    }

    fn look_up(&self, range: &KeyRange, ids: &[WatcherId]) -> Result<(), ReadError> {
        // An earlier range of this round may have filled a mailbox.
        let core = self.core.lock();
        let with_room = ids.iter().filter_map(|id| CatchingUp::new(&core, *id));
        let mut group: Vec<_> = with_room.collect();
        drop(core);
        group.sort_unstable_by_key(|watcher| watcher.target.min_revision);

        let view = self.store.view();
        let span = Span::new(&range.key, &range.end);
        let bytes_max = self.look_up_bytes_max();
        let changes_for =
            |watcher: &CatchingUp| view.changes(span, watcher.target.min_revision, bytes_max);
        let leave_to_scan = |watchers: &[CatchingUp]| {
            let ids = watchers.iter().map(|watcher| watcher.target.id);
            self.update_lags(ids, |lag| lag.exceeds_bytes = bytes_max);
        };

        // The oldest watcher's events include those of all others. If they are too many, the newer
        // watchers may still have few.
        let mut changes = group.first().and_then(changes_for);
        if changes.is_none() {
            let too_old = group.partition_point(|watcher| changes_for(watcher).is_none());
            leave_to_scan(&group[..too_old]);
            group.drain(..too_old);
            changes = group.first().and_then(changes_for);
        }

        // Few events can still take seconds, if they lie far apart on a slow disk.
        let until = clock::now() + ROUND_TIME;
        match changes.map(|changes| changes.read(|| clock::now() >= until)) {
            Some(Ok((events, read_to))) => {
                let history = History::loaded(events, read_to, &view);
                group.retain(|watcher| watcher.target.min_revision <= read_to + 1);
                self.deliver(group, &history);
            }
            None | Some(Err(ReadError::Mvcc(MvccError::Compacted { .. }))) => {
                leave_to_scan(&group);
            }
            Some(Err(error)) => return Err(error),
        }
        Ok(())
    }

    fn look_up_bytes_max(&self) -> usize {
        self.backlog.stream_bytes_max() / MAILBOX_BYTES_PER_EVENT_BYTE
    }
}
