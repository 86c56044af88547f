//! Builds the pod that tries a changed spec before a member is stopped or replaced for it.
//!
//! The pod runs the new image and flags with `--version`, while the member still serves.

use k8s_openapi::api::core::v1::{
    Container, Pod, PodAffinity, PodAffinityTerm, PodSpec, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::ResourceExt;

use super::arguments::member_args;
use super::hash;
use super::helper::{GRACE_SECS, Helper, helper_pod, in_store_image};
use super::inputs::PodInputs;
use super::pod::{STORE_BINARY, STORE_CONTAINER, claim_volume};
use super::spread::{NODE_LABEL, ignore_member, place_apart};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::desired::pod_settings::{PodSettings, extra_resources};
use crate::cluster::view::{View, Volume};
use crate::crd::labels::{MEMBER_LABEL, SUCCESSOR_OF_ANNOTATION};
use crate::pod_state;

/// The check before a restart. It prefers the member's node, to pull the image there, and requests
/// the extra resources that the new pod needs.
pub fn build_check_pod(view: &View, volume: &Volume, member: &Pod) -> Pod {
    let wanted = &view.desired.pod;
    let running = pod_state::container(member, STORE_CONTAINER);
    let old = running.and_then(|container| container.resources.clone());
    let extra =
        (wanted.resources.as_ref()).map(|new| extra_resources(&old.unwrap_or_default(), new));

    let mut settings = wanted.for_helper(extra);
    settings.affinity.pod_affinity = Some(PodAffinity {
        preferred_during_scheduling_ignored_during_execution: Some(vec![beside(member)]),
        ..wanted.affinity.pod_affinity.clone().unwrap_or_default()
    });
    let mut pod = check_pod(view, volume.ordinal, member, settings);

    // The claim is declared but not mounted, so the scheduler picks a node that can reach it.
    let claim = claim_volume("data", &volume.name);
    pod.spec.get_or_insert_default().volumes = Some(vec![claim]);
    pod
}

/// The check before a member gives up its volume for a new placement. It needs a node on which the
/// member's successor could run, and so makes an autoscaler add one.
pub fn build_placement_check_pod(view: &View, ordinal: Ordinal, member: &Pod) -> Pod {
    let name = member.name_any();
    let mut settings = view.desired.pod.clone();
    place_apart(&mut settings, &view.desired.name);
    ignore_member(&mut settings, &name);

    let mut pod = check_pod(view, ordinal, member, settings);
    pod.annotations_mut()
        .insert(SUCCESSOR_OF_ANNOTATION.to_owned(), name);
    pod
}

/// The hash of everything that a check pod tries.
pub fn check_hash(view: &View) -> String {
    let (desired, tls) = (&view.desired, view.transport.has_tls());
    hash(&(
        PodInputs::of(desired).checked_hash(),
        &desired.pod.image_pull_secrets,
        tls,
    ))
}

fn check_pod(view: &View, ordinal: Ordinal, member: &Pod, mut settings: PodSettings) -> Pod {
    let desired = &view.desired;

    // With a higher priority it could preempt the member.
    let priority = (member.spec.as_ref()).and_then(|spec| spec.priority_class_name.clone());
    settings.priority_class_name = priority.unwrap_or_default();

    let mut args = member_args(view, ordinal, &PodInputs::of(desired));
    args.push("--version".to_owned());
    let check = Container {
        command: Some(vec![STORE_BINARY.to_owned()]),
        args: Some(args),
        ..in_store_image(Helper::Check.name(), desired, &settings)
    };
    let spec = PodSpec {
        containers: vec![check],
        ..settings.spec("OnFailure", GRACE_SECS)
    };
    helper_pod(desired, Helper::Check, check_hash(view), spec)
}

/// Karpenter before 1.5 adds no node for a pod that prefers a node by its name or its host name.
fn beside(member: &Pod) -> WeightedPodAffinityTerm {
    let selector = LabelSelector {
        match_labels: Some([(MEMBER_LABEL.to_owned(), member.name_any())].into()),
        match_expressions: None,
    };
    WeightedPodAffinityTerm {
        weight: 100,
        pod_affinity_term: PodAffinityTerm {
            label_selector: Some(selector),
            topology_key: NODE_LABEL.to_owned(),
            ..PodAffinityTerm::default()
        },
    }
}
