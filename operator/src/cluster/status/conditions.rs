//! Computes the conditions of a StoreCluster, and the summary that `kubectl get` prints.

use kube::ResourceExt;
use serde_json::{Value, json};

use super::backups::backup_ready;
use super::{
    archive, auth, certificates, loss, memory, mirror, overdue, proofs, retention, slow, space,
    stalled,
};
use crate::clock;
use crate::cluster::desired::names::Holder;
use crate::cluster::plan::{
    Attempt, Decision, Step, active_backup, has_too_much_data, is_defragmenting, is_outdated,
    is_rolled_out,
};
use crate::cluster::view::{Presence, Transport, View};
use crate::cluster::wait::{Ends, Reason};
use crate::crd::StoreClusterStatus;
use crate::crd::conditions::{self, ConditionState, Status, reason};
use crate::quantity::human;
use crate::store::AlarmType;

/// Number of consecutive failed defragmentations that makes the store Degraded.
const DEFRAGMENTATION_FAILURES_DEGRADED: i32 = 3;

/// The status of an object that this release cannot parse. Unrelated fields are preserved.
pub fn unreadable(old: &Value, generation: Option<i64>, error: &str, now: i64) -> Value {
    let message = format!("this release of the operator cannot read the object: {error}");
    let mut all = serde_json::from_value(old["conditions"].clone()).unwrap_or_default();
    for (type_, value) in [
        (conditions::READY, Status::Unknown),
        (conditions::PROGRESSING, Status::False),
        (conditions::DEGRADED, Status::True),
        (conditions::STALLED, Status::True),
    ] {
        let state = ConditionState::new(value, reason::INVALID_SPEC, &message);
        conditions::set(&mut all, type_, state, generation, &clock::at(now));
    }
    all.retain(|condition| condition.type_ != conditions::RECONCILING);
    let mut status = old.clone();
    status["conditions"] = json!(all);
    status["observedGeneration"] = json!(generation);
    status["message"] = json!(message);
    status["columns"]["status"] = json!(reason::INVALID_SPEC);
    status
}

pub(super) fn record(
    status: &mut StoreClusterStatus,
    view: &View,
    decision: &Decision,
    attempts: &[Attempt],
) {
    let (generation, now) = (view.desired.generation, clock::at(view.now));
    let ready = ready(status, view, decision, attempts);
    let problems = problems(status, view, decision, attempts);
    let degraded = degraded(view, &problems);
    let progressing = progressing(view, decision, attempts);
    let no_space = no_space(view, &space::largest(status, view));
    let compacting = space::compacting(status, view);
    let writes_lost = loss::condition(status, view);
    let authenticated = auth::authenticated(status, view, decision);
    let auth_warning = auth::warning(status, view);
    let earlier_archive = retention::earlier_archive(status, view);
    let (archiving, verified) = (archive::archiving(view), proofs::verified(status, view));
    let (short, message) =
        summary(&ready, &progressing, &degraded, &no_space).unwrap_or_else(|| {
            remark(
                [&archiving, &verified, &compacting].map(Option::as_ref),
                view,
                decision,
            )
        });
    let action = decision
        .pending
        .iter()
        .find(|it| it.is_action() && it.name() == short);
    let short = action.map_or(short, |step| step.activity().to_owned());
    status.columns.get_or_insert_default().status = Some(short);
    status.message = Some(message);

    let all = &mut status.conditions;
    let ready_generation = ready_generation(view, decision, &ready);
    conditions::set(all, conditions::READY, ready, ready_generation, &now);

    let (reconciling, stalled) = for_gitops(view, &problems, &progressing, &degraded);
    for (type_, state) in [
        (conditions::PROGRESSING, Some(progressing)),
        (conditions::BACKUP_READY, Some(backup_ready(view))),
        (conditions::ARCHIVING, archiving),
        (conditions::BACKUP_VERIFIED, verified),
        (
            conditions::MIRRORING,
            mirror::condition(view, decision, attempts),
        ),
        (conditions::NO_SPACE, Some(no_space)),
        (conditions::COMPACTING, compacting),
        (conditions::DEGRADED, Some(degraded)),
        (conditions::ENCRYPTED, Some(encrypted(view))),
        (
            conditions::RETAINED,
            Some(retention::retained(view, decision)),
        ),
        (conditions::EARLIER_ARCHIVE, earlier_archive),
        (conditions::AUTHENTICATED, authenticated),
        (conditions::AUTH_WARNING, auth_warning),
        (
            conditions::CLIENT_RESTART_NEEDED,
            certificates::client_restart_needed(view),
        ),
        (conditions::CERTIFICATE_WARNING, certificates::warning(view)),
        (conditions::LOW_MEMORY, memory::condition(view)),
        (conditions::CONCENTRATED, super::placement::condition(view)),
        (conditions::SLOW, slow::condition(view)),
        (conditions::WRITES_LOST, writes_lost),
        (conditions::UNMANAGED, unmanaged(&problems)),
        (conditions::RECONCILING, reconciling),
        (conditions::STALLED, stalled),
    ] {
        match state {
            Some(state) => conditions::set(all, type_, state, generation, &now),
            None => all.retain(|condition| condition.type_ != type_),
        }
    }
}

