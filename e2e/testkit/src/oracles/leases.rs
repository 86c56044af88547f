//! Checks that no lease ends early, and finds those that never end.
//!
//! Each such lease has a key of its own, which only the lease's end deletes.

use std::collections::BTreeMap;

use super::Event;
use super::reference::Reference;

/// The prefix of keys whose leases are left to expire. `e2e/go/linearize` has the same prefix.
pub const EXPIRING_PREFIX: &str = "ttl/";

/// A lease that is left to expire.
#[derive(Clone, Debug)]
pub struct Expiring {
    pub key: String,
    /// The earliest time at which the lease may expire.
    pub not_before: i64,
}

/// Tracks the leases that are left to expire, across windows.
#[derive(Debug, Default)]
pub struct Leases {
    /// For each leased key, its earliest allowed expiry and the window of its last renewal.
    waiting: BTreeMap<String, (i64, usize)>,
    /// When a watcher first received each key's deletion.
    deleted_at: BTreeMap<String, i64>,
    pub checked: u64,
    /// Keys that must expire before the next window starts.
    pub overdue: Vec<String>,
}

/// A lease is overdue after this many windows. Each new leader restarts its TTL, which can happen
/// in every window, so an overdue lease still gets time to expire under a stable leader.
const OVERDUE_WINDOWS: usize = 6;

impl Leases {
    /// Records an event that a watcher received at time `at`.
    pub fn observe(&mut self, event: &Event, at: i64) {
        if event.deleted && event.kv.key.starts_with(EXPIRING_PREFIX) {
            let first = self.deleted_at.entry(event.kv.key.clone()).or_insert(at);
            *first = at.min(*first);
        }
    }

    /// Checks that no key was deleted before its lease could expire. Adds late keys to `overdue`.
    pub fn check(
        &mut self,
        window: usize,
        leases: Vec<Expiring>,
        reference: &Reference,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        for lease in leases {
            self.waiting.insert(lease.key, (lease.not_before, window));
        }
        let deleted_at = &mut self.deleted_at;
        let (checked, overdue) = (&mut self.checked, &mut self.overdue);
        self.waiting.retain(|key, (not_before, since)| {
            if let Some(at) = deleted_at.remove(key) {
                *checked += 1;
                if at < *not_before {
                    violations.push(format!(
                        "{key} was deleted {} ms before its lease could expire",
                        (*not_before - at) / 1_000_000
                    ));
                }
                return false;
            }
            if !reference.state().contains_key(key) {
                // The key's put never took effect.
                return false;
            }
            if *since + OVERDUE_WINDOWS <= window {
                overdue.push(key.clone());
            }
            true
        });
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_expires_early_or_never_is_detected() {
        let mut reference = Reference::default();
        let first = Event::put("ttl/1", "1", 2, None);
        reference.add(2, std::slice::from_ref(&first));
        let lease = |not_before| Expiring {
            key: "ttl/1".to_owned(),
            not_before,
        };
        for (not_before, violations) in [(5, 0), (50, 1)] {
            let mut leases = Leases::default();
            leases.observe(&Event::delete(&first, 3), 10);
            let found = leases.check(0, vec![lease(not_before)], &reference);
            assert_eq!(found.len(), violations, "{found:?}");
        }
        let mut leases = Leases::default();
        assert!(leases.check(0, vec![lease(5)], &reference).is_empty());
        assert!(leases.check(5, Vec::new(), &reference).is_empty());
        assert!(leases.overdue.is_empty());
        assert!(leases.check(6, Vec::new(), &reference).is_empty());
        assert_eq!(leases.overdue, ["ttl/1"]);
    }
}
