//! Has each base proved, and from time to time surveys the whole archive and prunes it.
//!
//! Promises: a failed proof stops retention, and ends the timeline so that a new one is taken from
//! another member. A proof that kills the archiver is repeated ever more rarely.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::report::Outcome;
use ballast_archive::retention::{self, Pruned, Suspended};
use ballast_archive::timeline::Timeline;
use ballast_archive::{Error, clock};
use jiff::Timestamp;
use tokio::time::Instant;

use super::{Ending, Tenure};
use crate::tools::archive::source::Source;

const SURVEY_INTERVAL_MAX: Duration = Duration::from_hours(1);
const SURVEY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// A survey lists every object. Between two bases, a large archive is therefore surveyed only after
/// so long for each of its segments, which for a week's is nearly seven hours.
const PAUSE_PER_SEGMENT: Duration = Duration::from_millis(200);
/// How soon a prune that has failed is first repeated.
const PRUNE_PAUSE_MIN: Duration = Duration::from_secs(5);
const SURVEYS_PER_BASE: u32 = 6;
/// How long the second timeline in a row with a failed proof is kept.
const FAILED_TIMELINE_MIN: Duration = Duration::from_mins(1);
/// An archiver that starts with an unproved base waits this many times the base's age.
const PAUSE_PER_AGE: u32 = 3;

/// What a survey has found.
#[derive(Default)]
struct Surveyed {
    /// The outcome of the newest proof, whoever ran it.
    last_outcome: Option<Outcome>,
    /// The time of the newest base, if that has no proof.
    unproved_base: Option<Timestamp>,
    /// The number of segments in all timelines.
    segments: usize,
}

impl Surveyed {
    /// The proofs are those of `timeline`.
    fn of(catalogue: &Catalogue, timeline: &Timeline) -> Self {
        let last_proof = timeline.proofs.last();
        let newest_base = timeline.bases.last();
        Self {
            last_outcome: last_proof.map(|(_, document)| document.proof.outcome),
            unproved_base: newest_base
                .filter(|base| timeline.outcome_of(base.name).is_none())
                .map(|base| base.name.time),
            segments: catalogue
                .timelines
                .iter()
                .map(|listed| listed.segments.len())
                .sum(),
        }
    }
}