fn unmanaged(problems: &[ConditionState]) -> Option<ConditionState> {
    let is_of_floor = |problem: &&ConditionState| problem.reason == Reason::OlderRelease.name();
    problems.iter().find(is_of_floor).cloned()
}

/// The conditions Reconciling and Stalled, of which at most one is present.
fn for_gitops(
    view: &View,
    problems: &[ConditionState],
    progressing: &ConditionState,
    degraded: &ConditionState,
) -> (Option<ConditionState>, Option<ConditionState>) {
    if problems.is_empty() {
        // A rotation waits for clients for days, and must not hold back a deployment.
        let is_at_work = progressing.status == Status::True
            && progressing.reason != Reason::RotatingAuthority.name();
        (is_at_work.then(|| progressing.clone()), None)
    } else if stalled::may_pass(view, problems) {
        (Some(degraded.clone()), None)
    } else {
        (None, Some(degraded.clone()))
    }
}

/// Until the members and accounts match the spec, a true Ready has an earlier generation, so that
/// `kubectl wait` still waits.
fn ready_generation(view: &View, decision: &Decision, ready: &ConditionState) -> Option<i64> {
    let current = view.desired.generation;
    let old = conditions::get(&view.last_status.conditions, conditions::READY);
    let is_applied = members_match_spec(view) && !auth::is_unapplied(decision);
    let Some(old) = old.filter(|_| ready.status == Status::True && !is_applied) else {
        return current;
    };

    // While Ready was not true, it took the current generation, although the change was not done.
    let is_resizing = view.voters().count() != view.desired.replicas as usize
        && view.in_place.restores.is_empty();
    let is_changing = view.is_updating() || is_resizing || view.transport != view.final_transport();
    if old.status != "True" && is_changing {
        return current.map(|generation| (generation - 1).max(1));
    }
    old.observed_generation
}

fn members_match_spec(view: &View) -> bool {
    (is_rolled_out(view) || !view.desired.fenced.is_empty())
        && view.voters().count() == view.desired.replicas as usize
        && view.transport == view.final_transport()
        && !view.voters().any(|slot| is_outdated(view, slot))
}

/// The Ready condition: the recorded cluster has a quorum, and the Service routes to a member. A
/// new store first becomes Ready with all of its members and its client Secret.
fn ready(
    status: &StoreClusterStatus,
    view: &View,
    decision: &Decision,
    attempts: &[Attempt],
) -> ConditionState {
    if let Some(stopped) = loss::not_ready(status, view) {
        return stopped;
    }

    let client = view.certificates.leaves.get(&Holder::Client);
    let lacks_secret = client.is_some_and(|leaf| leaf.presence == Presence::Absent);
    let is_forming = !conditions::is_true(&status.conditions, conditions::READY)
        && view.older_release().is_none()
        && (lacks_secret || (view.stable_inputs.is_none() && !is_rolled_out(view)));
    let serves = status.ready_replicas > 0
        && view.client_service.is_usable()
        && !view.is_closed()
        && !view.has_alarm(AlarmType::Corrupt);
    if serves && !is_forming {
        return ConditionState::new(
            Status::True,
            reason::STORE_READY,
            "the store serves linearizable reads",
        );
    }
    let step = most_notable(decision).unwrap_or(&decision.step);
    match step.as_wait().map(|wait| wait.reason) {
        Some(Reason::StoreUnreachable) => from_step(Status::Unknown, view, step, attempts),
        _ => from_step(Status::False, view, step, attempts),
    }
}

