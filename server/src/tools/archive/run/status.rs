//! Keeps what the archiver knows of its own work, for its log, its state and its metrics.
//!
//! Promises: health is the age of the newest point in the bucket, not that a process runs. A
//! failure that repeats is logged once a minute. What needs a person, but does not keep the newest
//! write from being restored, is shown as a problem and leaves the archiver healthy.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use ballast_archive::bucket::BucketError;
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

/// Where a failure lies. If several parts fail, the state shows the first in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    Bucket,
    Store,
    /// Another store archives to the same folder.
    Folder,
    Base,
    /// Objects of the newest point have gone from the bucket.
    Contents,
    Proof,
}

/// A failure of one part that has not been resolved.
#[derive(Debug)]
struct Problem {
    /// The text of the latest error.
    text: String,
    since: Instant,
    logged_at: Instant,
}

/// The attempts to prune since the last one that succeeded.
#[derive(Debug)]
pub(super) struct FailedPrunes {
    pub(super) since: Instant,
    last_error: String,
}

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// What `/state` serves, without the fields that [`Status::state`] computes.
    pub(super) state: State,
    /// The lineage that `state` speaks of.
    lineage: Option<Lineage>,
    problems: BTreeMap<Part, Problem>,
    /// One sentence for each last copy that the archive keeps until a person releases it.
    held: Vec<String>,
    is_clock_ahead: bool,
    /// How far the member's clock was behind the archiver's; zero if by little.
    pub(super) clock_behind: Duration,

    // The archiver decides by the next four. They are kept here because a reload of the keys makes
    // a new archiver, but keeps its status.
    /// This process's writer in its current or last tenure.
    pub(super) last_writer: Option<Writer>,
    /// When this process last got the result of a proof, whatever its outcome.
    pub(super) last_attempt: Option<Instant>,
    /// The timelines that were given up since the last proof that passed.
    pub(super) failed_timelines: u32,
    pub(super) failed_prunes: Option<FailedPrunes>,

    // The rest are only metrics, which `series` describes.
    pub(super) is_retention_suspended: bool,
    pub(super) bytes: u64,
    pub(super) queued_bytes: u64,
    pub(super) uploaded_bytes: u64,
    pub(super) timelines: u64,
    pub(super) clock_corrections: u64,
    pub(super) store_failures: u64,
    pub(super) bucket_failures: u64,
    pub(super) prune_failures: u64,
    pub(super) passed_proofs: u64,
    pub(super) failed_proofs: u64,
    pub(super) proofs_not_run: u64,
    pub(super) restore_seconds: Option<f64>,
}

#[derive(Debug)]
pub(crate) struct Status {
    facts: Mutex<Facts>,
    /// The greatest age of the newest point at which the archiver is healthy.
    lag_max: Duration,
    doubts: Vec<String>,
    pub(super) base_every: Duration,
}

impl Status {
    pub(crate) fn new(uri: String, settings: &Settings) -> Self {
        let mut facts = Facts::default();
        facts.state.uri = uri;

        // Without segments, only a base adds a point.
        let silence_max = match settings.interval {
            Some(_) => SILENCE_MAX,
            None => 2 * settings.base_every,
        };
        Self {
            facts: Mutex::new(facts),
            lag_max: silence_max + CLOCK_SKEW_MAX,
            doubts: settings.doubts.clone(),
            base_every: settings.base_every,
        }
    }