impl<S: Source> Tenure<'_, S> {
    /// Proves and surveys. Returns only when it has ended the tenure after a failed proof, or has
    /// found the work of a newer release.
    pub(super) async fn keep_up(&self) -> Result<()> {
        let settings = &self.archiver.settings;
        let status = &self.archiver.status;
        let survey_interval = (settings.base_every / SURVEYS_PER_BASE)
            .clamp(SURVEY_INTERVAL_MIN, SURVEY_INTERVAL_MAX);
        let began = clock::monotonic();

        let mut next_survey = began + survey_interval;
        let mut next_proof: Option<Instant> = None;
        let mut has_failed = false;
        loop {
            // A new base is proved at once, and an older one at the time that a survey has set.
            let is_retry_due = next_proof.is_some_and(|due| due <= clock::monotonic());
            if self.is_unproved.get() || is_retry_due {
                has_failed = self.prove().await == Outcome::Failed;
                next_proof = None;
            }

            // A survey also follows a failed proof. The newest proof in the bucket then counts,
            // whoever ran it: a person may have found damage, or repaired it.
            if self.wants_survey.take() || has_failed || clock::monotonic() >= next_survey {
                let listed = self.survey().await?;
                if let Some(outcome) = listed.last_outcome {
                    has_failed = outcome == Outcome::Failed;
                }
                next_proof = match listed.unproved_base {
                    // A time that is set already stays, or each survey would put the proof off.
                    Some(base_time) if settings.policy.needs_proof => {
                        next_proof.or_else(|| Some(self.next_attempt(base_time)))
                    }
                    _ => None,
                };

                // Only a survey schedules another attempt at a proof, so it is not put off then.
                let mut interval = survey_interval;
                if next_proof.is_none() && !has_failed {
                    interval = interval.max(PAUSE_PER_SEGMENT * listed.segments as u32);
                }
                next_survey = clock::monotonic() + self.pause_after_survey(interval);
            }
            status.note_proof(has_failed);

            // The base's member may be corrupt, so a new timeline is taken from the next member.
            let mut wake_at = next_survey.min(next_proof.unwrap_or(next_survey));
            if has_failed {
                let given_up = status.read(|facts| facts.failed_timelines);
                let lifetime = failed_timeline_lifetime(given_up, settings.base_every);
                if began.elapsed() >= lifetime {
                    status.update(|facts| facts.failed_timelines += 1);
                    self.archiver.source.move_on();
                    self.finish(Ending::ProofFailed(self.name()));
                    return Ok(());
                }
                wake_at = wake_at.min(began + lifetime);
            }

            // The loop goes on at `wake_at`, or sooner if a base or a look has work for it.
            let _ = tokio::time::timeout_at(wake_at, self.wake_upkeep.notified()).await;
        }
    }

    /// After a failed prune the pause is as long as the failure has lasted, and so doubles.
    fn pause_after_survey(&self, interval: Duration) -> Duration {
        self.archiver
            .status
            .read(|facts| match &facts.failed_prunes {
                Some(failed) => failed.since.elapsed().max(PRUNE_PAUSE_MIN).min(interval),
                None => interval,
            })
    }

    async fn prove(&self) -> Outcome {
        let proof = self.archiver.prover.prove(self.name()).await;
        self.is_unproved.set(false);
        let outcome = proof.outcome;
        self.archiver.status.proved(proof);
        outcome
    }

    /// When to prove a base that a survey has found without a proof.
    fn next_attempt(&self, base_time: Timestamp) -> Instant {
        let archiver = self.archiver;
        let longest_pause = archiver.settings.base_every.min(SURVEY_INTERVAL_MAX);
        let base_age = clock::between(base_time, (archiver.now)());
        match archiver.status.read(|facts| facts.last_attempt) {
            // This process has outlived an attempt, so it can try again after each survey.
            Some(last_attempt) => last_attempt + longest_pause / 12,
            // The last attempt may have killed the whole container. Nothing counts such attempts,
            // but the base's age grows with each, and so does this pause.
            None => clock::monotonic() + longest_pause.min(PAUSE_PER_AGE * base_age),
        }
    }

    /// Lists the whole archive, checks that the tenure may go on, updates the status, and prunes.
    async fn survey(&self) -> Result<Surveyed> {
        let archiver = self.archiver;
        let lineage = &self.about.lineage;

        let expected = self.expected();
        let load = async || {
            let loaded = Catalogue::load(&archiver.archive.bucket, Depth::Whole).await;
            // Each upload resolves the bucket's problem, and would hide that only surveys fail.
            if let Err(Error::Bucket(error)) = &loaded {
                archiver.status.note_failed_prune(error);
            }
            loaded
        };
        let mut catalogue = archiver.patiently(load).await?;
        let own = catalogue.timeline(self.name());
        let surveyed = own.map_or_default(|own| Surveyed::of(&catalogue, own));

        self.check_end(own, expected);
        // A person has replaced or released this lineage, so the store needs a new one.
        if catalogue.closed().contains(lineage) {
            self.finish(Ending::Ordinary);
        }
        // An archiver that has lost its place must not delete anything, or vouch for the listing.
        if self.ended.is_cancelled() {
            return Ok(surveyed);
        }

        // Pruning can take long, so the status is updated both before and after it.
        let status = &archiver.status;
        status.surveyed(&catalogue, lineage, (archiver.now)());
        if self.prune(&mut catalogue).await {
            status.surveyed(&catalogue, lineage, (archiver.now)());
        }
        Ok(surveyed)
    }

    /// Deletes what has expired. Returns true if there was something, and all of it has gone from
    /// both the bucket and `catalogue`.
    async fn prune(&self, catalogue: &mut Catalogue) -> bool {
        let archiver = self.archiver;
        let status = &archiver.status;

        // Another archiver may have recorded a longer retention since this one attached.
        let lineage = &self.about.lineage;
        let policy = match archiver.settings.policy.complete(catalogue, lineage) {
            Ok(policy) => policy,
            Err(error) => {
                self.report_failed_prune(&error);
                return false;
            }
        };

        // Nothing expires before a first proof has passed either, but that is no cause for alarm.
        let expired = retention::expired(catalogue, lineage, policy);
        let is_suspended = matches!(expired, Err(Suspended::ProofFailed));
        status.update(|facts| facts.is_retention_suspended = is_suspended);

        let groups = expired.unwrap_or_default();
        let Pruned {
            deleted: objects,
            failure,
        } = retention::delete(&archiver.archive.bucket, &groups).await;
        if objects > 0 {
            tracing::info!(objects, "pruned the archive");
        }

        match failure {
            None => {
                status.update(|facts| facts.failed_prunes = None);
                catalogue.forget(&groups.concat().into_iter().collect::<BTreeSet<_>>());
                objects > 0
            }
            Some(error) if error.is_locked() => {
                status.update(|facts| facts.failed_prunes = None);
                tracing::info!(%error, "the bucket still protects objects that have expired");
                false
            }
            Some(error) => {
                self.report_failed_prune(&error);
                false
            }
        }
    }

    fn report_failed_prune(&self, error: &impl Display) {
        self.archiver.status.note_failed_prune(error);
        tracing::warn!(%error, "failed to prune the archive; the next survey will retry");
    }
}

/// How long after its start a tenure with a failed proof ends, if `given_up` timelines in a row
/// have failed before it.
///
/// The first is given up at once, and then the time doubles. If the witness is the corrupt member,
/// no new timeline helps, and each costs a base.
fn failed_timeline_lifetime(given_up: u32, base_every: Duration) -> Duration {
    let Some(doublings) = given_up.checked_sub(1) else {
        return Duration::ZERO;
    };
    (FAILED_TIMELINE_MIN * (1 << doublings.min(16))).min(base_every)
}