/// The first part of the spec that is not applied yet. A rotation's long wait comes last.
fn most_notable(decision: &Decision) -> Option<&Step> {
    let pending = decision
        .pending
        .iter()
        .filter(|step| !step.is_maintenance());
    pending.min_by_key(|step| {
        step.as_wait()
            .is_some_and(|wait| wait.reason == Reason::RotatingAuthority)
    })
}

fn progressing(view: &View, decision: &Decision, attempts: &[Attempt]) -> ConditionState {
    let Some(step) = most_notable(decision) else {
        return ConditionState::new(
            Status::False,
            reason::UP_TO_DATE,
            "the spec is fully applied",
        );
    };
    match step.as_wait().map(|wait| wait.reason.ends()) {
        Some(Ends::WithSpec | Ends::ByIntervention) => {
            from_step(Status::False, view, step, attempts)
        }
        _ => refused(Status::False, step, attempts)
            .unwrap_or_else(|| from_step(Status::True, view, step, attempts)),
    }
}

fn from_step(status: Status, view: &View, step: &Step, attempts: &[Attempt]) -> ConditionState {
    ConditionState::new(status, step.name(), overdue::describe(view, step, attempts))
}

fn refused(status: Status, step: &Step, attempts: &[Attempt]) -> Option<ConditionState> {
    let refusal = attempts
        .iter()
        .find(|a| a.step == *step)?
        .refusal
        .as_ref()?;
    Some(ConditionState::new(
        status,
        &format!("{}Refused", step.name()),
        refusal,
    ))
}

fn encrypted(view: &View) -> ConditionState {
    let all = |transport| {
        view.transport == transport && view.pods().all(|pod| pod.transport == transport)
    };
    if all(Transport::Tls) {
        ConditionState::new(
            Status::True,
            reason::MUTUAL_TLS,
            "every connection needs a certificate",
        )
    } else if all(Transport::Plain) {
        let message = "members speak plain text: set spec.tls.mode to Enabled to convert them";
        ConditionState::new(Status::False, reason::PLAINTEXT, message)
    } else {
        let message = "members accept plain text: once all clients use TLS, set spec.tls.plaintext to Refused";
        ConditionState::new(Status::False, reason::PLAINTEXT_ALLOWED, message)
    }
}

/// `largest` ends the message with what fills the store.
fn no_space(view: &View, largest: &str) -> ConditionState {
    let Some(report) = view.largest() else {
        let message = "the store is not running or is unreachable";
        return ConditionState::new(Status::Unknown, reason::STORE_UNREACHABLE, message);
    };
    let of = |used, limit| format!("{} of {}", human(used), human(limit));
    let usage = of(report.db_size, report.quota);
    if view.has_alarm(AlarmType::Nospace) {
        let overfull = view.reports().find(|report| has_too_much_data(report));
        let usage = match overfull.and_then(|r| r.data_bytes.zip(r.data_limit)) {
            Some((bytes, limit)) => format!("{} used before compression", of(bytes, limit)),
            None => format!("{usage} used"),
        };
        let store = &view.desired.name;
        let message = format!(
            "the store refuses writes (NOSPACE): {usage}{largest}; if this lasts, raise \
             spec.quota with `kubectl edit stc {store}`, or see what fills it with \
             `kubectl ballast top {store}`"
        );
        return ConditionState::new(Status::True, reason::ALARM_RAISED, message);
    }
    if report.quota > 0 && report.db_size >= report.quota {
        let message = format!("the next write raises NOSPACE: {usage} used{largest}");
        return ConditionState::new(Status::True, reason::QUOTA_REACHED, message);
    }
    // No current sizes in this message: each change of them would rewrite the status.
    ConditionState::new(
        Status::False,
        reason::SPACE_AVAILABLE,
        format!("the database is below its quota{largest}"),
    )
}

