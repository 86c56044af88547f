//! Finds the store's pods and claims that wait for Kubernetes, and what Kubernetes says about them.
//!
//! Many causes appear in no status: a sandbox that cannot be created, a volume that cannot be
//! mounted or provisioned. So the events of an object are read once it has waited for a while.

use k8s_openapi::api::core::v1::{Event, PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use super::Live;
use crate::cluster::build::helper::Helper;
use crate::cluster::build::volume::is_pending;
use crate::cluster::build::{BACKUP_COMPONENT, COMPONENT_LABEL};
use crate::cluster::ownership::is_ours;
use crate::cluster::view::{Account, Awaited, Holdup, NodeWait, View};
use crate::cluster::wait::Reason;
use crate::objects::{Objects, has_label, is_terminating};
use crate::pod_state;

/// The events which show that a pod has got past the warnings before them. Other normal events,
/// such as `SandboxChanged` and `Provisioning`, only announce another attempt.
const PROGRESS: [&str; 4] = ["Scheduled", "SuccessfulAttachVolume", "Pulling", "Pulled"];

/// A pod that took this long to be scheduled has waited for more than its volume.
const LATE_SECS: i64 = 20;

/// A holdup as the object's status shows it, and the UID under which to find its events.
struct Found {
    holdup: Holdup,
    uid: Option<String>,
}

pub(super) async fn observe(objects: &Objects<'_>, view: &mut View, live: &Live) {
    view.node_wait = node_wait(view, live);

    let mut found = expansions(view, live);
    for pod in live.pods.values() {
        if is_ours(&view.desired, pod)
            && let Some(holdup) = of_pod(view, pod)
        {
            found.extend(unbound_claims(pod, &holdup, live));
            let uid = pod.uid();
            found.push(Found { holdup, uid });
        }
    }

    for Found { mut holdup, uid } in found {
        let has_waited = view.now - holdup.since >= Holdup::COMPLAINT_SECS;
        let lacks_cause = matches!(holdup.account, Account::State(_));
        if let Some(uid) = uid.filter(|_| has_waited && lacks_cause) {
            // If this list fails, the holdup is reported all the same, later and with less detail.
            let events = objects.events(&uid).await.unwrap_or_default();
            holdup.account = account_of(&events, holdup.since).unwrap_or(holdup.account);
        }
        view.holdups.push(holdup);
    }
}

/// The longest current wait for a node, or else the latest one that has ended. None while a pod
/// fails, because no new node would mend that.
fn node_wait(view: &View, live: &Live) -> Option<NodeWait> {
    let mut operations = view.last_status.operations.iter();
    let awaits_backup =
        operations.any(|operation| operation.reason == Reason::WaitingForBackup.name());
    let pods = || {
        (live.pods.values())
            .filter(|pod| is_ours(&view.desired, *pod) && !is_terminating(*pod))
            .filter(|pod| awaits_backup || !is_for_backups(view, pod))
    };
    if pods().any(|pod| pod_state::failure(pod).is_some()) {
        return None;
    }

    let created = |pod: &Pod| Some(pod.creation_timestamp()?.0.as_second());
    // An unbound claim waits for its provisioner, and not for a node.
    let lacks_node = |pod: &&Pod| {
        pod_state::unschedulable(pod).is_some_and(|why| !why.contains("unbound immediate"))
    };
    let scheduled_late = |pod: &Pod| {
        let time = pod_state::scheduled_at(pod)?;
        (time - created(pod)? >= LATE_SECS).then_some(time)
    };

    let since = pods().filter(lacks_node).filter_map(created).min();
    let ended = || {
        pods()
            .filter_map(scheduled_late)
            .max()
            .map(NodeWait::EndedAt)
    };
    since.map(NodeWait::Since).or_else(ended)
}

fn is_for_backups(view: &View, pod: &Pod) -> bool {
    // The pods of a restore in place have the label of backups, to be exempt from anti-affinity.
    let components = [BACKUP_COMPONENT, Helper::Bucket.name()];
    (components.iter()).any(|name| has_label(pod, COMPONENT_LABEL, name))
        && (view.in_place.jobs.iter()).all(|job| job.name != pod.name_any())
}

fn of_pod(view: &View, pod: &Pod) -> Option<Holdup> {
    let holdup = |awaited, since, account| Holdup {
        name: pod.name_any(),
        awaited,
        since,
        account,
        is_for_backups: is_for_backups(view, pod),
    };

    if let Some(since) = pod_state::deadline(pod) {
        // The kubelet confirms the stop by deleting the pod again, without a grace period.
        let has_stopped = pod.metadata.deletion_grace_period_seconds == Some(0);
        return Some(if has_stopped && !pod.finalizers().is_empty() {
            let words = format!("it has the finalizers {}", pod.finalizers().join(", "));
            holdup(Awaited::PodRemoval, since, Account::Complaint(words))
        } else {
            let words = "its node has not confirmed the stop".to_owned();
            holdup(Awaited::PodStop, since, Account::State(words))
        });
    }

    let since = pod_state::unstarted_since(pod)?;
    let state = || pod_state::waiting_reasons(pod).next().unwrap_or("Pending");
    let account = (pod_state::problem(pod).or_else(|| silent_scheduler(pod)))
        .map_or_else(|| Account::State(state().to_owned()), Account::Complaint);
    Some(holdup(Awaited::PodStart, since, account))
}

/// A scheduler that does not run leaves neither a condition nor an event.
fn silent_scheduler(pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref().filter(|spec| spec.node_name.is_none())?;
    let name = (spec.scheduler_name.as_ref()).filter(|name| *name != "default-scheduler")?;
    Some(format!(
        "the scheduler {name} has not placed it, and may not be running"
    ))
}

/// The claims that keep the pod from starting. A claim without a pod may be unbound by design.
fn unbound_claims(pod: &Pod, of_pod: &Holdup, live: &Live) -> Vec<Found> {
    if of_pod.awaited != Awaited::PodStart {
        return Vec::new();
    }

    let found = |claim: &PersistentVolumeClaim| Found {
        holdup: Holdup {
            name: claim.name_any(),
            awaited: Awaited::ClaimBinding,
            account: Account::State("Pending".to_owned()),
            ..of_pod.clone()
        },
        uid: claim.uid(),
    };
    let specs = pod.spec.iter();
    specs
        .flat_map(|spec| spec.volumes.iter().flatten())
        .filter_map(|volume| volume.persistent_volume_claim.as_ref())
        .filter_map(|source| live.claims.get(&source.claim_name))
        .filter(|claim| is_pending(claim))
        .map(found)
        .collect()
}

/// The data claims that are smaller than they ask to be. A claim does not record when it asked, so
/// the time is that of the wait in the status.
fn expansions(view: &View, live: &Live) -> Vec<Found> {
    let mut operations = view.last_status.operations.iter();
    let wait = operations.find(|operation| operation.reason == Reason::VolumeResizing.name());
    let Some(since) = wait.and_then(|wait| wait.since.as_ref()) else {
        return Vec::new();
    };

    view.volumes()
        .filter(|volume| {
            volume
                .capacity
                .is_some_and(|bytes| bytes < volume.requested)
        })
        .map(|volume| Found {
            holdup: Holdup {
                name: volume.name.clone(),
                awaited: Awaited::ClaimExpansion,
                since: since.0.as_second(),
                account: Account::State("Resizing".to_owned()),
                is_for_backups: false,
            },
            uid: live.claims.get(&volume.name).and_then(ResourceExt::uid),
        })
        .collect()
}

/// The newest warning from `since` on, unless the object has got past it. Else the newest event.
fn account_of(events: &[Event], since: i64) -> Option<Account> {
    let is_warning = |event: &Event| event.type_.as_deref() == Some("Warning");
    let is_progress = |event: &Event| PROGRESS.contains(&event.reason.as_deref().unwrap_or(""));

    // Times have whole seconds. Within one second, a warning is taken to be the later event.
    let event = events
        .iter()
        .filter(|event| last_seen(event) >= Some(since))
        .max_by_key(|event| {
            let is_telling = is_warning(event) || is_progress(event);
            (is_telling, last_seen(event), is_warning(event))
        })?;

    let reason = event.reason.as_deref().unwrap_or_default();
    let message = event.message.as_deref().unwrap_or_default().trim();
    let words = format!("{reason}: {message}");
    Some(if is_warning(event) {
        Account::Complaint(words)
    } else {
        Account::State(words)
    })
}

/// The kubelet and the scheduler write events through different APIs, which fill different fields.
fn last_seen(event: &Event) -> Option<i64> {
    let series = event.series.as_ref();
    let repeated = series.and_then(|series| series.last_observed_time.as_ref());
    let times = [
        repeated.map(|time| time.0),
        event.event_time.as_ref().map(|time| time.0),
        event.last_timestamp.as_ref().map(|time| time.0),
    ];
    Some(times.into_iter().flatten().max()?.as_second())
}
