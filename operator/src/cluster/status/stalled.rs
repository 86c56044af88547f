//! Tells a store that needs a person from one that may only be waiting for an autoscaler's node.
//!
//! Helm and Flux fail a release as soon as it is Stalled. But a pod without a node is what makes an
//! autoscaler add one, and that takes minutes.

use crate::cluster::view::{CheckState, NodeWait, Slot, View};
use crate::cluster::wait::{DEADLINE_SECS, Reason};
use crate::crd::conditions::{self, ConditionState, reason};

/// Whether each of these problems may follow from a wait for a node that is still in time.
pub(super) fn may_pass(view: &View, problems: &[ConditionState]) -> bool {
    let patience_secs = view.desired.settings.node_patience_secs;
    let deadline = match view.node_wait {
        Some(NodeWait::Since(time)) => time + patience_secs,
        Some(NodeWait::EndedAt(time)) => time + patience_secs.min(DEADLINE_SECS),
        None => return false,
    };

    // A new pod, such as that of a learner which is added again, does not restart the wait.
    let stalled = conditions::get(&view.last_status.conditions, conditions::STALLED);
    let has_stalled =
        stalled.is_some_and(|stalled| stalled.observed_generation == view.desired.generation);
    let has_lost_node = view.slots.values().find_map(Slot::lost_node).is_some();
    view.now < deadline
        && !has_stalled
        && !has_lost_node
        && (problems.iter()).all(|problem| may_follow_from_wait(view, &problem.reason))
}

fn may_follow_from_wait(view: &View, name: &str) -> bool {
    if name == Reason::UpdateCheckFailed.name() {
        let check = view.check.as_ref();
        return check.is_some_and(|check| matches!(check.state, CheckState::Unschedulable(_)));
    }

    let waits = [
        Reason::MemberDown,
        Reason::QuorumLost,
        Reason::RestoreNeedsDecision,
        Reason::RollStopped,
    ];
    name == reason::OVERDUE || waits.map(Reason::name).contains(&name)
}

/// What the status adds while a pod has no node.
pub(super) fn remark(view: &View) -> Option<&'static str> {
    matches!(view.node_wait, Some(NodeWait::Since(_)))
        .then_some("if an autoscaler is adding a node for the pod, just wait")
}
