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

mod fence;
mod fill;
mod leftovers;
mod report;
mod survey;

use std::cmp::Reverse;

use ballast_api::ClusterId;
use kube::ResourceExt;

use self::report::Restore;
use super::questions::is_rolled_out;
use super::{Attempt, InPlaceStep, ReasonExt, Step};
use crate::agent::revision_floor;
use crate::clock;
use crate::cluster::build::neighbours::VELERO_LABEL;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{Filled, Retention, Slot, View, Volume, VolumeMarks};
use crate::cluster::wait::Reason;
use crate::crd::RestorePhase::{
    Aborted, Done, Failed, Growing, Preparing, Rejected, Stopping, Switched,
};
use crate::crd::labels::UNDELETED_ANNOTATION;
use crate::crd::{KEEP_OLD_VOLUMES_SECS, RestoreSpec, conditions};
use crate::objects::is_terminating;
use crate::store::Group;

/// kube-controller-manager and the scheduler exit after 10 seconds without the store. They must,
/// because they remember objects that the restored store lacks.
const CLOSED_SECS: i64 = 20;
/// Time that the old members get to stop, before the staged data may start at too low a revision.
const STOPPING_SECS: i64 = 10;
/// Allows for the age of the last report, and for times in whole seconds.
const REPORT_AGE_SECS: i64 = 5;

/// The steps of all restores, and whether they keep every other procedure from running.
#[derive(Default)]
pub(super) struct Plan {
    pub steps: Vec<Step>,
    pub is_exclusive: bool,
}

/// What keeps a restore from its next phase.
enum Halt {
    Step(Box<Step>),
    /// Why it waits, and for which members that the user could declare stopped.
    Wait(Reason, String, Vec<String>),
    Failed(String),
}

impl Halt {
    fn wait(message: impl Into<String>) -> Self {
        Self::Wait(Reason::RestoringInPlace, message.into(), Vec::new())
    }
}

impl From<InPlaceStep> for Halt {
    fn from(step: InPlaceStep) -> Self {
        Self::Step(Box::new(step.into()))
    }
}

pub(super) fn plan(view: &View, attempts: &[Attempt]) -> Plan {
    let mut plan = Plan {
        steps: leftovers::of_switch(view),
        is_exclusive: true,
    };
    if !plan.steps.is_empty() {
        return plan;
    }
    let active = choose(view, attempts, &mut plan.steps);
    plan.is_exclusive = active.as_ref().is_some_and(Restore::is_closed);
    let (unwanted, stuck) = leftovers::of_staging(view, active.as_ref());
    // What an earlier attempt has left could be taken for this one's result.
    if let Some(restore) = active.filter(|_| unwanted.is_empty()) {
        if restore.is_closed() {
            plan.steps.extend(fence::archiver(view));
        }
        let next = match restore.status.phase {
            None => Ok(restore.enter(Preparing, "preparing the restore")),
            Some(Preparing) => prepare(&restore),
            _ => switch(&restore),
        };
        plan.steps.extend(restore.steps(next, attempts));
    }
    plan.steps.extend(unwanted.into_iter().chain(stuck));
    plan.steps.extend(leftovers::expired(view));
    plan
}

/// Returns the restore that may go on, and adds the steps that record the fate of the others.
fn choose<'a>(view: &'a View, attempts: &[Attempt], steps: &mut Vec<Step>) -> Option<Restore<'a>> {
    let all = view.in_place.restores.iter();
    let mut all: Vec<_> = all.map(|object| Restore::new(view, object)).collect();
    all.sort_by_key(|it| {
        let meta = &it.object.metadata;
        let (created, name) = (meta.creation_timestamp.clone(), meta.name.clone());
        (!it.is_closed(), it.status.phase.is_none(), created, name)
    });
    let mut active: Option<Restore<'_>> = None;
    for restore in all {
        if restore.has_switched() {
            steps.extend(grow(&restore, attempts));
        } else if restore.object.spec.abort == Some(true) || is_terminating(restore.object) {
            steps.push(restore.enter(Aborted, "aborted: the store keeps its data"));
        } else if let Some(why) = objection(&restore, active.as_ref()) {
            steps.push(restore.enter(Rejected, why));
        } else {
            active = Some(restore);
        }
    }
    active
}