/// All that makes the store Degraded, and last what is overdue. Failing defragmentations are
/// reported only when there is no other problem.
fn problems(
    status: &StoreClusterStatus,
    view: &View,
    decision: &Decision,
    attempts: &[Attempt],
) -> Vec<ConditionState> {
    let problems = decision.pending.iter().filter_map(|step| match step {
        Step::Wait(wait) => (wait.reason.ends() == Ends::ByIntervention)
            .then(|| from_step(Status::True, view, step, attempts)),
        _ => refused(Status::True, step, attempts),
    });
    // It is pending only while it holds back a change, because the spec may be fully applied.
    let mut waits = decision.pending.iter().filter_map(Step::as_wait);
    let is_pending = waits.any(|wait| wait.reason == Reason::AuthorityLost);
    let mut problems: Vec<ConditionState> = problems
        .chain(loss::condition(status, view))
        .chain(certificates::lost(view).filter(|_| !is_pending))
        .chain(memory::recent_kill(view))
        .collect();

    let told = messages(&problems).join("; ");
    if let Some(message) = overdue::message(status, view, decision, attempts, &told) {
        problems.push(ConditionState::new(Status::True, reason::OVERDUE, message));
    }

    let failures = status.defragmentation_failures;
    if problems.is_empty() && failures >= DEFRAGMENTATION_FAILURES_DEGRADED {
        let message = format!(
            "{failures} consecutive defragmentations failed: see the DefragmentFailed events"
        );
        problems.push(ConditionState::new(
            Status::True,
            reason::DEFRAGMENTATION_FAILING,
            message,
        ));
    }
    problems
}

fn messages(problems: &[ConditionState]) -> Vec<&str> {
    problems
        .iter()
        .map(|problem| problem.message.as_str())
        .collect()
}

/// The Degraded condition. Its reason is that of the first problem, and its message lists them all.
fn degraded(view: &View, problems: &[ConditionState]) -> ConditionState {
    let Some(first) = problems.first() else {
        let message = "no intervention is needed";
        return ConditionState::new(Status::False, reason::AS_EXPECTED, message);
    };

    let mut messages = messages(problems);
    messages.extend(stalled::remark(view));
    ConditionState::new(Status::True, &first.reason, messages.join("; "))
}

/// The state in a few words for `kubectl get`, and in a sentence. None if the store is just ready.
fn summary(
    ready: &ConditionState,
    progressing: &ConditionState,
    degraded: &ConditionState,
    no_space: &ConditionState,
) -> Option<(String, String)> {
    let by_priority = [
        (degraded, degraded.status == Status::True),
        (ready, ready.status != Status::True),
        (no_space, no_space.status == Status::True),
        (progressing, progressing.reason != reason::UP_TO_DATE),
    ];
    let (state, _) = by_priority.iter().find(|(_, notable)| *notable)?;
    let short = match state.reason.as_str() {
        reason::ALARM_RAISED => "NOSPACE",
        reason => reason,
    };
    Some((short.to_owned(), state.message.clone()))
}

/// The summary of a store that is ready and has its spec.
fn remark(
    [archiving, verified, compacting]: [Option<&ConditionState>; 3],
    view: &View,
    decision: &Decision,
) -> (String, String) {
    let is_false = |state: &&ConditionState| state.status == Status::False;
    let with = |short: &str, detail: String| (short.to_owned(), format!("{short}{detail}"));
    let backups = backup_ready(view);
    // A small database is done before the next pass, so the run shows from when it is planned.
    let defragments = is_defragmenting(view)
        || (decision.pending.iter()).any(|step| matches!(step, Step::Defragment(..)));

    if backups.status == Status::False
        && ![
            reason::NOT_CONFIGURED,
            reason::SUSPENDED,
            reason::PROOF_FAILED,
        ]
        .contains(&backups.reason.as_str())
    {
        with("ready, but backups fail", format!(": {}", backups.message))
    } else if let Some(state) = archiving.filter(is_false) {
        with("ready, but not archiving", format!(": {}", state.message))
    } else if let Some(state) = verified.filter(is_false) {
        with("ready, but proofs fail", format!(": {}", state.message))
    } else if let Some(state) = compacting.filter(is_false) {
        let short = format!("ready, but compacted by {}", state.reason.to_lowercase());
        (short, format!("ready, but {}", state.message))
    } else if let Some(state) = memory::condition(view) {
        with("ready, but low on memory", format!(": {}", state.message))
    } else if let Some(state) = slow::condition(view) {
        with("ready, but slow", format!(": {}", state.message))
    } else if let Some(backup) = active_backup(view) {
        with("ready, taking backup", format!(" {}", backup.name_any()))
    } else if defragments {
        with("ready, defragmenting", String::new())
    } else if let Some(warning) = certificates::warning(view) {
        let but = |what| format!("ready, but {what}");
        (but(warning.reason), but(warning.message))
    } else {
        with("ready", String::new())
    }
}
