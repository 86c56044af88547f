//! Reads a store's StoreRestores, and summarises the pods that work for them.
//!
//! Such a pod is a *job*. The *fill* restores data onto the staged claim, and then checks it. A
//! *survey* only checks the claim of a stopped member. Both report the check as an `Inspection`.

use std::collections::BTreeSet;

use ballast_api::{ClusterId, MemberId};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::backups::read_backup;
use super::{Live, read_missing};
use crate::agent::Inspection;
use crate::cluster::build::helper::{AGENT_CONTAINER, Helper, restored_revision};
use crate::cluster::build::in_place::{SURVEY_CONTAINER, job_hash};
use crate::cluster::desired::Desired;
use crate::cluster::ownership::presence;
use crate::cluster::view::{Filled, Job, JobState, Survey, View};
use crate::crd::labels::{HASH_ANNOTATION, RESTORED_FROM_ANNOTATION, STAGED_FOR_ANNOTATION};
use crate::crd::{RestoredData, RestoredPoint, StoreRestore};
use crate::objects::{Objects, RequestError};
use crate::pod_state::{self, Outcome};

/// The unfinished StoreRestores of a namespace.
pub(super) async fn unfinished(objects: &Objects<'_>) -> Result<Vec<StoreRestore>, RequestError> {
    let mut all: Vec<StoreRestore> = objects.list("").await?;
    all.retain(|restore| !restore.is_finished());
    Ok(all)
}

/// Records those of the namespace's `restores` that concern this store, their sources and the jobs.
pub(super) async fn observe(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
    mut restores: Vec<StoreRestore>,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    restores.retain(|restore| restore.spec.cluster_ref.name == desired.name);

    // A source is read by name, because it may be another store's backup.
    for restore in &restores {
        if let Some(source) = &restore.spec.source.backup_ref {
            let backup = read_backup(objects, &source.name).await?;
            view.in_place.sources.extend(backup);
        }
    }

    // An unlabelled pod with a job's name matters only while a restore may need the name.
    let surveys = view
        .slots
        .keys()
        .map(|ordinal| desired.survey_pod(*ordinal));
    let job_names: BTreeSet<String> = surveys.chain([desired.fill_pod()]).collect();
    if !restores.is_empty() {
        read_missing(objects, &mut live.pods, job_names.clone()).await?;
    }
    view.in_place.restores = restores;

    // The annotation finds a survey whose slot is gone, so that the planner can delete it.
    view.in_place.jobs = live
        .pods
        .iter()
        .filter(|(name, pod)| {
            job_names.contains(*name) || pod.annotations().contains_key(STAGED_FOR_ANNOTATION)
        })
        .map(|(_, pod)| summarise(&desired, pod))
        .collect();
    Ok(())
}

fn summarise(desired: &Desired, pod: &Pod) -> Job {
    let annotation = |key| pod.annotations().get(key);
    let state = state(desired, pod);

    // A result stays valid. A job without one is replaced if its pod has ended, or if the user has
    // changed the settings that may have kept it from starting.
    let is_current = match state {
        JobState::Pending(_) | JobState::Running => {
            !pod_state::has_terminated(pod)
                && annotation(HASH_ANNOTATION) == Some(&job_hash(desired))
        }
        _ => true,
    };

    // The planner deletes a pod by force after its deadline, so a pod that no restore has created
    // gets none.
    let restore_uid = annotation(STAGED_FOR_ANNOTATION);
    let deadline = pod_state::deadline(pod).filter(|_| restore_uid.is_some());

    Job {
        name: pod.name_any(),
        presence: presence(desired, Some(pod), |_| is_current),
        deadline,
        restore: restore_uid.cloned().unwrap_or_default(),
        claim: pod_state::claim(pod, "data").unwrap_or_default().to_owned(),
        source_claim: pod_state::claim(pod, "source").map(str::to_owned),
        state,
    }
}

