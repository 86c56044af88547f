//! Plans scheduled backups, and prunes expired ones.
//!
//! A scheduled backup waits while another backup runs. Of several missed backups only the latest is
//! taken. Retention counts only the sound scheduled backups of this store; a few others are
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
use crate::schedule::Schedule;
use crate::store::{AlarmType, MemberReport};

/// This many failed backups are kept, and as many that were taken without a quorum.
const OTHERS_KEPT_MAX: usize = 3;
/// A roll counts as advancing for this long after it has replaced a pod.
const ROLL_STEP_SECS: i64 = 300;
/// The time that hibernation gives a new backup to get its pod running.
const HIBERNATION_GRACE_SECS: i64 = 30;

/// The member whose data is the best that answers after the quorum was lost.
pub(super) struct Survivor<'a> {
    pub slot: &'a Slot,
    pub report: &'a MemberReport,
}

/// A backup that has ended.
struct Finished<'a> {
    backup: &'a StoreBackup,
    ended: i64,
}

impl Finished<'_> {
    /// Orders backups from the oldest to the newest. The name only breaks a tie.
    fn order(&self) -> (i64, String) {
        (self.ended, self.backup.name_any())
    }
}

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

    // Hibernation leaves no member for a retry, so it also waits for a backup that is starting.
    let is_about_to_run = |backup: &StoreBackup| {
        let created = backup.creation_timestamp();
        view.desired.replicas == 0
            && created.is_some_and(|time| view.now - time.0.as_second() < HIBERNATION_GRACE_SECS)
    };
    let is_running = |backup: &StoreBackup| view.backups.running.contains(&backup.name_any());

    match active_backups(view).find(|backup| is_running(backup) || is_about_to_run(backup)) {
        Some(backup) => Err(Reason::WaitingForBackup.because(format!(
            "waiting for backup {} before stopping a member",
            backup.name_any()
        ))),
        None => Ok(()),
    }
}

/// Without a quorum, the answering voter that has applied the most. After a mismatch it must be of
/// the best side that still has a volume.
pub(super) fn survivor(view: &View) -> Option<Survivor<'_>> {
    if view.group.is_some() {
        return None;
    }

    // Silent members count here too: if the better side is only down, the worse is not offered.
    let has_data = |slot: &&Slot| {
        view.has_member(slot) && slot.volume.as_ref().is_some_and(|volume| !volume.lost)
    };
    let with_data = view.slots.values().filter(has_data);
    let best_rank = with_data.map(|slot| view.data_rank(slot)).max();

    let is_voter_with_our_data = |report: &MemberReport| {
        !report.learner && report.applied > 0 && view.cluster_id() == Some(report.cluster_id)
    };
    view.slots
        .values()
        .filter(|slot| Some(view.data_rank(slot)) >= best_rank)
        .filter_map(|slot| slot.report().map(|report| Survivor { slot, report }))
        .filter(|survivor| is_voter_with_our_data(survivor.report))
        .max_by_key(|survivor| (survivor.report.applied, survivor.report.term))
}

/// The unfinished backup that reads this member without a quorum.
fn backup_of_survivor<'a>(view: &'a View, slot: &Slot) -> Option<&'a StoreBackup> {
    active_backups(view).find(|backup| backup.survivor() == Some(&view.name(slot)))
}

/// How to get the survivor's data back, unless an ordinary backup holds newer data.
pub(super) fn survivor_advice(view: &View) -> Option<String> {
    // Of two backups at one revision, the survivor's is preferred.
    let newest_backup = (view.backups.all.iter())
        .filter(|backup| backup.is_sound() && !is_terminating(*backup))
        .max_by_key(|backup| (revision_of(backup), backup.survivor().is_some()));
    let saved_revision = newest_backup.and_then(revision_of);

    match survivor(view) {
        Some(Survivor { slot, report }) if Some(report.revision) > saved_revision => {
            Some(advice_to_save_survivor(view, slot))
        }
        _ => advice_to_restore_saved_survivor(view, newest_backup?),
    }
}

fn revision_of(backup: &StoreBackup) -> Option<i64> {
    backup.status.as_ref()?.revision
}

/// The advice for a survivor whose data is in no backup yet. After a restart it would not answer.
fn advice_to_save_survivor(view: &View, slot: &Slot) -> String {
    let store = &view.desired.name;
    let member = view.name(slot);
    let save = match backup_of_survivor(view, slot).map(ResourceExt::name_any) {
        Some(name) => format!(
            "wait for backup {name}, then run {}",
            restore_command(view, &name)
        ),
        None => format!(
            "save it with `kubectl ballast shell {store} {member} -- etcdctl snapshot save FILE`"
        ),
    };
    format!(
        "restore the data of {member}, which is newer than any backup: do not restart {member}; \
         {save}"
    )
}

