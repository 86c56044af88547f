//! Keeps what the archiver knows of its own work, for its log, its state and its metrics.
//!
//! Promises: health is the age of the newest point in the bucket, not that a process runs. A
//! failure that repeats is logged once. What needs a person, but does not keep the newest write
//! from being restored, is a problem of a healthy archiver.

use std::collections::BTreeMap;
use std::time::Duration;

use ballast_archive::catalogue::Catalogue;
use ballast_archive::clock;
use ballast_archive::documents::{Lineage, TimelineDocument};
use ballast_archive::layout::Writer;
use ballast_archive::report::{Outcome, Proof, Role, State};
use ballast_archive::timeline::{Moment, SILENCE_MAX};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{CLOCK_SKEW_MAX, Settings};

/// A failure that lasts this long makes the archiver unhealthy, whatever its lag.
const PROBLEM_AGE_MAX: Duration = Duration::from_secs(30);
/// A failure that goes on is logged again after this long.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);

/// Where a failure lies. The first that has one is the state's problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Bucket,
    Store,
    Folder,
    Base,
    Contents,
    Proof,
}

#[derive(Debug)]
struct Problem {
    text: String,
    since: Instant,
    logged: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) state: State,
    problems: BTreeMap<Part, Problem>,
    /// These three outlast a reload of the keys.
    pub(super) last_writer: Option<Writer>,
    pub(super) last_attempt: Option<Instant>,
    /// Timelines that were given up since the last proof that passed.
    pub(super) failed_timelines: u32,
    pub(super) is_retention_suspended: bool,
    /// The history that `state` speaks of.
    lineage: Option<Lineage>,
    held: Vec<String>,
    is_clock_ahead: bool,
    /// How far the member's clock was behind the archiver's; zero if by little.
    pub(super) clock_behind: Duration,
    pub(super) bytes: u64,
    pub(super) queued_bytes: u64,
    pub(super) uploaded_bytes: u64,
    pub(super) timelines: u64,
    pub(super) clock_corrections: u64,
    pub(super) store_failures: u64,
    pub(super) bucket_failures: u64,
    pub(super) prune_failures: u64,
    /// By `Outcome`.
    pub(super) proofs: [u64; 3],
    pub(super) restore_seconds: Option<f64>,
}

#[derive(Debug)]
pub(crate) struct Status {
    facts: Mutex<Facts>,
    lag_max: Duration,
    doubts: Vec<String>,
    pub(super) base_every: Duration,
}

