//! Builds the pod of a member.
//!
//! Only its `PodInputs` and its transport make a pod outdated. A change to this file therefore
//! restarts no member, and takes effect with each member's next pod.

use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction,
    ObjectFieldSelector, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Probe,
    SecretVolumeSource, SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::arguments::member_args;
use super::inputs::PodInputs;
use super::neighbours::eviction_changes;
use super::spread::place_apart;
use super::{marks, owned, serving_selector};
use crate::cluster::desired::names::{
    CLIENT_PORT, Holder, METRICS_PORT, Ordinal, PEER_PORT, SECOND_CLIENT_PORT, member_port_name,
};
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::view::{self, View};
use crate::crd::labels::{
    CHECKED_INPUTS_ANNOTATION, CLUSTER_STATE_ANNOTATION, INPUTS_ANNOTATION, SECRET_ANNOTATION,
    TRANSPORT_ANNOTATION, VOLUME_SIZE_ANNOTATION,
};

/// Path of the binary in the store's image.
pub const STORE_BINARY: &str = "/usr/local/bin/ballast";
/// The container that runs the store.
pub const STORE_CONTAINER: &str = "store";
/// Makes a member refuse its clients until the operator has confirmed the accounts.
pub const AWAIT_ROLE_FLAG: &str = "--await-role";
/// Mount point of a pod's certificate Secret.
pub const TLS_MOUNT: &str = "/etc/ballast/tls";
pub const DATA_MOUNT: &str = "/var/lib/ballast";
pub(super) const DATA_DIR: &str = "/var/lib/ballast/data";
const PROBE_TIMEOUT_SECS: i32 = 5;
const CLUSTER_STATE_VARIABLE: &str = "ETCD_INITIAL_CLUSTER_STATE";

/// How a member's pod starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The store never ran: an empty volume becomes a new store.
    New,
    /// A learner, or the first member of a restored store. It gets no clients yet.
    Joining,
    /// A voter of a store that has run. An empty volume is an error.
    Existing,
}

/// The pod of the member that uses `volume`.
pub fn build_pod(view: &View, volume: &view::Volume, inputs: &PodInputs, start: Start) -> Pod {
    let (desired, ordinal) = (&view.desired, volume.ordinal);

    // A program that does not know this flag refuses it, whereas it would ignore a variable.
    let mut args = member_args(view, ordinal, inputs);
    if view.awaits_confirmation() {
        args.push(format!("{AWAIT_ROLE_FLAG}={}", view.confirmation()));
    }

    let mut container = store_container(ordinal, inputs, args);
    container.readiness_probe = Some(Probe {
        timeout_seconds: Some(PROBE_TIMEOUT_SECS * desired.timeout_factor() as i32),
        ..probe("/readyz", 3, 3)
    });

    let mut settings = inputs.pod.clone();
    settings
        .image_pull_secrets
        .clone_from(&desired.pod.image_pull_secrets);
    place_apart(&mut settings, &desired.name);
    let mut pod = Pod {
        metadata: owned(desired, desired.member_name(ordinal)),
        spec: Some(PodSpec {
            hostname: Some(desired.member_name(ordinal)),
            subdomain: Some(desired.peer_service()),
            containers: vec![container],
            volumes: Some(vec![claim_volume("data", &volume.name)]),
            ..settings.spec("Always", 30)
        }),
        status: None,
    };
    if view.transport.has_tls() {
        mount_tls(&mut pod, desired.secret(&Holder::Member(ordinal)));
    }
    if start == Start::Existing {
        pod.labels_mut().extend(serving_selector(&desired.name));
    }
    let state = if start == Start::New {
        "new"
    } else {
        "existing"
    };
    pod.annotations_mut().extend(marks::present([
        (CLUSTER_STATE_ANNOTATION, Some(state.to_owned())),
        (INPUTS_ANNOTATION, Some(inputs.hash())),
        (CHECKED_INPUTS_ANNOTATION, Some(inputs.checked_hash())),
        (TRANSPORT_ANNOTATION, Some(view.transport.name().to_owned())),
        (
            VOLUME_SIZE_ANNOTATION,
            Some(volume.capacity.unwrap_or(volume.requested).to_string()),
        ),
        (SECRET_ANNOTATION, view.secret_mark(ordinal)),
    ]));
    for (key, value) in eviction_changes(desired, pod.annotations()) {
        let value = value.map(str::to_owned);
        pod.annotations_mut().extend(marks::present([(key, value)]));
    }
    pod
}

/// A member's pod that declares no port twice: the name `client` gets a listener of its own.
///
/// Server-side apply cannot represent the usual pod. This form is not the default, because
/// NetworkPolicies that users already have would block the Services that target `client`.
pub fn with_distinct_ports(member: &Pod) -> Pod {
    let mut pod = member.clone();
    for container in pod.spec.iter_mut().flat_map(|spec| &mut spec.containers) {
        for port in container.ports.iter_mut().flatten() {
            if port.name.as_deref() == Some("client") {
                port.container_port = SECOND_CLIENT_PORT.into();
            }
        }

        for flag in container.args.iter_mut().flatten() {
            if let Some(urls) = flag.strip_prefix("--listen-client-urls=") {
                let more = urls.replace(&CLIENT_PORT.to_string(), &SECOND_CLIENT_PORT.to_string());
                *flag = format!("{flag},{more}");
            }
        }
    }
    pod
}

