//! The controllers: one pass over a StoreCluster, a StoreBackup or a StoreRestore.
//!
//! Each pass is timed and counted here, and a failed pass is retried with backoff. Not here: the
//! stages of a pass, which are in `crate::cluster` and `crate::backup`.

mod backup;
mod cluster;
mod context;
mod events;
mod metrics;
mod restore;

use std::sync::Arc;

use kube::ResourceExt;
use kube::core::DeserializeGuard;
use kube::runtime::controller::Action;
use kube::runtime::reflector::ObjectRef;

pub use self::context::Context;
pub use self::events::Events;
pub use self::metrics::Metrics;
use crate::clock;
use crate::objects::{Kind, Objects, RequestError};

/// A kind of object that has a controller.
pub trait Reconcile: Kind {
    /// Runs one pass. It gets only the name and reads the object from the API server, because the
    /// controller's cached copy may be older than the status that the last pass wrote.
    fn reconcile(
        objects: &Objects<'_>,
        name: &str,
        ctx: &Context,
    ) -> impl Future<Output = Result<Action, ReconcileError>> + Send;

    /// Logs a failed pass, with the name in this kind's log field.
    fn log_failure(name: &str, error: &ReconcileError);
}

/// A failed pass.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct ReconcileError {
    /// The `stage` label of the failure metric.
    pub stage: &'static str,
    source: RequestError,
}

/// Attributes a failed request to a stage of the pass.
fn in_stage(stage: &'static str) -> impl Fn(RequestError) -> ReconcileError {
    move |source| ReconcileError { stage, source }
}

/// Runs and measures one pass over one object.
pub async fn reconcile<K: Reconcile>(
    cached: Arc<DeserializeGuard<K>>,
    ctx: Arc<Context>,
) -> Result<Action, ReconcileError> {
    let started = clock::monotonic();
    let objects = Objects {
        client: &ctx.client,
        namespace: &cached.namespace().unwrap_or_default(),
    };
    let result = Box::pin(K::reconcile(&objects, &cached.name_any(), &ctx)).await;
    ctx.metrics
        .reconciled(&K::kind(&()), started.elapsed().as_secs_f64());
    result
}

/// Requeues a failed pass with backoff. A conflict with another writer is routine and not reported.
#[expect(clippy::needless_pass_by_value, reason = "the controller's signature")]
pub fn error_policy<K: Reconcile>(
    cached: Arc<DeserializeGuard<K>>,
    error: &ReconcileError,
    ctx: Arc<Context>,
) -> Action {
    if !error.source.is_stale() {
        ctx.metrics.failed(&K::kind(&()), error.stage);
        K::log_failure(&cached.name_any(), error);
    }
    let object = ObjectRef::from_obj(&*cached).erase();
    Action::requeue(ctx.memory.pass_failed(object))
}
