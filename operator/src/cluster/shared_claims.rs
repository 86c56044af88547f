//! Creates helper pods so that none locks another pod out of a claim.
//!
//! Under SELinux each pod may have a label of its own. Whenever a container starts, the kubelet has
//! its volumes relabelled, also those that it mounts read-only, and other pods lose their access
//! (`makeMounts` in Kubernetes' pkg/kubelet/kubelet_pods.go). Helpers therefore take turns on a
//! claim, whichever store they work for. The operator cannot tell which nodes enforce SELinux.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, VolumeMount};
use kube::ResourceExt;

use super::build::backup::{BACKUP_CONTAINER, FIND_CONTAINER, REMOVE_CONTAINER, VERIFY_CONTAINER};
use super::build::helper::Helper;
use super::build::in_place::SURVEY_CONTAINER;
use super::build::{BACKUP_COMPONENT, COMPONENT_LABEL, MANAGED_BY_LABEL};
use super::helper_pod::create_helper;
use crate::objects::{MANAGER, Objects, RequestError, has_label};
use crate::{clock, pod_state};

/// A helper that fails gives way once it is this old.
const FAILING_SECS: i64 = 60;
/// A helper gives way once it has waited this long for a node, its volumes or its image.
const UNSTARTED_SECS: i64 = 300;

/// Another helper has a claim that the pod needs.
#[derive(Debug, thiserror::Error)]
#[error("waiting for pod {pod}, which uses claim {claim}")]
pub struct ClaimInUse {
    pod: String,
    claim: String,
}

/// The work of a helper, which decides whom it may displace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Backup,
    Check,
    /// For a restore in place.
    Fill,
    Proof,
    Removal,
    /// For a new store.
    Restore,
}

impl Work {
    fn of(pod: &Pod) -> Self {
        let by_container = [
            (BACKUP_CONTAINER, Self::Backup),
            (FIND_CONTAINER, Self::Check),
            (SURVEY_CONTAINER, Self::Fill),
            (VERIFY_CONTAINER, Self::Proof),
            (REMOVE_CONTAINER, Self::Removal),
        ];
        (by_container.into_iter())
            .find_map(|(name, work)| pod_state::container(pod, name).map(|_| work))
            .unwrap_or(Self::Restore)
    }
}

/// One lock for each namespace in which a pod is being created. Without it, two passes could both
/// find a claim free.
#[derive(Default)]
pub struct SharedClaims {
    locks: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

/// A mount of a claim by a container that runs, or is still to run.
struct Use<'a> {
    claim: &'a str,
    mount: &'a VolumeMount,
}

impl SharedClaims {
    /// Creates the helper pod, unless it must wait for its turn.
    pub async fn create(
        &self,
        objects: &Objects<'_>,
        pod: &Pod,
    ) -> Result<Result<(), ClaimInUse>, RequestError> {
        if uses(pod).is_empty() {
            return create_helper(objects, pod).await.map(Ok);
        }
        let lock = self.lock_of(objects.namespace);
        let _turn = lock.lock().await;
        let now = clock::now().0.as_second();

        let selector = format!("{MANAGED_BY_LABEL}={MANAGER}");
        let ours: Vec<Pod> = objects.list(&selector).await?;
        for other in ours.iter().filter(|other| takes_turns(other)) {
            let Some(claim) = contested_claim(pod, other, now) else {
                continue;
            };
            if have_one_label(pod, other) && is_for_many_nodes(objects, claim).await? {
                continue;
            }
            if !may_displace(pod, other, now) {
                let (pod, claim) = (other.name_any(), claim.to_owned());
                return Ok(Err(ClaimInUse { pod, claim }));
            }
            objects.delete(other).await?;
        }

        let pod = sparing_others(objects, pod, now).await?;
        create_helper(objects, &pod).await.map(Ok)
    }

    fn lock_of(&self, namespace: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| lock.strong_count() > 0);

        let lock = locks
            .get(namespace)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        locks.insert(namespace.to_owned(), Arc::downgrade(&lock));
        lock
    }
}

