//! Reconciles a StoreBackup: writes its file once, checks and proves it, and may remove it.
//!
//! ```text
//! read -> plan -> apply -> status
//! ```

mod cleanup;

use std::time::Duration;

use kube::api::{ApiResource, DynamicObject};
use kube::core::DeserializeGuard;
use kube::runtime::controller::Action;
use kube::{Resource, ResourceExt};
use serde_json::json;

use self::cleanup::Removal;
use super::{Context, Reconcile, ReconcileError, in_stage};
use crate::backup::step::{BackupStep, Finding};
use crate::backup::view::View;
use crate::backup::{check, plan, record, status, verify};
use crate::clock;
use crate::cluster::build::backup::run_pod_name;
use crate::cluster::desired::Desired;
use crate::cluster::turns::Ticket;
use crate::cluster::validate::validate;
use crate::cluster::view::Chore;
use crate::crd::labels::{BACKUP_FINALIZER, CLUSTER_LABEL, RECORD_ANNOTATION};
use crate::crd::{BackupProof, ProofOutcome, StoreBackup, StoreCluster, StoreClusterStatus};
use crate::objects::{Objects, RequestError, has_label, is_terminating};

/// How often a successful backup looks whether a check or a proof of its file is due.
const FINISHED_REQUEUE: Duration = Duration::from_mins(5);

impl Reconcile for StoreBackup {
    async fn reconcile(
        objects: &Objects<'_>,
        name: &str,
        ctx: &Context,
    ) -> Result<Action, ReconcileError> {
        dispatch(objects, name, ctx).await.map_err(in_stage("pass"))
    }

    fn log_failure(name: &str, error: &ReconcileError) {
        tracing::warn!(backup = name, %error, "reconcile failed; retrying with backoff");
    }
}

/// Reads the object, then finalizes it, adds its finalizer, or takes its next step.
async fn dispatch(
    objects: &Objects<'_>,
    name: &str,
    ctx: &Context,
) -> Result<Action, RequestError> {
    let live = objects.get_untyped::<StoreBackup>(name).await?;
    if live.as_ref().is_none_or(is_terminating) {
        let ticket = Ticket::new(Chore::Proof, objects.namespace, name);
        ctx.memory.turns.forget(&ticket, clock::now().0.as_second());
    }
    let Some(live) = live else {
        return Ok(Action::await_change());
    };
    let parsed = serde_json::from_value::<StoreBackup>(json!(live))
        .map_err(|error| format!("this release of the operator cannot read the object: {error}"));
    if is_terminating(&live) {
        return Box::pin(remove(objects, &live, parsed, ctx)).await;
    }
    match parsed {
        Ok(backup) if adopt(objects, &backup).await? => Ok(ctx.requeue(1)),
        Ok(backup) => Box::pin(pass(objects, &backup, ctx)).await,
        Err(message) => {
            let old = json!({ "message": live.data["status"]["message"] });
            objects
                .write_status::<StoreBackup>(&live.metadata, old, json!({ "message": message }))
                .await?;
            Ok(Action::await_change())
        }
    }
}

/// Adds the label by which a store's backups are listed, the record of the status, and the
/// finalizer. Returns whether it changed the object.
async fn adopt(objects: &Objects<'_>, backup: &StoreBackup) -> Result<bool, RequestError> {
    let cluster = &backup.spec.cluster_ref.name;
    if is_store_name(cluster) && !has_label(backup, CLUSTER_LABEL, cluster) {
        let change = json!({ "metadata": { "labels": { CLUSTER_LABEL: cluster } } });
        objects
            .patch::<StoreBackup>(&backup.metadata, change)
            .await?;
        return Ok(true);
    }
    if let Some(record) = record::update(backup) {
        let change = json!({ "metadata": { "annotations": { RECORD_ANNOTATION: record } } });
        objects
            .patch::<StoreBackup>(&backup.metadata, change)
            .await?;
        return Ok(true);
    }
    objects
        .set_finalizer::<StoreBackup>(&backup.metadata, BACKUP_FINALIZER, true)
        .await
}

