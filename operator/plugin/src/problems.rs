//! Finds what is wrong with a store, and the command that helps.
//!
//! The operator's conditions hold most of it. The plugin adds what the operator cannot report: that
//! it is not running, and what follows from the members' current revision and timings.

use ballast_api::ballast::v1::Mismatch;
use ballast_api::verdict::distinct;
use ballast_operator_core::agent::revision_floor;
use ballast_operator_core::clock;
use ballast_operator_core::cluster::wait::Reason;
use ballast_operator_core::crd::conditions::{
    self, ARCHIVING, BACKUP_READY, BACKUP_VERIFIED, COMPACTING, DEGRADED, MIRRORING, NO_SPACE,
    READY, SLOW, reason,
};
use ballast_operator_core::crd::owner;
use ballast_operator_core::store::{mismatch, slow};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use serde::Serialize;

use super::deployment::{self, OPERATOR_SELECTOR};
use super::live::Live;
use super::session::{Session, Store};

/// How late the clock of the user's machine may be.
const CLOCK_SKEW_SECS: i64 = 600;

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub reason: String,
    pub message: String,
}

impl Problem {
    fn new(reason: &str, message: String) -> Self {
        let reason = reason.to_owned();
        Self { reason, message }
    }
}

/// The store's problems, the most fundamental first.
pub(super) async fn find(session: &Session<'_>, store: &Store) -> Vec<Problem> {
    let outage = deployment::outage(session.objects.client).await;
    let outage = outage.map(|outage| Problem::new(outage.reason, outage.message));
    let mut problems = Vec::from_iter(outage.or_else(|| unobserved(store)));
    for (type_, bad) in [
        (DEGRADED, "True"),
        (MIRRORING, "False"),
        (READY, "False"),
        (READY, "Unknown"),
        (NO_SPACE, "True"),
        (conditions::LOW_MEMORY, "True"),
        (BACKUP_READY, "False"),
        (ARCHIVING, "False"),
        (BACKUP_VERIFIED, "False"),
        (COMPACTING, "False"),
        (conditions::AUTH_WARNING, "True"),
        (conditions::EARLIER_ARCHIVE, "True"),
    ] {
        if let Some(condition) = conditions::get(&store.status.conditions, type_)
            && condition.status == bad
            && !is_intended(store, condition)
            && !problems
                .iter()
                .any(|known| known.message.contains(&condition.message))
        {
            problems.push(with_command(store, condition));
        }
    }
    problems.extend(archiver_notice(store));
    for problem in &mut problems {
        problem.message = session.scoped(&problem.message);
    }
    problems
}

/// What needs a person although new writes are archived, such as a prune that keeps failing.
fn archiver_notice(store: &Store) -> Option<Problem> {
    let archiving = conditions::get(&store.status.conditions, ARCHIVING)?;
    let has_notice = archiving.status == "True" && archiving.message.contains("; but ");
    has_notice.then(|| Problem::new(&archiving.reason, archiving.message.clone()))
}

/// Whether a condition that looks bad says only what the user has asked for.
fn is_intended(store: &Store, condition: &Condition) -> bool {
    // A store that is being moved in is not ready until the cut-over.
    let is_mirroring = conditions::is_true(&store.status.conditions, MIRRORING);
    let chosen = [reason::NOT_CONFIGURED, reason::SUSPENDED, reason::SWITCHED];
    (condition.type_ == READY && is_mirroring) || chosen.contains(&condition.reason.as_str())
}

fn with_command(store: &Store, condition: &Condition) -> Problem {
    let (name, message) = (&store.name, &condition.message);
    let advice = match condition.reason.as_str() {
        known if has_advice(known) => String::new(),
        reason::INVALID_SPEC | reason::INVALID_SCHEDULE | reason::QUOTA_REACHED => {
            format!("; change the spec with `kubectl edit stc {name}`")
        }
        other
            if other == Reason::AuthRefused.name()
                || condition.type_ == conditions::AUTH_WARNING =>
        {
            format!("; see the spec with `kubectl edit stc {name}`")
        }
        _ => format!("; see `kubectl describe stc {name}`"),
    };
    Problem::new(&condition.reason, format!("{message}{advice}"))
}

