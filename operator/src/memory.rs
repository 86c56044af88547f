//! What the process keeps between passes: pauses after failures, and defragmentations under way.
//!
//! Memory may delay a step, never choose one: if all of it is lost, only time is lost. It holds one
//! entry per object at most, dropped when the object is gone.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use kube::api::DynamicObject;
use kube::runtime::reflector::ObjectRef;

use crate::cluster::plan::{Attempt, Step};
use crate::crd::LastDefragmentation;

/// The first pause; it doubles from there.
const PAUSE_SECS: u64 = 5;
/// Longest pause before a step is tried again.
const STEP_PAUSE_SECS_MAX: u64 = 300;
/// Longest pause after a failed pass, and for a step without which the store is down.
const URGENT_PAUSE_SECS_MAX: u64 = 30;
/// How often a step may succeed without effect before it is slowed down as well.
const REPEATS_WITHOUT_PAUSE: u32 = 2;
/// Every store has a pass twice a minute; with none for this long the controller hangs.
const STALLED_SECS: i64 = 600;

/// Empty while a defragmentation runs, then its result.
pub type DefragmentationResult = Arc<OnceLock<Result<LastDefragmentation, String>>>;

/// Shared by all passes.
#[derive(Default)]
pub struct Memory {
    stores: Mutex<HashMap<(String, String), StoreMemory>>,
    failed_passes: Mutex<HashMap<ObjectRef<DynamicObject>, u32>>,
}

/// What is kept of one StoreCluster.
#[derive(Clone, Default)]
pub struct StoreMemory {
    uid: String,
    generation: Option<i64>,
    last_pass: i64,
    /// Steps that were tried and are still needed.
    pub attempts: Vec<Attempt>,
    pub defragmentation: Option<DefragmentationResult>,
}

impl Memory {
    /// What earlier passes left for the one that begins now. A changed spec ends all pauses.
    pub fn recall(&self, cluster: &impl kube::ResourceExt, now: i64) -> StoreMemory {
        let mut stores = lock(&self.stores);
        let key = (cluster.namespace().unwrap_or_default(), cluster.name_any());
        let store = stores.entry(key).or_default();
        let uid = cluster.uid().unwrap_or_default();
        if store.uid != uid {
            *store = StoreMemory {
                uid,
                ..StoreMemory::default()
            };
        }
        if store.generation != cluster.meta().generation {
            store.generation = cluster.meta().generation;
            for attempt in &mut store.attempts {
                (attempt.count, attempt.not_before) = (0, now);
            }
        }
        store.last_pass = now;
        store.clone()
    }

    /// Keeps `store` for the next pass. Passes over one object never overlap.
    pub fn keep(&self, namespace: &str, name: &str, store: StoreMemory) {
        lock(&self.stores).insert((namespace.to_owned(), name.to_owned()), store);
    }

    pub fn forget_store(&self, namespace: &str, name: &str) {
        lock(&self.stores).remove(&(namespace.to_owned(), name.to_owned()));
    }

    /// Whether there are stores and none of them had a pass for a long time. Passes that fail, as
    /// they do while the API server is away, are no stall.
    pub fn is_stalled(&self, now: i64) -> bool {
        let last = lock(&self.stores).values().map(|s| s.last_pass).max();
        last.is_some_and(|last| now - last > STALLED_SECS) && lock(&self.failed_passes).is_empty()
    }

    /// Counts a failed pass, and returns the pause before the next.
    pub fn pass_failed(&self, object: ObjectRef<DynamicObject>) -> Duration {
        let mut failed = lock(&self.failed_passes);
        let count = failed.entry(object).or_default();
        *count = count.saturating_add(1);
        Duration::from_secs(pause_secs(*count, URGENT_PAUSE_SECS_MAX))
    }

    /// A pass succeeded, or the object is gone.
    pub fn forget_failures(&self, object: &ObjectRef<DynamicObject>) {
        lock(&self.failed_passes).remove(object);
    }
}

impl StoreMemory {
    /// Notes that `step` was tried. If it is needed again, it waits longer each time.
    pub fn tried(&mut self, step: &Step, failed: bool, refusal: Option<String>, now: i64) {
        let before = self.attempts.iter().position(|a| a.step == *step);
        let before = before.map(|at| self.attempts.swap_remove(at));
        let count = before.as_ref().map_or(1, |a| a.count.saturating_add(1));
        let longest = match step {
            Step::CreatePod(_) | Step::ApplyService(_) => URGENT_PAUSE_SECS_MAX,
            _ => STEP_PAUSE_SECS_MAX,
        };
        let free = if failed { 0 } else { REPEATS_WITHOUT_PAUSE };
        self.attempts.push(Attempt {
            step: step.clone(),
            count,
            not_before: now + pause_secs(count.saturating_sub(free), longest) as i64,
            // A request that timed out does not take an earlier refusal back.
            refusal: refusal.or(before.and_then(|a| a.refusal).filter(|_| failed)),
        });
    }
}

/// Doubles with each failure. Up to a quarter is added, so that stores do not retry in step.
fn pause_secs(failures: u32, longest: u64) -> u64 {
    let Some(doublings) = failures.checked_sub(1) else {
        return 0;
    };
    let pause = (PAUSE_SECS << doublings.min(16)).min(longest);
    pause + RandomState::new().hash_one(failures) % (pause / 4 + 1)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_their_limit() {
        let mut store = StoreMemory::default();
        for least in [5, 10, 20, 40, 80, 160, 300, 300] {
            store.tried(&Step::UpdateVolume, true, None, 0);
            let pause = store.attempts[0].not_before;
            assert!((least..=least + least / 4).contains(&pause), "{pause}");
        }
    }

    #[test]
    fn a_step_that_succeeds_without_effect_is_slowed_down() {
        let mut store = StoreMemory::default();
        for paused in [false, false, true] {
            store.tried(&Step::DisarmNoSpace, false, None, 0);
            assert_eq!(store.attempts[0].not_before > 0, paused);
        }
    }
}
