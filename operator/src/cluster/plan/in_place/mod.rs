//! Plans a restore in place, which gives a store other data under the same name and Secrets.
//!
//! ```text
//! Preparing   stage a claim -> fill and check it                      the old members serve
//! Stopping    delete all pods -> see them stop -> (survey, fill)      nothing else is planned
//! Switched    one patch gives the claim the next epoch -> retire the old claims
//! Growing     (pods.rs, grow.rs)
//! ```
//!
//! Promises: no old claim changes before that patch. Without an active StoreRestore the ordinary
//! procedures bring the old members back, so an abort needs no step but the deletion of what was
//! staged. The StoreRestore's status says how far the restore may go; the claims say what it did.
//!
//! This file chooses the restore that may run. Its phases are in `prepare.rs`, `switch.rs` and
//! `growing.rs`.

mod fill;
mod growing;
mod halt;
mod leftovers;
mod prepare;
mod report;
mod revisions;
mod side;
mod source;
mod stop_old_members;
mod survey;
mod switch;

use ballast_api::ClusterId;
use kube::ResourceExt;

use self::halt::Halt;
use self::report::Restore;
use super::{Attempt, InPlaceStep, ReasonExt, Step, accounts};
use crate::cluster::build::neighbours::VELERO_LABEL;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::View;
use crate::crd::RestorePhase::{Aborted, Failed, Preparing, Rejected};
use crate::crd::StoreRestore;
use crate::crd::labels::UNDELETED_ANNOTATION;
use crate::objects::is_terminating;

/// The steps of all restores, and whether they keep every other procedure from running.
pub(super) struct Plan {
    pub steps: Vec<Step>,
    pub is_exclusive: bool,
}

/// The store's unfinished StoreRestores, sorted into the one that may go on and the others.
struct Choice<'a> {
    /// The restore that works towards its switch.
    active: Option<Restore<'a>>,
    /// The steps that write the status of the others, which have switched, or are aborted or
    /// rejected.
    reports: Vec<Step>,
}

pub(super) fn plan(view: &View, attempts: &[Attempt]) -> Plan {
    // The restored store must not start before the old claims are retired and the old pods gone.
    let rest_of_switch = leftovers::of_switch(view);
    if !rest_of_switch.is_empty() {
        return Plan {
            steps: rest_of_switch,
            is_exclusive: true,
        };
    }

    let Choice { active, reports } = choose(view, attempts);
    let mut steps = reports;

    // The active restore pauses while an earlier attempt's claim or pod exists, because that could
    // be taken for its own result.
    let unwanted = leftovers::of_staging(view, active.as_ref());
    if let Some(restore) = &active
        && unwanted.is_empty()
    {
        steps.extend(advance(restore, attempts));
    }

    steps.extend(unwanted);
    steps.extend(leftovers::stuck_jobs(view));
    steps.extend(leftovers::expired(view));
    Plan {
        steps,
        is_exclusive: active.as_ref().is_some_and(Restore::is_closed),
    }
}

/// Lets at most one restore work towards its switch, and settles the status of the others.
fn choose<'a>(view: &'a View, attempts: &[Attempt]) -> Choice<'a> {
    let objects = view.in_place.restores.iter();
    let mut restores: Vec<_> = objects.map(|object| Restore::new(view, object)).collect();

    // A newcomer must not displace a restore that is under way. So one that has closed the store
    // comes first, then one that has begun, and then the oldest.
    restores.sort_by_key(|restore| {
        let metadata = &restore.object.metadata;
        (
            !restore.is_closed(),
            restore.is_new(),
            metadata.creation_timestamp.clone(),
            metadata.name.clone(),
        )
    });

    let mut active = None;
    let mut reports = Vec::new();
    for restore in restores {
        let is_aborted = restore.object.spec.abort == Some(true);
        // The switch is checked first: after it an abort comes too late, and the store's new
        // cluster ID would be an objection.
        if restore.has_switched() {
            reports.extend(growing::report(&restore, attempts));
        } else if is_aborted || is_terminating(restore.object) {
            reports.push(restore.enter(Aborted, "aborted: the store keeps its data"));
        } else if let Some(why) = objection(&restore, active.as_ref()) {
            reports.push(restore.enter(Rejected, why));
        } else {
            active = Some(restore);
        }
    }
    Choice { active, reports }
}