fn state(desired: &Desired, pod: &Pod) -> JobState {
    let is_fill = pod.name_any() == desired.fill_pod();

    // The check is the last container of both kinds of job.
    if let Outcome::Succeeded(exit) = pod_state::outcome(pod, SURVEY_CONTAINER) {
        let report = exit.message.as_deref().unwrap_or_default();
        return match serde_json::from_str(report) {
            Ok(inspection) if is_fill => match filled(pod, &inspection) {
                Ok(filled) => JobState::Filled(Box::new(filled)),
                Err(why) => JobState::Failed(why),
            },
            Ok(inspection) => JobState::Surveyed(survey(inspection)),
            Err(error) => JobState::Failed(format!("cannot read the check's result: {error}")),
        };
    }

    // The kubelet restarts a survey that fails. The fill runs once, so its failure is a result.
    if is_fill && let Some(failure) = fill_failure(pod) {
        return failure;
    }

    match pod_state::problem(pod) {
        None if pod_state::phase(pod) == "Running" => JobState::Running,
        problem => JobState::Pending(problem),
    }
}

/// How the fill has failed, if it has.
fn fill_failure(pod: &Pod) -> Option<JobState> {
    // A kubelet evicts a pod for lack of disk or memory, which the fill itself may have caused.
    if let Some(status) = &pod.status
        && status.reason.as_deref() == Some("Evicted")
    {
        let message = status.message.as_deref().unwrap_or_default();
        return Some(JobState::Evicted {
            pod_uid: pod.uid().unwrap_or_default(),
            message: message.trim().to_owned(),
        });
    }

    // A pod that was drained or preempted says nothing about the source, and runs again.
    if pod_state::is_disrupted(pod) {
        return None;
    }

    [AGENT_CONTAINER, Helper::Restore.name(), SURVEY_CONTAINER]
        .into_iter()
        .find_map(|container| match pod_state::outcome(pod, container) {
            Outcome::Failed(exit) => {
                let why = pod_state::naming_key_secret(pod, &pod_state::crash_message(exit));
                Some(JobState::Failed(why))
            }
            _ => None,
        })
}

fn survey(inspection: Inspection) -> Survey {
    Survey {
        cluster_id: parse_id(inspection.cluster_id.as_deref()).map(ClusterId),
        term: inspection.term.unwrap_or(0),
        index: inspection.index.unwrap_or(0),
        revision: inspection.revision.unwrap_or(0),
        problem: inspection.problems.into_iter().next(),
    }
}

/// What a finished fill has put on the staged claim, or why the store must not switch to it.
fn filled(pod: &Pod, inspection: &Inspection) -> Result<Filled, String> {
    if let Some(problem) = inspection.problems.first() {
        return Err(format!("the restored data fails its check: {problem}"));
    }
    reported_fill(pod, inspection)
        .ok_or_else(|| "the restore has not reported its result".to_owned())
}

/// Combines the reports of the fill's containers. None if a part is missing or unreadable.
fn reported_fill(pod: &Pod, inspection: &Inspection) -> Option<Filled> {
    // The check tells the identity and the first revision of the new cluster.
    let cluster_id = ClusterId(parse_id(inspection.cluster_id.as_deref())?);
    let mut filled = Filled {
        cluster_id,
        member_id: MemberId(parse_id(inspection.member_id.as_deref())?),
        source_cluster: None,
        data: RestoredData {
            start_revision: inspection.revision?,
            cluster_id: cluster_id.to_string(),
            ..RestoredData::default()
        },
    };

    // The restore tells where the data came from. For a backup it reports only a revision, and the
    // pod's annotation names the file. For any other source it reports a `RestoredPoint`.
    let report = restored_revision(pod)?;
    if let Some(backup_uri) = pod.annotations().get(RESTORED_FROM_ANNOTATION) {
        filled.data.source.clone_from(backup_uri);
        filled.data.revision = report.parse().ok()?;
    } else {
        let point: RestoredPoint = serde_json::from_str(report).ok()?;
        filled.data.source = point.uri;
        filled.data.revision = point.revision;
        filled.data.time = Some(point.time);
        filled.data.warnings = point.warnings;
        filled.source_cluster = Some(point.cluster_id);
    }
    Some(filled)
}

/// Parses the ID of a cluster or a member, which is hexadecimal.
fn parse_id(id: Option<&str>) -> Option<u64> {
    u64::from_str_radix(id?, 16).ok()
}
