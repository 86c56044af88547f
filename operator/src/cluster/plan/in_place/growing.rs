//! Reports the phase `Growing`, in which the ordinary procedures give the restored store members.

use super::Restore;
use crate::cluster::plan::questions::is_rolled_out;
use crate::cluster::plan::{Attempt, Step};
use crate::cluster::view::View;
use crate::crd::RestorePhase::{Done, Growing};

/// The step that records the progress of a restore that has switched, unless the status has it.
pub(super) fn report(restore: &Restore<'_>, attempts: &[Attempt]) -> Option<Step> {
    let view = restore.view;
    let replicas = view.desired.replicas;

    // A store that was restored again, or that hibernates, will not grow any further.
    if is_superseded(restore) || replicas == 0 || (is_rolled_out(view) && !view.is_closed()) {
        return Some(restore.enter(Done, restore.outcome()));
    }

    let mut message = progress(view);

    let mut fenced = view.desired.fenced.iter();
    if let Some(ordinal) = fenced.find(|ordinal| ordinal.is_below(replicas)) {
        let name = view.desired.member_name(*ordinal);
        message += &format!("; {name} is fenced: remove it from spec.fenced to finish");
    }

    if let Some(refusal) = attempts.iter().find_map(|attempt| attempt.refusal.as_ref()) {
        message += &format!("; {refusal}");
        if refusal.contains("quota")
            && let Some(advice) = quota_advice(restore)
        {
            message += &format!("; {advice}");
        }
    }

    restore.record_if_changed(Growing, message, Vec::new())
}

/// Whether the store no longer is the cluster that this restore has founded.
fn is_superseded(restore: &Restore<'_>) -> bool {
    match (&restore.status.restored, restore.view.cluster_id()) {
        (Some(restored), Some(current_id)) => restored.cluster_id != current_id.to_string(),
        _ => false,
    }
}

fn progress(view: &View) -> String {
    let replicas = view.desired.replicas;
    match view.slots.values().filter(|slot| slot.is_serving()).count() {
        0 => "starting the restored store".to_owned(),
        _ if view.is_closed() => format!(
            "the restored store refuses its clients until the accounts match the spec; if this \
             lasts, see `kubectl ballast status {}`",
            view.desired.name
        ),
        1 => format!(
            "the restored store serves with 1 of {replicas} voters, and survives no failure yet"
        ),
        serving => format!("the restored store serves with {serving} of {replicas} voters"),
    }
}

/// How to make room in the namespace's ResourceQuota, against which the old claims still count.
/// There is no advice if at most one of them is left, because that one is the way back.
fn quota_advice(restore: &Restore<'_>) -> Option<String> {
    let view = restore.view;
    let recorded = restore.status.old_volumes.iter().map(String::as_str);
    let remaining: Vec<&str> = recorded
        .filter(|claim| view.old_volumes().any(|volume| volume.name == *claim))
        .collect();

    let (newest, others) = remaining.split_first()?;
    (!others.is_empty()).then(|| {
        format!(
            "raise the quota, or delete the old claims {}: {newest} is enough for the way back",
            others.join(", ")
        )
    })
}
