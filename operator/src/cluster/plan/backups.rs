//! Plans scheduled backups and prunes expired ones.
//!
//! A scheduled backup waits while another backup runs. Of several missed backups only the latest is
//! taken. Retention counts only the successful scheduled backups of this StoreCluster, matched by
//! UID; a few failed ones are kept besides. A backup that is being restored is never pruned.

use jiff::Timestamp;
use kube::ResourceExt;

use super::{Reason, Step, Wait};
use crate::cluster::build::backup::SCHEDULED_LABEL;
use crate::cluster::build::{CLUSTER_UID_LABEL, hash};
use crate::cluster::view::{Slot, View};
use crate::crd::StoreBackup;
use crate::objects::is_terminating;
use crate::store::AlarmType;

/// Number of failed scheduled backups that are kept for diagnosis.
const FAILED_KEPT_MAX: usize = 3;

/// A member to take a backup from, unless the store's data is in doubt.
fn serving(view: &View) -> Option<&Slot> {
    view.voters()
        .find(|slot| slot.is_serving())
        .filter(|_| !view.has_alarm(AlarmType::Corrupt))
}

/// Keeps members running until a backup has finished. The backup's deadline bounds the wait.
pub(super) fn none_running(view: &View) -> Result<(), Wait> {
    active_backup(view)
        .filter(|_| serving(view).is_some())
        .map_or(Ok(()), |backup| {
            let name = backup.name_any();
            Err(Reason::WaitingForBackup.because(format!(
                "waiting for backup {name} before stopping a member"
            )))
        })
}

/// Backs up a store immediately when all of its data claims are being deleted.
pub(super) fn final_backup(view: &View) -> Option<Step> {
    view.desired.backup.as_ref()?;
    serving(view).filter(|_| view.voters().all(Slot::volume_is_terminating))?;
    // The members that replace these may lose their claims too, and then need a new backup.
    let member = view.voters().filter_map(Slot::marked_id).min();
    let name = format!(
        "{}-last-{:.8}",
        view.desired.name,
        hash(&(&view.desired.uid, member))
    );
    let taken = view.backups.all.iter().any(|b| b.name_any() == name);
    (!taken).then_some(Step::CreateSafetyBackup { name })
}

/// The time of the next scheduled backup.
pub fn next_backup(view: &View) -> Option<i64> {
    let backup = view.desired.backup.as_ref().filter(|b| !b.suspend)?;
    backup
        .schedule
        .as_ref()?
        .next_after(view.now, view.desired.created)
}

/// A pending or running backup of this store.
pub fn active_backup(view: &View) -> Option<&StoreBackup> {
    view.backups
        .all
        .iter()
        .find(|b| !is_terminating(*b) && !b.is_finished())
}

pub(super) fn due(view: &View) -> Option<Step> {
    serving(view)?;
    let backup = view.desired.backup.as_ref().filter(|b| !b.suspend)?;
    let schedule = backup.schedule.as_ref()?;
    let last = view
        .last_status
        .last_schedule_time
        .as_ref()
        .map(|t| t.0.as_second());
    let since = last
        .unwrap_or(view.desired.created)
        .max(view.desired.created);
    let scheduled = schedule.last_due(since, view.now, view.desired.created)?;
    let name = format!("{}-{}", view.desired.name, name_suffix(scheduled));
    // If a pass created this backup and then crashed, repeat the step to record it in the status.
    let running = active_backup(view).filter(|b| b.name_any() != name);
    running.is_none().then_some(Step::CreateBackup {
        name,
        due: scheduled,
    })
}

pub(super) fn prune(view: &View) -> Option<Step> {
    serving(view)?;
    expired_backups(view)
        .into_iter()
        .map(ResourceExt::name_any)
        .find(|name| !view.backups.in_use.contains(name))
        .map(|name| Step::DeleteBackup { name })
}

/// The scheduled backups beyond retention, in order of deletion.
pub fn expired_backups(view: &View) -> Vec<&StoreBackup> {
    let Some(backup) = &view.desired.backup else {
        return Vec::new();
    };
    let beyond = |succeeded: bool, keep: usize| {
        let mut all: Vec<&StoreBackup> = view
            .backups
            .all
            .iter()
            .filter(|b| !is_terminating(*b) && is_scheduled_for(b, &view.desired.uid))
            .filter(|b| b.outcome() == Some(succeeded))
            .collect();
        // Names end in the scheduled time, so they sort by age.
        all.sort_by_key(|b| b.name_any());
        all.truncate(all.len().saturating_sub(keep));
        all
    };
    [beyond(true, backup.keep), beyond(false, FAILED_KEPT_MAX)].concat()
}

fn is_scheduled_for(backup: &StoreBackup, uid: &str) -> bool {
    let labels = backup.labels();
    labels.contains_key(SCHEDULED_LABEL)
        && labels
            .get(CLUSTER_UID_LABEL)
            .is_some_and(|label| label == uid)
}

/// `YYYYMMDDhhmmss` in UTC.
fn name_suffix(scheduled: i64) -> String {
    Timestamp::from_second(scheduled)
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .strftime("%Y%m%d%H%M%S")
        .to_string()
}
