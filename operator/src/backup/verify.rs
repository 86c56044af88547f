//! Plans the proofs of a finished backup. Pure.
//!
//! ```text
//! a proof is due -> the status records its start -> a pod restores the file
//!     -> the status records the outcome -> the pod is deleted
//! ```
//!
//! Every proof ends with an outcome within the backup's deadline, so every request gets an answer.
//! The schedule counts from the latest proof of any of the store's backups.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::build::{VERIFY_CONTAINER, build_verify_pod};
use super::check::{TIMEOUT_SECS, access, lost_claim};
use super::step::BackupStep;
use super::view::{FALLBACK_DEADLINE_SECS, View};
use crate::clock::{self, is_in_future};
use crate::cluster::build::backup_file::BackupFile;
use crate::cluster::desired::Desired;
use crate::crd::labels::VERIFY_REQUEST;
use crate::crd::{BackupProof, ProofOutcome, StoreBackup, StoreBackupStatus, StoreClusterStatus};
use crate::objects::{is_owned_by, is_terminating};
use crate::pod_state;

/// Pause after a scheduled proof that could not run. The operator sees no change to a Secret.
const RETRY_SECS: i64 = 900;
const STOPPED_SINCE: &str = "; a later proof could not run: ";

/// The next step of a proof, unless there is none to take.
pub(super) fn plan(view: &View, status: &StoreBackupStatus) -> Option<BackupStep> {
    if let Some(started) = &status.verify_start_time {
        return Some(run(view, status, (view.now - started.0.as_second()).abs()));
    }
    if !is_requested(&view.backup) && next_time(view).is_none_or(|time| time > view.now) {
        return None;
    }
    // A claim is attached to one node at a time, and a new backup matters more.
    let is_writing = |other: &StoreBackup| other.has_started() && !other.is_finished();
    let is_claim_busy = status.location.is_some() && view.others.iter().any(is_writing);
    match own_pod(view) {
        // The check of the file ends its pod, or deletes the one that is left.
        Some(pod) if !is_terminating(pod) => None,
        None if !is_claim_busy => Some(BackupStep::BeginProof),
        _ => Some(wait("waiting for another pod before the proof")),
    }
}

/// Whether the backup's annotation asks for a proof that it has not got.
pub(crate) fn is_requested(backup: &StoreBackup) -> bool {
    let request = backup.annotations().get(VERIFY_REQUEST);
    request.is_some() && request != backup.proof().and_then(|proof| proof.request.as_ref())
}

/// Whether the plan of this finished backup depends on the store's other backups.
pub(crate) fn needs_others(
    backup: &StoreBackup,
    store: &Desired,
    status: &StoreClusterStatus,
) -> bool {
    is_requested(backup) || may_be_scheduled(backup, store, status)
}

/// Spares the older backups a listing of all others.
fn may_be_scheduled(backup: &StoreBackup, store: &Desired, status: &StoreClusterStatus) -> bool {
    let ended = backup
        .status
        .as_ref()
        .and_then(|s| s.completion_time.as_ref());
    let last = status.last_backup.as_ref();
    (store.backup.as_ref()).is_some_and(|spec| spec.verify_schedule.is_some())
        && store.replicas > 0
        && last.is_none_or(|last| ended >= Some(&last.time))
}

/// When the schedule next asks for a proof of this backup, as long as it stays the newest.
pub(crate) fn next_time(view: &View) -> Option<i64> {
    let this = &view.backup;
    let store = access(view, &BackupFile::recorded(this.status.as_ref()?)?)?;
    let schedule = store.backup.as_ref()?.verify_schedule.as_ref()?;
    let all = || {
        let is_ours = |b: &&StoreBackup| b.is_of(&store.uid, view.store.cluster_id.as_deref());
        let all = view.others.iter().filter(|b| !is_terminating(*b));
        all.chain([this]).filter(is_ours)
    };
    let newest = all()
        .filter(|b| b.outcome() == Some(true) && b.survivor().is_none())
        .filter_map(|b| Some((b.ended(view.now)?, b.name_any())))
        .max()?;
    if !may_be_scheduled(this, store, &view.store)
        || newest.1 != this.name_any()
        || this.is_unconfirmed()
        || all().any(StoreBackup::is_being_proved)
    {
        return None;
    }
    // The proof of a file that is gone says nothing about the backups that are left.
    let present = || all().filter(|backup| !backup.is_missing());

    // Retention and the alert wait for a proof that passes.
    let tested = present().filter(|backup| backup.proof().is_some());
    let newest_tested = tested.max_by_key(|backup| (backup.ended(view.now), backup.name_any()));
    if this.proof().is_none() && newest_tested.is_some_and(StoreBackup::is_disproved) {
        return Some(view.now);
    }

    let proofs = present().filter_map(StoreBackup::proof);
    let proofs = proofs.filter(|proof| !is_in_future(&proof.time, view.now));
    // Of two proofs in one second, this backup's is the later.
    let Some(last) = proofs.max_by_key(|proof| proof.time.0) else {
        return Some(view.now);
    };
    let time = last.time.0.as_second();
    let scheduled = schedule.next_after(time, store.created);
    match last.outcome {
        ProofOutcome::CouldNotRun => scheduled.into_iter().chain([time + RETRY_SECS]).min(),
        ProofOutcome::Failed if this.proof().is_none() => Some(view.now),
        ProofOutcome::Passed | ProofOutcome::Failed => scheduled,
    }
}

