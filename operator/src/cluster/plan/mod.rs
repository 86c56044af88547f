//! The planner: runs a table of procedures over the view of a store and chooses the next step.
//!
//! Pure: no clock, no network. Each procedure derives from the view what it still needs, so the
//! operator may die after any step. A pass applies the first step that is not in backoff, and the
//! conditions are computed from the whole list.

mod alarms;
mod archive;
mod auto_grow;
mod backups;
mod bootstrap;
mod bucket;
mod certificates;
mod defrag;
mod diagnose;
mod grow;
mod headroom;
mod in_place;
mod in_place_step;
mod leader;
mod learner;
mod leftovers;
mod marks;
mod mirror;
mod mismatch;
mod network;
mod pods;
mod preflight;
mod questions;
mod repair;
mod rescue;
mod restore;
mod roll;
mod shrink;
mod step;
mod transport;
mod volumes;

pub use alarms::{is_nearly_full, usage_source};
pub use auto_grow::{grown_size, is_short_of_room};
pub use backups::{active_backup, expired_backups, next_backup};
pub use bucket::bucket_check;
pub use certificates::{
    authority_lost, awaits_lost_authority, clients_after_trust, expiry_message, secrets_went_back,
    switch_time,
};
pub use defrag::{is_defragmenting, may_retry_defragmentation};
pub use headroom::{has_headroom, has_too_much_data};
pub use in_place_step::InPlaceStep;
pub use mirror::has_switched;
pub use questions::{is_outdated, is_rolled_out};
pub use step::{DefragCause, Singleton, Step, StopCause};

use self::Procedure::{Disruptive, PerSlot, Several, Single};
use self::step::ReasonExt;
use super::view::{Chore, Presence, Slot, View};
use super::wait::{Ends, Reason, Wait};
use crate::store::Group;

/// Requeue interval for a store that is up to date or needs manual intervention.
pub const IDLE_SECS: i64 = 30;
/// Requeue interval while a change is in progress.
const WAIT_SECS: i64 = 5;

/// A disruptive procedure's next step, None if it has nothing to do, or the reason why it waits.
type Next = Result<Option<Step>, Wait>;

enum Procedure {
    Single(fn(&View) -> Option<Step>),
    Several(fn(&View) -> Vec<Step>),
    PerSlot(fn(&View, &Slot) -> Option<Step>),
    /// Stops a working member or changes the group. It needs a quorum, and while it has a step or a
    /// wait no later disruptive procedure runs. No other kind is ever held back.
    Disruptive(fn(&View, &Group) -> Next),
}

/// The procedures, in order of precedence.
const PROCEDURES: &[Procedure] = &[
    Single(mismatch::report),
    Single(diagnose::store),
    Several(volumes::protection),
    PerSlot(volumes::owner),
    PerSlot(marks::volume),
    PerSlot(marks::pod),
    Several(network::plan),
    Several(certificates::plan),
    Single(bootstrap::volume),
    Single(volumes::backups),
    Single(restore::plan),
    Single(mirror::refusal),
    Single(mirror::plan),
    Single(bootstrap::pod),
    PerSlot(pods::plan),
    PerSlot(diagnose::member),
    PerSlot(leftovers::pod),
    PerSlot(leftovers::volume),
    PerSlot(volumes::growth),
    Single(auto_grow::plan),
    PerSlot(learner::progress),
    Single(archive::plan),
    Single(rescue::plan),
    Single(alarms::corrupt),
    Single(alarms::no_space),
    Single(alarms::low_disk_space),
    Disruptive(|view, _| Ok(transport::first_member(view))),
    Disruptive(repair::lost),
    Disruptive(learner::plan),
    Disruptive(grow::plan),
    Disruptive(certificates::hold_members),
    Disruptive(repair::volumes),
    Disruptive(shrink::plan),
    Disruptive(roll::fence),
    Disruptive(transport::plan),
    Disruptive(roll::plan),
    Single(roll::unreachable_single),
    Single(preflight::clean_up),
    Single(leader::requested),
    Single(defrag::plan),
    Single(bucket::plan),
    Single(backups::due),
    Single(backups::prune),
];

