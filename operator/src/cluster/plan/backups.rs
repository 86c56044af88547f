//! Plans scheduled backups, and prunes expired ones.
//!
//! A scheduled backup waits while another backup runs. Of several missed backups only the latest is
//! taken. Retention counts only the successful scheduled backups of this store; a few others are
//! kept besides. A backup that is being restored is never pruned, nor is the newest proved one.
//! After a failed proof no successful backup is pruned, until a proof passes.

use jiff::Timestamp;
use kube::ResourceExt;

use super::questions::is_outdated;
use super::{Step, in_turn};
use crate::clock::is_in_future;
use crate::cluster::build::backup_file::BackupFile;
use crate::cluster::view::{Chore, MemberPod, Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::crd::labels::{CLUSTER_UID_LABEL, SCHEDULED_LABEL};
use crate::crd::{ProofOutcome, StoreBackup};
use crate::objects::{has_label, is_terminating};
use crate::store::{AlarmType, MemberReport};

/// Number of failed scheduled backups that are kept, and of backups taken without a quorum.
const OTHERS_KEPT_MAX: usize = 3;
/// A roll counts as advancing for this long after it has replaced a pod.
const ROLL_STEP_SECS: i64 = 300;
/// Time that hibernation gives a new backup to get its pod running.
const HIBERNATION_GRACE_SECS: i64 = 30;

/// A member to take a backup from, unless the store's data is in doubt.
pub(super) fn serving(view: &View) -> Option<&Slot> {
    view.voters()
        .find(|slot| slot.is_serving() && view.is_trusted(slot))
        .filter(|_| !view.has_alarm(AlarmType::Corrupt))
}

/// Keeps members running while a backup's pod runs. The backup's deadline bounds the wait.
///
/// A pod that has not started loses nothing, because a retry picks another member. Under NOSPACE
/// the store's writes matter more than one attempt.
pub(super) fn none_running(view: &View) -> Result<(), Wait> {
    if serving(view).is_none() || view.has_alarm(AlarmType::Nospace) {
        return Ok(());
    }
    // Hibernation leaves no member for a retry.
    let is_about_to_run = |backup: &StoreBackup| {
        let created = backup.creation_timestamp();
        view.desired.replicas == 0
            && created.is_some_and(|time| view.now - time.0.as_second() < HIBERNATION_GRACE_SECS)
    };
    active_backups(view)
        .find(|b| view.backups.running.contains(&b.name_any()) || is_about_to_run(b))
        .map_or(Ok(()), |backup| {
            let name = backup.name_any();
            Err(Reason::WaitingForBackup.because(format!(
                "waiting for backup {name} before stopping a member"
            )))
        })
}

/// Without a quorum, the answering voter that has applied the most. After a mismatch it must be of
/// the best side that still has a volume.
pub(super) fn survivor(view: &View) -> Option<(&Slot, &MemberReport)> {
    if view.group.is_some() {
        return None;
    }

    let has_data = |slot: &&Slot| {
        view.has_member(slot) && slot.volume.as_ref().is_some_and(|volume| !volume.lost)
    };
    let with_data = view.slots.values().filter(has_data);
    let best_rank = with_data.map(|slot| view.data_rank(slot)).max();

    view.slots
        .values()
        .filter(|slot| Some(view.data_rank(slot)) >= best_rank)
        .filter_map(|slot| Some((slot, slot.report()?)))
        .filter(|(_, r)| !r.learner && r.applied > 0 && view.cluster_id() == Some(r.cluster_id))
        .max_by_key(|(_, report)| (report.applied, report.term))
}

/// The unfinished backup that reads this member without a quorum.
fn backup_of_survivor<'a>(view: &'a View, slot: &Slot) -> Option<&'a StoreBackup> {
    active_backups(view).find(|backup| backup.survivor() == Some(&view.name(slot)))
}

/// How to get the survivor's data back, unless an ordinary backup holds newer data.
pub(super) fn survivor_advice(view: &View) -> Option<String> {
    let revision = |backup: &StoreBackup| backup.status.as_ref()?.revision;
    let best = (view.backups.all.iter())
        .filter(|b| b.outcome() == Some(true) && !is_terminating(*b))
        .max_by_key(|b| (revision(b), b.survivor().is_some()));
    let saved = best.and_then(revision);
    let restore = format!(
        "`kubectl ballast restore {} --in-place --from",
        view.desired.name
    );
    let Some((slot, _)) = survivor(view).filter(|(_, r)| Some(r.revision) > saved) else {
        let (name, member) = (best?.name_any(), best?.survivor()?);
        let uri = BackupFile::recorded(best?.status.as_ref()?)?.uri();
        return Some(format!(
            "restore the data of {member}, saved without a quorum at revision {} as {uri}, with \
             {restore} {name}`",
            saved?
        ));
    };
    let (store, member) = (&view.desired.name, view.name(slot));
    let save = match backup_of_survivor(view, slot).map(ResourceExt::name_any) {
        Some(name) => format!("wait for backup {name}, then run {restore} {name}`"),
        None => format!(
            "save it with `kubectl ballast shell {store} {member} -- etcdctl snapshot save FILE`"
        ),
    };
    Some(format!(
        "restore the data of {member}, which is newer than any backup: do not restart {member}; \
         {save}"
    ))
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
    active_backups(view).next()
}

