//! Plans scheduled backups and prunes expired ones.
//!
//! A scheduled backup waits while another backup runs. Of several missed backups only the latest is
//! taken. Retention counts only the successful scheduled backups of this StoreCluster, matched by
//! UID; a few failed ones are kept besides. A backup that is being restored is never pruned.

use jiff::Timestamp;
use kube::ResourceExt;

use super::{Step, serving};
use crate::cluster::build::CLUSTER_UID_LABEL;
use crate::cluster::build::backup::SCHEDULED_LABEL;
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::crd::StoreBackup;
use crate::objects::is_terminating;

/// Number of failed scheduled backups that are kept for diagnosis.
const FAILED_KEPT_MAX: usize = 3;

/// Backs up a store immediately when its data claim is being deleted, regardless of the schedule.
pub(super) fn final_backup(desired: &Desired, observed: &Observed) -> Option<Step> {
    serving(observed).and(desired.backup.as_ref())?;
    observed
        .volume
        .as_ref()
        .filter(|claim| is_terminating(*claim))?;
    let name = format!("{}-last-{:.8}", desired.name, desired.uid);
    let taken = observed.backups.iter().any(|b| b.name_any() == name);
    (!taken).then_some(Step::CreateLastBackup { name })
}

/// The time of the next scheduled backup.
pub fn next_backup(desired: &Desired, observed: &Observed) -> Option<i64> {
    let backup = desired.backup.as_ref().filter(|b| !b.suspend)?;
    backup
        .schedule
        .as_ref()?
        .next_after(observed.now, desired.created)
}

/// A pending or running backup of this store.
pub fn active_backup(observed: &Observed) -> Option<&StoreBackup> {
    observed
        .backups
        .iter()
        .find(|b| !is_terminating(*b) && !b.is_finished())
}

pub(super) fn due(desired: &Desired, observed: &Observed) -> Option<Step> {
    serving(observed)?;
    let backup = desired.backup.as_ref().filter(|b| !b.suspend)?;
    let schedule = backup.schedule.as_ref()?;
    let last = observed
        .last_status
        .last_schedule_time
        .as_ref()
        .map(|t| t.0.as_second());
    let since = last.unwrap_or(desired.created).max(desired.created);
    let scheduled = schedule.last_due(since, observed.now, desired.created)?;
    let name = format!("{}-{}", desired.name, name_suffix(scheduled));
    // If a pass created this backup and then crashed, repeat the step to record it in the status.
    let running = active_backup(observed).filter(|b| b.name_any() != name);
    running.is_none().then_some(Step::CreateBackup {
        name,
        due: scheduled,
    })
}

pub(super) fn prune(desired: &Desired, observed: &Observed) -> Option<Step> {
    serving(observed)?;
    expired_backups(desired, observed)
        .into_iter()
        .map(ResourceExt::name_any)
        .find(|name| !observed.backups_in_use.contains(name))
        .map(|name| Step::DeleteBackup { name })
}

/// The scheduled backups beyond retention, in order of deletion.
pub fn expired_backups<'a>(desired: &Desired, observed: &'a Observed) -> Vec<&'a StoreBackup> {
    let Some(backup) = &desired.backup else {
        return Vec::new();
    };
    let beyond = |succeeded: bool, keep: usize| {
        let mut all: Vec<&StoreBackup> = observed
            .backups
            .iter()
            .filter(|b| !is_terminating(*b) && is_scheduled_for(b, &desired.uid))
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
