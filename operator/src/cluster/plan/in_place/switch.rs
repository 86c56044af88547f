//! Plans the phases `Stopping` and `Switched`, from the stop of the old members to the commit.

use super::fill::{self, FilledVolume};
use super::{Halt, InPlaceStep, Restore, revisions, stop_old_members, survey};
use crate::clock;
use crate::cluster::plan::Step;
use crate::cluster::view::{Filled, Retention, VolumeMarks};
use crate::crd::RestorePhase::{Stopping, Switched};
use crate::crd::{KEEP_OLD_VOLUMES_SECS, RestoreSpec};

/// The least time for which the store stays closed. kube-controller-manager and the scheduler must
/// exit, because they remember objects that the restored store lacks.
///
/// That takes them up to 17 seconds. They try to renew their leases two seconds after the last
/// success, and give up after ten more. The scheduler then goes on working for five, while it tries
/// to release its lease. No event tells when they have exited.
const CLOSED_SECS: i64 = 20;

/// The next step of a restore that keeps the store closed. The last one is the commit.
pub(super) fn next(restore: &Restore<'_>) -> Result<Step, Halt> {
    let view = restore.view;

    let has_pods = view.slots.values().any(|slot| slot.usable_pod().is_some());
    if has_pods {
        // Members that have run again may have taken writes, and changed their group.
        if restore.closed_at().is_some() {
            return Ok(restore.start_over());
        }
        stop_old_members::check_no_claim_is_lost(restore)?;
        return Ok(InPlaceStep::StopMembers.into());
    }

    // A deleted pod may still run. The time of the closing is recorded only once the old members
    // can take no more writes, because all that follows relies on that time.
    stop_old_members::check_stopped(restore)?;
    let Some(closed_at) = restore.closed_at() else {
        let mut status = restore.status.clone();
        status.closed_time = Some(clock::at(view.now));
        return Ok(restore.record(status, Stopping, "the old members have stopped"));
    };

    // A recovery is a restore after a lost quorum. It takes the newer of the best survivor and the
    // archive, so both must be settled.
    if restore.is_recovery() {
        if restore.status.survey.is_none() {
            return survey::compare(restore, view.now - closed_at);
        }
        stop_old_members::check_archive_is_final(view)?;
    }

    // Until the staged claim holds the data, this halts with the step that fills it.
    let staged = fill::filled(restore)?;
    if !revisions::starts_above_old_store(restore, &staged, closed_at) {
        // A later pass fills another claim, which the closed store cannot overtake.
        return Ok(Step::DeleteVolume(staged.volume.name.clone()));
    }

    if view.now < closed_at + CLOSED_SECS {
        return Err(Halt::store_closed(format!(
            "keeping the store closed for {CLOSED_SECS} seconds, so that its controllers restart"
        )));
    }

    // The status announces the switch before the claim is patched. That write fails if an abort has
    // come meanwhile, and after it the API server refuses an abort. So no accepted abort is lost.
    let is_announced = restore.status.phase == Some(Switched)
        && restore.status.restored.as_ref() == Some(&staged.filled.data);
    if !is_announced {
        return Ok(announce(restore, staged.filled));
    }
    Ok(commit(restore, &staged, closed_at))
}

/// The step that enters the phase `Switched`, and records the data with which the store goes on.
fn announce(restore: &Restore<'_>, filled: &Filled) -> Step {
    let mut status = restore.status.clone();
    status.known_revision = status.known_revision.max(Some(filled.data.revision));
    status.restored = Some(filled.data.clone());

    // The way back is the first of the old claims, so the newest of all moves to the front.
    let survey = restore
        .status
        .survey
        .as_ref()
        .filter(|_| !restore.has_side());
    let best = survey.and_then(|survey| survey.best_volume.as_ref());
    status.old_volumes.sort_by_key(|claim| Some(claim) != best);

    restore.record(status, Switched, "switching to the restored data")
}

/// The one patch that gives the staged claim the next epoch, and so takes all old members out of
/// the store.
fn commit(restore: &Restore<'_>, staged: &FilledVolume<'_>, closed_at: i64) -> Step {
    let view = restore.view;

    let bootstrap = view.desired.restore.as_ref();
    let marks = VolumeMarks {
        epoch: view.in_place.epoch + 1,
        cluster_id: Some(staged.filled.cluster_id),
        member_id: Some(staged.filled.member_id),
        // A manifest with `bootstrap.restore` that is applied again adopts only the claims that
        // name its source.
        restored_from: bootstrap.and_then(RestoreSpec::source_name),
        awaits_accounts: view.starts_closed() || view.awaits_confirmation(),
        ..staged.volume.marks.clone()
    };

    // The old claims are kept for a while. The restored store's first revision tells its backups
    // from those of the old store.
    let keep_secs = restore.object.spec.keep_old_volumes_seconds;
    let retention = Retention {
        until: closed_at + keep_secs.unwrap_or(KEEP_OLD_VOLUMES_SECS),
        revision: staged.filled.data.start_revision,
    };

    Step::from(InPlaceStep::Switch {
        claim: staged.volume.name.clone(),
        marks,
        retention,
    })
}
