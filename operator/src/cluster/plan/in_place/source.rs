//! Finds the data that a StoreRestore asks for: a backup, an archive, an old claim or a survivor.

use kube::ResourceExt;

use super::{Halt, Restore};
use crate::cluster::build::archive::ArchiveRestore;
use crate::cluster::build::helper::identity_for;
use crate::cluster::build::in_place::FillSource;
use crate::cluster::plan::restore as new_store;
use crate::cluster::view::{View, Volume};
use crate::crd::{ArchiveSource, RestoreSpec, SecretRef, StoreBackup};

/// Where the data comes from.
pub(super) struct Source {
    pub data: FillSource,
    /// The Secret that decrypts the data.
    pub identity: Option<SecretRef>,
}

/// The restore's source. Halts if that is not ready yet, or cannot be used at all.
pub(super) fn resolve(restore: &Restore<'_>) -> Result<Source, Halt> {
    let view = restore.view;
    let spec = &restore.object.spec.source;
    let backup = named_backup(restore);

    let data = if let Some(bootstrap) = spec.as_bootstrap() {
        from_backup_or_archive(view, &bootstrap, backup)?
    } else if let Some(wanted) = &spec.volume {
        from_old_volume(restore, &wanted.claim_name)?
    } else {
        from_survivors(restore)?
    };

    let identity = identity_for(&view.desired, spec.identity_secret_ref.as_ref(), backup);
    Ok(Source {
        data,
        identity: identity.cloned(),
    })
}

/// The StoreBackup that `source.backupRef` names, if it exists.
pub(super) fn named_backup<'a>(restore: &Restore<'a>) -> Option<&'a StoreBackup> {
    let wanted = restore.object.spec.source.backup_ref.as_ref()?;
    let mut backups = restore.view.in_place.sources.iter();
    backups.find(|backup| backup.name_any() == wanted.name)
}

/// The claim that `source.volume` names, if it is a voter's that an earlier restore has left.
pub(super) fn old_volume<'a>(restore: &Restore<'a>) -> Option<&'a Volume> {
    let wanted = restore.object.spec.source.volume.as_ref()?;
    restore.view.old_volumes().find(|volume| {
        volume.name == wanted.claim_name && volume.presence.is_usable() && !volume.marks.learner
    })
}

fn from_old_volume(restore: &Restore<'_>, claim: &str) -> Result<FillSource, Halt> {
    if old_volume(restore).is_none() {
        return Err(Halt::Failed(format!(
            "{claim} is not a voter's claim that a restore in place of {} has left",
            restore.view.desired.name
        )));
    }
    Ok(FillSource::Volume {
        claim: claim.to_owned(),
        or_archive: false,
    })
}

/// Resolves the sources that a new store can name too.
fn from_backup_or_archive(
    view: &View,
    spec: &RestoreSpec,
    backup: Option<&StoreBackup>,
) -> Result<FillSource, Halt> {
    if let Some(archive) = &spec.archive {
        return match new_store::locate(view, &own_archive_by_default(view, archive)) {
            Ok(located) => Ok(FillSource::Archive(Box::new(located))),
            Err(why) => Err(Halt::Failed(format!("source.archive: {why}"))),
        };
    }

    // A new store waits for any source. A restore in place waits only for a backup that is still
    // running, so that it cannot replace the store's data unexpectedly at some later time.
    match new_store::resolve(view, spec, backup) {
        Ok(source) => Ok(FillSource::Backup(source)),
        Err(why) if backup.is_some_and(|backup| !backup.is_finished()) => Err(Halt::wait(why)),
        Err(why) => Err(Halt::Failed(why)),
    }
}

/// Fills in this store's own folder if the source names no place. The default for a new store is to
/// search by name, which would also find the archives of earlier stores of that name.
fn own_archive_by_default(view: &View, source: &ArchiveSource) -> ArchiveSource {
    let names_a_place = source.storage.is_some()
        || source.folder.is_some()
        || source.store_name.is_some()
        || source.store_namespace.is_some();
    if names_a_place {
        return source.clone();
    }

    let own_archive = view.desired.archive();
    ArchiveSource {
        folder: own_archive.map(|archive| view.desired.archive_folder(archive)),
        ..source.clone()
    }
}

/// The source of a recovery: the survey's best volume, or else the archive. The recovery fails if
/// there is neither, because only the user may choose to go back to a backup.
fn from_survivors(restore: &Restore<'_>) -> Result<FillSource, Halt> {
    let view = restore.view;
    let desired = &view.desired;
    let archive = desired.archive().filter(|_| !restore.ignores_archive());
    let survey = restore.status.survey.clone().unwrap_or_default();

    if let Some(claim) = survey.best_volume {
        // Falling back to the archive could lose writes that the survey has seen.
        let still_exists = view
            .volumes()
            .any(|volume| volume.name == claim && volume.presence.is_usable());
        if !still_exists {
            return Err(Halt::Failed(format!(
                "volume {claim} was deleted during the recovery"
            )));
        }
        // The fill pod compares the volume with the archive, and takes the newer.
        return Ok(FillSource::Volume {
            claim,
            or_archive: archive.is_some(),
        });
    }

    if let Some(archive) = archive {
        return Ok(FillSource::Archive(Box::new(ArchiveRestore {
            bucket: archive.bucket.clone(),
            folder: desired.archive_folder(archive),
            source: ArchiveSource::default(),
        })));
    }

    let mut findings = survey.findings.join("; ");
    if !findings.is_empty() {
        findings = format!(" ({findings})");
    }
    if restore.has_side() {
        return Err(Halt::Failed(format!(
            "no volume of the chosen side can be used{findings}: see `kubectl ballast status {}`",
            desired.name
        )));
    }

    let last_backup = view.last_status.last_backup.as_ref();
    Err(Halt::Failed(format!(
        "no member's volume can be used{findings}: restore a backup with \
         `kubectl ballast restore {} --in-place --from {}`",
        desired.name,
        last_backup.map_or("BACKUP", |backup| &backup.name)
    )))
}
