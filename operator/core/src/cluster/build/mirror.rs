//! Builds the pod that runs `ballast mirror` for a store that is moved in.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

use super::arguments::cluster_args;
use super::helper::{Helper, helper_pod, in_store_image};
use super::neighbours::keep_undisturbed;
use super::pod::{
    DATA_DIR, DATA_MOUNT, STORE_BINARY, claim_volume, mount, port, probe, secret_volume,
};
use super::{hash, rehearsal, set_hash};
use crate::agent::TERMINATION_LOG;
use crate::cluster::desired::names::{METRICS_PORT, Ordinal};
use crate::cluster::view::View;
use crate::crd::{CutoverSpec, MirrorSpec};
use crate::pod_state;

const CREDENTIALS_MOUNT: &str = "/etc/ballast/source";
/// Time to lift the write block.
const GRACE_SECS: i64 = 30;

/// What the pod does. Until the switch it has the first member's claim, which it fills.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Task {
    /// Copies and compares. It also lifts the write block of an unfinished cut-over.
    Follow {
        claim: String,
    },
    CutOver {
        claim: String,
    },
    /// Looks out for the source with this cluster ID.
    Watch {
        source: String,
    },
}

impl Task {
    pub fn describe(&self) -> &'static str {
        match self {
            Self::Follow { .. } => "starting to mirror the source",
            Self::CutOver { .. } => "starting the cut-over",
            Self::Watch { .. } => "starting to watch the old store",
        }
    }
}

/// Whether the pod's task is `CutOver`.
pub fn cuts_over(pod: &Pod) -> bool {
    let container = pod_state::container(pod, Helper::Mirror.name());
    let args = container.and_then(|it| it.args.as_deref());
    args.is_some_and(|args| args.get(1).is_some_and(|verb| verb == "cutover"))
}

/// Any change to the pod replaces it. Like a restore's, it is scheduled like the member.
pub fn build_mirror(view: &View, spec: &MirrorSpec, task: &Task) -> Pod {
    let desired = &view.desired;
    let interval = spec.check_interval_seconds.unwrap_or(300);
    let (verb, mut flags, claim) = match task {
        Task::Follow { claim } => (
            "run",
            vec![format!("--check-interval={interval}s")],
            Some(claim),
        ),
        Task::CutOver { claim } => (
            "cutover",
            cutover_flags(view, desired.cutover.as_ref()),
            Some(claim),
        ),
        Task::Watch { source } => ("watch", vec![format!("--source-cluster-id={source}")], None),
    };
    flags.extend([
        format!("--endpoints={}", spec.endpoints.join(",")),
        format!("--listen=0.0.0.0:{METRICS_PORT}"),
    ]);
    let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
    if let Some(claim) = claim {
        flags.extend([
            format!("--data-dir={DATA_DIR}"),
            format!(
                "--owner={}/{}/{}",
                desired.namespace, desired.name, desired.uid
            ),
            format!("--result-file={TERMINATION_LOG}"),
        ]);
        volumes.push(claim_volume("data", claim));
        mounts.push(mount("data", DATA_MOUNT, false));
    }
    if let Some(secret) = &spec.secret_ref {
        flags.push(format!("--credentials-dir={CREDENTIALS_MOUNT}"));
        volumes.push(secret_volume("source", secret.name.clone()));
        mounts.push(mount("source", CREDENTIALS_MOUNT, true));
    }
    let settings = match claim {
        Some(_) => desired.pod.clone(),
        None => desired.pod.for_helper(None),
    };
    let container = Container {
        command: Some(vec![STORE_BINARY.to_owned()]),
        args: Some([vec!["mirror".to_owned(), verb.to_owned()], flags].concat()),
        ports: Some(vec![port("metrics", METRICS_PORT)]),
        // No Service selects the pod. A change of its readiness makes the operator look at once.
        readiness_probe: Some(probe("/health", 3, 1)),
        volume_mounts: Some(mounts),
        ..in_store_image(Helper::Mirror.name(), desired, &settings)
    };
    let pod_spec = PodSpec {
        containers: vec![container],
        volumes: Some(volumes),
        ..settings.spec("OnFailure", GRACE_SECS)
    };
    let mut pod = helper_pod(desired, Helper::Mirror, String::new(), pod_spec);
    if matches!(task, Task::CutOver { .. }) {
        keep_undisturbed(&mut pod.metadata);
        rehearsal::add_to(&mut pod, view, spec);
    }
    set_hash(&mut pod.metadata, hash(&pod.spec));
    pod
}

fn cutover_flags(view: &View, cutover: Option<&CutoverSpec>) -> Vec<String> {
    let desired = &view.desired;
    let timeout = cutover.and_then(|it| it.timeout_seconds).unwrap_or(120);
    let mut flags = vec![
        "--await-stop".to_owned(),
        format!("--timeout={timeout}s"),
        format!("--quota-backend-bytes={}", desired.quota_bytes),
        format!("--name={}", desired.member_name(Ordinal::FIRST)),
    ];
    flags.extend(cluster_args(view, Ordinal::FIRST));
    let stopped = cutover
        .iter()
        .flat_map(|it| it.stopped_members.iter().flatten());
    flags.extend(stopped.map(|name| format!("--stopped={name}")));
    flags
}
