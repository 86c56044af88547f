//! Clears what restores in place leave: old pods and claims, and what was staged in vain.

use super::{InPlaceStep, Restore, fill};
use crate::cluster::plan::Step;
use crate::cluster::plan::questions::is_rolled_out;
use crate::cluster::view::{Job, Presence, Retention, Slot, View, Volume};
use crate::crd::{ProofOutcome, StoreBackup};

/// Completes a switch before the restored store may start. Once the old claims are retired, not
/// even the loss of the status and of the new claim brings their members back.
pub(super) fn of_switch(view: &View) -> Vec<Step> {
    // The switch has written on the new claim how long the old ones are kept.
    let retention = view.volumes().find_map(|volume| volume.old_volumes);
    let retirements = view
        .old_volumes()
        .filter(|volume| !volume.retired)
        .map(|volume| retire(volume, retention));

    // It is safe to abandon an old pod that still runs: it has no quorum, and the new members
    // refuse it.
    let deletions = view
        .slots
        .values()
        .filter(|slot| has_old_pod(view, slot))
        .map(|slot| Step::from(InPlaceStep::AbandonPod(slot.ordinal)));

    retirements.chain(deletions).collect()
}

/// Retires an old claim until its retention ends. A claim that another store or a user has left is
/// not the operator's to delete, and is retained for good.
fn retire(volume: &Volume, retention: Option<Retention>) -> Step {
    let claim = volume.name.clone();
    let is_ours = !volume.inherited && volume.marks.other_cluster.is_none();
    match retention {
        Some(retention) if is_ours => InPlaceStep::RetireVolume(claim, retention).into(),
        _ => Step::RetainVolume(claim),
    }
}

/// Whether the slot's pod belongs to this store, and mounts a claim of an earlier epoch.
fn has_old_pod(view: &View, slot: &Slot) -> bool {
    slot.own_pod()
        .is_some_and(|pod| view.old_volumes().any(|volume| volume.name == pod.claim))
}

/// Deletes the helper pods and the staged claims that the active restore does not need. Without an
/// active restore that is all of them, which is how an abort cleans up.
pub(super) fn of_staging(view: &View, active: Option<&Restore<'_>>) -> Vec<Step> {
    let is_unwanted = |job: &&Job| match job.presence {
        Presence::Current => !active.is_some_and(|restore| needs_job(restore, job)),
        // The pod has ended without a result, or has outdated settings. If the restore still needs
        // it, a later pass creates it again.
        Presence::Differs => true,
        Presence::Absent | Presence::Foreign | Presence::Terminating => false,
    };
    let jobs = view.in_place.jobs.iter().filter(is_unwanted).map(|job| {
        Step::from(InPlaceStep::DeleteJob {
            name: job.name.clone(),
            force: false,
        })
    });

    let needed = active.and_then(needed_claim);
    let claims = (view.in_place.outside.iter())
        .filter(|volume| volume.is_staged() && volume.presence.is_usable())
        .filter(|volume| Some(*volume) != needed)
        .map(|volume| Step::DeleteVolume(volume.name.clone()));

    jobs.chain(claims).collect()
}

/// The staged claim, if the restore can still use it. A recovery can use only a claim from the
/// present closing of the store, because a survivor that has run since may have newer data.
fn needed_claim<'a>(restore: &Restore<'a>) -> Option<&'a Volume> {
    let volume = fill::staged(restore)?;
    let is_of_this_closing =
        volume.staged_after.is_some() && volume.staged_after == restore.closed_at();
    (!restore.is_recovery() || is_of_this_closing).then_some(volume)
}

fn needs_job(restore: &Restore<'_>, job: &Job) -> bool {
    let view = restore.view;
    if job.restore != restore.uid {
        return false;
    }

    // The fill pod is needed even after it has ended, because it holds the result.
    if job.name == view.desired.fill_pod() {
        return needed_claim(restore).is_some_and(|volume| volume.name == job.claim);
    }

    // Any other pod reads a member's claim for the survey.
    let is_surveying = restore.closed_at().is_some() && restore.status.survey.is_none();
    is_surveying && view.volumes().any(|volume| volume.name == job.claim)
}

/// Forces the deletion of helper pods whose node has not confirmed their end in time.
pub(super) fn stuck_jobs(view: &View) -> impl Iterator<Item = Step> {
    let is_stuck = |job: &&Job| job.deadline.is_some_and(|deadline| view.now > deadline);
    view.in_place.jobs.iter().filter(is_stuck).map(|job| {
        Step::from(InPlaceStep::DeleteJob {
            name: job.name.clone(),
            force: true,
        })
    })
}

/// Deletes an old claim whose time is over, once the restored store can do without it.
pub(super) fn expired(view: &View) -> Option<Step> {
    let is_due = |retention: Retention| view.now >= retention.until && is_saved(view, retention);
    let volume = view
        .old_volumes()
        .find(|volume| volume.presence.is_usable() && volume.replaced.is_some_and(is_due))?;

    // The way back stays open while the restored store is unsound, or a restore is unfinished.
    let is_settled =
        !view.writes_differ() && is_rolled_out(view) && view.in_place.restores.is_empty();
    // A mistyped schedule would look to `is_saved` like a store that takes no backups.
    let is_spec_valid = view.desired.findings.is_empty();
    (is_settled && is_spec_valid).then(|| Step::DeleteVolume(volume.name.clone()))
}

/// Whether the restored store has a good backup or a proved archive, or is meant to have neither.
fn is_saved(view: &View, retention: Retention) -> bool {
    let Some(spec) = &view.desired.backup else {
        return true;
    };
    if spec.schedule.is_none() && spec.archive.is_none() {
        return true;
    }

    // A proof below the restored store's first revision is one of the old store.
    let archive = view.last_status.archive.as_ref();
    let last_proof = archive.and_then(|archive| archive.last_proof.as_ref());
    let is_archived = last_proof.is_some_and(|proof| {
        proof.outcome == ProofOutcome::Passed && proof.revision >= retention.revision
    });

    // A backup must be of the restored cluster, and proved if the store proves its backups.
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let is_good = |backup: &StoreBackup| {
        let is_of_restored_store =
            (backup.status.as_ref()).is_none_or(|status| status.cluster_id == cluster_id);
        let is_proved = (backup.proof()).is_some_and(|proof| proof.outcome == ProofOutcome::Passed);
        backup.is_good(view.now)
            && is_of_restored_store
            && (is_proved || spec.verify_schedule.is_none())
    };

    is_archived || view.backups.all.iter().any(is_good)
}
