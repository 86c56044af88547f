//! Plans shrinking: removes surplus voters, unhealthy ones first, then from the highest ordinal.
//!
//! ```text
//! move the leadership -> remove the ID -> (leftovers.rs: delete the pod, then the volume)
//! ```
//!
//! Growth takes precedence over shrinking, so every wanted ordinal already has a voter.

use super::{Next, Step, backups, clients, grow, leader};
use crate::cluster::quorum;
use crate::cluster::view::View;
use crate::store::Group;

pub(super) fn plan(view: &View, group: &Group) -> Next {
    // While writes differ, a surplus member may hold the only copy of some writes.
    if view.writes_differ() {
        return Ok(None);
    }

    // A healthy voter may go only while all others serve, so those that do not serve go first.
    let size = grow::size(view);
    let next = view
        .voters()
        .rev()
        .filter(|slot| !slot.ordinal.is_below(size))
        .min_by_key(|slot| (slot.healthy, slot.is_serving()));
    let Some(slot) = next else {
        return Ok(None);
    };

    // The store loses nothing with an unhealthy voter, so a healthy majority is enough then.
    if slot.healthy {
        quorum::may_retire(view, group, slot)?;
        clients::are_rerouted(view, slot)?;
        backups::none_running(view)?;
    } else {
        quorum::may_remove(view, group, slot)?;
    }

    let remove = Step::RemoveMember(slot.ordinal, "the store is scaled down");
    Ok(Some(leader::hand_over_before(view, slot, remove)))
}
