//! Chooses the next step for a StoreBackup. Pure.
//!
//! The backups of a store run one at a time, in order of creation. Every wait has a timeout: a
//! missing StoreCluster, an unready store and a stuck pod all end in a failed backup.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::build::{backup_pod_hash, build_backup_pod};
use super::step::{BackupStep, Finding};
use super::view::{FALLBACK_DEADLINE_SECS, View};
use super::{check, record, verify};
use crate::agent::BackupReport;
use crate::clock::is_in_future;
use crate::cluster::build::backup::BACKUP_CONTAINER;
use crate::cluster::build::backup_file::{BackupFile, COMPRESSED_SUFFIX, ENCRYPTED_SUFFIX};
use crate::cluster::desired::{Desired, Destination};
use crate::crd::conditions::{self, READY, backup_reason, reason};
use crate::crd::labels::HASH_ANNOTATION;
use crate::crd::{BackupLocation, MemberStatus, Standing, StoreBackup, StoreBackupStatus, role};
use crate::objects::{is_owned_by, is_terminating};
use crate::pod_state;
use crate::store::AlarmType;

/// How long a StoreBackup waits for a StoreCluster that does not exist.
const CLUSTER_WAIT_SECS: i64 = 600;
/// The pause before each attempt but the first. The backup fails when no attempt is left.
const PAUSES_SECS: [i64; 2] = [15, 60];

/// Chooses the next step.
pub(crate) fn plan(view: &View) -> BackupStep {
    let uid = view.backup.uid().unwrap_or_default();
    let pod = view.pod.as_ref().filter(|pod| !is_terminating(*pod));
    let status = view.backup.status.clone().unwrap_or_default();
    if view.backup.is_finished() {
        return check::follow_claim(view, &status)
            .or_else(|| verify::plan(view, &status))
            .unwrap_or_else(|| check::plan(view, &status));
    }
    match record::read(&view.backup).filter(|_| !view.backup.has_started()) {
        Some(Ok(record)) => return recover(view, record),
        Some(Err(why)) => return fail(backup_reason::REJECTED, why),
        None => {}
    }
    if let Some(pod) = pod.filter(|pod| !is_owned_by(*pod, &uid)) {
        let name = pod.name_any();
        let message = format!("NameTaken: Pod {name} belongs to another owner; rename the backup");
        return fail(backup_reason::REJECTED, message);
    }
    match status
        .start_time
        .as_ref()
        .zip(BackupFile::recorded(&status))
    {
        None => begin(view),
        Some((_, file)) if !record::is_writer(&view.backup, &file) => was_incomplete(),
        Some((started, _)) if is_in_future(started, view.now) => {
            let message = format!("its start time {} is in the future", started.0);
            fail(backup_reason::FAILED, message)
        }
        Some((started, file)) => run(view, &status, started.0.as_second(), file),
    }
}

fn fail(reason: &'static str, message: String) -> BackupStep {
    BackupStep::Fail { reason, message }
}

fn was_incomplete() -> BackupStep {
    let message = "this StoreBackup was handed back, and had not succeeded when it was saved; \
                   it is not taken again";
    fail(backup_reason::FAILED, message.to_owned())
}

/// Seconds since the object was created.
fn age(view: &View) -> i64 {
    let created = view.backup.creation_timestamp();
    created.map_or(0, |time| view.now - time.0.as_second())
}

/// Lets an object that was handed back without its status stand for its old file again.
fn recover(view: &View, record: StoreBackupStatus) -> BackupStep {
    let Some(file) = BackupFile::recorded(&record).filter(|_| record.sha256.is_some()) else {
        return was_incomplete();
    };
    let finding = match check::look(view, &file, &record) {
        Ok(finding) => finding,
        // New backups queue behind this one. The check is repeated later.
        Err(_) if age(view) > check::TIMEOUT_SECS => {
            Finding::Unknown(format!("no result within {}s", check::TIMEOUT_SECS))
        }
        Err(step) => return step,
    };
    let record = Box::new(record);
    BackupStep::Recover { record, finding }
}