fn objection(restore: &Restore<'_>, active: Option<&Restore<'_>>) -> Option<String> {
    let (view, spec) = (restore.view, &restore.object.spec);
    let store = &view.desired.name;
    let named = u64::from_str_radix(&spec.replaces_cluster_id, 16).map(ClusterId);
    let Some(id) = view.cluster_id() else {
        return Some(format!(
            "{store} has never run: give a new store its data with spec.bootstrap"
        ));
    };
    if named != Ok(id) {
        return Some(format!(
            "spec.replacesClusterID is {}, but {store} has the cluster ID {id}: it is another \
             store, or has been restored since",
            spec.replaces_cluster_id
        ));
    }
    if let Some(active) = active {
        let name = active.object.name_any();
        return Some(format!("StoreRestore {name} is restoring {store}"));
    }
    if restore.is_closed() {
        return None;
    }
    // Both drop the status, so a StoreRestore that failed long ago would look new and run.
    let origin = match restore.object {
        it if it.labels().contains_key(VELERO_LABEL) => Some("Velero"),
        it if it.annotations().contains_key(UNDELETED_ANNOTATION) => Some("an undelete"),
        _ => None,
    };
    if let Some(origin) = origin.filter(|_| restore.status.phase.is_none()) {
        return Some(format!(
            "{origin} has handed this object back, and a restore never runs unasked"
        ));
    }
    if view.desired.fenced.contains(&Ordinal::FIRST) {
        let name = view.desired.member_name(Ordinal::FIRST);
        return Some(format!(
            "the restored store starts with {name}: remove it from spec.fenced first"
        ));
    }
    (restore.is_recovery() && view.group.is_some() && !view.lacks_higher_side())
        .then(|| format!("{store} has a quorum, so there is nothing to recover"))
}

/// Ends with the step that closes the store.
fn prepare(restore: &Restore<'_>) -> Result<Step, Halt> {
    let (view, mut status) = (restore.view, restore.status.clone());
    let ready = view.slots.values().find(|slot| slot.pod_is_ready());
    if let Some(slot) = ready.filter(|_| restore.is_recovery() && !view.lacks_higher_side()) {
        let name = view.name(slot);
        return Err(Halt::wait(format!(
            "{name} is still ready, so the store may have a quorum"
        )));
    }
    // A store that is down loses nothing if it is closed first, and a recovery reads the volumes
    // only once their members have stopped.
    if !restore.is_recovery() && (view.group.is_some() || ready.is_some()) {
        let (volume, filled) = fill::filled(restore)?;
        let is_overtaken = !stays_below(view.known_revision(), STOPPING_SECS, filled);
        if is_overtaken || volume.marks.transport != Some(view.transport) {
            return Ok(Step::DeleteVolume(volume.name.clone()));
        }
        status.restored = Some(filled.data.clone());
    } else if !restore.is_recovery() {
        fill::source(restore)?;
    }
    fence::keeps_all_claims(restore)?;
    let is_whole = |group: &Group| group.voters() == view.voters().count();
    if view.group.as_ref().is_some_and(is_whole) {
        status.old_voters = view.voters().map(|slot| view.name(slot)).collect();
    }
    let ready = conditions::get(&view.last_status.conditions, conditions::READY);
    let down_since = ready.filter(|c| c.status != "True" && view.group.is_none());
    status.served_until =
        Some(down_since.map_or_else(|| clock::at(view.now), |c| c.last_transition_time.clone()));
    status.known_revision = view.known_revision();
    status.old_volumes = newest_first(view);
    Ok(restore.record(status, Stopping, "stopping the old members"))
}

/// The voters' claims. The leader's has every acknowledged write, and one that is down may lag.
fn newest_first(view: &View) -> Vec<String> {
    let mut slots: Vec<&Slot> = view.slots.values().collect();
    slots.sort_by_key(|slot| {
        (
            Reverse(view.data_rank(slot)),
            !view.is_leader(slot),
            !slot.healthy,
        )
    });
    let claims = slots.into_iter().filter_map(Slot::usable_volume);
    let of_voters = claims.filter(|it| it.marks.member_id.is_some() && !it.marks.learner);
    of_voters.map(|volume| volume.name.clone()).collect()
}

/// Whether an old store at the `known` revision cannot reach the restored one's within `secs`. It
/// can if it was itself restored not long ago, and has written much since the fill began.
fn stays_below(known: Option<i64>, secs: i64, filled: &Filled) -> bool {
    let floor = |secs| revision_floor(clock::at(secs).0);
    let most = floor(secs.max(0) + REPORT_AGE_SECS) - floor(0);
    known.unwrap_or(0).saturating_add(most) < filled.data.start_revision
}

/// Whether the staged data starts above every revision that the closed store has served.
fn is_above_old_store(restore: &Restore<'_>, volume: &Volume, filled: &Filled) -> bool {
    let (status, closed) = (&restore.status, restore.closed_at());
    let seen = status.served_until.as_ref().map(|time| time.0.as_second());
    let unseen_secs = closed.zip(seen).map(|(closed, seen)| closed - seen);
    volume.staged_after == closed
        || (!status.old_voters.is_empty()
            && unseen_secs.is_some_and(|secs| stays_below(status.known_revision, secs, filled)))
}