/// The advice to restore this backup. None unless it was taken from a survivor.
fn advice_to_restore_saved_survivor(view: &View, backup: &StoreBackup) -> Option<String> {
    let member = backup.survivor()?;
    let revision = revision_of(backup)?;
    let uri = BackupFile::recorded(backup.status.as_ref()?)?.uri();
    let restore = restore_command(view, &backup.name_any());
    Some(format!(
        "restore the data of {member}, saved without a quorum at revision {revision} as {uri}, \
         with {restore}"
    ))
}

fn restore_command(view: &View, backup: &str) -> String {
    let store = &view.desired.name;
    format!("`kubectl ballast restore {store} --in-place --from {backup}`")
}

/// The time of the next scheduled backup.
pub fn next_backup(view: &View) -> Option<i64> {
    schedule(view)?.next_after(view.now, view.desired.created)
}

/// The schedule of the backups, unless they are suspended.
fn schedule(view: &View) -> Option<&Schedule> {
    let spec = view.desired.backup.as_ref()?;
    spec.schedule.as_ref().filter(|_| !spec.suspend)
}

/// A pending or running backup of this store.
pub fn active_backup(view: &View) -> Option<&StoreBackup> {
    active_backups(view).next()
}

fn active_backups(view: &View) -> impl Iterator<Item = &StoreBackup> {
    let all = view.backups.all.iter();
    all.filter(|backup| !is_terminating(*backup) && !backup.is_finished())
}

/// Creates the scheduled backup whose time has come.
pub(super) fn due(view: &View) -> Option<Step> {
    if serving(view).is_none() || is_rolling(view) {
        return None;
    }

    // A recorded time from a clock that was ahead would suspend the backups until that time.
    let created = view.desired.created;
    let last_scheduled = view.last_status.last_schedule_time.as_ref();
    let since = last_scheduled
        .filter(|time| !is_in_future(time, view.now))
        .map_or(created, |time| time.0.as_second().max(created));
    let due = schedule(view)?.last_due(since, view.now, created)?;
    let name = format!("{}-{}", view.desired.name, name_suffix(due));

    // Only another backup holds this one back. If a pass has created this one and then crashed, the
    // step is repeated to record its time in the status.
    if active_backup(view).is_some_and(|backup| backup.name_any() != name) {
        return None;
    }

    let step = Step::CreateBackup { name, due };
    Some(in_turn(view, Chore::Backup, step))
}

/// Whether a roll is between two members, where a new backup would hold it. A roll that is stuck
/// does not count: it must not stop the backups.
fn is_rolling(view: &View) -> bool {
    let is_just_replaced = |pod: &MemberPod| {
        // The deadline of a terminating pod may lie in the future.
        let replaced_at = pod.deadline.unwrap_or(pod.created);
        (view.now - replaced_at).abs() < ROLL_STEP_SECS
    };

    let has_work_left = view.slots.values().any(|slot| is_outdated(view, slot));
    let mut pods = view.slots.values().filter_map(|slot| slot.pod.as_ref());
    has_work_left && pods.any(is_just_replaced)
}

/// Deletes the first expired backup that no store is restoring.
pub(super) fn prune(view: &View) -> Option<Step> {
    // A store that does not serve may need any of its backups. Where writes differ or are lost,
    // the newest backups may lack what the older ones hold.
    if serving(view).is_none() || view.writes_differ() || view.lost_writes().is_some() {
        return None;
    }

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
    let finished = finished_backups(view);

    // Each kind is counted by itself, so that failures and rescues displace no scheduled backup.
    // A user's backup is of none of these kinds, and is never pruned.
    let scheduled = beyond_count(&finished, spec.keep, is_scheduled);
    let failed = all_but_newest(&finished, OTHERS_KEPT_MAX, |backup| {
        (is_scheduled(backup) || is_rescue(backup)) && !backup.has_written()
    });
    let rescues = beyond_count(&finished, OTHERS_KEPT_MAX, is_rescue);

    // The minimum age keeps backups of an emptied store from soon replacing all good ones. It
    // protects every backup that has ever written its file.
    let is_old_enough = |candidate: &&Finished<'_>| {
        let status = candidate.backup.status.as_ref();
        let has_succeeded_once = status.is_some_and(|status| status.sha256.is_some());
        !has_succeeded_once || view.now - candidate.ended >= spec.min_age_secs
    };
    let mut expired: Vec<&StoreBackup> = [scheduled, failed, rescues]
        .into_iter()
        .flatten()
        .filter(is_old_enough)
        .map(|candidate| candidate.backup)
        .collect();

    // Without a schedule of proofs, no later proof would ever release the backups that are spared.
    if spec.verify_schedule.is_some() {
        spare_for_proofs(&mut expired, &finished);
    }
    expired
}

