//! Reads a store's StoreRestores, and summarises the pods that work for them.

use ballast_api::{ClusterId, MemberId};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::core::DeserializeGuard;

use super::{Live, complete};
use crate::agent::Inspection;
use crate::cluster::build::helper::{AGENT_CONTAINER, Helper, restored_revision};
use crate::cluster::build::in_place::{SURVEY_CONTAINER, job_hash};
use crate::cluster::desired::Desired;
use crate::cluster::ownership::presence;
use crate::cluster::view::{Filled, Job, JobState, Survey, View};
use crate::crd::labels::{HASH_ANNOTATION, RESTORED_FROM_ANNOTATION, STAGED_FOR_ANNOTATION};
use crate::crd::{RestoredData, RestoredPoint, StoreBackup, StoreRestore};
use crate::objects::{Objects, RequestError};
use crate::pod_state::{self, Outcome};

/// The unfinished StoreRestores of a namespace.
pub(super) async fn unfinished(objects: &Objects<'_>) -> Result<Vec<StoreRestore>, RequestError> {
    let mut all: Vec<StoreRestore> = match objects.list("").await {
        // A role that was written for an earlier release does not allow this list.
        Err(error) if error.is_refusal() => Vec::new(),
        listed => listed?,
    };
    all.retain(|restore| !restore.is_finished());
    Ok(all)
}

pub(super) async fn observe(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
    mut restores: Vec<StoreRestore>,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    restores.retain(|restore| restore.spec.cluster_ref.name == desired.name);
    for wanted in restores.iter().flat_map(|it| &it.spec.source.backup_ref) {
        let backup = objects.get::<DeserializeGuard<StoreBackup>>(&wanted.name);
        let backup = backup.await?.and_then(|guard| guard.0.ok());
        view.in_place.sources.extend(backup);
    }
    let surveys = view.slots.keys().map(|n| desired.survey_pod(*n));
    let names: Vec<String> = surveys.chain([desired.fill_pod()]).collect();
    if !restores.is_empty() {
        complete(objects, &mut live.pods, names.iter().cloned().collect()).await?;
    }
    view.in_place.restores = restores;
    let jobs = live.pods.iter().filter(|(name, pod)| {
        names.contains(name) || pod.annotations().contains_key(STAGED_FOR_ANNOTATION)
    });
    view.in_place.jobs = jobs.map(|(_, pod)| summarise(&desired, pod)).collect();
    Ok(())
}

fn summarise(desired: &Desired, pod: &Pod) -> Job {
    let annotation = |key| pod.annotations().get(key);
    let state = state(desired, pod);
    let is_current = match state {
        JobState::Pending(_) | JobState::Running => {
            !pod_state::has_terminated(pod)
                && annotation(HASH_ANNOTATION) == Some(&job_hash(desired))
        }
        _ => true,
    };
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    let presence = presence(desired, Some(pod), |_| is_current);
    Job {
        name: pod.name_any(),
        presence,
        // Only our own pods are ever forced.
        deadline: deadline
            .filter(|_| annotation(STAGED_FOR_ANNOTATION).is_some())
            .map(|time| time.0.as_second()),
        restore: annotation(STAGED_FOR_ANNOTATION)
            .cloned()
            .unwrap_or_default(),
        claim: pod_state::claim(pod, "data").unwrap_or_default().to_owned(),
        state,
    }
}

fn state(desired: &Desired, pod: &Pod) -> JobState {
    let is_fill = pod.name_any() == desired.fill_pod();
    if let Outcome::Succeeded(exit) = pod_state::outcome(pod, SURVEY_CONTAINER, None) {
        let found = serde_json::from_str(exit.message.as_deref().unwrap_or_default());
        return match found {
            Ok(found) if is_fill => filled(pod, found).map_or_else(JobState::Failed, |filled| {
                JobState::Filled(Box::new(filled))
            }),
            Ok(found) => JobState::Surveyed(survey(found)),
            Err(error) => JobState::Failed(format!("cannot read the check's result: {error}")),
        };
    }
    let status = pod.status.as_ref().filter(|_| is_fill);
    if let Some(status) = status.filter(|it| it.reason.as_deref() == Some("Evicted")) {
        return JobState::Evicted {
            pod_uid: pod.uid().unwrap_or_default(),
            message: status
                .message
                .as_deref()
                .unwrap_or_default()
                .trim()
                .to_owned(),
        };
    }
    // A pod that was drained or preempted says nothing about the source, and runs again.
    let failed = [AGENT_CONTAINER, Helper::Restore.name(), SURVEY_CONTAINER]
        .into_iter()
        .find_map(|name| match pod_state::outcome(pod, name, None) {
            Outcome::Failed(exit) => Some(exit),
            _ => None,
        })
        .filter(|_| is_fill && !pod_state::is_disrupted(pod));
    match (failed, pod_state::problem(pod)) {
        (Some(exit), _) => JobState::Failed(pod_state::crash_message(exit)),
        (None, None) if pod_state::phase(pod) == "Running" => JobState::Running,
        (None, why) => JobState::Pending(why),
    }
}

fn survey(found: Inspection) -> Survey {
    Survey {
        cluster_id: hex(found.cluster_id.as_deref()).map(ClusterId),
        term: found.term.unwrap_or(0),
        index: found.index.unwrap_or(0),
        revision: found.revision.unwrap_or(0),
        problem: found.problems.into_iter().next(),
    }
}

fn filled(pod: &Pod, found: Inspection) -> Result<Filled, String> {
    let Inspection {
        cluster_id,
        member_id,
        revision,
        problems,
        ..
    } = found;
    if let Some(problem) = problems.first() {
        return Err(format!("the restored data fails its check: {problem}"));
    }
    let unreadable = || "the restore has not reported its result".to_owned();
    let ids = hex(cluster_id.as_deref()).zip(hex(member_id.as_deref()));
    let ((cluster_id, member_id), start) = ids.zip(revision).ok_or_else(unreadable)?;
    let mut filled = Filled {
        cluster_id: ClusterId(cluster_id),
        member_id: MemberId(member_id),
        source_cluster: None,
        data: RestoredData {
            start_revision: start,
            cluster_id: ClusterId(cluster_id).to_string(),
            ..RestoredData::default()
        },
    };
    let (data, reported) = (
        &mut filled.data,
        restored_revision(pod).ok_or_else(unreadable)?,
    );
    if let Some(backup) = pod.annotations().get(RESTORED_FROM_ANNOTATION) {
        data.source.clone_from(backup);
        data.revision = reported.parse().map_err(|_| unreadable())?;
        return Ok(filled);
    }
    let point: RestoredPoint = serde_json::from_str(reported).map_err(|_| unreadable())?;
    (data.source, data.revision) = (point.uri, point.revision);
    (data.time, data.warnings) = (Some(point.time), point.warnings);
    filled.source_cluster = Some(point.cluster_id);
    Ok(filled)
}

fn hex(id: Option<&str>) -> Option<u64> {
    u64::from_str_radix(id?, 16).ok()
}
