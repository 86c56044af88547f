//! Stages a claim outside the slots, and has a pod fill it from the restore's source and check it.

use kube::ResourceExt;

use super::source::{self, Source};
use super::{Halt, InPlaceStep, Restore};
use crate::cluster::build::in_place::Fill;
use crate::cluster::plan::questions::is_unsuitable;
use crate::cluster::plan::restore::advice_on_former_bucket;
use crate::cluster::plan::{blocker, marks};
use crate::cluster::view::{Filled, Job, JobState, View, Volume, VolumeMarks};
use crate::crd::{Evictions, RestorePhase};
use crate::objects::is_terminating;

/// The restore fails when its fill has been evicted this often.
const EVICTIONS_MAX: i32 = 5;

/// A staged claim that holds a store which has passed its check.
pub(super) struct FilledVolume<'a> {
    pub volume: &'a Volume,
    pub filled: &'a Filled,
}

/// The claim that this restore has staged.
pub(super) fn staged<'a>(restore: &Restore<'a>) -> Option<&'a Volume> {
    restore.view.in_place.outside.iter().find(|volume| {
        volume.is_staged()
            && volume.staged_for.as_deref() == Some(restore.uid)
            && volume.presence.is_usable()
            && !volume.lost
    })
}

/// The staged claim, once it is filled. Until then it halts with the next step of the fill.
pub(super) fn filled<'a>(restore: &Restore<'a>) -> Result<FilledVolume<'a>, Halt> {
    let view = restore.view;

    let Some(volume) = staged(restore) else {
        // No claim is created for a source that is missing or not ready.
        source::resolve(restore)?;
        return Err(stage(restore).into());
    };

    let Some(job) = job(view, &view.desired.fill_pod())? else {
        let Source { data, identity } = source::resolve(restore)?;
        let fill = Fill {
            restore: restore.uid.to_owned(),
            claim: volume.name.clone(),
            source: data,
            identity,
        };
        return Err(InPlaceStep::FillVolume(Box::new(fill)).into());
    };

    match &job.state {
        JobState::Filled(filled) => {
            if restore.is_recovery() {
                check_is_newest(restore, filled)?;
            }
            Ok(FilledVolume { volume, filled })
        }
        JobState::Failed(why) => {
            let advice = advice_on_former_bucket(view, source::named_backup(restore));
            let why = in_words_of_store_restore(restore, why);
            Err(Halt::Failed(why + &advice.unwrap_or_default()))
        }
        JobState::Evicted { pod_uid, message } => Err(evicted(restore, job, pod_uid, message)),
        JobState::Pending(_) | JobState::Running | JobState::Surveyed(_) => {
            Err(Halt::wait(progress(restore, volume, job)))
        }
    }
}

/// The helper pod of this name. Halts while a terminating pod, or another owner's, has the name.
pub(super) fn job<'a>(view: &'a View, name: &str) -> Result<Option<&'a Job>, Halt> {
    let job = view.in_place.jobs.iter().find(|job| job.name == name);
    match job.and_then(|job| blocker(job.presence, "Pod", || name.to_owned())) {
        Some(wait) => Err(Halt::wait(wait.message(&view.desired))),
        None => Ok(job),
    }
}

/// The step that creates the claim to fill.
fn stage(restore: &Restore<'_>) -> InPlaceStep {
    let view = restore.view;

    // The claims may have grown beyond the spec, and their data must fit. `new_volume_bytes` looks
    // only at the voters' claims, and without a quorum no claim is known to be a voter's.
    let bytes = view
        .volumes()
        .filter(|volume| !is_unsuitable(view, volume))
        .chain(source::old_volume(restore))
        .map(|volume| volume.requested)
        .fold(view.new_volume_bytes(), i64::max);

    InPlaceStep::StageVolume {
        restore: restore.uid.to_owned(),
        closed: restore.closed_at(),
        marks: VolumeMarks {
            // Without an epoch the claim stays outside the slots, until the switch gives it one.
            epoch: 0,
            ..marks::of_new_volume(view)
        },
        bytes,
    }
}

/// The message for a fill that is under way.
fn progress(restore: &Restore<'_>, volume: &Volume, job: &Job) -> String {
    let mut text = format!("filling volume {} in pod {}", volume.name, job.name);
    if let Some(Evictions { count, message, .. }) = &restore.status.evictions {
        text += &format!(", after eviction {count} of at most {EVICTIONS_MAX} ({message})");
    }
    if let JobState::Pending(Some(why)) = &job.state {
        text += &format!(": {why}");
    }
    text
}