    pub(super) fn read<T>(&self, select: impl FnOnce(&Facts) -> T) -> T {
        select(&self.facts.lock())
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Facts)) {
        change(&mut self.facts.lock());
    }

    /// The state at `now`, with its lag, its problem and its health.
    pub(crate) fn state(&self, now: Timestamp) -> State {
        let facts = self.facts.lock();
        let mut state = facts.state.clone();
        state.held = facts.held.len() as u64;
        let lag = state
            .restorable_to
            .map(|newest| clock::between(newest, now));
        state.lag_seconds = lag.map(|lag| lag.as_secs_f64());

        // A failure comes first. The notices do not stop the archiving, so they can wait.
        let mut notices = facts.held.clone();
        notices.extend(facts.prune_notice());
        notices.extend(facts.clock_notice());
        notices.extend_from_slice(&self.doubts);
        state.problem = match facts.problems.values().next() {
            Some(failure) => Some(failure.text.clone()),
            None if notices.is_empty() => None,
            None => Some(notices.join(". Also: ")),
        };

        // A short failure, such as the loss of one member, leaves the archiver healthy.
        let is_archived = matches!(state.role, Role::Active | Role::Standby);
        let is_recent = lag.is_some_and(|lag| lag <= self.lag_max);
        let is_lasting = |problem: &Problem| problem.since.elapsed() >= PROBLEM_AGE_MAX;
        state.healthy = is_archived && is_recent && !facts.problems.values().any(is_lasting);
        state
    }

    /// Notes that the archiver has taken on `role`, in which it writes or waits for `timeline`.
    pub(super) fn begin(&self, role: Role, timeline: &TimelineDocument) {
        let mut facts = self.facts.lock();

        // The points of another lineage say nothing about this store, and must not make it look
        // archived. The timeline for which an archiver is `Waiting` is another store's too.
        let own = (role != Role::Waiting).then(|| timeline.lineage.clone());
        if facts.lineage != own {
            let uri = std::mem::take(&mut facts.state.uri);
            facts.state = State {
                uri,
                ..State::default()
            };
        }

        // Only the active archiver surveys the archive, so any other's list would go stale.
        if role != Role::Active {
            facts.held.clear();
            facts.failed_prunes = None;
        }
        // The queue and a failed proof belonged to the last tenure.
        facts.queued_bytes = 0;
        facts.problems.remove(&Part::Proof);

        facts.state.role = role;
        facts.state.timeline = own.as_ref().map(|_| timeline.name.to_string());
        facts.state.cluster_id = own.as_ref().map(|lineage| lineage.cluster_id.clone());
        facts.lineage = own;
    }

    /// Notes that the archive can be restored up to `moment`.
    pub(super) fn reached(&self, moment: Moment) {
        self.resolve(Part::Contents);
        let state = &mut self.facts.lock().state;
        state.restorable_to = Some(clock::round_up(moment.time));
        state.revision = moment.position.revision;
    }

    /// Notes that the newest point that was in the bucket can no longer be restored.
    pub(super) fn lose_end(&self) {
        let why = "objects that the newest point needs have gone from the bucket: look for a \
                   lifecycle rule, or a file system that was mounted late";
        self.report(Part::Contents, &anyhow::anyhow!(why));

        // Without a newest point, the archiver is unhealthy at once.
        let state = &mut self.facts.lock().state;
        state.restorable_from = None;
        state.restorable_to = None;
        state.revision = 0;
    }

    /// Reports or resolves the problem of a failed proof.
    pub(super) fn note_proof(&self, has_failed: bool) {
        if !has_failed {
            return self.resolve(Part::Proof);
        }
        let last = self.read(|facts| facts.state.last_proof.clone());
        let why = last.and_then(|proof| proof.message).unwrap_or_default();
        self.report(
            Part::Proof,
            &anyhow::anyhow!("the archive failed its proof: {why}"),
        );
    }

    /// Notes that what has expired could not be listed or deleted. That costs only space, so the
    /// archiver stays healthy.
    pub(super) fn note_failed_prune(&self, error: &impl Display) {
        let mut facts = self.facts.lock();
        facts.prune_failures += 1;
        let earlier = facts.failed_prunes.take();
        facts.failed_prunes = Some(FailedPrunes {
            since: earlier.map_or_else(clock::monotonic, |earlier| earlier.since),
            last_error: error.to_string(),
        });
    }

    pub(super) fn uploaded(&self, bytes: u64) {
        let mut facts = self.facts.lock();
        facts.bytes += bytes;
        facts.uploaded_bytes += bytes;
    }

    /// Counts a failure, and makes it the problem of `part` until that is resolved.
    pub(super) fn report(&self, part: Part, error: &anyhow::Error) {
        let text = format!("{error:#}");
        let now = clock::monotonic();
        let mut facts = self.facts.lock();

        // A base can fail at either end, so the error's type tells which of them to count.
        if part == Part::Bucket || error.is::<BucketError>() {
            facts.bucket_failures += 1;
        } else if matches!(part, Part::Store | Part::Base) {
            facts.store_failures += 1;
        }

        // A part that fails again keeps the age of its problem, even if the error is another.
        let known = facts.problems.get(&part);
        let since = known.map_or(now, |problem| problem.since);
        let recently_logged_at = known
            .map(|problem| problem.logged_at)
            .filter(|logged_at| logged_at.elapsed() < REPORT_INTERVAL);
        if recently_logged_at.is_none() {
            tracing::warn!(error = text, "archiving is interrupted; retrying");
        }
        let problem = Problem {
            text,
            since,
            logged_at: recently_logged_at.unwrap_or(now),
        };
        facts.problems.insert(part, problem);
    }

    pub(super) fn resolve(&self, part: Part) {
        if let Some(problem) = self.facts.lock().problems.remove(&part) {
            tracing::info!(error = problem.text, took = ?problem.since.elapsed(), "the interruption is over");
        }
    }

    /// Notes whether a member's time had to be corrected, and warns when that begins.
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

    /// Notes how far a member's clock is behind, and warns when that begins to matter.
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

    /// Notes the result of a proof that this archiver ran.
    pub(super) fn proved(&self, proof: Proof) {
        let mut facts = self.facts.lock();
        facts.last_attempt = Some(clock::monotonic());
        facts.record_proof(proof);
    }

    /// Adopts what a listing of the `whole` archive says of the lineage `own` and its predecessors.
    pub(super) fn surveyed(&self, whole: &Catalogue, own: &Lineage, now: Timestamp) {
        let held = whole.held(own);
        let mut ancestry = whole.clone();
        ancestry.retain_ancestry(own);
        let summary = ancestry.summary(now);
        let mut facts = self.facts.lock();

        // The size and the last copies concern the whole folder, whichever lineage they are of.
        for what in held.iter().filter(|what| !facts.held.contains(what)) {
            tracing::warn!(
                what,
                "the archive keeps a last copy until a person releases it"
            );
        }
        facts.held = held;
        facts.bytes = whole.timelines.iter().map(|timeline| timeline.bytes).sum();

        // Health rests on the newest point. The uploads know that better than a listing, and until
        // this lineage has a base, the listing's newest point is a predecessor's.
        let state = &mut facts.state;
        state.restorable_from = summary.restorable_from;
        state.gaps = summary.gaps;
        let timelines = ancestry.timelines_of(own);
        if timelines.iter().any(|timeline| !timeline.bases.is_empty()) {
            state.restorable_to = state.restorable_to.or(summary.restorable_to);
        }

        if let Some(passed) = ancestry.last_proof(|outcome| outcome == Outcome::Passed) {
            facts.state.last_passed_proof = Some(passed.time);
            facts.restore_seconds = Some(passed.restore_seconds);
        }

        // The listing may have a newer proof, as from `ballast archive verify`. A known proof that
        // is dated in the future is ignored, because it would hide all later ones.
        let known_proof = facts.state.last_proof.as_ref();
        let known_time = known_proof
            .map(|proof| proof.time)
            .filter(|time| clock::between(now, *time) <= CLOCK_SKEW_MAX);
        match summary
            .last_proof
            .filter(|proof| Some(proof.time) > known_time)
        {
            // A failure is logged and counted, whoever found it.
            Some(proof) if proof.outcome == Outcome::Failed => facts.record_proof(proof),
            Some(proof) => facts.state.last_proof = Some(proof),
            None => {}
        }
    }
}

impl Facts {
    fn prune_notice(&self) -> Option<String> {
        let error = &self.failed_prunes.as_ref()?.last_error;
        Some(format!(
            "the archive cannot be pruned, so the bucket keeps growing: {error}"
        ))
    }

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

    /// Logs and counts a proof, and makes it the last one.
    fn record_proof(&mut self, proof: Proof) {
        let revision = proof.revision;
        let error = proof.message.as_deref();
        match proof.outcome {
            Outcome::Passed => {
                tracing::info!(
                    revision,
                    restore_seconds = proof.restore_seconds,
                    "proved the archive"
                );
                self.passed_proofs += 1;
                self.state.last_passed_proof = Some(proof.time);
                self.restore_seconds = Some(proof.restore_seconds);
                self.failed_timelines = 0;
            }
            Outcome::Failed => {
                tracing::error!(
                    revision,
                    error,
                    "the archive failed its proof; retention is suspended"
                );
                self.failed_proofs += 1;
                self.is_retention_suspended = true;
            }
            Outcome::CouldNotRun => {
                tracing::warn!(error, "the archive's proof could not run");
                self.proofs_not_run += 1;
            }
        }
        self.state.last_proof = Some(proof);
    }
}
