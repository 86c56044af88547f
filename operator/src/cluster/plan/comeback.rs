//! Says which steps stop something that is meant to come back, and with which pod it would.
//!
//! Such a step begins with a dry run of that pod, and stops nothing unless the API server admits
//! it. The dry run belongs to the step because an earlier answer proves nothing: a webhook may have
//! gone down since.

use super::pods::keeps_stable_inputs;
use super::questions::evidence_of_loss;
use super::{InPlaceStep, Step, StopCause};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{PodState, View};
use crate::pod_state;

/// The pod that must be created after a step, to make up for what the step stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comeback {
    /// The member's next pod. With `stable` it may have the inputs that all members last ran.
    Member {
        ordinal: Ordinal,
        stable: bool,
        keeps_volume: bool,
    },
    /// The first pod of a store that is restored in place.
    RestoredStore,
    Archiver,
}

/// None if the step stops nothing, or only what has ended or is meant to stay stopped.
pub fn comeback(view: &View, step: &Step) -> Option<Comeback> {
    match step {
        Step::DeletePod(ordinal, cause) => after_deletion(view, *ordinal, *cause),
        Step::RemoveMember(ordinal, _) => after_removal(view, *ordinal),
        Step::InPlace(step) if **step == InPlaceStep::StopMembers => Some(Comeback::RestoredStore),
        Step::StopArchiver(_) => {
            let is_closed = !view.in_place.restores.is_empty() && view.pods().next().is_none();
            let is_wanted =
                view.desired.archive().is_some() && view.desired.replicas > 0 && !is_closed;
            let has_ended = pod_state::has_terminated(view.archiver.pod.as_deref()?);
            (is_wanted && !has_ended).then_some(Comeback::Archiver)
        }
        _ => None,
    }
}

fn after_deletion(view: &View, ordinal: Ordinal, cause: StopCause) -> Option<Comeback> {
    let slot = view.slots.get(&ordinal)?;
    let stable = match cause {
        StopCause::OutOfDate => false,
        StopCause::Terminated | StopCause::DiskFull => {
            keeps_stable_inputs(view, slot.usable_volume()?)
        }
        StopCause::WrongCluster | StopCause::Fenced | StopCause::Removed | StopCause::Abandoned => {
            return None;
        }
    };

    // A pod that crashes is worth keeping too, because the kubelet goes on restarting it.
    let has_ended = slot.usable_pod()?.state == PodState::Terminated;
    (!has_ended).then_some(Comeback::Member {
        ordinal,
        stable,
        keeps_volume: true,
    })
}

/// A sound voter is removed only to get another volume, and that can wait. The removal of a member
/// that is lost or has wrong data cannot.
fn after_removal(view: &View, ordinal: Ordinal) -> Option<Comeback> {
    let slot = view.slots.get(&ordinal)?;
    let is_sound = slot.is_voter()
        && slot.healthy
        && evidence_of_loss(view, slot).is_none()
        && !view.writes_differ();
    let is_replaced = ordinal.is_below(view.desired.replicas);
    (is_sound && is_replaced).then_some(Comeback::Member {
        ordinal,
        stable: false,
        keeps_volume: false,
    })
}