/// Counts the eviction in one pass, and deletes the pod in a later one, so that the fill runs
/// again.
fn evicted(restore: &Restore<'_>, job: &Job, pod_uid: &str, message: &str) -> Halt {
    let counted = restore.status.evictions.clone().unwrap_or_default();

    // The pod is the only evidence of its eviction, so it is counted before it is deleted. Its UID
    // keeps it from being counted twice.
    if counted.pod_uid != pod_uid {
        let mut status = restore.status.clone();
        status.evictions = Some(Evictions {
            count: counted.count + 1,
            pod_uid: pod_uid.to_owned(),
            message: message.to_owned(),
        });
        let phase = status.phase.unwrap_or(RestorePhase::Preparing);
        let why = format!("pod {} was evicted: {message}", job.name);
        return Halt::Step(Box::new(restore.record(status, phase, why)));
    }

    if counted.count >= EVICTIONS_MAX {
        return Halt::Failed(format!(
            "pod {} was evicted {EVICTIONS_MAX} times ({message}): request more memory or \
             ephemeral-storage in spec.backup.resources",
            job.name
        ));
    }

    Halt::from(InPlaceStep::DeleteJob {
        name: job.name.clone(),
        force: false,
    })
}

/// Fails a recovery whose data is known not to be the store's newest. The message names the command
/// with which the user can go on.
fn check_is_newest(restore: &Restore<'_>, filled: &Filled) -> Result<(), Halt> {
    let view = restore.view;
    let data = &filled.data;
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let command = format!("kubectl ballast restore {} --in-place", view.desired.name);

    // The archive's newest point may be from before an earlier restore in place.
    if filled.source_cluster != cluster_id {
        return Err(Halt::Failed(format!(
            "the newest point of {} is one of an earlier store: to take it all the same, run \
             `{command} --at latest`",
            data.source
        )));
    }

    // `ignoreArchive` is for a bucket that cannot be reached, so it leaves out the backups too.
    if restore.ignores_archive() {
        return Ok(());
    }

    let newest_backup = (view.backups.all.iter())
        .filter(|backup| backup.outcome() == Some(true))
        .filter(|backup| !backup.is_disproved() && !is_terminating(*backup))
        .filter_map(|backup| {
            let status = backup.status.as_ref()?;
            // The revisions of another cluster say nothing about this one's.
            let revision = status
                .revision
                .filter(|_| status.cluster_id == cluster_id)?;
            Some((revision, backup.name_any()))
        })
        .max();
    match newest_backup {
        Some((revision, backup)) if revision > data.revision => Err(Halt::Failed(format!(
            "backup {backup} has revision {revision}, and {} only {}: run `{command} --from \
             {backup}`",
            data.source, data.revision
        ))),
        _ => Ok(()),
    }
}

/// Rewords the fill pod's error. Its programs name their own flags and the fields of a new store,
/// but the user can only set the fields of a StoreRestore.
fn in_words_of_store_restore(restore: &Restore<'_>, why: &str) -> String {
    let ignore = "recover with --ignore-archive (spec.source.survivor.ignoreArchive)";
    // Some of these commands stand on lines of their own, where no backticks mark them.
    let (store, namespace) = (&restore.view.desired.name, &restore.view.desired.namespace);
    let in_place = format!("kubectl ballast restore {store} -n {namespace} --in-place");
    let from_archive = format!("{in_place} --at latest");

    let text = (why.replace("bootstrap.restore.", "spec.source."))
        .replace("leave out --or-archive", ignore)
        .replace("Leave out --or-archive", &format!("Either {ignore}"))
        .replace("Without --or-archive", &format!("If you {ignore}"))
        .replace(
            "give the archive as --from",
            &format!("run `{from_archive}`"),
        );
    if !restore.is_recovery() {
        return text;
    }

    // A recovery cannot choose a point of the archive, and a restore can.
    let lines: Vec<String> = text.lines().map(with_remark_as_comment).collect();
    lines
        .join("\n")
        .replace("Add one of:", "To take the archive instead, run one of:")
        .replace("  --timeline=", &format!("  {from_archive} --timeline="))
        .replace(": --timeline=", &format!(": {in_place} --timeline="))
}

/// Lets a shell skip the remark that follows the flags of a timeline, so that it can be pasted too.
fn with_remark_as_comment(line: &str) -> String {
    if line.starts_with("  --timeline=") {
        line.replacen("    ", "    # ", 1)
    } else if line.contains(": --timeline=") {
        line.replacen(" (", " # (", 1)
    } else {
        line.to_owned()
    }
}
