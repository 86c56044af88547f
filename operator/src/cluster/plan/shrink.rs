//! Plans shrinking: removes surplus voters, unhealthy ones first, then from the highest ordinal.
//!
//! ```text
//! move the leadership -> remove the ID -> (leftovers.rs: delete the pod, then the volume)
//! ```
//!
//! It runs after growth, so every wanted ordinal already has a voter.

use super::{Next, Step, backups, grow, leader};
use crate::cluster::quorum;
use crate::cluster::view::View;
use crate::store::Group;

pub(super) fn plan(view: &View, group: &Group) -> Next {
    // A surplus member may hold the only copy of some writes.
    if view.revisions_differ() {
        return Ok(None);
    }

    let size = grow::size(view);
    let surplus = view
        .voters()
        .rev()
        .filter(|slot| !slot.ordinal.is_below(size));
    let Some(slot) = surplus.min_by_key(|slot| (slot.healthy, slot.is_serving())) else {
        return Ok(None);
    };
    if slot.healthy {
        quorum::may_retire(view, group, slot)?;
        backups::none_running(view)?;
    } else {
        quorum::may_remove(view, group, slot)?;
    }
    let remove = Step::RemoveMember(slot.ordinal, "the store is scaled down");
    Ok(Some(leader::hand_over_before(view, slot, remove)))
}