/// `clusterRef.name` is free text; only a DNS label can name a store, or be a label's value.
fn is_store_name(name: &str) -> bool {
    name.len() <= 63
        && name.trim_matches('-') == name
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

async fn remove(
    objects: &Objects<'_>,
    live: &DynamicObject,
    parsed: Result<StoreBackup, String>,
    ctx: &Context,
) -> Result<Action, RequestError> {
    if !live
        .finalizers()
        .iter()
        .any(|name| name == BACKUP_FINALIZER)
    {
        return Ok(Action::await_change());
    }
    let about = live.object_ref(&ApiResource::erase::<StoreBackup>(&()));
    let removal = match parsed {
        Ok(backup) => Box::pin(cleanup::cleanup(objects, &backup, ctx)).await,
        Err(why) => Ok(Removal::Abandoned(format!(
            "its file was not removed: {why}"
        ))),
    };
    match removal {
        Ok(Removal::InProgress) => return Ok(ctx.requeue(2)),
        Ok(Removal::Queued) => return Ok(ctx.requeue(5)),
        Ok(Removal::Done) => {}
        Ok(Removal::Kept(note)) => {
            tracing::info!(backup = %live.name_any(), note, "backup file was kept");
            ctx.events
                .warning(&about, "Remove", "FileRemains", &note)
                .await;
        }
        Ok(Removal::Abandoned(note)) => {
            tracing::warn!(backup = %live.name_any(), note, "backup file was not removed; delete it manually");
            ctx.events
                .warning(&about, "Remove", "FileRemains", &note)
                .await;
        }
        Err(error) => {
            ctx.events
                .warning(&about, "Remove", "RemoveFailed", &error.to_string())
                .await;
            return Err(error);
        }
    }
    objects
        .set_finalizer::<StoreBackup>(&live.metadata, BACKUP_FINALIZER, false)
        .await?;
    Ok(Action::await_change())
}

async fn pass(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    ctx: &Context,
) -> Result<Action, RequestError> {
    let view = Box::pin(read(objects, backup, ctx)).await?;
    let mut step = in_turn(plan::plan(&view), &view, objects.namespace, ctx);
    let is_check = backup.is_finished() && !backup.is_being_proved();

    let mut in_use = None;
    let mut applied = match (&step, &view.pod) {
        (BackupStep::DeletePod | BackupStep::Retry { .. }, Some(pod)) => {
            objects.delete(pod).await?;
            Ok(())
        }
        (BackupStep::CreatePod(pod), _) => {
            let created = Box::pin(ctx.memory.claims.create(objects, pod)).await;
            created.map(|turn| in_use = turn.err())
        }
        _ => Ok(()),
    };
    if let Some(in_use) = &in_use {
        let message = in_use.to_string();
        step = BackupStep::Wait { message };
    }
    match &applied {
        Err(error) if backup.is_finished() && error.is_refusal() => {
            step = if backup.is_being_proved() {
                verify::could_not_run(&view, error.to_string())
            } else {
                BackupStep::Checked(Finding::Unknown(error.to_string()))
            };
            applied = Ok(());
        }
        Err(error) => {
            let message = error.to_string();
            step = BackupStep::Wait { message };
        }
        Ok(()) => {}
    }

    let new = status::compute(&view, &step);
    objects
        .write_status::<StoreBackup>(&backup.metadata, json!(backup.status), json!(new))
        .await?;
    publish_events(backup, &step, ctx).await;
    applied?;

    Ok(match step {
        _ if in_use.is_some() && is_check => Action::requeue(check::pause_for_claim(&view)),
        _ if in_use.is_some() && backup.has_started() => ctx.requeue(2),
        BackupStep::Done if new.next_check_time.is_none() => Action::await_change(),
        BackupStep::Done => {
            let secs = verify::next_time(&view).map_or(i64::MAX, |time| time - view.now);
            Action::requeue(Duration::from_secs(secs.max(1) as u64).min(FINISHED_REQUEUE))
        }
        BackupStep::Wait { .. } | BackupStep::Pause => ctx.requeue(5),
        _ => ctx.requeue(1),
    })
}

/// The step, unless it begins a scheduled proof while other stores have all places for maintenance.
fn in_turn(step: BackupStep, view: &View, namespace: &str, ctx: &Context) -> BackupStep {
    let (turns, backup) = (&ctx.memory.turns, &view.backup);
    let ticket = Ticket::new(Chore::Proof, namespace, &backup.name_any());
    let started = backup
        .status
        .as_ref()
        .and_then(|s| s.verify_start_time.as_ref());
    turns.observe(&ticket, started.map(|time| time.0.as_second()), view.now);
    if step != BackupStep::BeginProof || verify::is_requested(backup) {
        turns.leave_line(&ticket, view.now);
    } else if turns.take(&ticket, view.now).is_err() {
        let message = "waiting for the maintenance of other stores before the proof".to_owned();
        return BackupStep::Wait { message };
    }
    step
}

async fn read(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    ctx: &Context,
) -> Result<View, RequestError> {
    let cluster = read_cluster(objects, backup, ctx).await?;
    let mut others = Vec::new();
    if let Ok((store, status)) = &cluster
        && (backup.is_pending()
            || (backup.is_finished() && verify::needs_others(backup, store, status)))
    {
        others = read_others(objects, backup).await?;
    }
    let (cluster, status) = match cluster {
        Ok((desired, status)) => (Ok(desired), status),
        Err(why) => (Err(why), StoreClusterStatus::default()),
    };
    let claim = match record::claim_name(backup) {
        Some(name) => objects.get(&name).await?,
        None => None,
    };
    Ok(View {
        now: clock::now().0.as_second(),
        backup: backup.clone(),
        cluster,
        store: status,
        pod: objects.get(&run_pod_name(&backup.name_any())).await?,
        claim,
        others,
    })
}

/// The other StoreBackups that name the same StoreCluster.
async fn read_others(
    objects: &Objects<'_>,
    backup: &StoreBackup,
) -> Result<Vec<StoreBackup>, RequestError> {
    let selector = format!("{CLUSTER_LABEL}={}", backup.spec.cluster_ref.name);
    let mut others: Vec<StoreBackup> = objects.list(&selector).await?;
    others.retain(|other| other.spec == backup.spec && other.uid() != backup.uid());
    Ok(others)
}

/// The backup's StoreCluster and its status, or a message on why it cannot be used.
async fn read_cluster(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    ctx: &Context,
) -> Result<Result<(Desired, StoreClusterStatus), String>, RequestError> {
    let name = &backup.spec.cluster_ref.name;
    if !is_store_name(name) {
        return Ok(Err(format!("{name:?} is not a valid StoreCluster name")));
    }
    let live = objects.get::<DeserializeGuard<StoreCluster>>(name).await?;
    Ok(match live.filter(|live| !is_terminating(live)) {
        None => Err(format!("StoreCluster {name} does not exist")),
        Some(DeserializeGuard(Err(error))) => {
            Err(format!("cannot parse StoreCluster {name}: {error}"))
        }
        Some(DeserializeGuard(Ok(cluster))) => {
            validate(&cluster, &ctx.settings)
                .map(|mut desired| {
                    let status = cluster.status.unwrap_or_default();
                    // Use the running image: the one in the spec may be unchecked, or missing.
                    if let Some(running) = &status.image {
                        desired.image.clone_from(running);
                    }
                    (desired, status)
                })
                .map_err(|error| error.to_string())
        }
    })
}

async fn publish_events(backup: &StoreBackup, step: &BackupStep, ctx: &Context) {
    let about = backup.object_ref(&());
    let name = backup.name_any();
    match step {
        BackupStep::Complete(report) => {
            let note = format!("backup {name} completed at revision {}", report.revision);
            tracing::info!(backup = %name, revision = report.revision, "backup succeeded");
            ctx.events
                .normal(&about, "Backup", "BackupSucceeded", &note)
                .await;
        }
        BackupStep::Fail { reason, message } => {
            tracing::warn!(backup = %name, reason, message, "backup failed");
            ctx.events
                .warning(&about, "Backup", "BackupFailed", message)
                .await;
        }
        BackupStep::Retry { message, .. } => {
            ctx.events
                .warning(&about, "Backup", "BackupAttemptFailed", message)
                .await;
        }
        BackupStep::Checked(Finding::Missing(what)) if backup.outcome() == Some(true) => {
            let note = format!("the file of backup {name} {what}");
            tracing::warn!(backup = %name, note, "backup file is missing");
            ctx.events
                .warning(&about, "Check", "FileMissing", &note)
                .await;
        }
        BackupStep::Proved(proof) => publish_proof(backup, proof, ctx).await,
        _ => {}
    }
}

async fn publish_proof(backup: &StoreBackup, proof: &BackupProof, ctx: &Context) {
    let (about, name) = (backup.object_ref(&()), backup.name_any());
    let why = proof.message.as_deref().unwrap_or_default();
    let reason = match proof.outcome {
        ProofOutcome::Passed => {
            let seconds = proof.duration_seconds.unwrap_or_default();
            tracing::info!(backup = %name, seconds, "proof of a backup passed");
            let note = format!("backup {name} was restored in {seconds}s");
            return ctx
                .events
                .normal(&about, "Verify", "ProofPassed", &note)
                .await;
        }
        ProofOutcome::Failed => {
            tracing::warn!(backup = %name, why, "proof of a backup failed");
            "ProofFailed"
        }
        ProofOutcome::CouldNotRun => {
            tracing::warn!(backup = %name, why, "proof of a backup could not run");
            "ProofCouldNotRun"
        }
    };
    ctx.events.warning(&about, "Verify", reason, why).await;
}