/// Whether every message of this reason names a command.
fn has_advice(name: &str) -> bool {
    let waits = [
        Reason::AuthorityLost,
        Reason::Corrupt,
        Reason::DataMismatch,
        Reason::Hibernated,
        Reason::LowDiskSpace,
        Reason::MemberLost,
        Reason::OlderRelease,
        Reason::QuorumLost,
        Reason::RestoreSourceNotReady,
        Reason::RollStopped,
        Reason::UnknownMember,
        Reason::UpdateCheckFailed,
        Reason::VolumeAtMaxSize,
        Reason::VolumeLost,
        Reason::VolumeNotEmpty,
        Reason::VolumeTerminating,
        Reason::WrongCluster,
    ];
    let others = [
        owner::BOTH,
        owner::NOBODY,
        reason::ALARM_RAISED,
        reason::ARCHIVE_BEHIND,
        reason::ARCHIVE_IN_USE,
        reason::ARCHIVER_FAILING,
        reason::BACKUP_OVERDUE,
        reason::BUCKET_CHECK_FAILED,
        reason::EARLIER_ARCHIVE,
        reason::KEYS_NEAR_LIMIT,
        reason::KEYS_REFUSED,
        reason::LAST_BACKUP_FAILED,
        reason::MEMORY_LIMIT_TOO_LOW,
        reason::PROOF_FAILED,
        reason::PROOF_OVERDUE,
        reason::WRITES_LOST,
    ];
    waits.map(Reason::name).contains(&name) || others.contains(&name)
}

/// The mismatches that the members report and the `known` problems lack, as when the operator is
/// down or cannot reach the members.
pub(super) fn mismatches(live: &Live, known: &[Problem]) -> Vec<Problem> {
    let reported = live.reports().flat_map(|report| &report.mismatches);
    let mut all = distinct(reported);

    // The operator describes each wrong member once, and not once for each of its peers.
    let wrong_id = |found: &Mismatch| found.members().0;
    let is_known = |found: &&Mismatch| {
        let text = mismatch::describe(found);
        known.iter().any(|problem| problem.message.contains(&text))
    };
    let described: Vec<_> = all.iter().copied().filter(is_known).map(wrong_id).collect();
    all.retain(|found| !described.contains(&wrong_id(found)));

    all.into_iter()
        .map(|found| Problem::new(Reason::DataMismatch.name(), mismatch::describe(found)))
        .collect()
}

/// What the members find slow, with its figures; or else what the operator last heard from them.
pub(super) fn slowness(store: &Store, live: &Live) -> Vec<Problem> {
    let problem =
        |it: &slow::Finding| Problem::new(slow::reason(it), format!("{it}; {}", it.advice()));
    let mut problems: Vec<Problem> = live.slow().iter().map(problem).collect();
    if problems.is_empty()
        && live.failures().next().is_some()
        && let Some(condition) = conditions::get(&store.status.conditions, SLOW)
    {
        let (texts, _advice) = condition.message.rsplit_once("; ").unwrap_or_default();
        problems.push(Problem::new(&condition.reason, texts.to_owned()));
    }
    problems
}

pub(super) fn ahead_of_clock(live: &Live) -> Option<Problem> {
    let floor = revision_floor(clock::at(clock::now().0.as_second() + CLOCK_SKEW_SECS).0);
    let message = "the store's revision is higher than the one at which a restore would start now, \
                   so a clock is or was wrong: restart all clients after the next restore";
    (live.revision()? > floor).then(|| Problem::new("RevisionAheadOfClock", message.to_owned()))
}

fn unobserved(store: &Store) -> Option<Problem> {
    let message = format!(
        "the operator has not processed the current spec; if this lasts, check that it runs and \
         watches this namespace: `kubectl get pods -A -l {OPERATOR_SELECTOR}`"
    );
    (!store.is_observed()).then(|| Problem::new("SpecNotObserved", message))
}