fn store_container(ordinal: Ordinal, inputs: &PodInputs, args: Vec<String>) -> Container {
    Container {
        command: Some(vec![STORE_BINARY.to_owned()]),
        args: Some(args),
        env: Some(environment()),
        ports: Some(vec![
            port("client", CLIENT_PORT),
            port("peer", PEER_PORT),
            port("metrics", METRICS_PORT),
            // By this second name, a port of the client Service selects this pod alone.
            port(&member_port_name(ordinal), CLIENT_PORT),
        ]),
        // The startup probe passes once the member has opened its data, and the planner counts the
        // member as running from then on. A restart would only begin a long recovery again, so
        // that may take a day. /livez waits for neither a sync nor a peer.
        startup_probe: Some(probe("/readyz/serializable_read", 1, 86_400)),
        liveness_probe: Some(probe("/livez", 10, 6)),
        volume_mounts: Some(vec![mount("data", DATA_MOUNT, false)]),
        ..container(
            STORE_CONTAINER,
            &inputs.image,
            &inputs.pull_policy,
            &inputs.pod,
        )
    }
}

/// A container without a command.
pub(super) fn container(
    name: &str,
    image: &str,
    pull_policy: &str,
    pod: &PodSettings,
) -> Container {
    Container {
        name: name.to_owned(),
        image: Some(image.to_owned()),
        image_pull_policy: Some(pull_policy.to_owned()),
        resources: pod.resources.clone(),
        security_context: Some(container_security()),
        // If the program fails, the end of its log explains why in the status.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        ..Container::default()
    }
}

fn environment() -> Vec<EnvVar> {
    let annotation = ObjectFieldSelector {
        field_path: format!("metadata.annotations['{CLUSTER_STATE_ANNOTATION}']"),
        api_version: None,
    };
    vec![
        // The kubelet reads the annotation at every start of the container. Once the store has
        // clients, its first member can no longer begin again on a volume that came back empty.
        EnvVar {
            name: CLUSTER_STATE_VARIABLE.to_owned(),
            value: None,
            value_from: Some(EnvVarSource {
                field_ref: Some(annotation),
                ..EnvVarSource::default()
            }),
        },
        // The exit status tells the operator why the member has ended.
        variable("ETCD_DETAILED_EXIT_STATUS", "true"),
    ]
}

/// The variables, the program and the flags of a member that starts on its data, as a shell's line.
pub(super) fn member_command_line(view: &View, ordinal: Ordinal, inputs: &PodInputs) -> String {
    let quoted = |word: &str| format!("'{}'", word.replace('\'', r"'\''"));

    let mut words = vec![format!("{CLUSTER_STATE_VARIABLE}=existing")];
    for EnvVar { name, value, .. } in environment() {
        words.extend(value.map(|value| format!("{name}={}", quoted(&value))));
    }
    words.push(STORE_BINARY.to_owned());
    let flags = member_args(view, ordinal, inputs);
    words.extend(flags.iter().map(|flag| quoted(flag)));
    words.join(" ")
}

pub(super) fn variable(name: &str, value: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value: Some(value.to_owned()),
        value_from: None,
    }
}

/// Adds a volume to the pod, and mounts it in the first container.
pub(super) fn add_volume(pod: &mut Pod, volume: Volume, path: &str, read_only: bool) {
    let spec = pod.spec.get_or_insert_default();
    if let Some(container) = spec.containers.first_mut() {
        let mounts = container.volume_mounts.get_or_insert_default();
        mounts.push(mount(&volume.name, path, read_only));
    }
    spec.volumes.get_or_insert_default().push(volume);
}

/// Gives the pod's first container the certificate in this Secret.
pub(super) fn mount_tls(pod: &mut Pod, secret: String) {
    add_volume(pod, secret_volume("tls", secret), TLS_MOUNT, true);
}

/// A volume with the files of a Secret, which the kubelet keeps up to date.
pub fn secret_volume(name: &str, secret: String) -> Volume {
    Volume {
        name: name.to_owned(),
        secret: Some(SecretVolumeSource {
            secret_name: Some(secret),
            ..SecretVolumeSource::default()
        }),
        ..Volume::default()
    }
}

/// A volume backed by a claim. A pod that only reads says so in its mount: the kubelet gives no
/// SELinux label to a claim that is declared read-only, so the pod could not read it.
pub fn claim_volume(name: &str, claim: &str) -> Volume {
    Volume {
        name: name.to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim.to_owned(),
            read_only: None,
        }),
        ..Volume::default()
    }
}

pub fn mount(name: &str, path: &str, read_only: bool) -> VolumeMount {
    VolumeMount {
        name: name.to_owned(),
        mount_path: path.to_owned(),
        read_only: read_only.then_some(true),
        ..VolumeMount::default()
    }
}

/// The container settings that the "restricted" Pod Security Standard requires.
pub fn container_security() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        read_only_root_filesystem: Some(true),
        capabilities: Some(Capabilities {
            drop: Some(vec!["ALL".to_owned()]),
            add: None,
        }),
        ..SecurityContext::default()
    }
}

pub(super) fn port(name: &str, number: u16) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        container_port: number.into(),
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }
}

pub(super) fn probe(path: &str, period_secs: i32, failures: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::Int(METRICS_PORT.into()),
            scheme: Some("HTTP".to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_secs),
        timeout_seconds: Some(PROBE_TIMEOUT_SECS),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}
