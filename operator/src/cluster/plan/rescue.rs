//! Plans the backups that save endangered data: before its claims go, or from a lost quorum.

use kube::ResourceExt;

use super::backups::{Survivor, serving, survivor};
use super::{Step, diagnose};
use crate::cluster::build::hash;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;

/// At most this many backups try to save the same endangered data.
const RESCUES_MAX: u32 = 10;
/// The pause after the first rescue has failed. It doubles with each further failure.
const RESCUE_PAUSE_SECS: i64 = 30;

/// Backs up a store immediately when its data may be about to go.
pub(super) fn plan(view: &View) -> Option<Step> {
    save_from_deleted_claims(view)
        .or_else(|| save_only_copy(view))
        .or_else(|| save_survivor(view))
}

/// Saves a member that no other can stand in for, and whose claim will go with its pod.
fn save_only_copy(view: &View) -> Option<Step> {
    let mut endangered = view
        .only_copies()
        .filter(|slot| slot.volume_is_terminating());
    endangered.find_map(|slot| {
        let data_hash = hash(&(&view.desired.uid, slot.report()?.id.0));
        Some(Step::SaveSurvivor {
            name: next_rescue(view, "saved", data_hash)?,
            ordinal: slot.ordinal,
        })
    })
}

/// Saves a store that still serves, but whose last good claims will go with their pods.
fn save_from_deleted_claims(view: &View) -> Option<Step> {
    serving(view)?;
    let mut trusted = view.voters().filter(|slot| view.is_trusted(slot));
    if !trusted.all(Slot::volume_is_terminating) {
        return None;
    }

    // The name depends on a member's ID, because the members that replace these may lose their
    // claims too, and then need a new backup.
    let lowest_id = view.voters().filter_map(Slot::marked_id).min();
    let data_hash = hash(&(&view.desired.uid, lowest_id.map(|id| id.0)));
    let name = next_rescue(view, "last", data_hash)?;
    Some(Step::CreateSafetyBackup { name })
}

/// Saves the best survivor of a lost quorum, which answers only until it restarts.
fn save_survivor(view: &View) -> Option<Step> {
    let Survivor { slot, report } = survivor(view)?;

    // The group is also unknown during an election, or if only the operator cannot reach it.
    let diagnosis = diagnose::store(view)?;
    if diagnosis.as_wait()?.reason != Reason::QuorumLost {
        return None;
    }

    // The name depends on the applied index, so a survivor with newer data is saved again.
    let data_hash = hash(&(&view.desired.uid, report.id.0, report.applied));
    Some(Step::SaveSurvivor {
        name: next_rescue(view, "saved", data_hash)?,
        ordinal: slot.ordinal,
    })
}

/// The name of the next backup of the data with that hash. None while such a backup is running or
/// has succeeded, during the pause after a failure, and after the last attempt.
///
/// The names of all attempts follow from the hash. So the StoreBackups themselves record what was
/// tried, and an operator that restarts repeats nothing.
fn next_rescue(view: &View, infix: &str, data_hash: String) -> Option<String> {
    // Without `spec.backup` there is no place to save to.
    view.desired.backup.as_ref()?;

    let hashes = std::iter::successors(Some(data_hash), |earlier| Some(hash(earlier)));
    let mut first_unused = None;
    let mut not_before = 0;
    for (attempt, suffix) in (0..RESCUES_MAX).zip(hashes) {
        let name = format!("{}-{infix}-{suffix:.8}", view.desired.name);
        let mut backups = view.backups.all.iter();
        match backups.find(|backup| backup.name_any() == name) {
            Some(failed) if failed.outcome() == Some(false) || failed.is_disproved() => {
                let ended = failed.ended(view.now).unwrap_or(0);
                not_before = not_before.max(ended + (RESCUE_PAUSE_SECS << attempt));
            }
            Some(_) => return None,
            // The search goes on, because pruning may have freed a name before a later attempt's.
            None => first_unused = first_unused.or(Some(name)),
        }
    }

    first_unused.filter(|_| view.now >= not_before)
}