/// A step that was tried and is still needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub step: Step,
    pub count: u32,
    /// The earliest time for a retry.
    pub not_before: i64,
    /// The message of the API server or the store, if it refused the step.
    pub refusal: Option<String>,
}

/// The step for this pass, and the delay until the next pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub step: Step,
    /// All pending steps and waits, including `step`.
    pub pending: Vec<Step>,
    pub requeue_secs: i64,
}

/// Chooses the next step that `attempts` does not hold in backoff.
pub fn plan(view: &View, attempts: &[Attempt]) -> Decision {
    let pending = pending(view, attempts);
    let due_in = |step: &Step| match step.as_wait().map(|wait| wait.reason.ends()) {
        Some(Ends::Soon) => 1,
        Some(Ends::Eventually) => WAIT_SECS,
        Some(Ends::Later | Ends::WithSpec | Ends::ByIntervention) => IDLE_SECS,
        None => {
            let attempt = attempts.iter().find(|a| a.step == *step);
            attempt.map_or(0, |a| a.not_before - view.now)
        }
    };
    let step = pending
        .iter()
        .find(|step| due_in(step) <= 0)
        .or_else(|| pending.iter().find(|step| !step.is_action()));
    let requeue_secs = pending
        .iter()
        .map(due_in)
        .chain(next_backup(view).map(|next| next - view.now))
        .chain(is_defragmenting(view).then_some(WAIT_SECS))
        .chain(alarms::watch_secs(view))
        .fold(IDLE_SECS, i64::min)
        .max(1);
    Decision {
        step: step.cloned().unwrap_or(Step::Idle),
        pending,
        requeue_secs,
    }
}

fn pending(view: &View, attempts: &[Attempt]) -> Vec<Step> {
    // While a restore in place keeps the store closed, the procedures would start its members.
    let in_place = in_place::plan(view, attempts);
    let procedures = if in_place.is_exclusive {
        &[]
    } else {
        PROCEDURES
    };
    let mut pending = in_place.steps;
    // Hibernation keeps the member list, and a new store keeps its one member until it is recorded.
    let recorded = view.last_status.cluster_id.is_some();
    let mut changeable = view
        .group
        .as_ref()
        .filter(|_| view.desired.replicas > 0 && recorded);
    for procedure in procedures {
        match procedure {
            Single(next) => pending.extend(next(view)),
            Several(next) => pending.extend(next(view)),
            PerSlot(next) => {
                pending.extend(view.slots.values().filter_map(|slot| next(view, slot)));
            }
            Disruptive(next) => {
                if let Some(step) = changeable.and_then(|group| step_or_wait(next(view, group))) {
                    pending.push(step);
                    changeable = None;
                }
            }
        }
    }
    pending.extend(view.desired.findings.iter().cloned().map(Step::Wait));
    if view.desired.paused {
        let next = pending.iter().find(|step| step.is_action());
        let next = next.map_or_else(String::new, |step| {
            format!("; next: {}", step.message(&view.desired))
        });
        pending.retain(|step| !step.is_action());
        let message =
            format!("paused: the operator changes nothing while spec.paused is true{next}");
        pending.insert(0, Reason::Paused.wait(message));
    }
    pending
}

fn step_or_wait(next: Next) -> Option<Step> {
    next.unwrap_or_else(|wait| Some(Step::Wait(wait)))
}

/// The step of a routine job, unless other stores have all places for such work.
fn in_turn(view: &View, job: Chore, step: Step) -> Step {
    if !view.chores.deferred.contains(&job) {
        return step;
    }
    Reason::WaitingForTurn.wait(format!(
        "waiting for the maintenance of other stores before {}",
        step.message(&view.desired)
    ))
}

/// The wait for an object that must not be changed because it is terminating or has another owner.
fn blocker(presence: Presence, kind: &str, name: impl FnOnce() -> String) -> Option<Step> {
    match presence {
        Presence::Terminating => Some(
            Reason::ObjectTerminating.wait(format!("waiting for {kind} {} to be deleted", name())),
        ),
        Presence::Foreign => Some(Reason::NameTaken.wait(format!(
            "{kind} {} belongs to another owner: rename the StoreCluster or delete the {kind}",
            name()
        ))),
        Presence::Absent | Presence::Differs | Presence::Current => None,
    }
}
