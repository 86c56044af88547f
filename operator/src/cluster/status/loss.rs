//! Records the store's revision and its lost writes, and computes the condition WritesLost.

use crate::clock;
use crate::cluster::plan::{Step, archive_search};
use crate::cluster::view::View;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{EarlierArchive, LostWrites, StoreClusterStatus};

pub(super) fn record(status: &mut StoreClusterStatus, view: &View, done: Option<&Step>) {
    status.lost_writes = match done {
        Some(Step::AcceptLoss) => None,
        Some(Step::ReportLoss(_)) => view.lost_writes().map(|loss| LostWrites {
            reported: true,
            ..loss
        }),
        _ => view.lost_writes().or_else(|| lost_while_deleted(view)),
    };
}

/// The archive of a deleted StoreCluster, if this one was applied again on its volumes.
fn own_earlier_archive(view: &View) -> Option<EarlierArchive> {
    let earlier = archive_search(view)?.found?;
    (view.last_status.cluster_id.as_ref() == Some(&earlier.cluster_id)).then_some(earlier)
}

/// The revision that the operator had seen went with the deleted StoreCluster, so its archive
/// stands in. That counts once, when it is found, or an accepted loss would come back.
fn lost_while_deleted(view: &View) -> Option<LostWrites> {
    let is_new = archive_search(view) != view.last_status.archive_search;
    let earlier = own_earlier_archive(view).filter(|_| is_new)?;

    (view.current_revision()? < earlier.revision).then(|| LostWrites {
        time: clock::at(view.now),
        seen_revision: earlier.revision,
        timeline: Some(earlier.timeline),
        reported: false,
    })
}

/// Adds the revision to a status that is written anyway. Members must stop to be set back, and that
/// changes the status, so the revision needs no write of its own.
pub(super) fn record_revision(status: &mut StoreClusterStatus, view: &View) {
    if *status != view.last_status {
        status.seen_revision = view.current_revision().or(view.seen_revision());
    }
}

pub(super) fn condition(status: &StoreClusterStatus, view: &View) -> Option<ConditionState> {
    let loss = status.lost_writes.as_ref()?;
    let effect = if view.awaits_choice() {
        ", so it serves no keys until you choose"
    } else {
        ""
    };
    let message = format!(
        "the store went back although nobody restored it, and lacks writes up to revision \
         {}{effect}; {}",
        loss.seen_revision,
        advice(view, loss)
    );
    Some(ConditionState::new(
        Status::True,
        reason::WRITES_LOST,
        message,
    ))
}

/// The condition Ready of a store that lost writes have stopped.
pub(super) fn not_ready(status: &StoreClusterStatus, view: &View) -> Option<ConditionState> {
    let lost = condition(status, view).filter(|_| view.awaits_choice())?;
    Some(ConditionState {
        status: Status::False,
        ..lost
    })
}

/// The remedy that gets the writes back is first.
fn advice(view: &View, loss: &LostWrites) -> String {
    let store = &view.desired.name;
    if view.writes_differ() {
        return format!("a member may hold them: see `kubectl ballast status {store}`");
    }

    let give_up = format!("to give them up, run `kubectl ballast accept-loss {store}`");
    let absent: Vec<String> = (view.slots.values())
        .filter(|slot| view.has_member(slot) && !slot.is_learner() && !slot.healthy)
        .map(|slot| view.name(slot))
        .collect();
    if !absent.is_empty() {
        let absent = absent.join(" and ");
        return format!("first bring back {absent}, which may hold them; {give_up}");
    }

    let source = match &loss.timeline {
        Some(timeline) => {
            // A timeline's name begins with its time.
            let earlier = own_earlier_archive(view).filter(|earlier| *timeline <= earlier.timeline);
            let from = earlier.map_or_default(|earlier| format!("--from={} ", earlier.uri));
            format!("{from}--at latest --timeline {timeline}")
        }
        None => "--from BACKUP".to_owned(),
    };
    format!(
        "to get back those that were saved, which loses the writes taken since, run `kubectl \
         ballast restore {store} --in-place {source}`; {give_up}"
    )
}