fn begin(view: &View) -> BackupStep {
    let waited = age(view);
    let name = &view.backup.spec.cluster_ref.name;
    let cluster = match &view.cluster {
        Ok(cluster) => cluster,
        Err(why) if waited > CLUSTER_WAIT_SECS => {
            return fail(backup_reason::REJECTED, why.clone());
        }
        Err(why) => {
            return BackupStep::Wait {
                message: why.clone(),
            };
        }
    };
    if let Some(sign) = record::sign_of_a_past(&view.backup, &cluster.uid, &view.store, view.now) {
        let message = format!(
            "{sign}, and it records no file; it is not taken now, because its name stands for \
             earlier data"
        );
        return fail(backup_reason::REJECTED, message);
    }
    let Some(spec) = &cluster.backup else {
        let message = format!("StoreCluster {name} has no backup storage: set spec.backup");
        return fail(backup_reason::REJECTED, message);
    };
    let ahead = view
        .others
        .iter()
        .find(|other| is_ahead_of(other, &view.backup));
    // A store that lost writes have stopped still serves snapshots, and should be saved first.
    let is_ready = conditions::get(&view.store.conditions, READY)
        .is_some_and(|ready| ready.status == "True" || ready.reason == reason::WRITES_LOST);
    let blocker = ahead
        .map(|other| format!("waiting for backup {} to finish", other.name_any()))
        .or_else(|| (!is_ready).then(|| format!("StoreCluster {name} is not ready")))
        // The backups ahead wait for a quorum themselves.
        .filter(|_| view.backup.survivor().is_none());
    if waited > spec.deadline_secs {
        let why = blocker.map_or_default(|why| format!(": {why}"));
        let message = format!("did not start within {}s{why}", spec.deadline_secs);
        return fail(backup_reason::DEADLINE_EXCEEDED, message);
    }
    if let Some(message) = blocker {
        return BackupStep::Wait { message };
    }
    let suffix = match spec.encryption {
        Some(_) => ENCRYPTED_SUFFIX,
        None if spec.compressed => COMPRESSED_SUFFIX,
        None => "",
    };
    let name = record::file_name(&view.backup) + suffix;
    let file = match &spec.destination {
        Destination::Claim(claim, _) => BackupFile::Claim(BackupLocation {
            claim_name: claim.clone(),
            path: format!("{}/{name}", cluster.uid),
        }),
        Destination::Bucket(bucket) => {
            let key = bucket.key(&format!("{}/{name}", cluster.bucket_folder()));
            BackupFile::object(bucket, key)
        }
    };
    BackupStep::Begin {
        cluster_uid: cluster.uid.clone(),
        file,
    }
}

/// The member to read from: one that has caught up, and whose data is not wrong. If possible it is
/// not the member of the previous attempt, and not the leader.
fn source<'a>(members: &'a [MemberStatus], previous: Option<&String>) -> Option<&'a MemberStatus> {
    let corrupt = AlarmType::Corrupt.as_str_name();
    // Where there is a higher side, a member that was not compared may be on the lower one.
    let higher = (members.iter().map(|member| member.mismatch))
        .find(|standing| *standing == Some(Standing::Higher));

    members
        .iter()
        .filter(|member| member.mismatch == higher.flatten() && member.only_copy.is_none())
        .filter(|m| m.ready && m.alarms.iter().all(|alarm| alarm != corrupt))
        .min_by_key(|m| {
            (
                Some(&m.name) == previous,
                m.role.as_deref() != Some(role::FOLLOWER),
            )
        })
}

/// Whether `other` is ahead in the queue: it has started, or was created earlier.
fn is_ahead_of(other: &StoreBackup, this: &StoreBackup) -> bool {
    if other.is_finished() || is_terminating(other) {
        return false;
    }
    let key = |b: &StoreBackup| (b.creation_timestamp(), b.name_any());
    other.has_started() || key(other) < key(this)
}