fn run(view: &View, status: &StoreBackupStatus, age: i64) -> BackupStep {
    let pod = own_pod(view).filter(|pod| !is_terminating(*pod));
    // Before the deadline: an outcome counts even if the operator is late.
    if let Some(proof) = pod.and_then(|pod| outcome(view, pod)) {
        return proved(view, proof);
    }
    let spec = view.cluster.as_ref().ok().and_then(|c| c.backup.as_ref());
    let mut limit = spec.map_or(FALLBACK_DEADLINE_SECS, |spec| spec.deadline_secs);
    let problem = pod.and_then(pod_state::problem);
    if problem.is_some() {
        limit = limit.min(TIMEOUT_SECS);
    }
    if age > limit {
        let why = problem.unwrap_or_else(|| format!("no result within {limit}s"));
        return could_not_run(view, why);
    }
    if lost_claim(view, status).is_some() {
        return could_not_run(view, "the backup's claim is gone".to_owned());
    }
    if own_pod(view).is_some() {
        return wait("the proof is running");
    }
    let Some(file) = BackupFile::recorded(status).filter(|_| status.sha256.is_some()) else {
        return could_not_run(view, "this backup has written no file".to_owned());
    };
    match (access(view, &file), &view.pod) {
        (None, _) => {
            let why = "no active store of that name writes its backups there";
            could_not_run(view, why.to_owned())
        }
        (_, Some(pod)) => {
            let why = format!("Pod {} belongs to another owner", pod.name_any());
            could_not_run(view, why)
        }
        (Some(store), None) => {
            let pod = build_verify_pod(&view.backup, &file.with_access_of(store), store);
            BackupStep::CreatePod(Box::new(pod))
        }
    }
}

/// The pod's outcome, once its container has exited or can never start.
fn outcome(view: &View, pod: &Pod) -> Option<BackupProof> {
    let why = match pod_state::outcome(pod, VERIFY_CONTAINER).result()? {
        Ok(report) => match serde_json::from_str(&report) {
            Ok(proof) => return Some(proof),
            Err(error) => format!("cannot parse the report of the proof's pod: {error}"),
        },
        // The agent reports even a failed proof with status 0, so this is a crash or an eviction.
        Err(why) => pod_state::failure(pod).unwrap_or(why),
    };
    let now = clock::at(view.now);
    Some(BackupProof::stopped(now, ProofOutcome::CouldNotRun, why))
}

/// Ends the proof without a verdict.
pub(crate) fn could_not_run(view: &View, why: String) -> BackupStep {
    let now = clock::at(view.now);
    let proof = BackupProof::stopped(now, ProofOutcome::CouldNotRun, why);
    proved(view, proof)
}

fn proved(view: &View, mut proof: BackupProof) -> BackupStep {
    // A request that came while the pod ran gets a proof of its own.
    let asked = own_pod(view).map_or(view.backup.annotations(), ResourceExt::annotations);
    proof.request = asked.get(VERIFY_REQUEST).cloned();
    proof.time = clock::at(view.now);
    // A damaged file does not become good again because a later proof was stopped.
    if let Some(earlier) = view.backup.proof()
        && (earlier.outcome, proof.outcome) == (ProofOutcome::Failed, ProofOutcome::CouldNotRun)
    {
        let found = earlier.message.as_deref().unwrap_or_default();
        let found = found.split(STOPPED_SINCE).next().unwrap_or_default();
        proof.outcome = ProofOutcome::Failed;
        proof.message = (proof.message).map(|why| format!("{found}{STOPPED_SINCE}{why}"));
    }
    BackupStep::Proved(proof)
}

fn own_pod(view: &View) -> Option<&Pod> {
    let uid = view.backup.uid().unwrap_or_default();
    view.pod.as_ref().filter(|pod| is_owned_by(*pod, &uid))
}

fn wait(message: &str) -> BackupStep {
    let message = message.to_owned();
    BackupStep::Wait { message }
}
