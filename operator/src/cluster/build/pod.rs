//! Builds the pod of a member, with etcd's flags and probes.
//!
//! A hash decides whether a running pod is out of date. It omits two settings that matter only at
//! startup: the initial cluster state and the pull secrets. Any other change to the pod built here
//! restarts every store when the operator is upgraded; `tests/operator/released.rs` catches that.

use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, HTTPGetAction, PersistentVolumeClaimVolumeSource, Pod,
    PodSpec, Probe, SecurityContext, Volume, VolumeMount,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use super::service::{CLIENT_PORT, PEER_PORT};
use super::{hash, owned, set_hash};
use crate::cluster::validate::Desired;

/// Path of the binary in the store's image.
pub const STORE_BINARY: &str = "/usr/local/bin/ballast";
/// The container that runs the store.
pub const STORE_CONTAINER: &str = "store";
/// Holds `requirements_hash` on a member's pod.
pub const REQUIREMENTS_ANNOTATION: &str = "ballast.dev/needs-hash";
pub(super) const DATA_MOUNT: &str = "/var/lib/ballast";
pub(super) const DATA_DIR: &str = "/var/lib/ballast/data";

/// The member's `--initial-cluster-state`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// The store never ran: an empty volume becomes a new store.
    New,
    /// The store ran before or was restored: an empty volume is an error, never a new store.
    Existing,
}

/// The hash a running pod must carry to be up to date.
pub fn pod_hash(desired: &Desired) -> String {
    let mut pod = pod_without_hashes(desired, &Start::Existing);
    pod.spec.get_or_insert_default().image_pull_secrets = None;
    hash(&pod)
}

/// The hash of the image, resources and placement. When it changes, a check pod must succeed before
/// the running pod is deleted.
pub fn requirements_hash(desired: &Desired) -> String {
    hash(&(&desired.image, desired.pull_policy, &desired.pod))
}

/// The pod of the single member.
pub fn build_pod(desired: &Desired, start: &Start) -> Pod {
    let mut pod = pod_without_hashes(desired, start);
    set_hash(&mut pod.metadata, pod_hash(desired));
    pod.annotations_mut().insert(
        REQUIREMENTS_ANNOTATION.to_owned(),
        requirements_hash(desired),
    );
    pod
}

fn pod_without_hashes(desired: &Desired, start: &Start) -> Pod {
    Pod {
        metadata: owned(desired, desired.member_name()),
        spec: Some(PodSpec {
            hostname: Some(desired.member_name()),
            subdomain: Some(desired.peer_service()),
            containers: vec![store_container(desired, start)],
            volumes: Some(vec![claim_volume("data", &desired.volume_name(), false)]),
            ..desired.pod.spec("Always", 30)
        }),
        status: None,
    }
}

fn store_container(desired: &Desired, start: &Start) -> Container {
    Container {
        name: STORE_CONTAINER.to_owned(),
        image: Some(desired.image.clone()),
        image_pull_policy: Some(desired.pull_policy.to_owned()),
        command: Some(vec![STORE_BINARY.to_owned()]),
        args: Some(store_args(desired, start)),
        ports: Some(vec![port("client", CLIENT_PORT), port("peer", PEER_PORT)]),
        // Recovering a large store can take long, so liveness is probed only after startup.
        startup_probe: Some(probe("/livez", 2, 900)),
        liveness_probe: Some(probe("/livez", 10, 6)),
        readiness_probe: Some(probe("/readyz", 3, 3)),
        resources: desired.pod.resources.clone(),
        security_context: Some(container_security()),
        // If the store refuses to start, the end of its log explains why in the status.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        volume_mounts: Some(vec![mount("data", DATA_MOUNT, false)]),
        ..Container::default()
    }
}

/// etcd's flags. The `--flag=value` form also allows values that start with a dash.
fn store_args(desired: &Desired, start: &Start) -> Vec<String> {
    let state = match start {
        Start::New => "new",
        Start::Existing => "existing",
    };
    let mut args = vec![
        format!("--name={}", desired.member_name()),
        format!("--data-dir={DATA_DIR}"),
        format!("--listen-client-urls=http://0.0.0.0:{CLIENT_PORT}"),
        format!(
            "--advertise-client-urls={}",
            member_url(desired, CLIENT_PORT)
        ),
        format!("--listen-peer-urls=http://0.0.0.0:{PEER_PORT}"),
        format!("--initial-cluster-state={state}"),
    ];
    args.extend(cluster_args(desired));
    args.push(format!("--quota-backend-bytes={}", desired.quota_bytes));
    // The operator schedules defragmentation itself, to avoid backups and to report it in the
    // status and events. Near its quota, a member still defragments on its own.
    args.push("--auto-defrag=off".to_owned());
    if let Some(compaction) = &desired.compaction {
        args.push(format!(
            "--auto-compaction-mode={}",
            compaction.mode.as_flag()
        ));
        args.push(format!(
            "--auto-compaction-retention={}",
            compaction.retention
        ));
    }
    args
}

/// The flags that server and restore must agree on.
pub(super) fn cluster_args(desired: &Desired) -> [String; 3] {
    let peer = member_url(desired, PEER_PORT);
    [
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster={}={peer}", desired.member_name()),
        format!("--initial-cluster-token={}", desired.cluster_token()),
    ]
}

fn member_url(desired: &Desired, port: i32) -> String {
    let (pod, service, namespace) = (
        desired.member_name(),
        desired.peer_service(),
        &desired.namespace,
    );
    format!("http://{pod}.{service}.{namespace}.svc:{port}")
}

/// A volume backed by a claim.
pub fn claim_volume(name: &str, claim: &str, read_only: bool) -> Volume {
    Volume {
        name: name.to_owned(),
        persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
            claim_name: claim.to_owned(),
            read_only: read_only.then_some(true),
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

fn port(name: &str, number: i32) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        container_port: number,
        protocol: Some("TCP".to_owned()),
        ..ContainerPort::default()
    }
}

fn probe(path: &str, period_secs: i32, failures: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::Int(CLIENT_PORT),
            scheme: Some("HTTP".to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_secs),
        timeout_seconds: Some(5),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}
