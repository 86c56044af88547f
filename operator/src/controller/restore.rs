//! Rejects a StoreRestore whose store does not exist, is paused, or is not managed.
//!
//! Not here: everything else about a StoreRestore, which the passes over its store decide.

use kube::api::DynamicObject;
use kube::runtime::controller::Action;
use serde::Deserialize as _;
use serde_json::json;

use super::{Context, Reconcile, ReconcileError, in_stage};
use crate::clock;
use crate::cluster::plan::IDLE_SECS;
use crate::crd::conditions::{self, UNMANAGED};
use crate::crd::{RestorePhase, StoreCluster, StoreRestore};
use crate::objects::Objects;

impl Reconcile for StoreRestore {
    async fn reconcile(
        objects: &Objects<'_>,
        name: &str,
        ctx: &Context,
    ) -> Result<Action, ReconcileError> {
        let live = objects.get::<Self>(name).await;
        let live = live.map_err(in_stage("observe"))?;
        let Some(restore) = live.filter(|restore| !restore.is_finished()) else {
            return Ok(Action::await_change());
        };
        let store = &restore.spec.cluster_ref.name;
        let found = objects.get_untyped::<StoreCluster>(store).await;
        let found = found.map_err(in_stage("observe"))?;
        let mut status = restore.status.clone().unwrap_or_default();
        let why = match found {
            None => format!("there is no StoreCluster {store} in this namespace"),
            // It would otherwise run when the store is resumed, perhaps days later.
            Some(found) if found.data["spec"]["paused"] == true && status.phase.is_none() => {
                format!(
                    "{store} is paused: set spec.paused to false, and create a new StoreRestore"
                )
            }
            Some(found) if is_unmanaged(&found) && status.phase.is_none() => {
                format!("{store} is not managed: upgrade it, and create a new StoreRestore")
            }
            Some(_) => return Ok(ctx.requeue(IDLE_SECS)),
        };
        let phase = match status.phase {
            None => RestorePhase::Rejected,
            Some(_) => RestorePhase::Failed,
        };
        status.enter(phase, why, &restore, &clock::now());
        let (old, new) = (json!(restore.status), json!(status));
        let writing = objects.write_status::<Self>(&restore.metadata, old, new);
        writing.await.map_err(in_stage("status"))?;
        Ok(Action::await_change())
    }

    fn log_failure(name: &str, error: &ReconcileError) {
        let stage = error.stage;
        tracing::warn!(restore = name, stage, %error, "reconcile failed; retrying with backoff");
    }
}

fn is_unmanaged(store: &DynamicObject) -> bool {
    let recorded = Vec::deserialize(&store.data["status"]["conditions"]).unwrap_or_default();
    conditions::is_true(&recorded, UNMANAGED)
}
