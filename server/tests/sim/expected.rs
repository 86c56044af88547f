//! Works out what the store must hold, from the members' log and a naive model.
//!
//! Each request reaches the model when the first member applies it. No result comes from the
//! server's apply, index or watch hub, so a fault that all members share is found too.

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::mvcc::{self, EventKind, Store};
use ballast_testkit::model::Model;
use ballast_testkit::oracles::leases::Leases;
use ballast_testkit::oracles::reference::Reference;
use ballast_testkit::oracles::{Event, Kv};

/// So small that a member's history is read in many steps.
const STEP_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Expected {
    pub(crate) model: Model,
    /// The model's events, in the form that the oracles take.
    pub(crate) reference: Reference,
    pub(crate) leases: Leases,
}

/// The simulated time in the oracles' unit. Only code on a host may ask.
pub(crate) fn now_ns() -> i64 {
    turmoil::sim_elapsed().unwrap().as_nanos() as i64
}

impl Expected {
    /// To be called once for each request of the log, in order.
    pub(crate) fn apply(&mut self, request: &InternalRaftRequest) {
        let model = &mut self.model;
        let revision = model.head() + 1;

        // A request that the model refuses changes nothing.
        if let Some(put) = &request.put {
            _ = model.put(put);
        } else if let Some(delete) = &request.delete_range {
            _ = model.delete(delete);
        } else if let Some(txn) = &request.txn {
            _ = model.txn(txn);
        } else if let Some(compaction) = &request.compaction {
            _ = model.compact(compaction.revision);
        } else if let Some(grant) = &request.lease_grant {
            _ = model.grant(grant);
        } else if let Some(revoke) = &request.lease_revoke {
            _ = model.revoke(revoke.id);
        }

        self.reference.compact(model.compacted());
        if model.head() == revision {
            let events = model.events(revision, true);
            let events: Vec<_> = events.map(|event| Event::of(&event).unwrap()).collect();
            self.reference.add(revision, &events);
            for event in &events {
                self.leases.observe(event, now_ns());
            }
        }
    }

    /// The events of one revision.
    pub(crate) fn events_at(&self, revision: i64) -> impl Iterator<Item = &Event> {
        let revisions = self.reference.between(revision - 1, revision);
        revisions.flat_map(|(_, events)| events)
    }

    /// Checks the data of a member that has applied the whole log.
    pub(crate) fn verify(&self, store: &Store) -> Result<(), String> {
        let own = store.hash_kv(0).map_err(|error| error.to_string())?;
        let due = self.model.hash_kv(0).unwrap();
        let found = (own.hash, own.compact_revision, own.hash_revision);
        if found != (due.hash, due.compact_revision, due.hash_revision) {
            return Err(format!("the store has {own:?}, and the model {due:?}"));
        }

        // The history is read as catch-up reads it. The bound on a step is all that limits the
        // memory of a watcher which is behind.
        let view = store.view();
        let mut start = (view.compact_revision() + 1).max(2);
        while start <= view.revision() {
            let step = view.events(start, STEP_BYTES);
            let (events, next) = step.map_err(|error| error.to_string())?;
            self.verify_step(&events, start, next - 1)?;
            start = next;
        }
        Ok(())
    }

    fn verify_step(&self, events: &[mvcc::Event], first: i64, last: i64) -> Result<(), String> {
        let due = (first..=last).flat_map(|revision| self.events_at(revision));
        let due: Vec<_> = due.collect();
        let as_stored = |event: &mvcc::Event| (event.kind == EventKind::Delete, Kv::of(&event.kv));
        let as_due = |event: &&Event| (event.deleted, event.kv.clone());
        if !events.iter().map(as_stored).eq(due.iter().map(as_due)) {
            return Err(format!("the events from {first} to {last} differ"));
        }

        // A step ends with the revision that exceeds its size.
        let before_last = due.iter().filter(|event| event.kv.modified < last);
        let values = before_last.flat_map(|event| event.prev.iter().chain([&event.kv]));
        let bytes: usize = values.map(|kv| kv.key.len() + kv.value.len()).sum();
        if bytes >= STEP_BYTES {
            return Err(format!(
                "a step of {STEP_BYTES} bytes from {first} had {bytes} before its last revision"
            ));
        }
        Ok(())
    }
}
