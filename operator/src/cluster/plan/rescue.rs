//! Plans the backups that save endangered data: before its claims go, or from a lost quorum.

use kube::ResourceExt;

use super::backups::{serving, survivor};
use super::{Step, diagnose};
use crate::cluster::build::hash;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;

/// Number of backups that try to save the same endangered data.
const RESCUES_MAX: u32 = 10;
/// Pause after the first of them has failed; it doubles with each further one.
const RESCUE_PAUSE_SECS: i64 = 30;

/// Backs up a store immediately when its data may be about to go.
pub(super) fn plan(view: &View) -> Option<Step> {
    save_from_deleted_claims(view).or_else(|| save_survivor(view))
}

fn save_from_deleted_claims(view: &View) -> Option<Step> {
    let mut trusted = view.voters().filter(|slot| view.is_trusted(slot));
    serving(view).filter(|_| trusted.all(Slot::volume_is_terminating))?;
    // The members that replace these may lose their claims too, and then need a new backup.
    let member = view.voters().filter_map(Slot::marked_id).min();
    let name = next_rescue(
        view,
        "last",
        hash(&(&view.desired.uid, member.map(|id| id.0))),
    )?;
    Some(Step::CreateSafetyBackup { name })
}

/// Saves the best survivor of a lost quorum, which answers only until it restarts.
fn save_survivor(view: &View) -> Option<Step> {
    let (slot, report) = survivor(view)?;
    diagnose::store(view)?
        .as_wait()
        .filter(|wait| wait.reason == Reason::QuorumLost)?;
    let data = hash(&(&view.desired.uid, report.id.0, report.applied));
    let name = next_rescue(view, "saved", data)?;
    let ordinal = slot.ordinal;
    Some(Step::SaveSurvivor { name, ordinal })
}

/// The name of the next backup of the data with that hash. None while one is running or has
/// succeeded, and during the pause after a failure.
fn next_rescue(view: &View, word: &str, data: String) -> Option<String> {
    view.desired.backup.as_ref()?;
    let hashes = std::iter::successors(Some(data), |earlier| Some(hash(earlier)));
    let (mut free, mut not_before) = (None, 0);
    for (n, hash) in (0..RESCUES_MAX).zip(hashes) {
        let name = format!("{}-{word}-{hash:.8}", view.desired.name);
        match view.backups.all.iter().find(|b| b.name_any() == name) {
            Some(backup) if backup.outcome() != Some(false) => return None,
            Some(failed) => {
                let ended = failed.ended(view.now).unwrap_or(0);
                not_before = not_before.max(ended + (RESCUE_PAUSE_SECS << n));
            }
            None => free = free.or(Some(name)),
        }
    }
    free.filter(|_| view.now >= not_before)
}
