//! Computes the status of a StoreCluster from the observed state and the plan. Pure.
//!
//! Conditions derive from all pending steps, not from the step of this pass, so an unrelated step
//! does not make them flap.
//!
//! The status is written only when it changes. Sizes change constantly, so they are refreshed only
//! after a significant change; otherwise every pass would write.

pub(crate) mod archive;
mod auth;
mod backups;
mod certificates;
mod conditions;
mod loss;
mod members;
mod memory;
mod mirror;
mod overdue;
mod placement;
mod proofs;
mod restore;
mod retention;
mod slow;
mod space;
mod stalled;

pub use backups::unreplaced;
pub use conditions::unreadable;
pub use proofs::Proofs;
use serde_json::json;

use super::build::inputs::PodInputs;
use super::build::store_selector;
use super::desired::names::Holder;
use super::plan::{
    Attempt, Decision, Step, is_rolled_out, may_retry_defragmentation, recorded_end,
    secrets_went_back,
};
use super::version::image_tag;
use super::view::{Defragmentation, View};
use crate::advice::in_namespace;
use crate::clock;
use crate::crd::{CertificateStatus, Columns, Operation, StoreClusterStatus};
use crate::quantity::human;

/// Number of pending steps and waits that the status lists.
const OPERATIONS_MAX: usize = 10;

/// The status after a pass. `done` is whether the decision's step was applied.
pub fn compute(
    view: &View,
    decision: &Decision,
    done: bool,
    attempts: &[Attempt],
) -> StoreClusterStatus {
    let (desired, done) = (&view.desired, done.then_some(&decision.step));
    let mut status = view.last_status.clone();
    status.observed_generation = desired.generation;
    status.endpoint = Some(desired.endpoint(view.client_scheme()));
    status.endpoints = view.endpoints();
    status.selector =
        Some(kube::core::Selector::from_iter(store_selector(&desired.name)).to_string());
    if is_rolled_out(view) && view.stable_inputs.as_ref() != Some(&view.inputs) {
        status.stable_inputs = Some(json!(PodInputs::of(desired)));
    }
    members::record(&mut status, view, done);
    loss::record(&mut status, view, done);
    auth::record(&mut status, view);
    backups::record(&mut status, view);
    archive::record(&mut status, view);
    status.placement.clone_from(&view.placement);
    proofs::record(&mut status, view);
    space::record(&mut status, view);
    restore::record(&mut status, view);
    mirror::record(&mut status, view);
    record_certificates(&mut status, view);
    record_history(&mut status, view, done);
    status.operations = operations(view, decision);
    status.columns = Some(columns(&status, desired.replicas));
    conditions::record(&mut status, view, decision, attempts);
    name_namespace(&mut status, &desired.namespace);
    loss::record_revision(&mut status, view);
    status
}

/// Adds the store's namespace to the commands that the status advises.
fn name_namespace(status: &mut StoreClusterStatus, namespace: &str) {
    let of_conditions = (status.conditions.iter_mut()).map(|condition| &mut condition.message);
    let of_operations = (status.operations.iter_mut()).map(|operation| &mut operation.message);
    for message in of_conditions
        .chain(of_operations)
        .chain(&mut status.message)
    {
        *message = in_namespace(message, namespace);
    }
}

fn columns(status: &StoreClusterStatus, replicas: u32) -> Columns {
    let reported = || {
        status
            .members
            .iter()
            .find_map(|member| member.release.as_deref())
    };
    Columns {
        // `conditions::record` sets it.
        status: None,
        members: Some(format!("{}/{replicas}", status.ready_replicas)),
        release: status
            .image
            .as_deref()
            .and_then(image_tag)
            .or_else(reported)
            .map(str::to_owned),
        db_size: status.sizes.as_ref().map(|sizes| human(sizes.db_size)),
        quota: status.sizes.as_ref().map(|sizes| human(sizes.quota)),
    }
}

fn operations(view: &View, decision: &Decision) -> Vec<Operation> {
    let describe = |step: &Step| {
        let earlier = view
            .last_status
            .operations
            .iter()
            .find(|o| o.reason == step.name());
        Operation {
            reason: step.name().to_owned(),
            message: step.message(&view.desired),
            since: earlier.map_or_else(|| Some(clock::at(view.now)), |o| o.since.clone()),
        }
    };
    decision
        .pending
        .iter()
        .take(OPERATIONS_MAX)
        .map(describe)
        .collect()
}

/// Surplus Secrets stay listed until they are deleted: the operator cannot list Secrets.
fn record_certificates(status: &mut StoreClusterStatus, view: &View) {
    // The last list is the only evidence, until a step has recorded it in the Secret.
    if secrets_went_back(view) {
        return;
    }
    let (desired, all) = (&view.desired, &view.certificates);
    let authority = all
        .authority
        .iter()
        .map(|a| (desired.authority_secret(), a.not_after));
    let leaves = all.leaves.iter().map(|(holder, leaf)| {
        // A client whose Secret was lost must not count as a new one, which may get no certificate.
        let name = desired.secret(holder);
        let is_named = matches!(holder, Holder::NamedClient(_)) && all.authority.is_some();
        let recorded = || recorded_end(view, &name).filter(|_| is_named);
        let not_after = leaf.not_after.or_else(recorded);
        (name, not_after)
    });
    let surplus = all.surplus.iter().map(|name| (name.clone(), None));
    status.certificates = authority
        .chain(leaves)
        .chain(surplus)
        .map(|(name, not_after)| CertificateStatus {
            name,
            not_after: not_after.map(clock::at),
        })
        .collect();
    let client = all
        .leaves
        .get(&Holder::Client)
        .filter(|leaf| leaf.presence.is_usable());
    status.client_secret_name = client.map(|_| desired.secret(&Holder::Client));
}

fn record_history(status: &mut StoreClusterStatus, view: &View, done: Option<&Step>) {
    let now = clock::at(view.now);
    match done {
        Some(Step::Defragment(..)) => status.last_defragmentation_attempt_time = Some(now.clone()),
        Some(Step::CreateBackup { due, .. }) => status.last_schedule_time = Some(clock::at(*due)),
        Some(Step::Compact(revision)) => status.compacted_revision = Some(*revision),
        _ => {}
    }
    match &view.defragmentation {
        Some(Defragmentation::Ended(run)) => {
            status.defragmentation_failures = 0;
            status.last_defragmentation = Some(run.clone());
        }
        Some(Defragmentation::Failed(_)) => {
            status.defragmentation_failures = status.defragmentation_failures.saturating_add(1);
            // The backoff starts at the failure.
            status.last_defragmentation_attempt_time = Some(now.clone());
        }
        Some(Defragmentation::Running) | None => {}
    }
    if !may_retry_defragmentation(view) {
        // No successful run will come to reset the count and end `DefragmentationFailing`.
        status.defragmentation_failures = 0;
    }
}
