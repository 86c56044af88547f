//! Chooses the side whose data a recovery keeps, while the members can still say how they differ.
//!
//! Logs of different histories cannot be compared, and the archive and the backups may be of any
//! side. So a recovery that has a side reads nothing but that side's volumes.

use super::{Halt, Restore};
use crate::cluster::view::{Slot, View};
use crate::crd::Standing;

/// Whether a recovery has a purpose although the store has a quorum.
pub(super) fn is_worth_choosing(restore: &Restore<'_>) -> bool {
    let view = restore.view;
    if restore.kept_member().is_some() {
        let differs = view.writes_differ() || !view.mismatches().is_empty();
        return differs || view.lost_writes().is_some();
    }
    view.only_copies().next().is_some() || view.lacks_higher_side()
}

/// The claims of the side to keep, or none if the newest of all data is wanted. Halts if it is
/// known already that they cannot be used.
pub(super) fn claims(restore: &Restore<'_>) -> Result<Vec<String>, Halt> {
    let view = restore.view;
    let mut side = match restore.kept_member() {
        Some(name) => of_member(view, name)?,
        None => by_default(view)?,
    };
    let Some(name) = side.first().map(|slot| view.name(slot)) else {
        return Ok(Vec::new());
    };

    side.retain(|slot| slot.volume_with_data().is_some());
    if side.is_empty() {
        let choose = how_to_choose(view);
        return Err(Halt::Failed(format!(
            "the volume of {name} is damaged, empty or deleted: {choose}"
        )));
    }
    if view.group.is_some() && !side.iter().any(|slot| is_within_reach(view, slot)) {
        return Err(Halt::wait(format!(
            "nothing is stopped while {name} does not run, because its volume may be out of reach; \
             see `kubectl describe pod {name}`"
        )));
    }

    let volumes = side.into_iter().filter_map(Slot::volume_with_data);
    Ok(volumes.map(|volume| volume.name.clone()).collect())
}

/// The member, and those that are known to have its history. One of them may have a longer log.
fn of_member<'a>(view: &'a View, name: &str) -> Result<Vec<&'a Slot>, Halt> {
    let members = || view.slots.values().filter(|slot| view.has_member(slot));
    let Some(kept) = members().find(|slot| view.name(slot) == name) else {
        let store = &view.desired.name;
        return Err(Halt::Failed(format!("{store} has no member {name}")));
    };

    // A member that is down has not been compared.
    let is_of_majority = |slot: &&Slot| slot.healthy && view.is_trusted(slot);
    if is_of_majority(&kept) && !view.has_undecided_mismatch() {
        return Ok(members().filter(is_of_majority).collect());
    }
    Ok(vec![kept])
}

/// The members whose writes would be lost for good if the others' data were kept.
fn by_default(view: &View) -> Result<Vec<&Slot>, Halt> {
    let outvoted = view.outvoted_only_copies();
    if !outvoted.is_empty() {
        return Ok(outvoted);
    }
    if view.only_copies().next().is_some() {
        let choose = how_to_choose(view);
        return Err(Halt::Failed(format!(
            "the members' data differs, and no side has a majority: {choose}"
        )));
    }

    // After a lost quorum, the archive may hold more than what is left of a higher side.
    let higher = view
        .voters()
        .filter(|slot| view.standing(slot) == Some(Standing::Higher));
    Ok(higher.collect())
}

/// Whether the member's node has shown that it mounts the volume. A fenced member cannot show that.
fn is_within_reach(view: &View, slot: &Slot) -> bool {
    slot.report().is_some()
        || slot.started_at().is_some()
        || slot.exit_status().is_some()
        || view.is_fenced(slot)
}

fn how_to_choose(view: &View) -> String {
    let store = &view.desired.name;
    format!("choose a side with `kubectl ballast recover {store} --keep MEMBER`")
}
