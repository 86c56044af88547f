//! Summarises the pods of a store's members, and its check pod.

use ballast_api::supervision::{ExitReason, exit};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Live, read_missing};
use crate::cluster::build::check::check_hash;
use crate::cluster::build::helper::Helper;
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::neighbours::eviction_changes;
use crate::cluster::build::pod::{AWAIT_ROLE_FLAG, STORE_CONTAINER};
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{Ordinal, ordinal_of, parse_volume_name};
use crate::cluster::ownership::{has_metadata, is_ours, presence};
use crate::cluster::plan::{is_outdated, is_relocating};
use crate::cluster::version::{image_tag, minor};
use crate::cluster::view::{
    Check, CheckState, MemberPod, PodMarks, PodState, Presence, Requests, Slot, Transport, View,
};
use crate::crd::labels::{
    CHECKED_INPUTS_ANNOTATION, DEFRAGMENT_REQUEST, HASH_ANNOTATION, INPUTS_ANNOTATION,
    LEAD_REQUEST, RESTART_REQUEST, SECRET_ANNOTATION, SERVING_LABEL, SUCCESSOR_OF_ANNOTATION,
    TRANSPORT_ANNOTATION, VOLUME_SIZE_ANNOTATION,
};
use crate::objects::{Objects, RequestError, has_label};
use crate::pod_state;
use crate::store::release::printed_release;

/// Puts each pod that has a member's name into its slot.
pub(super) fn observe_members(view: &mut View, live: &Live) {
    let desired = view.desired.clone();
    let checked_inputs = PodInputs::of(&desired).checked_hash();
    for (name, pod) in &live.pods {
        let Some(ordinal) = ordinal_of(&desired.name, name) else {
            continue;
        };
        view.slot_mut(ordinal).pod = Some(summarise(&desired, &checked_inputs, pod));

        if let Some(reason) = reason_in_words(view, &view.slots[&ordinal])
            && let Some(pod) = &mut view.slot_mut(ordinal).pod
        {
            pod.exit_reason = Some(reason);
        }
    }
}

/// `checked_inputs` is the hash of those inputs of the spec that a check pod must try first.
fn summarise(desired: &Desired, checked_inputs: &String, pod: &Pod) -> MemberPod {
    // Another owner's pod only blocks the name, and says nothing about the member.
    if !is_ours(desired, pod) {
        return MemberPod {
            presence: Presence::Foreign,
            ..MemberPod::default()
        };
    }

    let annotation = |key: &str| pod.annotations().get(key);
    let created = pod
        .creation_timestamp()
        .map_or(0, |time| time.0.as_second());
    MemberPod {
        presence: presence(desired, Some(pod), |pod| has_member_metadata(desired, pod)),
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
        exit_reason: pod_state::exit(pod, STORE_CONTAINER).and_then(pod_state::exit_reason),
        created,
        since: pod_state::ready_transition(pod).unwrap_or(created),
        started_at: pod_state::started_at(pod, STORE_CONTAINER),
        deadline: pod_state::deadline(pod),
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        lost_node: None,
        oom_killed_at: pod_state::oom_killed_at(pod, STORE_CONTAINER),
        claim: pod_state::claim(pod, "data").unwrap_or_default().to_owned(),
        volume_bytes: annotation(VOLUME_SIZE_ANNOTATION).and_then(|bytes| bytes.parse().ok()),
        image: pod_state::container(pod, STORE_CONTAINER)
            .and_then(|container| container.image.clone())
            .unwrap_or_default(),
        transport: annotation(TRANSPORT_ANNOTATION)
            .and_then(|name| Transport::parse(name))
            .unwrap_or_default(),
        awaited_role: pod_state::argument(pod, STORE_CONTAINER, AWAIT_ROLE_FLAG).map(str::to_owned),
        inputs: annotation(INPUTS_ANNOTATION).cloned().unwrap_or_default(),
        needs_check: annotation(CHECKED_INPUTS_ANNOTATION) != Some(checked_inputs),
        lacks_pull_secret: lacks_pull_secret(desired, pod),
    }
}

/// Needed only beside release 0.6.0, whose members give no typed reason for their exit.
fn reason_in_words(view: &View, slot: &Slot) -> Option<ExitReason> {
    let is_later = view.recorded_release(slot).and_then(minor) > Some((0, 6));
    let PodState::Failing { message, .. } = &slot.pod.as_ref()?.state else {
        return None;
    };

    // A member that was killed may have last logged the same words about a peer.
    let is_set_back = matches!(slot.exit_status(), Some(1 | exit::DATA_LOST))
        && message.contains("has lost log entries");
    (is_set_back && !is_later).then_some(ExitReason::SetBack)
}

/// Whether a member's pod has all labels and annotations that it should have, and an owner.
fn has_member_metadata(desired: &Desired, pod: &Pod) -> bool {
    has_metadata(desired, &desired.metadata.annotations, pod)
        && !pod.owner_references().is_empty()
        && eviction_changes(desired, pod.annotations()).count() == 0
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

/// Whether the pod cannot pull its image, and the spec has a pull secret that the pod lacks. Only a
/// new pod can get that secret.
fn lacks_pull_secret(desired: &Desired, pod: &Pod) -> bool {
    let present = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.image_pull_secrets.as_deref())
        .unwrap_or_default();
    let mut wanted = desired.pod.image_pull_secrets.iter();
    wanted.any(|secret| !present.contains(secret))
        && pod_state::failure(pod).is_some_and(|why| why.contains("ImagePull"))
}

/// Reads the pod that tries a changed spec before a member is stopped for it.
pub(super) async fn observe_check(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = &view.desired;
    let name = Helper::Check.pod_name(desired);
    let container = Helper::Check.name();

    // Pods are listed by their labels, so somebody else's pod of this name must be read by itself.
    // It matters only while an update may need the name.
    if view.slots.values().any(|slot| is_outdated(view, slot)) {
        read_missing(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };

    // The check before a restart names its member only by the claim that it declares.
    let replaced = pod.annotations().get(SUCCESSOR_OF_ANNOTATION);
    let by_claim = || Some(parse_volume_name(&desired.name, pod_state::claim(pod, "data")?)?.0);
    let ordinal = (replaced.and_then(|member| ordinal_of(&desired.name, member)))
        .or_else(by_claim)
        .unwrap_or(Ordinal::FIRST);
    let slot = view.slots.get(&ordinal);
    let has_right_kind = replaced.is_some() == slot.is_some_and(|slot| is_relocating(view, slot));

    // The check must run again if it tried an earlier spec, or if its pod ended without a result.
    let passed = pod_state::outcome(pod, container).has_succeeded();
    let presence = presence(desired, Some(pod), |pod| {
        let tries_this_spec = pod.annotations().get(HASH_ANNOTATION) == Some(&check_hash(view));
        tries_this_spec && has_right_kind && (passed || !pod_state::has_terminated(pod))
    });

    let state = if passed && presence == Presence::Current {
        // The check prints the image's release. An API server that cannot reach the kubelet has no
        // logs, and the image's tag then stands in.
        let log = objects.log(&name, container).await.unwrap_or_default();
        let release = printed_release(&log).or(image_tag(&desired.image));
        CheckState::Passed {
            release: release.map(str::to_owned),
        }
    } else if let Some(why) = pod_state::unschedulable(pod) {
        CheckState::Unschedulable(why)
    } else {
        pod_state::failure(pod).map_or(CheckState::Running, CheckState::Failed)
    };

    view.check = Some(Check {
        ordinal,
        presence,
        state,
    });
    Ok(())
}