impl Status {
    pub(crate) fn new(uri: String, settings: &Settings) -> Self {
        let mut facts = Facts::default();
        facts.state.uri = uri;
        let silence = settings
            .interval
            .map_or(2 * settings.base_every, |_| SILENCE_MAX);
        Self {
            facts: Mutex::new(facts),
            lag_max: silence + CLOCK_SKEW_MAX,
            doubts: settings.doubts.clone(),
            base_every: settings.base_every,
        }
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Facts) -> T) -> T {
        change(&mut self.facts.lock())
    }

    pub(crate) fn state(&self, now: Timestamp) -> State {
        let facts = self.facts.lock();
        let mut state = facts.state.clone();
        let lag = state
            .restorable_to
            .map(|newest| clock::between(newest, now));
        let is_stuck = |problem: &Problem| problem.since.elapsed() >= PROBLEM_AGE_MAX;
        state.lag_seconds = lag.map(|lag| lag.as_secs_f64());
        let failure = facts.problems.values().next().map(|it| it.text.clone());
        let notices = [
            &facts.held[..],
            facts.clock_notice().as_slice(),
            &self.doubts,
        ]
        .concat();
        state.problem = failure.or_else(|| (!notices.is_empty()).then(|| notices.join(". Also: ")));
        state.held = facts.held.len() as u64;
        state.healthy = matches!(state.role, Role::Active | Role::Standby)
            && lag.is_some_and(|lag| lag <= self.lag_max)
            && !facts.problems.values().any(is_stuck);
        state
    }

    pub(super) fn begin(&self, role: Role, timeline: &TimelineDocument) {
        let mut facts = self.facts.lock();
        facts.queued_bytes = 0;
        let own = (role != Role::Waiting).then(|| timeline.lineage.clone());
        if facts.lineage != own {
            let uri = std::mem::take(&mut facts.state.uri);
            facts.state = State {
                uri,
                ..State::default()
            };
        }
        // Only the active archiver surveys the archive.
        if role != Role::Active {
            facts.held.clear();
        }
        facts.problems.remove(&Part::Proof);
        facts.state.role = role;
        facts.state.timeline = own.as_ref().map(|_| timeline.name.to_string());
        facts.state.cluster_id = own.as_ref().map(|it| it.cluster_id.clone());
        facts.lineage = own;
    }

    /// The archive can be restored up to this moment.
    pub(super) fn reached(&self, moment: Moment) {
        self.resolve(Part::Contents);
        let state = &mut self.facts.lock().state;
        state.restorable_to = Some(clock::round_up(moment.time));
        state.revision = moment.position.revision;
    }

    /// The newest point that was in the bucket can no longer be restored.
    pub(super) fn lose_end(&self) {
        let why = "objects that the newest point needs have gone from the bucket: look for a \
                   lifecycle rule, or a file system that was mounted late";
        self.report(Part::Contents, &anyhow::anyhow!(why));
        let state = &mut self.facts.lock().state;
        (state.restorable_from, state.restorable_to, state.revision) = (None, None, 0);
    }

    pub(super) fn note_proof(&self, has_failed: bool) {
        if !has_failed {
            return self.resolve(Part::Proof);
        }
        let last = self.update(|it| it.state.last_proof.clone());
        let why = last.and_then(|proof| proof.message).unwrap_or_default();
        self.report(
            Part::Proof,
            &anyhow::anyhow!("the archive failed its proof: {why}"),
        );
    }

    pub(super) fn uploaded(&self, bytes: u64) {
        let mut facts = self.facts.lock();
        facts.bytes += bytes;
        facts.uploaded_bytes += bytes;
    }

    pub(super) fn report(&self, part: Part, error: &anyhow::Error) {
        let (text, now) = (format!("{error:#}"), clock::monotonic());
        let mut facts = self.facts.lock();
        let is_buckets = part == Part::Bucket || error.is::<ballast_archive::bucket::BucketError>();
        facts.bucket_failures += u64::from(is_buckets);
        facts.store_failures += u64::from(!is_buckets && matches!(part, Part::Store | Part::Base));
        let known = facts.problems.get(&part);
        let since = known.map_or(now, |it| it.since);
        let logged = known
            .map(|it| it.logged)
            .filter(|it| it.elapsed() < REPORT_INTERVAL);
        if logged.is_none() {
            tracing::warn!(error = text, "archiving is interrupted; retrying");
        }
        let logged = logged.unwrap_or(now);
        facts.problems.insert(
            part,
            Problem {
                text,
                since,
                logged,
            },
        );
    }

    pub(super) fn resolve(&self, part: Part) {
        if let Some(problem) = self.facts.lock().problems.remove(&part) {
            tracing::info!(error = problem.text, took = ?problem.since.elapsed(), "the interruption is over");
        }
    }

    pub(super) fn note_clock_ahead(&self, is_ahead: bool) {
        let mut facts = self.facts.lock();
        facts.clock_corrections += u64::from(is_ahead);
        if is_ahead && !facts.is_clock_ahead {
            tracing::warn!(
                "a member's clock is over a minute ahead of the archiver's; its marks get the archiver's time"
            );
        }
        facts.is_clock_ahead = is_ahead;
    }

    pub(super) fn note_clock_behind(&self, behind: Duration) {
        let mut facts = self.facts.lock();
        let is_behind = behind > CLOCK_SKEW_MAX;
        if is_behind && facts.clock_behind.is_zero() {
            tracing::warn!(
                ?behind,
                "a member's clock is over a minute behind the archiver's; a restore to a time may hold later writes"
            );
        }
        facts.clock_behind = if is_behind { behind } else { Duration::ZERO };
    }

    pub(super) fn proved(&self, proof: Proof) {
        let mut facts = self.facts.lock();
        facts.last_attempt = Some(clock::monotonic());
        facts.count(proof);
    }

    /// Takes over what a whole listing says of the history `own` and its predecessors.
    pub(super) fn surveyed(&self, whole: &Catalogue, own: &Lineage, now: Timestamp) {
        let (held, mut catalogue) = (whole.held(own), whole.clone());
        catalogue.retain_ancestry(own);
        let summary = catalogue.summary(now);
        let mut facts = self.facts.lock();
        for what in held.iter().filter(|it| !facts.held.contains(it)) {
            tracing::warn!(
                what,
                "the archive keeps a last copy until a person releases it"
            );
        }
        (facts.held, facts.bytes) = (held, whole.timelines.iter().map(|it| it.bytes).sum());
        let state = &mut facts.state;
        (state.restorable_from, state.gaps) = (summary.restorable_from, summary.gaps);
        if catalogue.history(own).iter().any(|it| !it.bases.is_empty()) {
            state.restorable_to = state.restorable_to.or(summary.restorable_to);
        }
        let known = state.last_proof.as_ref().map(|proof| proof.time);
        let known = known.filter(|time| clock::between(now, *time) <= CLOCK_SKEW_MAX);
        if let Some(passed) = catalogue.last_proof(|it| it == Outcome::Passed) {
            facts.state.last_passed_proof = Some(passed.time);
            facts.restore_seconds = Some(passed.restore_seconds);
        }
        match summary.last_proof.filter(|proof| Some(proof.time) > known) {
            // Another's failure is as loud as one's own.
            Some(proof) if proof.outcome == Outcome::Failed => facts.count(proof),
            Some(proof) => facts.state.last_proof = Some(proof),
            None => {}
        }
    }
}

impl Facts {
    fn clock_notice(&self) -> Option<String> {
        let how = match self.clock_behind.as_secs() {
            _ if self.is_clock_ahead => "over a minute ahead of".to_owned(),
            0 => return None,
            seconds => format!("{seconds} seconds behind"),
        };
        Some(format!(
            "a member's clock is {how} the archiver's, so a restore to a time may be off: set the clocks"
        ))
    }

    fn count(&mut self, proof: Proof) {
        let (revision, error) = (proof.revision, proof.message.as_deref());
        match proof.outcome {
            Outcome::Passed => {
                tracing::info!(
                    revision,
                    restore_seconds = proof.restore_seconds,
                    "proved the archive"
                );
                self.state.last_passed_proof = Some(proof.time);
                (self.restore_seconds, self.failed_timelines) = (Some(proof.restore_seconds), 0);
            }
            Outcome::Failed => {
                tracing::error!(
                    revision,
                    error,
                    "the archive failed its proof; retention is suspended"
                );
                self.is_retention_suspended = true;
            }
            Outcome::CouldNotRun => tracing::warn!(error, "the archive's proof could not run"),
        }
        self.proofs[proof.outcome as usize] += 1;
        self.state.last_proof = Some(proof);
    }
}
