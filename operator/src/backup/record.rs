//! Copies a backup's status to an annotation, and recognizes an object that was handed back. Pure.
//!
//! Tools such as Velero save an object's annotations but drop its status. Without the copy, the
//! object would look new and its name would come to mean today's data.

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};

use crate::cluster::build::backup_file::{BackupFile, COMPRESSED_SUFFIX, ENCRYPTED_SUFFIX};
use crate::cluster::build::neighbours::VELERO_LABEL;
use crate::crd::labels::{CLUSTER_UID_LABEL, RECORD_ANNOTATION, SCHEDULED_AT_ANNOTATION};
use crate::crd::{StoreBackup, StoreBackupStatus, StoreClusterStatus};

#[derive(Serialize, Deserialize)]
struct Record {
    name: String,
    status: StoreBackupStatus,
}

/// The annotation's new value, if it is missing or out of date.
pub(crate) fn update(backup: &StoreBackup) -> Option<String> {
    let status = backup.status.as_ref().filter(|_| !backup.is_pending())?;
    let old = backup.annotations().get(RECORD_ANNOTATION);
    if old.is_some() && BackupFile::recorded(status).is_none() {
        return None;
    }
    let status = StoreBackupStatus {
        observed_generation: None,
        conditions: Vec::new(),
        failed_attempts: 0,
        next_attempt_time: None,
        next_check_time: None,
        verify_start_time: None,
        claim_uid: None,
        file_unconfirmed: false,
        message: None,
        ..status.clone()
    };
    let name = backup.name_any();
    let new = serde_json::to_string(&Record { name, status }).expect("a record is plain data");
    (old != Some(&new)).then_some(new)
}

/// The status that the object had before it was handed back, or why that cannot be read. None for
/// an object without a record.
pub(crate) fn read(backup: &StoreBackup) -> Option<Result<StoreBackupStatus, String>> {
    let text = backup.annotations().get(RECORD_ANNOTATION)?;
    let why = match serde_json::from_str::<Record>(text) {
        Ok(record) if record.name == backup.name_any() => return Some(Ok(record.status)),
        Ok(record) => format!("describes the backup {}", record.name),
        Err(error) => format!("cannot be parsed ({error})"),
    };
    Some(Err(format!(
        "the annotation {RECORD_ANNOTATION} {why}: create the StoreBackup without it to take a \
         new backup"
    )))
}

/// The claim that holds the file, by the status or else by the record.
pub(crate) fn claim_name(backup: &StoreBackup) -> Option<String> {
    let location = match &backup.status {
        Some(status) if !backup.is_pending() => status.location.clone(),
        _ => read(backup)?.ok()?.location,
    };
    Some(location?.claim_name)
}

/// What shows that a pending object is an old one, saved by a tool before it had a record.
pub(crate) fn sign_of_a_past(
    backup: &StoreBackup,
    store_uid: &str,
    store: &StoreClusterStatus,
    now: i64,
) -> Option<&'static str> {
    let labels = backup.labels();
    let scheduled = backup.annotations().get(SCHEDULED_AT_ANNOTATION);
    let scheduled = scheduled.and_then(|text| text.parse::<Timestamp>().ok());
    let last = store.last_schedule_time.as_ref().map(|time| time.0);
    if labels.contains_key(VELERO_LABEL) {
        Some("Velero restored it")
    } else if labels
        .get(CLUSTER_UID_LABEL)
        .is_some_and(|uid| uid != store_uid)
    {
        Some("it was created for an earlier StoreCluster")
    } else if scheduled
        .zip(last)
        .is_some_and(|(own, last)| own < last && last.as_second() <= now)
    {
        Some("a later backup has been scheduled")
    } else {
        None
    }
}

/// The name of the file that this object writes, without the suffix of a packed file. With the UID
/// in it, no other object has it.
pub(crate) fn file_name(backup: &StoreBackup) -> String {
    let uid = backup.uid().unwrap_or_default();
    format!("{}-{uid:.8}.db", backup.name_any())
}

/// Whether the file is this object's own, and not that of an object whose status it has inherited.
///
/// Users can edit the annotation, so a status that came from it proves nothing.
pub(crate) fn is_writer(backup: &StoreBackup, file: &BackupFile) -> bool {
    let (uri, name) = (file.uri(), file_name(backup));
    let has = |suffix| uri.ends_with(&format!("/{name}{suffix}"));
    backup.status.as_ref().is_some_and(|s| !s.handed_back)
        && ["", COMPRESSED_SUFFIX, ENCRYPTED_SUFFIX]
            .into_iter()
            .any(has)
}
