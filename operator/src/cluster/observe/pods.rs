//! Summarises the pods of a store's members, and its check pod.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Live, complete};
use crate::cluster::build::helper::{Helper, check_hash};
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::neighbours::eviction_changes;
use crate::cluster::build::pod::STORE_CONTAINER;
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{Ordinal, ordinal_of, parse_volume_name};
use crate::cluster::ownership::{has_metadata, is_ours, presence};
use crate::cluster::plan::is_outdated;
use crate::cluster::version::{image_tag, printed_release};
use crate::cluster::view::{
    Check, CheckState, MemberPod, PodMarks, PodState, Presence, Requests, Transport, View,
};
use crate::crd::labels::{
    CHECKED_INPUTS_ANNOTATION, DEFRAGMENT_REQUEST, HASH_ANNOTATION, INPUTS_ANNOTATION,
    LEAD_REQUEST, RESTART_REQUEST, SECRET_ANNOTATION, SERVING_LABEL, TRANSPORT_ANNOTATION,
    VOLUME_SIZE_ANNOTATION,
};
use crate::objects::{Objects, RequestError, has_label};
use crate::pod_state;

pub(super) fn observe_members(view: &mut View, live: &Live) {
    let desired = view.desired.clone();
    let inputs = PodInputs::of(&desired);
    for (name, pod) in &live.pods {
        if let Some(ordinal) = ordinal_of(&desired.name, name) {
            view.slot_mut(ordinal).pod = Some(summarise(&desired, &inputs, pod));
        }
    }
}

fn summarise(desired: &Desired, wanted: &PodInputs, pod: &Pod) -> MemberPod {
    if !is_ours(desired, pod) {
        return MemberPod {
            presence: Presence::Foreign,
            ..MemberPod::default()
        };
    }
    let annotation = |key: &str| pod.annotations().get(key);
    let flag = |name| pod_state::argument(pod, STORE_CONTAINER, name);
    let (inputs, needs_check) = match annotation(INPUTS_ANNOTATION) {
        Some(hash) => (
            hash.clone(),
            annotation(CHECKED_INPUTS_ANNOTATION) != Some(&wanted.checked_hash()),
        ),
        None if wanted.describe(pod) => (wanted.hash(), false),
        None => ("unknown".to_owned(), true),
    };
    let created = pod
        .creation_timestamp()
        .map_or(0, |time| time.0.as_second());
    let is_marked = |pod: &Pod| {
        has_metadata(desired, pod)
            && annotation(INPUTS_ANNOTATION).is_some()
            && !pod.owner_references().is_empty()
            && eviction_changes(desired, pod.annotations()).count() == 0
    };
    MemberPod {
        presence: presence(desired, Some(pod), is_marked),
        marks: PodMarks {
            serving: has_label(pod, SERVING_LABEL, "true"),
            secret: annotation(SECRET_ANNOTATION).cloned(),
        },
        requests: Requests {
            restart: annotation(RESTART_REQUEST).is_some(),
            lead: annotation(LEAD_REQUEST).is_some(),
            defragment: annotation(DEFRAGMENT_REQUEST).is_some(),
        },
        state: state(pod),
        created,
        since: pod_state::ready_transition(pod).unwrap_or(created),
        started_at: pod_state::started_at(pod, STORE_CONTAINER),
        deadline: pod
            .metadata
            .deletion_timestamp
            .as_ref()
            .map(|time| time.0.as_second()),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        claim: pod_state::claim(pod, "data").unwrap_or_default().to_owned(),
        volume_bytes: annotation(VOLUME_SIZE_ANNOTATION).and_then(|bytes| bytes.parse().ok()),
        image: pod_state::container(pod, STORE_CONTAINER)
            .and_then(|c| c.image.clone())
            .unwrap_or_default(),
        transport: annotation(TRANSPORT_ANNOTATION)
            .and_then(|name| Transport::parse(name))
            .unwrap_or_default(),
        inputs,
        needs_check,
        lacks_pull_secret: lacks_pull_secret(desired, pod),
        one_learner: flag("--max-learners").is_none(),
        always_founds: flag("--initial-cluster-state") == Some("new"),
    }
}

fn state(pod: &Pod) -> PodState {
    if pod_state::has_terminated(pod) {
        PodState::Terminated
    } else if pod_state::is_ready(pod) {
        PodState::Ready
    } else if let Some(message) = pod_state::failure(pod) {
        let exit = pod_state::exit(pod, STORE_CONTAINER);
        let exit_status = exit.and_then(|exit| u8::try_from(exit.exit_code).ok());
        PodState::Failing {
            exit_status,
            message,
        }
    } else {
        pod_state::unschedulable(pod).map_or(PodState::NotReady, PodState::Unschedulable)
    }
}

fn lacks_pull_secret(desired: &Desired, pod: &Pod) -> bool {
    let has = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.image_pull_secrets.as_deref());
    desired
        .pod
        .image_pull_secrets
        .iter()
        .any(|secret| !has.unwrap_or_default().contains(secret))
        && pod_state::failure(pod).is_some_and(|why| why.contains("ImagePull"))
}

pub(super) async fn observe_check(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = &view.desired;
    let (name, container) = (Helper::Check.pod_name(desired), Helper::Check.name());
    if view.slots.values().any(|slot| is_outdated(view, slot)) {
        complete(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };
    let passed = pod_state::outcome(pod, container, None).has_succeeded();
    let presence = presence(desired, Some(pod), |pod| {
        pod.annotations().get(HASH_ANNOTATION) == Some(&check_hash(view))
            && (passed || !pod_state::has_terminated(pod))
    });
    let state = if passed && presence == Presence::Current {
        // An API server that cannot reach the kubelet has no logs. The tag then has to do.
        let log = objects.log(&name, container).await.unwrap_or_default();
        let release = printed_release(&log).or(image_tag(&desired.image));
        CheckState::Passed {
            release: release.map(str::to_owned),
        }
    } else {
        pod_state::problem(pod).map_or(CheckState::Running, CheckState::Failed)
    };
    let volume =
        pod_state::claim(pod, "data").and_then(|claim| parse_volume_name(&desired.name, claim));
    view.check = Some(Check {
        ordinal: volume.map_or(Ordinal::FIRST, |(ordinal, _)| ordinal),
        presence,
        state,
    });
    Ok(())
}
