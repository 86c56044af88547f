//! The planner: runs a table of procedures over the view of a store and chooses the next step.
//!
//! The planner is pure: it reads no clock and no network. Each procedure derives from the view what
//! it still needs, so the operator may die after any step. A pass applies the first step that is
//! not in backoff, and the conditions are computed from the whole list.
//!
//! docs/internals/operator.md explains the design.

mod accounts;
mod alarms;
mod archive;
mod auto_grow;
mod backups;
mod bootstrap;
mod bucket;
mod certificates;
mod clients;
mod comeback;
mod defrag;
mod diagnose;
mod floor;
mod grow;
mod headroom;
mod in_place;
mod in_place_step;
mod leader;
mod learner;
mod leftovers;
mod loss;
mod marks;
mod mirror;
mod mismatch;
mod network;
mod pods;
mod preflight;
mod questions;
mod quorum_loss;
mod repair;
mod rescue;
mod restore;
mod roll;
mod shrink;
mod step;
mod transport;
mod volumes;

pub(crate) use accounts::{etcdctl, shell_name};
pub use alarms::{is_nearly_full, usage_source};
pub use auto_grow::{grown_size, is_short_of_room};
pub use backups::{active_backup, expired_backups, next_backup};
pub use bucket::{archive_search, bucket_check, may_want_earlier_data};
pub use certificates::{
    authority_lost, awaits_lost_authority, clients_after_trust, expiry_message, recorded_end,
    secrets_went_back, switch_time,
};
pub use clients::main_member;
pub use comeback::{Comeback, comeback};
pub use defrag::{is_defragmenting, may_retry_defragmentation};
pub use headroom::{has_headroom, has_too_much_data};
pub use in_place_step::InPlaceStep;
pub use mirror::{has_switched, is_about_to_fence};
pub use questions::{is_outdated, is_relocating, is_rolled_out};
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

/// A function that says what one aspect of the store still needs.
enum Procedure {
    /// Gives at most one step for the store.
    Single(fn(&View) -> Option<Step>),
    /// Gives any number of steps, in their order of precedence.
    Several(fn(&View) -> Vec<Step>),
    /// Gives at most one step for each slot, from the lowest ordinal.
    PerSlot(fn(&View, &Slot) -> Option<Step>),
    /// Stops a working member or changes the group. It needs a quorum, and while it has a step or a
    /// wait no later disruptive procedure runs. It holds back no procedure of another kind.
    Disruptive(fn(&View, &Group) -> Next),
}

/// The procedures, in order of precedence.
const PROCEDURES: &[Procedure] = &[
    // The problems of the whole store come first, so that the status names them before others.
    Single(mismatch::report),
    Single(diagnose::store),
    // Claims and pods are protected and annotated early, because the steps below rely on that.
    Several(volumes::protection),
    PerSlot(volumes::owner),
    PerSlot(marks::volume),
    PerSlot(marks::pod),
    // A move out of this store waits for its stop, so that comes before all other work.
    Single(pods::hibernate),
    // A store is closed to a client before the client gets its certificate.
    Several(accounts::plan),
    // Members need their Services and certificates in order to start.
    Several(network::plan),
    Several(certificates::plan),
    // A new store gets its first claim, then any data that it starts with, and then its first pod.
    Single(bootstrap::volume),
    Single(volumes::backups),
    Single(restore::plan),
    Single(mirror::refusal),
    Single(mirror::plan),
    Single(bootstrap::pod),
    // Pods, volumes, the archiver and alarms are looked after without a change of the group.
    PerSlot(pods::plan),
    PerSlot(diagnose::member),
    PerSlot(leftovers::pod),
    PerSlot(leftovers::volume),
    PerSlot(volumes::growth),
    Single(auto_grow::plan),
    PerSlot(learner::progress),
    Single(archive::plan),
    Single(rescue::plan),
    Single(loss::plan),
    Single(alarms::corrupt),
    Single(alarms::no_space),
    Single(alarms::low_disk_space),
    // The group is made whole first. A lost voter goes before learners are dealt with, because a
    // stuck learner must not block its removal.
    Disruptive(|view, _| Ok(transport::first_member(view))),
    Disruptive(repair::lost),
    Disruptive(learner::plan),
    Disruptive(grow::plan),
    // Working members are disturbed only when all wanted members vote, temporary ones included.
    Disruptive(certificates::hold_members),
    Disruptive(repair::volumes),
    Disruptive(shrink::plan),
    Disruptive(roll::fence),
    Disruptive(transport::plan),
    Disruptive(roll::plan),
    Single(roll::unreachable_single),
    // Clean-up, requests for the leadership and routine maintenance yield to everything else.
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
    /// Why the last attempt failed, whether or not that was a refusal.
    pub failure: Option<String>,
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
    let due_in_secs = |step: &Step| secs_until_due(view, attempts, step);

    // A wait or a backoff does not keep a later action from being taken. If no action is due, the
    // first wait says what the store is waiting for.
    let first_due_action = pending.iter().find(|step| due_in_secs(step) <= 0);
    let first_wait = pending.iter().find(|step| !step.is_action());
    let step = first_due_action.or(first_wait).cloned();

    // The next pass comes when the first pending step is due, or sooner for what no Kubernetes
    // event announces: a scheduled backup, the end of a defragmentation, or a change of space.
    let requeue_secs = pending
        .iter()
        .map(due_in_secs)
        .chain(next_backup(view).map(|backup_time| backup_time - view.now))
        .chain(is_defragmenting(view).then_some(WAIT_SECS))
        .chain(alarms::watch_secs(view))
        .fold(IDLE_SECS, i64::min)
        .max(1);

    Decision {
        step: step.unwrap_or(Step::Idle),
        pending,
        requeue_secs,
    }
}

