//! Stages a claim outside the slots, and has a pod fill it from the restore's source and check it.

use kube::ResourceExt;

use super::{Halt, InPlaceStep, Restore};
use crate::cluster::build::archive::ArchiveRestore;
use crate::cluster::build::helper::identity_for;
use crate::cluster::build::in_place::{Fill, FillSource};
use crate::cluster::plan::questions::is_unsuitable;
use crate::cluster::plan::{blocker, marks, restore};
use crate::cluster::view::{Filled, Job, JobState, View, Volume, VolumeMarks};
use crate::crd::{ArchiveSource, Evictions, RestorePhase, RestoreSpec, SecretRef, StoreBackup};
use crate::objects::is_terminating;

const EVICTIONS_MAX: i32 = 5;

/// The claim that this restore has staged.
pub(super) fn staged<'a>(restore: &Restore<'a>) -> Option<&'a Volume> {
    restore.view.in_place.outside.iter().find(|volume| {
        volume.is_staged()
            && volume.staged_for.as_deref() == Some(restore.uid)
            && volume.presence.is_usable()
            && !volume.lost
    })
}

/// The staged claim, once it holds a store that has passed its check.
pub(super) fn filled<'a>(restore: &Restore<'a>) -> Result<(&'a Volume, &'a Filled), Halt> {
    let view = restore.view;
    let Some(volume) = staged(restore) else {
        source(restore)?;
        return Err(stage(restore).into());
    };
    let Some(job) = job(view, &view.desired.fill_pod())? else {
        let (source, identity) = source(restore)?;
        return Err(InPlaceStep::FillVolume(Box::new(Fill {
            restore: restore.uid.to_owned(),
            claim: volume.name.clone(),
            source,
            identity,
        }))
        .into());
    };
    let mut filling = format!("filling volume {} in pod {}", volume.name, job.name);
    if let Some(Evictions { count, message, .. }) = &restore.status.evictions {
        filling += &format!(", after eviction {count} of at most {EVICTIONS_MAX} ({message})");
    }
    match &job.state {
        JobState::Filled(filled) => {
            if restore.is_recovery() {
                is_the_newest(restore, filled)?;
            }
            Ok((volume, filled))
        }
        JobState::Failed(why) => Err(Halt::Failed(in_own_words(why))),
        JobState::Evicted { pod_uid, message } => Err(evicted(restore, job, pod_uid, message)),
        JobState::Pending(Some(why)) => Err(Halt::wait(format!("{filling}: {why}"))),
        _ => Err(Halt::wait(filling)),
    }
}

/// Counts the eviction, and then deletes the pod so that the fill runs again.
fn evicted(restore: &Restore<'_>, job: &Job, pod_uid: &str, message: &str) -> Halt {
    let mut status = restore.status.clone();
    let evictions = status.evictions.get_or_insert_default();
    if evictions.pod_uid != pod_uid {
        *evictions = Evictions {
            count: evictions.count + 1,
            pod_uid: pod_uid.to_owned(),
            message: message.to_owned(),
        };
        let phase = status.phase.unwrap_or(RestorePhase::Preparing);
        let why = format!("pod {} was evicted: {message}", job.name);
        return Halt::Step(Box::new(restore.record(status, phase, why)));
    }
    if evictions.count >= EVICTIONS_MAX {
        return Halt::Failed(format!(
            "pod {} was evicted {EVICTIONS_MAX} times ({message}): request more memory or \
             ephemeral-storage in spec.backup.resources",
            job.name
        ));
    }
    let (name, force) = (job.name.clone(), false);
    InPlaceStep::DeleteJob { name, force }.into()
}

/// A recovery does not go on from data that is known not to be the store's newest.
fn is_the_newest(restore: &Restore<'_>, filled: &Filled) -> Result<(), Halt> {
    let (view, data) = (restore.view, &filled.data);
    let own = view.cluster_id().map(|id| id.to_string());
    let command = format!("kubectl ballast restore {} --in-place", view.desired.name);
    if filled.source_cluster != own {
        return Err(Halt::Failed(format!(
            "the newest point of {} is one of an earlier store: to take it all the same, run \
             `{command} --at latest`",
            data.source
        )));
    }
    let usable = (view.backups.all.iter())
        .filter(|it| it.outcome() == Some(true) && !it.is_disproved() && !is_terminating(*it));
    let newest = usable.filter_map(|backup| {
        let status = backup.status.as_ref().filter(|it| it.cluster_id == own)?;
        Some((status.revision?, backup.name_any()))
    });
    match newest
        .max()
        .filter(|it| it.0 > data.revision && !ignores_archive(restore))
    {
        Some((revision, backup)) => Err(Halt::Failed(format!(
            "backup {backup} has revision {revision}, and {} only {}: run `{command} --from \
             {backup}`",
            data.source, data.revision
        ))),
        None => Ok(()),
    }
}

fn ignores_archive(restore: &Restore<'_>) -> bool {
    let wish = restore.object.spec.source.survivor.as_ref();
    wish.is_some_and(|wish| wish.ignore_archive == Some(true))
}

/// The programs in the pod name their own flags, and the fields of a new store.
fn in_own_words(why: &str) -> String {
    let ignore = "recover with --ignore-archive (spec.source.survivor.ignoreArchive)";
    why.replace("bootstrap.restore.", "spec.source.")
        .replace("leave out --or-archive", ignore)
        .replace("Leave out --or-archive", &format!("Either {ignore}"))
}

