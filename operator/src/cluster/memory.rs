//! Keeps in-memory state between passes: backoffs, running defragmentations, turns and times.
//!
//! This state may delay a step but never chooses one, so losing it in a restart is harmless. The
//! exception is the last revision, which is evidence of lost writes; the status has an older one.
//! There is at most one entry per object, dropped when the object is deleted.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use ballast_api::ClusterId;
use kube::api::DynamicObject;
use kube::runtime::reflector::ObjectRef;

use super::plan::{Attempt, Step, is_short_of_room};
use super::shared_claims::SharedClaims;
use super::turns::{Ticket, Turns};
use super::view::{Chore, View};
use crate::clock;
use crate::crd::LastDefragmentation;
use crate::crd::conditions::{self, NO_SPACE, reason};
use crate::store::AlarmType;

/// The first backoff; it doubles with each failure.
const BACKOFF_SECS: u64 = 5;
/// Longest backoff before a step is retried.
const STEP_BACKOFF_SECS_MAX: u64 = 300;
/// Longest backoff after a failed pass, and for a step without which the store is down or an update
/// stands still.
const URGENT_BACKOFF_SECS_MAX: u64 = 30;
/// Long enough for the store's other steps to come in between.
const TURN_RETRY_SECS: i64 = 3;
/// How often a change of members or leader is retried after only a second.
pub const QUICK_RETRIES: u32 = 15;
/// How often a step may succeed without effect before it also backs off.
const REPEATS_WITHOUT_BACKOFF: u32 = 2;
/// Each store has a pass every 30 seconds. After this long without any, the controller is stalled.
const STALLED_SECS: i64 = 600;

/// Empty while a defragmentation runs, then its result.
pub type DefragmentationResult = Arc<OnceLock<Result<LastDefragmentation, String>>>;

/// The in-memory state of all objects.
#[derive(Default)]
pub struct Memory {
    stores: Mutex<HashMap<(String, String), StoreMemory>>,
    failed_passes: Mutex<HashMap<ObjectRef<DynamicObject>, u32>>,
    pub turns: Turns,
    pub claims: SharedClaims,
}

/// The in-memory state of one StoreCluster.
#[derive(Clone, Default)]
pub struct StoreMemory {
    uid: String,
    generation: Option<i64>,
    last_pass: i64,
    /// Steps that were tried and are still needed.
    pub attempts: Vec<Attempt>,
    pub defragmentation: Option<DefragmentationResult>,
    pub stranded: StrandedVolumes,
    no_space_since: Option<i64>,
    pub short_since: Option<i64>,
    main_port_current_since: Option<i64>,
    /// The cluster and the revision of the last linearizable read.
    pub revision: Option<(ClusterId, i64)>,
}

/// When each claim was first seen without a node. Kubernetes keeps no time for a deleted Node, and
/// the pod may have been pending for much longer, since the node was drained.
#[derive(Clone, Debug, Default)]
pub struct StrandedVolumes(BTreeMap<String, i64>);

impl StrandedVolumes {
    /// Gives each volume that is still stranded its earlier time, and forgets the others.
    pub fn backdate(&mut self, view: &mut View) {
        let earlier = std::mem::take(&mut self.0);
        for volume in view.slots.values_mut().flat_map(|slot| &mut slot.volume) {
            if let Some(since) = &mut volume.stranded_since {
                *since = *earlier.get(&volume.name).unwrap_or(since);
                self.0.insert(volume.name.clone(), *since);
            }
        }
    }
}

impl Memory {
    /// With a limit on concurrent maintenance, or none if that is 0.
    pub fn new(maintenance_max: usize) -> Self {
        Self {
            turns: Turns::new(maintenance_max),
            ..Self::default()
        }
    }

