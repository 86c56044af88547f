//! Records the store's revision and its lost writes, and computes the condition WritesLost.

use crate::cluster::plan::Step;
use crate::cluster::view::View;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{LostWrites, StoreClusterStatus};

pub(super) fn record(status: &mut StoreClusterStatus, view: &View, done: Option<&Step>) {
    status.lost_writes = match done {
        Some(Step::AcceptLoss) => None,
        Some(Step::ReportLoss(_)) => view.lost_writes().map(|loss| LostWrites {
            reported: true,
            ..loss
        }),
        _ => view.lost_writes(),
    };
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
        Some(timeline) => format!("--at latest --timeline {timeline}"),
        None => "--from BACKUP".to_owned(),
    };
    format!(
        "to get back those that were saved, which loses the writes taken since, run `kubectl \
         ballast restore {store} --in-place {source}`; {give_up}"
    )
}