/// A member or a user's pod may keep a claim for ever, so nothing waits for it. A helper that only
/// reads such a claim declares it read-only, which leaves its label and its group as they are.
async fn sparing_others(objects: &Objects<'_>, pod: &Pod, now: i64) -> Result<Pod, RequestError> {
    let own_uses = uses(pod);
    let is_only_read = |claim: &str| {
        let mut of_claim = own_uses.iter().filter(|used| used.claim == claim);
        of_claim.all(|used| used.mount.read_only == Some(true))
    };
    let mut spared = pod.clone();
    if !own_uses.iter().any(|used| is_only_read(used.claim)) {
        return Ok(spared);
    }

    let all: Vec<Pod> = objects.list("").await?;
    let kept: Vec<&str> = (all.iter().filter(|other| !takes_turns(other)))
        .filter_map(|other| contested_claim(pod, other, now))
        .filter(|claim| is_only_read(claim))
        .collect();

    let volumes = spared.spec.iter_mut().flat_map(|spec| &mut spec.volumes);
    for source in (volumes.flatten()).flat_map(|volume| &mut volume.persistent_volume_claim) {
        source.read_only = kept.contains(&source.claim_name.as_str()).then_some(true);
    }
    Ok(spared)
}

/// Whether the pod is one of the operator's that end by themselves.
fn takes_turns(pod: &Pod) -> bool {
    let is_component = |name| has_label(pod, COMPONENT_LABEL, name);
    has_label(pod, MANAGED_BY_LABEL, MANAGER)
        && (is_component(BACKUP_COMPONENT) || is_component(Helper::Restore.name()))
}

/// A claim out of which the start of `pod` could lock `other`.
fn contested_claim<'a>(pod: &'a Pod, other: &Pod, now: i64) -> Option<&'a str> {
    // A pod on a lost node stays for ever after its grace period.
    let is_gone = pod_state::deadline(other).is_some_and(|deadline| now > deadline);
    if is_gone || pod.metadata.name == other.metadata.name {
        return None;
    }

    let taken = uses(other);
    let mut wanted = uses(pod).into_iter().map(|used| used.claim);
    wanted.find(|claim| taken.iter().any(|used| used.claim == *claim))
}

fn have_one_label(pod: &Pod, other: &Pod) -> bool {
    level(pod).is_some() && level(pod) == level(other)
}

/// Any other claim is attached to one node at a time, and the scheduler does not bring its pods
/// together.
async fn is_for_many_nodes(objects: &Objects<'_>, name: &str) -> Result<bool, RequestError> {
    let claim: Option<PersistentVolumeClaim> = objects.get(name).await?;
    let modes = claim.and_then(|claim| claim.spec?.access_modes);
    Ok(modes.iter().flatten().any(|mode| mode == "ReadWriteMany"))
}

fn level(pod: &Pod) -> Option<&String> {
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    security.se_linux_options.as_ref()?.level.as_ref()
}

/// A sidecar may keep a pod running after its work is done, so the containers count one by one.
fn uses(pod: &Pod) -> Vec<Use<'_>> {
    (pod.spec.iter())
        .flat_map(|spec| {
            spec.init_containers
                .iter()
                .flatten()
                .chain(&spec.containers)
        })
        .filter(|container| !pod_state::has_finished(pod, &container.name))
        .flat_map(|container| container.volume_mounts.iter().flatten())
        .filter_map(|mount| pod_state::claim(pod, &mount.name).map(|claim| Use { claim, mount }))
        .collect()
}

/// Whether `other` is deleted for the sake of `pod`. Its owner then creates it again later.
fn may_displace(pod: &Pod, other: &Pod, now: i64) -> bool {
    match (Work::of(pod), Work::of(other)) {
        // The store may be down until the fill has ended. A fill runs only once.
        (Work::Fill, Work::Check | Work::Proof) => true,
        // A check is in no hurry, and a removal would never reach its own deadline.
        (Work::Check, _) | (_, Work::Removal) => false,
        // A restore with a wrong key is retried for ever, and must not stop the source's backups.
        _ => is_stuck(other, now),
    }
}

fn is_stuck(pod: &Pod, now: i64) -> bool {
    let created = pod.creation_timestamp();
    let age = created.map_or(0, |time| now - time.0.as_second());
    (age > FAILING_SECS && pod_state::failure(pod).is_some())
        || pod_state::unstarted_since(pod).is_some_and(|since| now - since > UNSTARTED_SECS)
}