/// This store's backups that have ended and are not being deleted, oldest first.
fn finished_backups(view: &View) -> Vec<Finished<'_>> {
    let uid = &view.desired.uid;
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let is_ours = |backup: &StoreBackup| {
        has_label(backup, CLUSTER_UID_LABEL, uid) || backup.is_of(uid, cluster_id.as_deref())
    };

    let mut finished: Vec<_> = (view.backups.all.iter())
        .filter(|backup| !is_terminating(*backup) && is_ours(backup))
        .filter_map(|backup| {
            backup
                .ended(view.now)
                .map(|ended| Finished { backup, ended })
        })
        .collect();
    finished.sort_by_key(Finished::order);
    finished
}

/// The backups of one kind that have written a file, and that `keep` newer ones replace.
///
/// Only sound backups replace a sound one. Any other stays its usual time, and until a newer one
/// is sound, because its volume may come back.
fn beyond_count<'list, 'view>(
    finished: &'list [Finished<'view>],
    keep: usize,
    is_of_kind: fn(&StoreBackup) -> bool,
) -> Vec<&'list Finished<'view>> {
    let mut expired = all_but_newest(finished, keep, |backup| {
        is_of_kind(backup) && backup.has_written()
    });
    let newest_sound = (finished.iter()).rfind(|candidate| candidate.backup.is_sound());
    expired.retain(|candidate| {
        !candidate.backup.is_sound() && Some(candidate.order()) < newest_sound.map(Finished::order)
    });

    expired.extend(all_but_newest(finished, keep, |backup| {
        is_of_kind(backup) && backup.is_sound()
    }));
    expired.sort_by_key(|candidate| candidate.order());
    expired
}

/// The backups of one kind without the `keep` newest. `finished` must be sorted, oldest first.
fn all_but_newest<'list, 'view>(
    finished: &'list [Finished<'view>],
    keep: usize,
    is_of_kind: impl Fn(&StoreBackup) -> bool,
) -> Vec<&'list Finished<'view>> {
    let mut of_kind: Vec<_> = finished
        .iter()
        .filter(|candidate| is_of_kind(candidate.backup))
        .collect();
    of_kind.truncate(of_kind.len().saturating_sub(keep));
    of_kind
}

fn is_scheduled(backup: &StoreBackup) -> bool {
    backup.labels().contains_key(SCHEDULED_LABEL)
}

/// Whether the operator took this backup from a survivor. A user can take such a backup too, but
/// only the operator's have the label with the store's UID.
fn is_rescue(backup: &StoreBackup) -> bool {
    backup.survivor().is_some() && backup.labels().contains_key(CLUSTER_UID_LABEL)
}

/// Takes the backups out of `expired` that may be the last ones which can be restored.
fn spare_for_proofs(expired: &mut Vec<&StoreBackup>, finished: &[Finished<'_>]) {
    let newest_with = |outcome: ProofOutcome| {
        finished.iter().rfind(|candidate| {
            let proof = (candidate.backup.proof()).filter(|_| !candidate.backup.is_missing());
            proof.is_some_and(|proof| proof.outcome == outcome)
        })
    };
    let proved = newest_with(ProofOutcome::Passed);
    let disproved = newest_with(ProofOutcome::Failed);

    // After a failed proof nobody knows which backups are sound, until a newer one passes.
    let all_are_in_doubt = disproved.map(Finished::order) > proved.map(Finished::order);
    let proved_name = proved.map(|newest| newest.backup.name_any());
    expired.retain(|backup| {
        let is_spared = all_are_in_doubt || proved_name == Some(backup.name_any());
        // A backup that failed has nothing to restore, so it is never spared.
        backup.outcome() == Some(false) || !is_spared
    });
}

/// `YYYYMMDDhhmmss` in UTC.
fn name_suffix(scheduled: i64) -> String {
    Timestamp::from_second(scheduled)
        .unwrap_or(Timestamp::UNIX_EPOCH)
        .strftime("%Y%m%d%H%M%S")
        .to_string()
}
