//! Builds the reference history from the events of each revision.
//!
//! The nemesis takes them from a watcher on each member, and the simulation from the model.
//!
//! Promises: no revision is missing up to [`Reference::head`]. It is a violation if two members
//! report different events for a revision, or if an event's create revision, version or `prev_kv`
//! contradicts the earlier events.

use std::collections::BTreeMap;

use super::{Event, Kv};

/// A copy of the state is kept at this interval of revisions.
const STATE_INTERVAL: i64 = 500;

pub type State = BTreeMap<String, Kv>;

/// All known events, and the states that they lead to.
#[derive(Debug)]
pub struct Reference {
    log: BTreeMap<i64, Vec<Event>>,
    /// All revisions up to this one are present and replayed.
    head: i64,
    compacted: i64,
    state: State,
    states: BTreeMap<i64, State>,
    pub violations: Vec<String>,
}

impl Default for Reference {
    /// The history of an empty store.
    fn default() -> Self {
        Self {
            log: BTreeMap::new(),
            head: 1,
            compacted: 0,
            state: State::new(),
            states: BTreeMap::from([(1, State::new())]),
            violations: Vec::new(),
        }
    }
}

impl Reference {
    pub fn head(&self) -> i64 {
        self.head
    }

    /// The state at the head.
    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn compact(&mut self, revision: i64) {
        self.compacted = self.compacted.max(revision);
    }

    /// Whether a watcher may have received `event` for the `expected` one. As in etcd, an event
    /// lacks its previous value if a compaction reaches it before it is sent.
    pub fn allows(&self, event: &Event, expected: &Event) -> bool {
        let is_overtaken = event.prev.is_none() && event.kv.modified <= self.compacted;
        (event.deleted, &event.kv) == (expected.deleted, &expected.kv)
            && (event.prev == expected.prev || is_overtaken)
    }

    /// Adds all events of one revision, as one watcher received them.
    pub fn add(&mut self, revision: i64, events: &[Event]) {
        if let Some(known) = self.log.get(&revision) {
            let agree = |(one, other)| self.allows(one, other) || self.allows(other, one);
            if known.len() != events.len() || !known.iter().zip(events).all(agree) {
                self.violations.push(format!(
                    "members differ at revision {revision}: {known:?} and {events:?}"
                ));
            }
            return;
        }
        self.log.insert(revision, events.to_vec());
        while let Some(events) = self.log.get(&(self.head + 1)) {
            self.head += 1;
            let mut events = events.clone();
            // A nested transaction may write a key twice. Both events then refer to the value from
            // before the revision.
            for event in &mut events {
                self.check_prev(event);
            }
            for event in &events {
                self.replay(event);
            }
            self.log.insert(self.head, events);
            if self.head % STATE_INTERVAL == 0 {
                self.states.insert(self.head, self.state.clone());
            }
        }
    }

    /// Checks the previous value, or fills it in if a compaction has taken it.
    fn check_prev(&mut self, event: &mut Event) {
        let before = self.state.get(&event.kv.key).cloned();
        if event.prev.is_none() && self.head <= self.compacted {
            event.prev = before;
        } else if event.prev != before {
            self.violations.push(format!(
                "prev_kv at revision {}: got {:?}, expected {before:?}",
                self.head, event.prev
            ));
        }
    }

    fn replay(&mut self, event: &Event) {
        let before = self.state.get(&event.kv.key).cloned();
        if event.kv.modified != self.head {
            self.violations.push(format!(
                "an event of revision {} has mod revision {}",
                self.head, event.kv.modified
            ));
        }
        if event.deleted {
            if before.is_none() {
                self.violations.push(format!(
                    "revision {} deletes {}, which does not exist",
                    self.head, event.kv.key
                ));
            }
            self.state.remove(&event.kv.key);
            return;
        }
        let (create, version) = match &before {
            Some(before) => (before.create, before.version + 1),
            None => (self.head, 1),
        };
        if (event.kv.create, event.kv.version) != (create, version) {
            self.violations.push(format!(
                "revision {}: {:?} must be created at {create} and be version {version}",
                self.head, event.kv
            ));
        }
        self.state.insert(event.kv.key.clone(), event.kv.clone());
    }

    /// Changes in (`after`, `to`], revision by revision.
    pub fn between(&self, after: i64, to: i64) -> impl Iterator<Item = (i64, &Vec<Event>)> {
        self.log
            .range(after + 1..)
            .take_while(move |(revision, _)| **revision <= to)
            .map(|(&revision, events)| (revision, events))
    }

    /// Returns the state at a revision, or `None` if that is beyond the head.
    pub fn at(&self, revision: i64) -> Option<State> {
        if revision > self.head {
            return None;
        }
        let (&from, state) = self.states.range(..=revision).next_back()?;
        let mut state = state.clone();
        for (_, events) in self.between(from, revision) {
            for event in events {
                if event.deleted {
                    state.remove(&event.kv.key);
                } else {
                    state.insert(event.kv.key.clone(), event.kv.clone());
                }
            }
        }
        Some(state)
    }
}

/// Whether a key lies in a range: of one key when `end` is empty, without a bound when it is the
/// zero byte.
pub fn within(key: &str, from: &str, end: &str) -> bool {
    match end {
        "" => key == from,
        "\0" => key >= from,
        _ => key >= from && key < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_compacted_event_may_lack_its_previous_value() {
        let first = Event::put("a", "1", 2, None);
        let second = Event::put("a", "2", 3, Some(&first));
        let bare = Event {
            prev: None,
            ..second.clone()
        };

        for (compacted, is_right) in [(2, false), (3, true)] {
            let mut reference = Reference::default();
            reference.compact(compacted);
            for event in [&first, &bare, &second, &bare] {
                reference.add(event.kv.modified, std::slice::from_ref(event));
            }
            assert_eq!(reference.violations.is_empty(), is_right);
        }
    }

    #[test]
    fn a_history_is_replayed_as_far_as_it_has_no_gap() {
        let mut reference = Reference::default();
        let first = Event::put("a", "1", 2, None);
        let second = Event::put("a", "2", 3, Some(&first));
        reference.add(4, &[Event::delete(&second, 4)]);
        reference.add(2, std::slice::from_ref(&first));
        assert_eq!(reference.head(), 2);
        reference.add(3, &[second]);
        assert_eq!(reference.head(), 4);
        assert!(reference.state().is_empty());
        assert_eq!(reference.at(3).unwrap()["a"].value, "2");
        assert_eq!(reference.at(5), None);
        assert!(reference.violations.is_empty());
    }

    #[test]
    fn an_event_that_contradicts_the_history_is_a_violation() {
        let first = Event::put("a", "1", 2, None);
        let cases = [
            // Another member reports a different value.
            (2, Event::put("a", "9", 2, None)),
            // A `prev_kv` for a key that did not exist.
            (3, Event::put("b", "2", 3, Some(&first))),
            // A deletion of a key that does not exist.
            (
                3,
                Event {
                    prev: None,
                    ..Event::delete(&Event::put("c", "1", 2, None), 3)
                },
            ),
        ];
        for (revision, event) in cases {
            let mut reference = Reference::default();
            reference.add(2, std::slice::from_ref(&first));
            reference.add(revision, &[event]);
            assert!(!reference.violations.is_empty(), "{reference:?}");
        }
    }
}
