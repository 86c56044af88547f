//! The planner: compares the desired and the observed state of a store and chooses the next step.
//!
//! Pure: no clock, no network. Each rule checks its own preconditions and returns the step or wait
//! that it still needs, so a wait or a refused step never blocks an unrelated rule. A pass applies
//! the first step that is not in backoff. The conditions are computed from the whole list.

mod backup;
mod defrag;
mod member;
mod quota;
mod restore;
mod service;
mod step;
mod update;
mod volume;

pub use backup::{active_backup, expired_backups, next_backup};
pub use defrag::may_retry_defragmentation;
pub use step::{DefragCause, ReplaceCause, ServiceKind, Step, Wait};
pub use update::is_outdated;

use kube::{Resource, ResourceExt};

use super::build::store_labels;
use super::observe::{Observed, StoreView, is_ours};
use super::validate::Desired;
use crate::objects::{has_label, is_terminating};
use crate::pod_state::is_ready;
use crate::store_client::StoreReport;

/// Requeue interval for a store that is up to date or needs manual intervention.
pub const IDLE_SECS: i64 = 30;
/// Requeue interval while a change is in progress.
const WAIT_SECS: i64 = 5;

type Rule = fn(&Desired, &Observed) -> Option<Step>;

/// The rules, in order of precedence.
const RULES: &[Rule] = &[
    volume::owner,
    service::peer,
    service::client,
    volume::data,
    volume::backups,
    restore::plan,
    update::plan,
    member::pod,
    member::labels,
    store,
    volume::growth,
    update::delete_check_pod,
    backup::final_backup,
    quota::plan,
    defrag::plan,
    backup::due,
    backup::prune,
];

/// A step that was tried and is still needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub step: Step,
    pub count: u32,
    /// The earliest time for a retry.
    pub not_before: i64,
    /// The API server's message, if it refused the step.
    pub refusal: Option<String>,
}

/// The step for this pass, and the delay until the next pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub step: Step,
    /// All pending steps and waits, including `step`.
    pub pending: Vec<Step>,
    pub requeue_secs: i64,
}

/// Chooses the next step.
pub fn plan(desired: &Desired, observed: &Observed) -> Decision {
    let pending = pending(desired, observed);
    let due_in = |step: &Step| match step {
        Step::Wait(wait) if wait.needs_intervention() || *wait == Wait::Paused => IDLE_SECS,
        Step::Wait(_) => WAIT_SECS,
        _ => {
            let attempt = observed.attempts.iter().find(|a| a.step == *step);
            attempt.map_or(0, |a| a.not_before - observed.now)
        }
    };
    let step = pending
        .iter()
        .find(|step| due_in(step) <= 0)
        .or_else(|| pending.iter().find(|step| !step.is_action()));
    let requeue_secs = pending
        .iter()
        .map(due_in)
        .chain(next_backup(desired, observed).map(|next| next - observed.now))
        .chain(observed.defragmentation.as_ref().map(|_| WAIT_SECS))
        .fold(IDLE_SECS, i64::min)
        .max(1);
    Decision {
        step: step.cloned().unwrap_or(Step::Idle),
        pending,
        requeue_secs,
    }
}

fn pending(desired: &Desired, observed: &Observed) -> Vec<Step> {
    let mut pending = Vec::new();
    let wanted = desired.replicas;
    // With more than one replica, an existing store keeps its member but a new one is not created.
    if wanted == 1 || observed.has_answered() || observed.pod.is_some() {
        pending.extend(RULES.iter().filter_map(|rule| rule(desired, observed)));
    }
    if wanted != 1 {
        pending.push(Step::Wait(Wait::ReplicasNotSupported { wanted }));
    }
    pending.extend(desired.findings.iter().cloned().map(Step::Wait));
    if desired.paused {
        pending.retain(|step| !step.is_action());
        pending.insert(0, Step::Wait(Wait::Paused));
    }
    pending
}

fn store(desired: &Desired, observed: &Observed) -> Option<Step> {
    usable(desired, observed.pod.as_ref()).filter(|pod| is_ready(pod))?;
    Some(Step::Wait(match &observed.store {
        StoreView::NoAddress => Wait::PodStarting {
            detail: "waiting for the pod's address".to_owned(),
        },
        StoreView::Unreachable(detail) => Wait::StoreUnreachable {
            detail: detail.clone(),
        },
        StoreView::Up(_) => integrity_problem(observed)?,
    }))
}

/// The reason, if any, why a store that answers must not be trusted.
pub fn integrity_problem(observed: &Observed) -> Option<Wait> {
    let report = observed.store.report()?;
    match &observed.last_status.cluster_id {
        Some(recorded) if *recorded != format!("{:x}", report.cluster_id) => {
            Some(Wait::WrongCluster {
                seen: report.cluster_id,
                recorded: recorded.clone(),
            })
        }
        _ => report.corrupt.then_some(Wait::Corrupt),
    }
}

/// The store's report, if maintenance is safe: it is ready, the recorded cluster, and not corrupt.
fn serving(observed: &Observed) -> Option<&StoreReport> {
    let fit = observed.pod.as_ref().is_some_and(is_ready) && integrity_problem(observed).is_none();
    observed.store.report().filter(|_| fit)
}

/// The object, if it exists, belongs to this store and is not terminating.
fn usable<'a, K: Resource<DynamicType = ()>>(
    desired: &Desired,
    live: Option<&'a K>,
) -> Option<&'a K> {
    live.filter(|live| is_ours(desired, *live) && !is_terminating(*live))
}

/// The wait for an object that must not be changed because it is terminating or has another owner.
fn blocker<K>(desired: &Desired, live: &K) -> Option<Step>
where
    K: Resource<DynamicType = ()> + k8s_openapi::Resource,
{
    let (kind, name) = (K::KIND, live.name_any());
    if is_terminating(live) {
        return Some(Step::Wait(Wait::ObjectTerminating { kind, name }));
    }
    (!is_ours(desired, live)).then_some(Step::Wait(Wait::NameTaken { kind, name }))
}

/// A new store is created only after it owns both of its Services.
fn may_create(desired: &Desired, observed: &Observed) -> bool {
    [&observed.peer_service, &observed.client_service]
        .iter()
        .all(|service| usable(desired, service.as_ref()).is_some())
}

fn has_store_labels(desired: &Desired, live: &impl Resource) -> bool {
    store_labels(desired)
        .iter()
        .all(|(key, value)| has_label(live, key, value))
}
