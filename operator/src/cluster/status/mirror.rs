//! Computes `status.mirror` and the condition Mirroring from what the pod of a move reports.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::cluster::build::mirror::Task;
use crate::cluster::plan::{Attempt, Decision, Step, has_switched, is_rolled_out};
use crate::cluster::view::View;
use crate::cluster::wait::Reason;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{MirrorPhase, MirrorStatus, StoreClusterStatus};
use crate::store::{MirrorStage, MirrorState};

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    let last = status.mirror.take();
    if view.desired.mirror.is_none() {
        return;
    }
    let is_copied = has_switched(view) || view.volumes().any(|it| it.presence.is_usable());
    let mut mirror = last.filter(|_| is_copied).unwrap_or_default();
    if has_switched(view) {
        let is_done = mirror.phase == MirrorPhase::Done || is_rolled_out(view);
        mirror.phase = if is_done {
            MirrorPhase::Done
        } else {
            MirrorPhase::Switched
        };
    } else if let Some(state) = view.mirror.state() {
        update(&mut mirror, state);
    }
    let was_set_in_time = mirror.accepts_cutover && mirror.phase != MirrorPhase::Copying;
    mirror.accepts_cutover = view.desired.cutover.is_none() || was_set_in_time;
    let is_requested = view.desired.cutover.is_some();
    mirror.attempts += i32::from(mirror.cutover_requested && !is_requested);
    mirror.cutover_requested = is_requested;
    status.mirror = Some(mirror);
}

fn update(mirror: &mut MirrorStatus, state: &MirrorState) {
    let phase = match state.phase {
        MirrorStage::Copying => MirrorPhase::Copying,
        MirrorStage::Shadowing => MirrorPhase::Shadowing,
        MirrorStage::Fenced => MirrorPhase::Fenced,
        MirrorStage::Switched => MirrorPhase::Switched,
        MirrorStage::Failed => MirrorPhase::Failed,
    };
    mirror.rehearsal.clone_from(&state.rehearsal);
    let checks = state.checks.cast_signed();
    // The revision changes all the time, and would make every pass write.
    if (phase, checks) == (mirror.phase, mirror.checks) {
        return;
    }
    let checked = state.last_check_time.as_ref();
    *mirror = MirrorStatus {
        phase,
        source_cluster_id: Some(state.source_cluster_id.clone()).filter(|id| !id.is_empty()),
        revision: state.revision,
        lag_revisions: state.lag_revisions,
        checks,
        mismatches: state.mismatches.cast_signed(),
        last_check_time: checked.and_then(|time| time.parse().ok()).map(Time),
        ..mirror.clone()
    };
}

pub(super) fn condition(
    view: &View,
    decision: &Decision,
    attempts: &[Attempt],
) -> Option<ConditionState> {
    view.desired.mirror.as_ref()?;
    let waits = || decision.pending.iter().filter_map(Step::as_wait);
    let find = |reasons: &[Reason]| waits().find(|wait| reasons.contains(&wait.reason));
    let failed = [
        Reason::MirrorFailed,
        Reason::CutoverRefused,
        Reason::OldStoreAnswers,
        Reason::VolumeNotEmpty,
    ];
    if let Some(wait) = find(&failed) {
        return Some(ConditionState::new(
            Status::False,
            wait.reason.name(),
            &wait.message,
        ));
    }
    if let Some(why) = refusal_of_cutover(decision, attempts) {
        let reason = Reason::CutoverRefused.name();
        let message = format!("Kubernetes refuses a pod that the cut-over needs: {why}");
        return Some(ConditionState::new(Status::False, reason, message));
    }
    if has_switched(view) {
        let message = "this store has replaced the source";
        return Some(ConditionState::new(
            Status::False,
            reason::SWITCHED,
            message,
        ));
    }
    let wait = find(&[Reason::Copying, Reason::Shadowing, Reason::CuttingOver]);
    let (name, message) = wait.map_or(
        (Reason::PodStarting.name(), "the mirror does not run"),
        |it| (it.reason.name(), it.message.as_str()),
    );
    Some(match view.mirror.state().filter(|_| wait.is_some()) {
        Some(state) if state.problem.is_some() => {
            ConditionState::new(Status::False, reason::SOURCE_UNREACHABLE, message)
        }
        Some(_) => ConditionState::new(Status::True, name, message),
        None => ConditionState::new(Status::Unknown, name, message),
    })
}

/// Why the API server refuses the cut-over's pod, or the first member's in a dry run.
///
/// A first refusal does not count, because the plugin aborts on this condition: a ResourceQuota may
/// still be counting the mirror's previous pod.
fn refusal_of_cutover<'a>(decision: &Decision, attempts: &'a [Attempt]) -> Option<&'a String> {
    let attempt = attempts.iter().find(|attempt| {
        matches!(attempt.step, Step::StartMirror(Task::CutOver { .. }))
            && decision.pending.contains(&attempt.step)
    })?;
    attempt.refusal.as_ref().filter(|_| attempt.count > 1)
}
