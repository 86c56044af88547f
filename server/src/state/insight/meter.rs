//! Counts writes by prefix or by client for as long as a request measures them.
//!
//! Promises: totals are exact. So is each name's count, up to [`NAMES_MAX`] names; then the lighter
//! half moves into one unnamed sum, so the heavy names keep their counts.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::hash::Hash;
use std::ops::AddAssign;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

/// Concurrent measurements of one kind. Each adds a hash lookup to every write.
pub(crate) const METERS_MAX: usize = 8;
const NAMES_MAX: usize = 4096;
/// What a write weighs besides its bytes, so that a name with many small writes counts as heavy.
const WRITE_WEIGHT_BYTES: u64 = 1024;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    pub count: u64,
    pub bytes: u64,
}

impl AddAssign for Writes {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }
}

/// The writes that one measurement has seen.
#[derive(Debug, Default)]
pub struct Tally<Name> {
    pub named: HashMap<Name, Writes>,
    /// The writes of evicted names.
    pub unnamed: Writes,
}

impl<Name: Hash + Eq> Tally<Name> {
    pub(super) fn add<Q>(&mut self, name: &Q, bytes: usize)
    where
        Q: Hash + Eq + ToOwned<Owned = Name> + ?Sized,
        Name: Borrow<Q>,
    {
        let write = Writes {
            count: 1,
            bytes: bytes as u64,
        };
        if let Some(writes) = self.named.get_mut(name) {
            *writes += write;
            return;
        }
        if self.named.len() == NAMES_MAX {
            let mut all: Vec<_> = self.named.drain().collect();
            all.select_nth_unstable_by_key(NAMES_MAX / 2, |(_, writes)| {
                writes.bytes + writes.count * WRITE_WEIGHT_BYTES
            });
            self.named.extend(all.drain(NAMES_MAX / 2..));
            for (_, writes) in all {
                self.unnamed += writes;
            }
        }
        self.named.insert(name.to_owned(), write);
    }
}

type Slot<Rule, Name> = Option<(Rule, Tally<Name>)>;

/// The running measurements, each with the rule by which it names writes.
#[derive(Debug)]
pub struct Meters<Rule, Name> {
    running: AtomicUsize,
    slots: Mutex<[Slot<Rule, Name>; METERS_MAX]>,
}

impl<Rule, Name> Default for Meters<Rule, Name> {
    fn default() -> Self {
        Self {
            running: AtomicUsize::new(0),
            slots: Mutex::default(),
        }
    }
}

impl<Rule, Name: Default> Meters<Rule, Name> {
    /// None if [`METERS_MAX`] are running.
    pub fn start(&self, rule: Rule) -> Option<Meter<'_, Rule, Name>> {
        let mut slots = self.slots.lock();
        let slot = slots.iter().position(Option::is_none)?;
        slots[slot] = Some((rule, Tally::default()));
        self.running.fetch_add(1, Ordering::Relaxed);
        Some(Meter { meters: self, slot })
    }

    pub(super) fn record(&self, mut add: impl FnMut(&Rule, &mut Tally<Name>)) {
        if self.running.load(Ordering::Relaxed) > 0 {
            for (rule, tally) in self.slots.lock().iter_mut().flatten() {
                add(rule, tally);
            }
        }
    }
}

/// One measurement. Dropping it ends it.
#[derive(Debug)]
pub struct Meter<'a, Rule, Name> {
    meters: &'a Meters<Rule, Name>,
    slot: usize,
}

impl<Rule, Name: Default> Meter<'_, Rule, Name> {
    pub fn finish(self) -> Tally<Name> {
        let mut slots = self.meters.slots.lock();
        let (_, tally) = slots[self.slot]
            .as_mut()
            .expect("only a drop empties the slot");
        std::mem::take(tally)
    }
}

impl<Rule, Name> Drop for Meter<'_, Rule, Name> {
    fn drop(&mut self) {
        self.meters.slots.lock()[self.slot] = None;
        self.meters.running.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_heavy_name_and_the_total_stay_exact_among_too_many_names() {
        let meters = Meters::<(), u64>::default();
        let meter = meters.start(()).unwrap();
        for name in 0..20_000 {
            meters.record(|(), tally| tally.add(&if name % 100 == 0 { 0 } else { name }, 10));
        }
        let Tally { named, unnamed } = meter.finish();
        assert!(named.len() <= NAMES_MAX);
        assert_eq!((named[&0].count, named[&0].bytes), (200, 2_000));
        assert_eq!(
            named.values().map(|it| it.count).sum::<u64>() + unnamed.count,
            20_000
        );
    }

    #[test]
    fn measurements_are_limited_and_end_when_dropped() {
        let meters = Meters::<(), u64>::default();
        let running: Vec<_> = std::iter::from_fn(|| meters.start(())).collect();
        assert_eq!(running.len(), METERS_MAX);
        drop(running);
        meters.record(|(), _| panic!("no measurement is running"));
        assert!(meters.start(()).is_some());
    }
}
