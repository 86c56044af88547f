//! Clears what restores in place leave: old pods and claims, and what was staged in vain.

use super::{InPlaceStep, Restore, fill};
use crate::cluster::plan::Step;
use crate::cluster::plan::questions::is_rolled_out;
use crate::cluster::view::{Job, Presence, Retention, Slot, View, Volume};
use crate::crd::{ProofOutcome, StoreBackup};

/// Completes a switch before the restored store may start. Once the old claims are retired, not
/// even the loss of the status and of the new claim brings their members back.
pub(super) fn of_switch(view: &View) -> Vec<Step> {
    let retention = view.volumes().find_map(|volume| volume.old_volumes);
    let unretired = view.old_volumes().filter(|volume| !volume.retired);
    let retire = |volume: &Volume| {
        // What another store or a user has left is not ours to delete.
        let is_ours = !volume.inherited && volume.marks.other_cluster.is_none();
        match retention.filter(|_| is_ours) {
            Some(retention) => InPlaceStep::RetireVolume(volume.name.clone(), retention).into(),
            None => Step::RetainVolume(volume.name.clone()),
        }
    };
    // Safe even if the pod still runs: it has no quorum, and the new members refuse it.
    let has_old_pod = |slot: &&Slot| {
        let pod = slot
            .pod
            .as_ref()
            .filter(|p| p.presence != Presence::Foreign);
        pod.is_some_and(|pod| view.old_volumes().any(|volume| volume.name == pod.claim))
    };
    let old_pods = view.slots.values().filter(has_old_pod);
    (unretired.map(retire))
        .chain(old_pods.map(|slot| InPlaceStep::AbandonPod(slot.ordinal).into()))
        .collect()
}

/// Deletes the claims and pods that the active restore does not need, and then those pods whose
/// node does not confirm their end.
pub(super) fn of_staging(view: &View, active: Option<&Restore<'_>>) -> (Vec<Step>, Vec<Step>) {
    // A survivor that has run since may have newer data.
    let staged = active.and_then(|restore| {
        let is_recent =
            |v: &&Volume| v.staged_after.is_some() && v.staged_after == restore.closed_at();
        fill::staged(restore).filter(|volume| !restore.is_recovery() || is_recent(volume))
    });
    let is_wanted = |job: &Job| {
        let Some(restore) = active.filter(|restore| restore.uid == job.restore) else {
            return false;
        };
        if job.name == view.desired.fill_pod() {
            return staged.is_some_and(|volume| volume.name == job.claim);
        }
        restore.status.closed_time.is_some()
            && restore.status.survey.is_none()
            && view.volumes().any(|volume| volume.name == job.claim)
    };
    let delete = |job: &Job, force| {
        let name = job.name.clone();
        Step::from(InPlaceStep::DeleteJob { name, force })
    };
    let jobs = || view.in_place.jobs.iter();
    let unwanted_jobs = jobs().filter(|job| match job.presence {
        Presence::Current => !is_wanted(job),
        presence => presence == Presence::Differs,
    });
    let unwanted_claims = (view.in_place.outside.iter())
        .filter(|v| v.is_staged() && v.presence.is_usable() && Some(*v) != staged)
        .map(|volume| Step::DeleteVolume(volume.name.clone()));
    let stuck = jobs().filter(|job| job.deadline.is_some_and(|deadline| view.now > deadline));
    (
        (unwanted_jobs.map(|job| delete(job, false)))
            .chain(unwanted_claims)
            .collect(),
        stuck.map(|job| delete(job, true)).collect(),
    )
}

/// Deletes an old claim whose time is over, once the restored store can do without it.
pub(super) fn expired(view: &View) -> Option<Step> {
    let is_due = |retention: Retention| view.now >= retention.until && is_saved(view, retention);
    let mut old = view.old_volumes().filter(|v| v.presence.is_usable());
    let volume = old.find(|volume| volume.replaced.is_some_and(is_due))?;
    if view.revisions_differ() {
        return None;
    }
    // A mistyped schedule looks like a store that takes no backups.
    (view.in_place.restores.is_empty() && is_rolled_out(view) && view.desired.findings.is_empty())
        .then(|| Step::DeleteVolume(volume.name.clone()))
}

/// Whether the restored store has a good backup, or takes none. If it proves its backups, only a
/// proved one is good.
fn is_saved(view: &View, retention: Retention) -> bool {
    let Some(spec) = &view.desired.backup else {
        return true;
    };
    let archive = view.last_status.archive.as_ref();
    let archived = (archive.and_then(|archive| archive.last_proof.as_ref())).is_some_and(|proof| {
        proof.outcome == ProofOutcome::Passed && proof.revision >= retention.revision
    });
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let is_good = |backup: &StoreBackup| {
        let is_proved = (backup.proof()).is_some_and(|proof| proof.outcome == ProofOutcome::Passed);
        backup.is_good(view.now)
            && backup.status.iter().all(|it| it.cluster_id == cluster_id)
            && (is_proved || spec.verify_schedule.is_none())
    };
    (spec.schedule.is_none() && spec.archive.is_none())
        || archived
        || view.backups.all.iter().any(is_good)
}