/// The pod of this name. Halts if the name is not free, and the pod is not ours to use.
pub(super) fn job<'a>(view: &'a View, name: &str) -> Result<Option<&'a Job>, Halt> {
    let job = view.in_place.jobs.iter().find(|job| job.name == name);
    match job.and_then(|job| blocker(job.presence, "Pod", || name.to_owned())) {
        Some(step) => Err(Halt::wait(step.message(&view.desired))),
        None => Ok(job),
    }
}

fn stage(restore: &Restore<'_>) -> InPlaceStep {
    let view = restore.view;
    // Without a quorum no claim is known to be a voter's, and all may have grown beyond the spec.
    let grown = (view.volumes().filter(|v| !is_unsuitable(view, v)))
        .chain(source_volume(restore).and_then(|claim| old_volume(view, claim)))
        .map(|volume| volume.requested);
    InPlaceStep::StageVolume {
        restore: restore.uid.to_owned(),
        closed: restore.closed_at(),
        marks: VolumeMarks {
            epoch: 0,
            ..marks::of_new_volume(view)
        },
        bytes: grown.fold(view.new_volume_bytes(), i64::max),
    }
}

fn source_volume<'a>(restore: &Restore<'a>) -> Option<&'a str> {
    Some(&restore.object.spec.source.volume.as_ref()?.claim_name)
}

fn old_volume<'a>(view: &'a View, claim: &str) -> Option<&'a Volume> {
    view.old_volumes()
        .find(|it| it.name == claim && it.presence.is_usable() && !it.marks.learner)
}

type Source = (FillSource, Option<SecretRef>);

/// Where the data comes from, and the Secret that decrypts it.
pub(super) fn source(restore: &Restore<'_>) -> Result<Source, Halt> {
    let (view, spec) = (restore.view, &restore.object.spec.source);
    let backup = spec.backup_ref.as_ref().and_then(|wanted| {
        let mut named = view.in_place.sources.iter();
        named.find(|backup| backup.name_any() == wanted.name)
    });
    let source = match (spec.as_bootstrap(), source_volume(restore)) {
        (Some(spec), _) => from_backups(view, &spec, backup)?,
        (None, Some(claim)) if old_volume(view, claim).is_some() => FillSource::Volume {
            claim: claim.to_owned(),
            or_archive: false,
        },
        (None, Some(claim)) => {
            return Err(Halt::Failed(format!(
                "{claim} is not a voter's claim that a restore in place of {} has left",
                view.desired.name
            )));
        }
        (None, None) => from_survivors(restore)?,
    };
    let identity = identity_for(&view.desired, spec.identity_secret_ref.as_ref(), backup);
    Ok((source, identity.cloned()))
}

fn from_backups(
    view: &View,
    spec: &RestoreSpec,
    backup: Option<&StoreBackup>,
) -> Result<FillSource, Halt> {
    if let Some(source) = &spec.archive {
        let located = restore::locate(view, &own_unless_named(view, source));
        let located = located.map_err(|why| Halt::Failed(format!("source.archive: {why}")));
        return located.map(Box::new).map(FillSource::Archive);
    }
    match restore::resolve(view, spec, backup) {
        Ok(source) => Ok(FillSource::Backup(source)),
        Err(why) if backup.is_some_and(|it| !it.is_finished()) => Err(Halt::wait(why)),
        Err(why) => Err(Halt::Failed(why)),
    }
}

/// The store's name alone would also find the archives of earlier stores of that name.
fn own_unless_named(view: &View, source: &ArchiveSource) -> ArchiveSource {
    let mut source = source.clone();
    let names = [&source.folder, &source.store_name, &source.store_namespace];
    if source.storage.is_none() && names.iter().all(|name| name.is_none()) {
        let own = view.desired.archive();
        source.folder = own.map(|archive| view.desired.archive_folder(archive));
    }
    source
}

fn from_survivors(restore: &Restore<'_>) -> Result<FillSource, Halt> {
    let (view, desired) = (restore.view, &restore.view.desired);
    let archive = desired.archive().filter(|_| !ignores_archive(restore));
    let survey = restore.status.survey.clone().unwrap_or_default();
    match (survey.best_volume, archive) {
        (Some(claim), _)
            if view
                .volumes()
                .any(|v| v.name == claim && v.presence.is_usable()) =>
        {
            let or_archive = archive.is_some();
            Ok(FillSource::Volume { claim, or_archive })
        }
        (Some(claim), _) => Err(Halt::Failed(format!(
            "volume {claim} was deleted during the recovery"
        ))),
        (None, Some(archive)) => Ok(FillSource::Archive(Box::new(ArchiveRestore {
            bucket: archive.bucket.clone(),
            folder: desired.archive_folder(archive),
            source: ArchiveSource::default(),
        }))),
        (None, None) => {
            let backup = view.last_status.last_backup.as_ref();
            let findings = match survey.findings.join("; ") {
                none if none.is_empty() => none,
                some => format!(" ({some})"),
            };
            Err(Halt::Failed(format!(
                "no member's volume can be used{findings}: restore a backup with \
                 `kubectl ballast restore {} --in-place --from {}`",
                desired.name,
                backup.map_or("BACKUP", |backup| &backup.name)
            )))
        }
    }
}