fn active_backups(view: &View) -> impl Iterator<Item = &StoreBackup> {
    let all = view.backups.all.iter();
    all.filter(|b| !is_terminating(*b) && !b.is_finished())
}

pub(super) fn due(view: &View) -> Option<Step> {
    serving(view).filter(|_| !is_rolling(view))?;
    let backup = view.desired.backup.as_ref().filter(|b| !b.suspend)?;
    let schedule = backup.schedule.as_ref()?;
    let last = view.last_status.last_schedule_time.as_ref();
    let since = last
        .filter(|time| !is_in_future(time, view.now))
        .map_or(view.desired.created, |time| time.0.as_second())
        .max(view.desired.created);
    let scheduled = schedule.last_due(since, view.now, view.desired.created)?;
    let name = format!("{}-{}", view.desired.name, name_suffix(scheduled));
    // If a pass created this backup and then crashed, repeat the step to record it in the status.
    let running = active_backup(view).filter(|b| b.name_any() != name);
    let step = Step::CreateBackup {
        name,
        due: scheduled,
    };
    running
        .is_none()
        .then(|| in_turn(view, Chore::Backup, step))
}

/// Whether a roll is between two members, where a new backup would hold it. A roll that is stuck
/// does not count: it must not stop the backups.
fn is_rolling(view: &View) -> bool {
    let was_replaced =
        |pod: &MemberPod| (view.now - pod.deadline.unwrap_or(pod.created)).abs() < ROLL_STEP_SECS;
    let slots = || view.slots.values();
    slots().any(|slot| is_outdated(view, slot))
        && slots().any(|slot| slot.pod.as_ref().is_some_and(was_replaced))
}

pub(super) fn prune(view: &View) -> Option<Step> {
    // The newest backups may have been read from the lower side before it was found.
    serving(view).filter(|_| !view.revisions_differ())?;
    expired_backups(view)
        .into_iter()
        .map(ResourceExt::name_any)
        .find(|name| !view.backups.in_use.contains(name))
        .map(|name| Step::DeleteBackup { name })
}

/// The backups beyond retention, in order of deletion.
pub fn expired_backups(view: &View) -> Vec<&StoreBackup> {
    let Some(spec) = &view.desired.backup else {
        return Vec::new();
    };
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let is_ours = |backup: &StoreBackup| {
        has_label(backup, CLUSTER_UID_LABEL, &view.desired.uid)
            || backup.is_of(&view.desired.uid, cluster_id.as_deref())
    };
    let beyond = |keep: usize, is_counted: &dyn Fn(&StoreBackup) -> bool| {
        let mut all: Vec<_> = (view.backups.all.iter())
            .filter(|b| !is_terminating(*b) && is_ours(b) && is_counted(b))
            .filter_map(|b| Some((b.ended(view.now)?, b)))
            .collect();
        all.sort_by_key(|(ended, b)| (*ended, b.name_any()));
        all.truncate(all.len().saturating_sub(keep));
        let never_succeeded = |b: &StoreBackup| b.status.iter().all(|s| s.sha256.is_none());
        all.into_iter()
            .filter(|(ended, b)| never_succeeded(b) || view.now - ended >= spec.min_age_secs)
            .map(|(_, backup)| backup)
            .collect::<Vec<_>>()
    };
    let is_scheduled = |backup: &StoreBackup| backup.labels().contains_key(SCHEDULED_LABEL);
    // The operator labels its own backups with the UID. A user's backup is never pruned.
    let is_rescue = |backup: &StoreBackup| {
        backup.survivor().is_some() && backup.labels().contains_key(CLUSTER_UID_LABEL)
    };
    let mut expired = [
        beyond(spec.keep, &|b| is_scheduled(b) && b.outcome() == Some(true)),
        beyond(OTHERS_KEPT_MAX, &|b| {
            (is_scheduled(b) || is_rescue(b)) && b.outcome() == Some(false)
        }),
        beyond(OTHERS_KEPT_MAX, &|b| {
            is_rescue(b) && b.outcome() == Some(true)
        }),
    ]
    .concat();
    // Without a schedule no later proof would ever release the backups that this keeps.
    if spec.verify_schedule.is_some() {
        let ours = || (view.backups.all.iter()).filter(|b| !is_terminating(*b) && is_ours(b));
        let newest = |outcome| {
            ours()
                .filter(|b| b.proof().is_some_and(|proof| proof.outcome == outcome))
                .filter_map(|b| Some((b.ended(view.now)?, b.name_any())))
                .max()
        };
        let (passed, failed) = (newest(ProofOutcome::Passed), newest(ProofOutcome::Failed));
        let is_proved = |b: &StoreBackup| passed.as_ref().is_some_and(|p| p.1 == b.name_any());
        expired.retain(|b| b.outcome() == Some(false) || !(failed > passed || is_proved(b)));
    }
    expired
}

/// `YYYYMMDDhhmmss` in UTC.
fn name_suffix(scheduled: i64) -> String {
    Timestamp::from_second(scheduled)
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .strftime("%Y%m%d%H%M%S")
        .to_string()
}
