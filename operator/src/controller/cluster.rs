//! Reconciles a StoreCluster, one step per pass.
//!
//! ```text
//! validate -> observe -> view -> plan -> build + apply -> status
//! ```
//!
//! Each pass reads all of its input again. Only the status and the backoffs in `cluster/memory.rs`
//! outlive it. A pass over a store that needs no change writes nothing.

use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::api::{ApiResource, DynamicObject};
use kube::runtime::controller::Action;
use serde_json::json;

use super::{Context, Reconcile, ReconcileError, in_stage};
use crate::advice::in_namespace;
use crate::clock;
use crate::cluster::apply::{Applier, ApplyError};
use crate::cluster::desired::Desired;
use crate::cluster::memory::{QUICK_RETRIES, StoreMemory};
use crate::cluster::plan::{IDLE_SECS, Step, is_about_to_fence};
use crate::cluster::validate::validate;
use crate::cluster::view::Defragmentation;
use crate::cluster::wait::Reason;
use crate::cluster::{cleanup, observe, status};
use crate::crd::conditions::{
    self, ARCHIVING, AUTH_WARNING, BACKUP_VERIFIED, CERTIFICATE_WARNING, CLIENT_RESTART_NEEDED,
    COMPACTING, DEGRADED, EARLIER_ARCHIVE, LOW_MEMORY, NO_SPACE, READY, SLOW, WRITES_LOST,
};
use crate::crd::labels::CLUSTER_FINALIZER;
use crate::crd::{StoreCluster, StoreClusterStatus};
use crate::objects::{Objects, is_terminating};
use crate::quantity::human;
use crate::store::{MemberReport, StoreError};

const KIND: &str = "StoreCluster";
/// No event announces that a cut-over has fenced its source, and writes are paused from then on.
/// The source is stopped only once the status reports the fence.
const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Reconcile for StoreCluster {
    async fn reconcile(
        objects: &Objects<'_>,
        name: &str,
        ctx: &Context,
    ) -> Result<Action, ReconcileError> {
        Box::pin(dispatch(objects, name, ctx)).await
    }

    fn log_failure(name: &str, error: &ReconcileError) {
        let stage = error.stage;
        tracing::warn!(cluster = name, stage, %error, "reconcile failed; retrying with backoff");
    }
}

/// Reads the object, then finalizes it, adds its finalizer, or takes its next step.
async fn dispatch(
    objects: &Objects<'_>,
    name: &str,
    ctx: &Context,
) -> Result<Action, ReconcileError> {
    let now = clock::now().0.as_second();
    let live = objects.get_untyped::<StoreCluster>(name).await;
    let Some(live) = live.map_err(in_stage("observe"))? else {
        ctx.forget_store(objects.namespace, name);
        return Ok(Action::await_change());
    };
    let set_finalizer =
        |wanted| objects.set_finalizer::<StoreCluster>(&live.metadata, CLUSTER_FINALIZER, wanted);
    if is_terminating(&live) {
        ctx.forget_store(objects.namespace, name);
        if !cleanup::cleanup(objects, &live, now)
            .await
            .map_err(in_stage("cleanup"))?
        {
            return Ok(ctx.requeue(5));
        }
        if set_finalizer(false).await.map_err(in_stage("finalizer"))? {
            tracing::info!(
                cluster = name,
                namespace = objects.namespace,
                "removed finalizer of deleted store"
            );
            publish_leftovers(&live, name, ctx).await;
        }
        return Ok(Action::await_change());
    }
    if set_finalizer(true).await.map_err(in_stage("finalizer"))? {
        return Ok(ctx.requeue(1));
    }
    let memory = ctx.memory.begin_pass(&live, now);
    match parse(&live, ctx) {
        Ok((cluster, desired)) => Box::pin(pass(objects, &cluster, desired, memory, ctx)).await,
        Err(error) => {
            // A deletion in the foreground takes what is owned before the finalizer runs.
            let uid = live.metadata.uid.as_deref().unwrap_or_default();
            let secrets = cleanup::certificate_secrets(&live);
            let disowned = cleanup::disown_data(objects, uid, &secrets).await;
            disowned.map_err(in_stage("apply"))?;

            ctx.metrics.observed(
                [objects.namespace, name],
                &StoreClusterStatus::default(),
                None,
            );
            let old = live.data["status"].clone();
            let new = status::unreadable(&old, live.metadata.generation, &error.to_string(), now);
            objects
                .write_status::<StoreCluster>(&live.metadata, old, new)
                .await
                .map_err(in_stage("status"))?;
            Ok(ctx.requeue(IDLE_SECS))
        }
    }
}