fn run(view: &View, status: &StoreBackupStatus, started: i64, file: BackupFile) -> BackupStep {
    // Check the result before the deadline: a written file counts even if the operator is late.
    let problem = match view
        .pod
        .as_ref()
        .filter(|pod| !is_terminating(*pod))
        .and_then(result)
    {
        Some(Ok(report)) => return BackupStep::Complete(report),
        Some(Err(problem)) => Some(problem),
        None => None,
    };
    let cluster = match &view.cluster {
        Ok(cluster) if status.cluster_uid.as_ref() == Some(&cluster.uid) => cluster,
        Ok(_) => {
            let message = "the StoreCluster was deleted while the backup ran";
            return fail(backup_reason::FAILED, message.to_owned());
        }
        Err(why) => return fail(backup_reason::FAILED, why.clone()),
    };
    let deadline = cluster
        .backup
        .as_ref()
        .map_or(FALLBACK_DEADLINE_SECS, |b| b.deadline_secs);
    if view.now > started + deadline {
        let last = status.message.as_deref().unwrap_or_default();
        return fail(
            backup_reason::DEADLINE_EXCEEDED,
            format!("did not finish within {deadline}s: {last}"),
        );
    }
    let Some(pod) = &view.pod else {
        return attempt(view, status, file, cluster);
    };
    let outdated = pod.annotations().get(HASH_ANNOTATION) != Some(&backup_pod_hash(cluster));
    let pause = PAUSES_SECS.get(status.failed_attempts.unsigned_abs() as usize);
    match problem {
        Some(message) if let Some(pause) = pause => {
            // Leave the next attempt most of the remaining time.
            let at = view.now + (*pause).min((started + deadline - view.now) / 4);
            BackupStep::Retry { message, at }
        }
        Some(message) => fail(backup_reason::FAILED, message),
        None if is_terminating(pod) && is_pausing(view, status) => BackupStep::Pause,
        None if is_terminating(pod) => BackupStep::Wait {
            message: "waiting for the pod of the previous attempt to terminate".to_owned(),
        },
        // Replace a stuck pod as soon as the spec is corrected, without waiting for the deadline.
        None if outdated && pod_state::problem(pod).is_some() => BackupStep::DeletePod,
        None => BackupStep::Wait {
            message: pod_state::problem(pod)
                .unwrap_or_else(|| format!("the backup pod is {}", pod_state::phase(pod))),
        },
    }
}

fn is_pausing(view: &View, status: &StoreBackupStatus) -> bool {
    let next = status.next_attempt_time.as_ref();
    next.is_some_and(|time| view.now < time.0.as_second())
}

/// Starts the next pod.
fn attempt(
    view: &View,
    status: &StoreBackupStatus,
    file: BackupFile,
    cluster: &Desired,
) -> BackupStep {
    if is_pausing(view, status) {
        return BackupStep::Pause;
    }
    let (members, store) = (&view.store.members, &cluster.name);
    let member = match view.backup.survivor() {
        Some(name) => (members.iter().find(|member| member.name == *name))
            .ok_or_else(|| format!("StoreCluster {store} has no member {name:?}")),
        None => source(members, status.member.as_ref()).ok_or_else(|| {
            if members.iter().any(|member| member.mismatch.is_some()) {
                return format!("no member of StoreCluster {store} with the right data is ready");
            }
            format!("no member of StoreCluster {store} is ready")
        }),
    };
    let (member, cluster_id) = match (member, &view.store.cluster_id) {
        (Ok(member), Some(id)) => (member, id),
        (Err(message), _) => return BackupStep::Wait { message },
        (_, None) => {
            let message = format!("StoreCluster {store} has no cluster ID yet");
            return BackupStep::Wait { message };
        }
    };
    let file = file.with_access_of(cluster);
    let pod = build_backup_pod(&view.backup, &file, member, cluster, cluster_id);
    BackupStep::CreatePod(Box::new(pod))
}

/// The pod's result, once its backup container has exited or can never start.
fn result(pod: &Pod) -> Option<Result<BackupReport, String>> {
    let result = pod_state::outcome(pod, BACKUP_CONTAINER).result()?;
    Some(result.and_then(|report| {
        serde_json::from_str(&report)
            .map_err(|error| format!("cannot parse the backup pod's report: {error}"))
    }))
}
