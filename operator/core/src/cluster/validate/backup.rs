//! Validates `spec.backup`: StoreBackups, their proofs, and the archive.

use ballast_archive::keys::check_recipient;
use ballast_text::duration;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::{backup_claim, requirements};
use crate::cluster::desired::{DesiredArchive, DesiredBackup, Destination};
use crate::crd::{ArchiveSpec, BackupSpec, PodSecurity, StoreClusterSpec};
use crate::schedule::Schedule;

const BASE_EVERY_SECS: u64 = 6 * 3600;
const KEEP_SECS: u64 = 7 * 86_400;
/// Stands in for an invalid `keep`, so that a typo deletes nothing.
const KEEP_ALL_SECS: u64 = 3650 * 86_400;

pub(super) fn validate(
    store: &StoreClusterSpec,
    name: &str,
    uid: &str,
    invalid: &mut Vec<String>,
) -> Option<DesiredBackup> {
    let spec = store.backup.as_ref()?;
    let destination = match (&spec.storage.pvc, spec.storage.bucket()) {
        (Some(pvc), _) => Destination::Claim(backup_claim(name, pvc), pvc.clone()),
        (None, Some(bucket)) => Destination::Bucket(Box::new(bucket)),
        (None, None) => {
            let why = "backup.storage: this release supports only pvc, s3, gcs and azure";
            invalid.push(why.to_owned());
            return None;
        }
    };
    // A claim was sized for `count` backups, and once it is full every backup fails.
    let min_age = match destination {
        Destination::Claim(..) => 0,
        Destination::Bucket(_) => 86_400,
    };
    let delay = delay_secs(uid, spec.spread_seconds.unwrap_or(0));
    let parse = |text| Schedule::parse(text, spec.time_zone.as_deref()).map(|it| it.delayed(delay));
    let schedule = spec.schedule.as_deref().map(parse).transpose();
    let schedule_error = schedule
        .as_ref()
        .err()
        .map(|error| format!("backup.schedule: {error}"));
    invalid.extend(schedule_error.clone());
    let verify_schedule = spec.verify.as_ref().and_then(|verify| {
        let report = |error| invalid.push(format!("backup.verify.schedule: {error}"));
        parse(verify.schedule()).map_err(report).ok()
    });
    // Encryption stays on, so backups fail instead of being written in plain text.
    for recipient in spec.encryption.iter().flat_map(|keys| &keys.recipients) {
        if let Err(error) = check_recipient(recipient) {
            invalid.push(format!("backup.encryption.recipients: {error}"));
        }
    }
    Some(DesiredBackup {
        schedule_error,
        schedule: schedule.unwrap_or_default(),
        resources: spec.resources.as_ref().map(requirements),
        suspend: spec.suspend,
        keep: usize::try_from(spec.retention.count).unwrap_or(1).max(1),
        min_age_secs: spec.retention.min_age_seconds.map_or(min_age, i64::from),
        deadline_secs: i64::from(spec.deadline_seconds),
        destination,
        compressed: spec.is_compressed(),
        encryption: spec.encryption.clone(),
        verify_schedule,
        verify_scratch: spec.verify.as_ref().and_then(|v| v.scratch_size.clone()),
        archive_bucket: spec.archive_bucket(),
        archive: (spec.archive.as_ref()).and_then(|own| archive(store, spec, own, invalid)),
    })
}

/// A number from 0 to `spread` that is the same for a store in every release.
fn delay_secs(uid: &str, spread: i32) -> i64 {
    let digest = Sha256::digest(uid);
    let number = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
    i64::from(number % (spread.unsigned_abs() + 1))
}

fn archive(
    store: &StoreClusterSpec,
    backup: &BackupSpec,
    spec: &ArchiveSpec,
    invalid: &mut Vec<String>,
) -> Option<DesiredArchive> {
    let Some(bucket) = backup.archive_bucket() else {
        invalid.push("backup.archive.storage: the archive needs a bucket".to_owned());
        return None;
    };
    if spec.scratch_storage_class_name.is_some() && spec.scratch_size.is_none() {
        invalid
            .push("backup.archive.scratchStorageClassName: a claim needs scratchSize".to_owned());
    }
    let mut seconds = |field: &str, text: Option<&str>, absent: u64, unreadable: u64| {
        let why = match text.map(duration::retention) {
            None => return absent,
            Some(Ok(duration)) if duration.as_secs() > 0 => return duration.as_secs(),
            Some(Ok(_)) => "must be at least a second".to_owned(),
            Some(Err(why)) => why,
        };
        invalid.push(format!("backup.archive.{field}: {why}"));
        unreadable
    };
    let (base_every, keep) = (spec.base_every.as_deref(), spec.keep.as_deref());
    let resources = spec.resources.as_ref().or(backup.resources.as_ref());
    Some(DesiredArchive {
        bucket,
        interval_secs: spec.interval_seconds.map_or(5, i32::unsigned_abs),
        base_every_secs: seconds("baseEvery", base_every, BASE_EVERY_SECS, BASE_EVERY_SECS),
        keep_secs: seconds("keep", keep, KEEP_SECS, KEEP_ALL_SECS),
        keep_daily: spec.keep_daily.map_or(0, i32::unsigned_abs),
        keep_weekly: spec.keep_weekly.map_or(0, i32::unsigned_abs),
        scratch_size: spec.scratch_size.clone(),
        scratch_class: spec.scratch_storage_class_name.clone(),
        resources: resources.map(requirements),
        portable_spec: portable(store),
    })
}

/// The parts of a spec that fit any Kubernetes cluster. They lie in the bucket unencrypted, so
/// `options` and `metadata`, which may hold credentials, are not among them. Nor are settings of
/// mere tuning: each change of these parts restarts the archiver, and costs a new base.
fn portable(store: &StoreClusterSpec) -> Value {
    let mut all = json!(store);
    let mut kept = json!({ "storage": { "size": store.storage.size } });
    if let Some(rule) = &store.storage.auto_grow {
        kept["storage"]["autoGrow"] = json!(rule);
    }
    if store.security != PodSecurity::default() {
        kept["security"] = json!(store.security);
    }
    for field in [
        "replicas",
        "quota",
        "prefixQuotas",
        "auth",
        "compaction",
        "resources",
        "tolerations",
        "serviceAccountName",
        "runtimeClassName",
        "backup",
    ] {
        if let Some(value) = all.get_mut(field) {
            kept[field] = value.take();
        }
    }
    kept
}