/// Ends with the step that commits.
fn switch(restore: &Restore<'_>) -> Result<Step, Halt> {
    let (view, mut status) = (restore.view, restore.status.clone());
    let runs = view.slots.values().any(|slot| slot.usable_pod().is_some());
    // Members that have run again may have taken writes, and changed their group.
    if runs && status.closed_time.is_some() {
        return Ok(restore.start_over());
    }
    if runs {
        fence::keeps_all_claims(restore)?;
        return Err(InPlaceStep::StopMembers.into());
    }
    fence::is_closed(restore)?;
    let Some(closed) = restore.closed_at() else {
        status.closed_time = Some(clock::at(view.now));
        return Ok(restore.record(status, Stopping, "the old members have stopped"));
    };
    if restore.is_recovery() {
        if status.survey.is_none() {
            return survey::compare(restore, view.now - closed);
        }
        fence::archive_is_final(view)?;
    }
    let (volume, filled) = fill::filled(restore)?;
    if !is_above_old_store(restore, volume, filled) {
        return Ok(Step::DeleteVolume(volume.name.clone()));
    }
    if view.now < closed + CLOSED_SECS {
        let why = format!(
            "keeping the store closed for {CLOSED_SECS} seconds, so that its controllers restart"
        );
        return Err(Halt::Wait(Reason::StoreClosed, why, Vec::new()));
    }
    if status.phase != Some(Switched) || status.restored.as_ref() != Some(&filled.data) {
        status.known_revision = status.known_revision.max(Some(filled.data.revision));
        status.restored = Some(filled.data.clone());
        let best = status.survey.as_ref().and_then(|it| it.best_volume.clone());
        (status.old_volumes).sort_by_key(|claim| Some(claim) != best.as_ref());
        return Ok(restore.record(status, Switched, "switching to the restored data"));
    }
    Ok(commit(restore, &volume.name, &volume.marks, filled))
}

fn commit(restore: &Restore<'_>, claim: &str, staged: &VolumeMarks, filled: &Filled) -> Step {
    let (view, spec) = (restore.view, &restore.object.spec);
    let keep = spec.keep_old_volumes_seconds;
    let bootstrap = view.desired.restore.as_ref();
    InPlaceStep::Switch {
        claim: claim.to_owned(),
        marks: VolumeMarks {
            epoch: view.in_place.epoch + 1,
            cluster_id: Some(filled.cluster_id),
            member_id: Some(filled.member_id),
            restored_from: bootstrap.and_then(RestoreSpec::source_name),
            ..staged.clone()
        },
        retention: Retention {
            until: restore.closed_at().unwrap_or(view.now) + keep.unwrap_or(KEEP_OLD_VOLUMES_SECS),
            revision: filled.data.start_revision,
        },
    }
    .into()
}

/// Records the progress of a restore that has switched.
fn grow(restore: &Restore<'_>, attempts: &[Attempt]) -> Option<Step> {
    let (view, replicas) = (restore.view, restore.view.desired.replicas);
    let restored = restore.status.restored.as_ref();
    let is_replaced = restored.is_some_and(|it| {
        view.cluster_id()
            .is_some_and(|id| id.to_string() != it.cluster_id)
    });
    if is_replaced || replicas == 0 || is_rolled_out(view) {
        return Some(restore.enter(Done, restore.outcome()));
    }
    let mut message = match view
        .slots
        .values()
        .filter(|slot| Slot::is_serving(slot))
        .count()
    {
        0 => "starting the restored store".to_owned(),
        1 => format!(
            "the restored store serves with 1 of {replicas} voters, and survives no failure yet"
        ),
        n => format!("the restored store serves with {n} of {replicas} voters"),
    };
    if let Some(fenced) = view.desired.fenced.iter().find(|it| it.is_below(replicas)) {
        let name = view.desired.member_name(*fenced);
        message += &format!("; {name} is fenced: remove it from spec.fenced to finish");
    }
    if let Some(why) = attempts.iter().find_map(|attempt| attempt.refusal.as_ref()) {
        message += &format!("; {why}");
        let old = restore.status.old_volumes.iter();
        let old: Vec<_> = old
            .filter(|name| view.old_volumes().any(|it| it.name == **name))
            .cloned()
            .collect();
        if let Some((newest, others @ [_, ..])) =
            old.split_first().filter(|_| why.contains("quota"))
        {
            message += &format!(
                "; raise the quota, or delete the old claims {}: {newest} is enough for the way back",
                others.join(", ")
            );
        }
    }
    restore.update(Growing, message, Vec::new())
}

impl Restore<'_> {
    /// Turns the outcome of a phase into steps, and keeps the status's message true.
    fn steps(&self, next: Result<Step, Halt>, attempts: &[Attempt]) -> Vec<Step> {
        let phase = self.status.phase.unwrap_or(Preparing);
        let step = match next {
            Ok(step) => step,
            Err(Halt::Step(step)) => *step,
            Err(Halt::Failed(why)) => {
                self.enter(Failed, format!("{why}; the store keeps its data"))
            }
            Err(Halt::Wait(reason, why, members)) => {
                let wait = reason.wait(format!("StoreRestore {}: {why}", self.object.name_any()));
                let record = self.update(phase, why, members);
                return record.into_iter().chain([wait]).collect();
            }
        };
        let attempt = attempts.iter().find(|attempt| attempt.step == step);
        let refusal = attempt.and_then(|attempt| attempt.refusal.clone());
        let record = refusal.and_then(|why| self.update(phase, why, Vec::new()));
        [step].into_iter().chain(record).collect()
    }
}