/// Why the restore must be rejected. `active` is a restore that was already chosen in this pass.
fn objection(restore: &Restore<'_>, active: Option<&Restore<'_>>) -> Option<String> {
    let view = restore.view;
    let store = &view.desired.name;

    // A restore changes the cluster ID, so a manifest that is applied again cannot run twice.
    let Some(id) = view.cluster_id() else {
        return Some(format!(
            "{store} has never run: give a new store its data with spec.bootstrap"
        ));
    };
    let named_id = &restore.object.spec.replaces_cluster_id;
    if u64::from_str_radix(named_id, 16).map(ClusterId) != Ok(id) {
        return Some(format!(
            "spec.replacesClusterID is {named_id}, but {store} has the cluster ID {id}: it is \
             another store, or has been restored since"
        ));
    }

    if let Some(active) = active {
        let name = active.object.name_any();
        return Some(format!("StoreRestore {name} is restoring {store}"));
    }

    // The other objections only keep a restore from closing the store.
    if restore.is_closed() {
        return None;
    }

    if restore.is_new()
        && let Some(origin) = handed_back_by(restore.object)
    {
        return Some(format!(
            "{origin} has handed this object back, and a restore never runs unasked"
        ));
    }
    if let Some(why) = view.auth_refusal() {
        return Some(format!("the restored store could not be closed: {why}"));
    }
    if let Some(why) = accounts::objection_to_restore(view) {
        return Some(format!(
            "the restored store would stay closed to clients that it serves now, so resolve this \
             first: {why}"
        ));
    }
    if view.desired.fenced.contains(&Ordinal::FIRST) {
        let name = view.desired.member_name(Ordinal::FIRST);
        return Some(format!(
            "the restored store starts with {name}: remove it from spec.fenced first"
        ));
    }

    (restore.is_recovery() && view.group.is_some() && !side::is_worth_choosing(restore))
        .then(|| format!("{store} has a quorum, so there is nothing to recover"))
}

/// The tool that has created this object again from a copy, if one has. Such tools drop the status,
/// so a StoreRestore that failed long ago would look new and run.
fn handed_back_by(object: &StoreRestore) -> Option<&'static str> {
    if object.labels().contains_key(VELERO_LABEL) {
        Some("Velero")
    } else if object.annotations().contains_key(UNDELETED_ANNOTATION) {
        Some("an undelete")
    } else {
        None
    }
}

/// The next steps of the active restore.
fn advance(restore: &Restore<'_>, attempts: &[Attempt]) -> Vec<Step> {
    let mut steps = Vec::new();
    if restore.is_closed() {
        steps.extend(stop_old_members::archiver(restore.view));
    }

    let next = match restore.status.phase {
        None => Ok(restore.enter(Preparing, "preparing the restore")),
        Some(Preparing) => prepare::next(restore),
        Some(_) => switch::next(restore),
    };
    steps.extend(with_report(restore, next, attempts));
    steps
}

/// Turns the outcome of a phase into steps. A wait or a refusal is also written to the
/// StoreRestore's status, where the user looks for it.
fn with_report(restore: &Restore<'_>, next: Result<Step, Halt>, attempts: &[Attempt]) -> Vec<Step> {
    let phase = restore.status.phase.unwrap_or(Preparing);

    let step = match next {
        Ok(step) => step,
        Err(Halt::Step(step)) => *step,
        Err(Halt::Failed(why)) => restore.enter(Failed, format!("{why}; the store keeps its data")),
        Err(Halt::Wait {
            reason,
            why,
            unreachable_members,
        }) => {
            let wait = reason.wait(format!("StoreRestore {}: {why}", restore.object.name_any()));
            let report = restore.record_if_changed(phase, why, unreachable_members);
            return report.into_iter().chain([wait]).collect();
        }
    };

    // A refused step stays pending, and the report is written while that step is in backoff.
    let attempt = attempts.iter().find(|attempt| attempt.step == step);
    let refusal = attempt.and_then(|attempt| {
        // The fill may also wait for another pod on its source's claim.
        let wait = attempt.failure.clone().filter(|_| step.is_fill());
        attempt.refusal.clone().or(wait)
    });
    let report = refusal.and_then(|why| restore.record_if_changed(phase, why, Vec::new()));
    [step].into_iter().chain(report).collect()
}
