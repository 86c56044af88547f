//! Tells the members of lost writes, and passes on the user's acceptance of the loss.
//!
//! A loss is no wait, because the spec can still be fully applied. `status/loss.rs` reports it.

use super::Step;
use crate::cluster::view::View;

pub(super) fn plan(view: &View) -> Option<Step> {
    let loss = view.lost_writes()?;

    // An accepted loss ends with a new `seenRevision`, and with the leader's notice withdrawn.
    view.current_revision()?;
    view.leader().filter(|leader| leader.healthy)?;

    if view.desired.accepted_loss == Some(loss.id()) {
        return Some(Step::AcceptLoss);
    }
    (!loss.reported).then_some(Step::ReportLoss(loss.seen_revision))
}