/// Seconds until an action may be tried, or until a wait is worth another look. Only an action can
/// be due now, which is zero or less.
fn secs_until_due(view: &View, attempts: &[Attempt], step: &Step) -> i64 {
    if let Some(wait) = step.as_wait() {
        return match wait.reason.ends() {
            Ends::Soon => 1,
            Ends::Eventually => WAIT_SECS,
            Ends::Later | Ends::WithSpec | Ends::ByIntervention => IDLE_SECS,
        };
    }

    let attempt = attempts.iter().find(|attempt| attempt.step == *step);
    attempt.map_or(0, |attempt| attempt.not_before - view.now)
}

/// All steps and waits that the store needs, in order of precedence.
fn pending(view: &View, attempts: &[Attempt]) -> Vec<Step> {
    let mut pending = floor::plan(view).unwrap_or_else(|| manage(view, attempts));
    pending.extend(view.desired.findings.iter().cloned().map(Step::Wait));

    if view.desired.paused {
        pause(view, &mut pending);
    }

    // A deletion may come at any time, so this is done even for a store that is paused or older.
    pending.splice(..0, volumes::retention(view));
    pending
}

/// The steps and waits of a store that the operator manages.
fn manage(view: &View, attempts: &[Attempt]) -> Vec<Step> {
    let in_place = in_place::plan(view, attempts);
    let mut steps = in_place.steps;

    // While a restore in place keeps the store closed, the procedures would start its members.
    if !in_place.is_exclusive {
        steps.extend(run_procedures(view));
    }
    steps
}

/// The steps and waits of all procedures. At most one of them comes from a disruptive procedure.
fn run_procedures(view: &View) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut group_to_change = changeable_group(view);

    for procedure in PROCEDURES {
        match procedure {
            Single(next) => steps.extend(next(view)),
            Several(next) => steps.extend(next(view)),
            PerSlot(next) => {
                steps.extend(view.slots.values().filter_map(|slot| next(view, slot)));
            }
            Disruptive(next) => {
                if let Some(group) = group_to_change
                    && let Some(step) = step_or_wait(next(view, group))
                {
                    steps.push(step);
                    group_to_change = None;
                }
            }
        }
    }
    steps
}

/// The group, if disruptive procedures may run on it. There is none without a quorum.
fn changeable_group(view: &View) -> Option<&Group> {
    // Hibernation keeps the member list, and must not be taken for shrinking to no members.
    let hibernates = view.desired.replicas == 0;
    // A new store keeps its one member until the status has recorded its cluster ID.
    let is_recorded = view.last_status.cluster_id.is_some();

    view.group.as_ref().filter(|_| !hibernates && is_recorded)
}

/// Replaces all actions by one wait that names the first of them. The other waits stay, so that the
/// conditions of a paused store still show its problems.
fn pause(view: &View, pending: &mut Vec<Step>) {
    let next = match pending.iter().find(|step| step.is_action()) {
        Some(action) => format!("; next: {}", action.message(&view.desired)),
        None => String::new(),
    };
    let message = format!("paused: the operator changes nothing while spec.paused is true{next}");

    pending.retain(|step| !step.is_action());
    pending.insert(0, Reason::Paused.wait(message));
}

fn step_or_wait(next: Next) -> Option<Step> {
    next.unwrap_or_else(|wait| Some(Step::Wait(wait)))
}

/// The step of a routine job, or a wait while too many other stores are doing such work.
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