    /// Records the start of a pass and returns the store's state. A spec change resets backoffs.
    pub fn begin_pass(&self, cluster: &impl kube::ResourceExt, now: i64) -> StoreMemory {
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

    /// Saves the state for the next pass. Passes over one object never overlap.
    pub fn save(&self, namespace: &str, name: &str, store: StoreMemory) {
        lock(&self.stores).insert((namespace.to_owned(), name.to_owned()), store);
    }

    pub fn forget_store(&self, namespace: &str, name: &str) {
        lock(&self.stores).remove(&(namespace.to_owned(), name.to_owned()));
        for job in [Chore::Backup, Chore::Defragmentation] {
            let now = clock::now().0.as_second();
            self.turns.forget(&Ticket::new(job, namespace, name), now);
        }
    }

    /// Whether stores exist but none had a pass for `STALLED_SECS`. Failing passes, as during an
    /// API server outage, do not count as a stall.
    pub fn is_stalled(&self, now: i64) -> bool {
        let last = lock(&self.stores).values().map(|s| s.last_pass).max();
        last.is_some_and(|last| now - last > STALLED_SECS) && lock(&self.failed_passes).is_empty()
    }

    /// Counts a failed pass and returns the backoff before the next.
    pub fn pass_failed(&self, object: ObjectRef<DynamicObject>) -> Duration {
        let mut failed = lock(&self.failed_passes);
        let count = failed.entry(object).or_default();
        *count = count.saturating_add(1);
        Duration::from_secs(backoff_secs(*count, URGENT_BACKOFF_SECS_MAX))
    }

    /// Resets the backoff after a successful pass or the object's deletion.
    pub fn forget_failures(&self, object: &ObjectRef<DynamicObject>) {
        lock(&self.failed_passes).remove(object);
    }
}

impl StoreMemory {
    /// Tells the view since when the store has been out of space, or short of it.
    pub fn backdate_space(&mut self, view: &mut View) {
        let recorded = conditions::get(&view.last_status.conditions, NO_SPACE)
            .filter(|condition| condition.reason == reason::ALARM_RAISED)
            .map(|condition| condition.last_transition_time.0.as_second());
        if view.group.is_some() {
            let since = self.no_space_since.or(recorded).unwrap_or(view.now);
            self.no_space_since = view.has_alarm(AlarmType::Nospace).then_some(since);
        }
        self.short_since = is_short_of_room(view).then(|| self.short_since.unwrap_or(view.now));
        view.chores.no_space_since = self.no_space_since;
        view.chores.short_since = self.short_since;
    }

    /// Tells the view in which pass this operator first saw the main port as it is now wanted.
    pub fn backdate_main_port(&mut self, view: &mut View) {
        if let Some(since) = &mut view.main_port_current_since {
            *since = self.main_port_current_since.unwrap_or(*since);
        }
        self.main_port_current_since = view.main_port_current_since;
    }

    /// Shortens the backoff of a step that has not failed, but only waits for its turn.
    pub fn retry_soon(&mut self, step: &Step, now: i64) {
        for attempt in self
            .attempts
            .iter_mut()
            .filter(|attempt| attempt.step == *step)
        {
            attempt.not_before = now + TURN_RETRY_SECS;
        }
    }

    /// Records an attempt at `step`. The backoff grows for as long as the step stays pending.
    pub fn record_attempt(
        &mut self,
        step: &Step,
        failure: Option<String>,
        refusal: Option<String>,
        now: i64,
    ) {
        let failed = failure.is_some();
        let before = self.attempts.iter().position(|a| a.step == *step);
        let before = before.map(|at| self.attempts.swap_remove(at));
        let count = before.as_ref().map_or(1, |a| a.count.saturating_add(1));
        let longest = match step {
            // The store refuses these for seconds after any change, and then accepts them.
            _ if step.changes_group() && count <= QUICK_RETRIES => 1,
            _ if step.changes_group() => URGENT_BACKOFF_SECS_MAX,
            // Meanwhile the store is closed, or a removed client is served.
            _ if step.changes_accounts() && count <= QUICK_RETRIES => 1,
            _ if step.changes_accounts() => URGENT_BACKOFF_SECS_MAX,
            Step::CreatePod { .. }
            | Step::LabelPod(..)
            | Step::DeletePod(..)
            | Step::CheckUpdate(_)
            | Step::Apply(_) => URGENT_BACKOFF_SECS_MAX,
            _ => STEP_BACKOFF_SECS_MAX,
        };
        let free = if failed { 0 } else { REPEATS_WITHOUT_BACKOFF };
        self.attempts.push(Attempt {
            step: step.clone(),
            count,
            not_before: now + backoff_secs(count.saturating_sub(free), longest) as i64,
            // A transient failure, such as a timeout, does not clear an earlier refusal.
            refusal: refusal.or(before.and_then(|a| a.refusal).filter(|_| failed)),
            failure,
        });
    }
}

/// Exponential backoff with up to 25% jitter, so that stores do not retry in lockstep.
fn backoff_secs(failures: u32, longest: u64) -> u64 {
    let Some(doublings) = failures.checked_sub(1) else {
        return 0;
    };
    let backoff = (BACKOFF_SECS << doublings.min(16)).min(longest);
    backoff + RandomState::new().hash_one(failures) % (backoff / 4 + 1)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::desired::names::Ordinal;

    #[test]
    fn the_backoff_doubles_up_to_its_limit() {
        let mut store = StoreMemory::default();
        for least in [5, 10, 20, 40, 80, 160, 300, 300] {
            store.record_attempt(
                &Step::UpdateVolume(Ordinal::FIRST),
                Some(String::new()),
                None,
                0,
            );
            let backoff = store.attempts[0].not_before;
            assert!((least..=least + least / 4).contains(&backoff), "{backoff}");
        }
    }

    #[test]
    fn a_step_that_succeeds_without_effect_is_slowed_down() {
        let mut store = StoreMemory::default();
        for delayed in [false, false, true] {
            store.record_attempt(&Step::DisarmNoSpace, None, None, 0);
            assert_eq!(store.attempts[0].not_before > 0, delayed);
        }
    }
}