/// Says what a deleted store leaves, and how to erase that.
async fn publish_leftovers(live: &DynamicObject, name: &str, ctx: &Context) {
    let mut left = Vec::new();
    if !cleanup::deletes_data(live) {
        left.push("its volumes and its certificates".to_owned());
    }
    if live.data["spec"]["backup"].is_object() {
        left.push("any backups".to_owned());
    }

    // Once the volumes are gone, nothing else in the cluster records these.
    let status = &live.data["status"];
    let former = status["formerArchives"].as_array().into_iter().flatten();
    let archives = former.chain([&status["archive"]]);
    let uris = archives.filter_map(|archive| archive["uri"].as_str());
    left.extend(uris.map(|uri| format!("the archive {uri}")));
    if left.is_empty() {
        return;
    }

    let left = left.join(", and ");
    let about = live.object_ref(&ApiResource::erase::<StoreCluster>(&()));
    let note =
        format!("the store has left {left}: to erase them, run `kubectl ballast erase {name}`");
    let note = in_namespace(&note, about.namespace.as_deref().unwrap_or_default());
    ctx.events
        .normal(&about, "Delete", "DataRemains", &note)
        .await;
}

fn parse(live: &DynamicObject, ctx: &Context) -> anyhow::Result<(StoreCluster, Desired)> {
    let cluster = serde_json::from_value(json!(live))?;
    let desired = validate(&cluster, &ctx.settings)?;
    Ok((cluster, desired))
}

async fn pass(
    objects: &Objects<'_>,
    cluster: &StoreCluster,
    desired: Desired,
    mut memory: StoreMemory,
    ctx: &Context,
) -> Result<Action, ReconcileError> {
    let (store, now) = (&ctx.store, clock::now().0.as_second());
    let observing = observe::observe(objects, store.as_ref(), cluster, desired, &memory, now);
    let (mut view, live) = Box::pin(observing).await.map_err(in_stage("observe"))?;
    memory.stranded.backdate(&mut view);
    memory.backdate_space(&mut view);
    memory.backdate_main_port(&mut view);
    let decision = ctx.memory.turns.plan(&mut view, &memory.attempts);
    let (view, live) = (&view, &live);
    let desired = &view.desired;
    let (namespace, name) = (&desired.namespace, &desired.name);

    ctx.metrics.step(decision.step.name());
    memory
        .attempts
        .retain(|a| decision.pending.contains(&a.step));
    let applier = Applier {
        objects: &Objects {
            client: &ctx.step_client,
            namespace,
        },
        store,
        view,
        live,
        claims: &ctx.memory.claims,
    };
    let done =
        decision.step.is_action() && apply_step(&applier, &decision.step, &mut memory, ctx).await;
    ctx.memory.save(namespace, name, memory.clone());

    let new = status::compute(view, &decision, done, &memory.attempts);
    ctx.metrics.observed(
        [namespace, name],
        &new,
        view.largest().map(MemberReport::sizes),
    );
    ctx.metrics.observed_chores(&new, view);
    objects
        .write_status::<StoreCluster>(&cluster.metadata, json!(cluster.status), json!(new))
        .await
        .map_err(in_stage("status"))?;
    publish_condition_changes(&desired.reference, &view.last_status, &new, ctx).await;
    publish_archive_changes(&desired.reference, &view.last_status, &new, ctx).await;

    // A higher revision may be forgotten only now that the status has recorded the loss.
    let seen = view.cluster_id().zip(view.current_revision());
    memory.revision = seen.or(memory.revision);

    // Drop the defragmentation's result only after the status has recorded it.
    if let Some(run) = view
        .defragmentation
        .as_ref()
        .filter(|run| **run != Defragmentation::Running)
    {
        publish_defragmentation(&desired.reference, run, ctx).await;
        memory.defragmentation = None;
    }
    ctx.memory.save(namespace, name, memory);

    Ok(if done {
        ctx.requeue(0)
    } else if is_about_to_fence(view) {
        Action::requeue(FENCE_POLL_INTERVAL)
    } else {
        ctx.requeue(decision.requeue_secs)
    })
}

