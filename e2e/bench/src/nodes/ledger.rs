//! Records what the generator sees, and matches each write with the events of its watchers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_api::mvccpb::{Event, event::EventType};

/// Only the first faults are kept in words.
const FAULTS_MAX: usize = 3;

/// A write and its events, until all have been seen. The events may precede the response.
#[derive(Debug)]
struct Delivery {
    key: u32,
    due: Option<Instant>,
    watchers: u64,
    last_event: Option<Instant>,
}

/// The latencies of the requests that were due after the warm-up.
#[derive(Debug, Default)]
pub(super) struct Latencies {
    /// Each with its due time.
    pub(super) writes: Vec<(Instant, Duration)>,
    pub(super) reads: Vec<Duration>,
    /// From a write's due time until its last watcher had the event.
    pub(super) events: Vec<Duration>,
    /// From a list's due time until its watch had reached the revision.
    pub(super) lists: Vec<Duration>,
    /// From the end of a watcher's stream until the watcher was current on another member.
    pub(super) resumptions: Vec<Duration>,
    /// From a request's due time until the generator turned to it.
    pub(super) lateness: Vec<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The end of the warm-up, once it is known.
    pub(super) measured_from: Option<Instant>,
    /// The watchers of each resource.
    pub(super) watchers: u64,
    pub(super) latencies: Latencies,
    pub(super) faults: Vec<String>,
    pub(super) in_flight: usize,
    /// While members restart, a broken call is repeated and a broken watch resumes. Otherwise
    /// either is a fault.
    pub(super) expects_restarts: bool,
    /// The writes that had to be repeated. etcd's client leaves that to its caller.
    pub(super) failed_writes: u64,
    /// By revision: outside the fill, a revision of a watched resource is one write.
    deliveries: HashMap<i64, Delivery>,
}

impl Ledger {
    pub(super) fn new(watchers: u64) -> Self {
        Self {
            watchers,
            ..Self::default()
        }
    }

    /// The latencies, if a request with this due time counts.
    pub(super) fn measured(&mut self, due: Instant) -> Option<&mut Latencies> {
        self.measured_from
            .is_some_and(|from| due >= from)
            .then_some(&mut self.latencies)
    }

    pub(super) fn fault(&mut self, text: String) {
        if self.faults.len() < FAULTS_MAX {
            self.faults.push(text);
        }
    }

    /// The writes that some watcher has not seen, and the events that no write explains.
    pub(super) fn undelivered(&self) -> usize {
        self.deliveries.len()
    }

    /// The revision of an event of this key that no response has explained yet.
    pub(super) fn unexplained(&self, key: &[u8]) -> Option<i64> {
        let key = crc32c::crc32c(key);
        let mut deliveries = self.deliveries.iter();
        let found = deliveries.find(|(_, delivery)| delivery.key == key && delivery.due.is_none());
        found.map(|(&revision, _)| revision)
    }

    /// Notes the response to a write of a watched key.
    pub(super) fn written(&mut self, revision: i64, key: &[u8], due: Instant) -> Result<()> {
        self.update(revision, key, |delivery| delivery.due = Some(due))
    }

    /// Notes an event of a watcher that had reached the revision `reached`, and advances that.
    pub(super) fn seen(&mut self, event: &Event, reached: &mut i64, now: Instant) -> Result<()> {
        let kv = event.kv.as_ref().context("an event has no key")?;
        let revision = kv.mod_revision;
        ensure!(
            revision > *reached,
            "a watcher got revision {revision} after {reached}"
        );
        *reached = revision;
        let is_new = event.r#type == EventType::Put as i32 && kv.version == 1;
        ensure!(
            event.prev_kv.is_none() == is_new,
            "revision {revision} has a wrong prev_kv"
        );
        self.update(revision, &kv.key, |delivery| {
            delivery.watchers += 1;
            delivery.last_event = Some(now);
        })
    }

    fn update(
        &mut self,
        revision: i64,
        key: &[u8],
        change: impl FnOnce(&mut Delivery),
    ) -> Result<()> {
        let key = crc32c::crc32c(key);
        let delivery = self.deliveries.entry(revision).or_insert(Delivery {
            key,
            due: None,
            watchers: 0,
            last_event: None,
        });
        ensure!(
            delivery.key == key,
            "revision {revision} has two different keys"
        );
        change(delivery);
        if let (Some(due), Some(last)) = (delivery.due, delivery.last_event)
            && delivery.watchers == self.watchers
        {
            self.deliveries.remove(&revision);
            if let Some(latencies) = self.measured(due) {
                latencies.events.push(last - due);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use ballast_api::mvccpb::KeyValue;

    use super::*;
    use ballast_e2e::wait;

    fn creation(key: &'static str, mod_revision: i64) -> Event {
        let kv = KeyValue {
            key: key.into(),
            mod_revision,
            version: 1,
            ..KeyValue::default()
        };
        Event {
            kv: Some(kv),
            ..Event::default()
        }
    }

    #[test]
    fn a_write_is_delivered_when_its_last_watcher_has_it() {
        let (mut ledger, due) = (Ledger::new(2), wait::now());
        ledger.measured_from = Some(due);
        let late = Duration::from_millis(7);
        ledger.seen(&creation("a", 5), &mut 0, due).unwrap();
        ledger.written(5, b"a", due).unwrap();
        assert_eq!(ledger.undelivered(), 1);
        ledger.seen(&creation("a", 5), &mut 0, due + late).unwrap();
        assert_eq!(
            (ledger.undelivered(), ledger.latencies.events),
            (0, vec![late])
        );
    }

    #[test]
    fn repeated_reordered_and_wrong_events_are_faults() {
        let (mut ledger, now, mut reached) = (Ledger::new(2), wait::now(), 0);
        ledger.seen(&creation("a", 5), &mut reached, now).unwrap();
        assert!(ledger.seen(&creation("a", 5), &mut reached, now).is_err());
        assert!(ledger.seen(&creation("b", 4), &mut reached, now).is_err());
        assert!(ledger.written(5, b"b", now).is_err());
        let mut update = creation("a", 6);
        update.kv.as_mut().unwrap().version = 2;
        assert!(ledger.seen(&update, &mut reached, now).is_err());
    }
}
