//! Plans the phase `Preparing`: all that a restore can do before it stops the old members.
//!
//! A store that serves goes on serving while its new claim is filled. The outage then does not
//! include the download, and a bad source causes none.

use std::cmp::Reverse;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::fill::{self, FilledVolume};
use super::{Halt, Restore, revisions, side, source, stop_old_members};
use crate::clock;
use crate::cluster::plan::Step;
use crate::cluster::view::{Slot, View};
use crate::crd::{RestorePhase, conditions};

/// The time that the old members are assumed to need to stop. They take writes until then.
const STOPPING_SECS: i64 = 10;

/// The next step of the phase. The last one enters `Stopping`, which closes the store.
pub(super) fn next(restore: &Restore<'_>) -> Result<Step, Halt> {
    let view = restore.view;
    let mut status = restore.status.clone();

    // A ready pod may have a quorum that only the operator cannot see.
    let ready_slot = view.slots.values().find(|slot| slot.pod_is_ready());
    let may_serve = view.group.is_some() || ready_slot.is_some();

    if restore.is_recovery() {
        // A recovery fills its claim later, because it reads the volumes of stopped members.
        if let Some(slot) = ready_slot
            && !side::is_worth_choosing(restore)
        {
            let name = view.name(slot);
            return Err(Halt::wait(format!(
                "{name} is still ready, so the store may have a quorum"
            )));
        }
        status.side_volumes = side::claims(restore)?;

        // Without a volume there is nothing to survey, so the source is known already.
        if view.volumes().all(|volume| volume.lost) {
            source::resolve(restore)?;
        }
    } else if may_serve || view.reports().next().is_some() {
        // A survivor can still be backed up, but answers no more once it has been stopped.
        let staged = fill::filled(restore)?;
        if is_stale(view, &staged) {
            // A later pass stages and fills another claim.
            return Ok(Step::DeleteVolume(staged.volume.name.clone()));
        }
        status.restored = Some(staged.filled.data.clone());
    } else {
        // A store that is down loses nothing if it is closed first and filled then. Only the source
        // is checked now.
        source::resolve(restore)?;
    }

    stop_old_members::check_no_claim_is_lost(restore)?;

    // Stopped members answer no questions, so the status keeps what the later phases need.
    if knows_all_voters(view) {
        status.old_voters = view.voters().map(|slot| view.name(slot)).collect();
    }
    status.served_until = Some(served_until(view));
    status.known_revision = view.known_revision();
    status.old_volumes = ways_back(view, &status.side_volumes);
    Ok(restore.record(status, RestorePhase::Stopping, "stopping the old members"))
}

/// Whether the store has changed so much since the fill that the claim must be filled again.
fn is_stale(view: &View, staged: &FilledVolume<'_>) -> bool {
    let may_be_overtaken =
        !revisions::stays_below(view.known_revision(), STOPPING_SECS, staged.filled);
    // The fill has written the first member's peer URL, whose scheme follows from the transport.
    let has_other_transport = staged.volume.marks.transport != Some(view.transport);
    may_be_overtaken || has_other_transport
}

/// Whether the store has a quorum, and each voter of its member list has a slot.
fn knows_all_voters(view: &View) -> bool {
    let group = view.group.as_ref();
    group.is_some_and(|group| group.voters() == view.voters().count())
}

/// The present time, or the time at which a store that is down stopped being ready.
fn served_until(view: &View) -> Time {
    match conditions::get(&view.last_status.conditions, conditions::READY) {
        Some(ready) if ready.status != "True" && view.group.is_none() => {
            ready.last_transition_time.clone()
        }
        _ => clock::at(view.now),
    }
}

/// The voters' claims, with the best one to go back to first. After a mismatch the member's side
/// counts most, and the `kept` side is no way back. Then comes the leader, which has every
/// acknowledged write, and last a member that is down and may lag.
fn ways_back(view: &View, kept: &[String]) -> Vec<String> {
    let is_kept =
        |slot: &Slot| (slot.volume.as_ref()).is_some_and(|volume| kept.contains(&volume.name));
    let keeps_majority = !kept.is_empty() && !view.only_copies().any(is_kept);

    let mut slots: Vec<&Slot> = view.slots.values().collect();
    slots.sort_by_key(|slot| {
        (
            is_kept(slot),
            Reverse(keeps_majority && view.may_hold_only_copy(slot)),
            Reverse(view.data_rank(slot)),
            !view.is_leader(slot),
            !slot.healthy,
        )
    });

    // The claims' annotations say who votes, because there may be no quorum to ask.
    slots
        .into_iter()
        .filter_map(Slot::usable_volume)
        .filter(|volume| volume.marks.member_id.is_some() && !volume.marks.learner)
        .map(|volume| volume.name.clone())
        .collect()
}