/// Applies the step, records the attempt and publishes an event. Returns whether it succeeded.
async fn apply_step(
    applier: &Applier<'_>,
    step: &Step,
    memory: &mut StoreMemory,
    ctx: &Context,
) -> bool {
    let Desired {
        name: cluster,
        namespace,
        reference,
        ..
    } = &*applier.view.desired;
    let result = Box::pin(applier.apply(step, memory)).await;
    // The kubelet and the volume controllers write to the same objects; the next pass rereads them.
    if matches!(&result, Err(ApplyError::Request(error)) if error.is_conflict()) {
        return false;
    }
    let is_fresh = memory
        .attempts
        .iter()
        .all(|a| a.step != *step || a.count < QUICK_RETRIES);
    let refusal = result.as_ref().err().filter(|error| error.is_refusal());
    memory.record_attempt(
        step,
        result.as_ref().err().map(ToString::to_string),
        refusal.map(ToString::to_string),
        applier.view.now,
    );
    if matches!(result, Err(ApplyError::ClaimInUse(_))) {
        memory.retry_soon(step, applier.view.now);
    }

    let (note, step) = (&step.message(&applier.view.desired), step.name());
    match &result {
        Err(ApplyError::Store(StoreError::NotYet(why))) if is_fresh => {
            tracing::debug!(
                cluster,
                namespace,
                step,
                why,
                "the store is not ready for the step"
            );
        }
        // The status says so, and it is no fault.
        Err(ApplyError::ClaimInUse(_)) => {}
        Ok(()) => {
            tracing::info!(cluster, namespace, step, note, "applied step");
            ctx.events.normal(reference, step, step, note).await;
        }
        Err(error) => {
            ctx.metrics.failed(KIND, "apply");
            tracing::warn!(cluster, namespace, step, %error, "failed to apply step; retrying with backoff");
            ctx.events
                .warning(
                    reference,
                    step,
                    &format!("{step}Failed"),
                    &error.to_string(),
                )
                .await;
        }
    }
    result.is_ok()
}

async fn publish_defragmentation(about: &ObjectReference, run: &Defragmentation, ctx: &Context) {
    match run {
        Defragmentation::Running => {}
        Defragmentation::Ended(run) => {
            let (before, after) = (human(run.before_bytes), human(run.after_bytes));
            let member = run.member.as_deref().unwrap_or_default();
            let note = format!("{member}: database shrank from {before} to {after}");
            ctx.events
                .normal(about, "Defragment", "Defragmented", &note)
                .await;
        }
        Defragmentation::Failed(error) => {
            ctx.metrics.failed(KIND, "apply");
            ctx.events
                .warning(about, "Defragment", "DefragmentFailed", error)
                .await;
        }
    }
}

async fn publish_condition_changes(
    about: &ObjectReference,
    old: &StoreClusterStatus,
    new: &StoreClusterStatus,
    ctx: &Context,
) {
    for (type_, warn_when) in [
        (READY, false),
        (NO_SPACE, true),
        (DEGRADED, true),
        (CLIENT_RESTART_NEEDED, true),
        (CERTIFICATE_WARNING, true),
        (AUTH_WARNING, true),
        (EARLIER_ARCHIVE, true),
        (LOW_MEMORY, true),
        (SLOW, true),
        (WRITES_LOST, true),
    ] {
        let was = conditions::is_true(&old.conditions, type_);
        let Some(condition) = conditions::get(&new.conditions, type_) else {
            continue;
        };
        let is = condition.status == "True";
        // A store that is Degraded already must not hide that its members' data differs.
        let is_new_mismatch = type_ == DEGRADED
            && condition.reason == Reason::DataMismatch.name()
            && conditions::get(&old.conditions, type_)
                .is_none_or(|before| before.reason != condition.reason);
        let has_own_event = type_ == DEGRADED && condition.reason == WRITES_LOST;
        if (was == is && !is_new_mismatch) || has_own_event {
            continue;
        }
        let reason = &condition.reason;
        if is == warn_when {
            ctx.events
                .warning(about, type_, reason, &condition.message)
                .await;
        } else {
            ctx.events
                .normal(about, type_, reason, &condition.message)
                .await;
        }
    }
}

/// These conditions pass through Unknown when a pod starts, which is no news.
async fn publish_archive_changes(
    about: &ObjectReference,
    old: &StoreClusterStatus,
    new: &StoreClusterStatus,
    ctx: &Context,
) {
    for type_ in [ARCHIVING, BACKUP_VERIFIED, COMPACTING] {
        let before = conditions::get(&old.conditions, type_).map(|c| &c.reason);
        let changed = conditions::get(&new.conditions, type_).filter(|c| Some(&c.reason) != before);
        match changed.map(|c| (c.status.as_str(), &c.reason, &c.message)) {
            Some(("True", reason, note)) => ctx.events.normal(about, type_, reason, note).await,
            Some(("False", reason, note)) => ctx.events.warning(about, type_, reason, note).await,
            _ => {}
        }
    }
    let restore = new.restore.as_ref().filter(|_| old.restore.is_none());
    if let Some(point) = restore.and_then(|restore| restore.point.as_ref()) {
        let (uri, time, revision) = (&point.uri, point.time.0, point.revision);
        let note = format!("restored {uri} as of {time}, revision {revision}");
        ctx.events.normal(about, "Restore", "Restored", &note).await;
        if !point.warnings.is_empty() {
            let note = point.warnings.join("; ");
            ctx.events
                .warning(about, "Restore", "RestoreWarning", &note)
                .await;
        }
    }
}
