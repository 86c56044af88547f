//! Has each base proved, and from time to time surveys the whole archive and prunes it.
//!
//! Promises: a failed proof stops retention, and ends the timeline so that a new one is taken from
//! another member. A proof that kills the archiver is repeated ever more rarely.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::clock;
use ballast_archive::report::Outcome;
use ballast_archive::retention::{self, Suspended};
use jiff::Timestamp;
use tokio::time::Instant;

use super::{End, Tenure};
use crate::tools::archive::source::Source;

/// A survey lists every object, so a week's archive takes over a hundred requests.
const SURVEY_INTERVAL_MAX: Duration = Duration::from_hours(1);
const SURVEY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long the second timeline in a row with a failed proof is kept. The time doubles: if the
/// witness is the corrupt member, no new timeline helps.
const FAILED_TIMELINE_MIN: Duration = Duration::from_mins(1);
/// An archiver that starts with an unproved base waits this many times its age.
const PAUSE_PER_AGE: u32 = 3;

/// What a survey has found of the timeline's proofs.
struct Surveyed {
    /// None if it has no proof.
    has_failed: Option<bool>,
    /// The time of the newest base, if that has none.
    unproved: Option<Timestamp>,
}

impl<S: Source> Tenure<'_, S> {
    /// Returns only when it has ended the tenure, or has found the work of a newer release.
    pub(super) async fn keep_up(&self) -> Result<()> {
        let (settings, status) = (&self.archiver.settings, &self.archiver.status);
        let period = (settings.base_every / 6).clamp(SURVEY_INTERVAL_MIN, SURVEY_INTERVAL_MAX);
        let began = clock::monotonic();
        let (mut next_survey, mut has_failed, mut next_proof) = (began + period, false, None);
        loop {
            if self.is_unproved.get() || next_proof.is_some_and(|at| at <= clock::monotonic()) {
                (has_failed, next_proof) = (self.prove().await == Outcome::Failed, None);
            }
            if self.wants_survey.take() || has_failed || clock::monotonic() >= next_survey {
                let found = self.survey().await?;
                has_failed = found.has_failed.unwrap_or(has_failed);
                next_survey = clock::monotonic() + period;
                let unproved = found.unproved.filter(|_| settings.policy.needs_proof);
                next_proof = unproved.map(|base| next_proof.unwrap_or(self.next_attempt(base)));
            }
            status.note_proof(has_failed);
            let mut wake_at = next_survey.min(next_proof.unwrap_or(next_survey));
            if has_failed {
                let pause = match status.update(|it| it.failed_timelines).checked_sub(1) {
                    Some(doublings) => FAILED_TIMELINE_MIN * (1 << doublings.min(16)),
                    None => Duration::ZERO,
                };
                wake_at = wake_at.min(began + pause.min(settings.base_every));
                if began.elapsed() >= pause.min(settings.base_every) {
                    status.update(|it| it.failed_timelines += 1);
                    self.archiver.source.move_on();
                    self.finish(End::ProofFailed(self.name()));
                    return Ok(());
                }
            }
            // A timeout is one of the two reasons to go on.
            let _ = tokio::time::timeout_at(wake_at, self.wake_upkeep.notified()).await;
        }
    }

    async fn prove(&self) -> Outcome {
        let proof = self.archiver.prover.prove(self.name()).await;
        self.is_unproved.set(false);
        let outcome = proof.outcome;
        self.archiver.status.proved(proof);
        outcome
    }

    /// When to prove the base of this time again. An attempt that could not run is repeated after
    /// each survey. One that was cut short may have taken the whole container with it.
    fn next_attempt(&self, base: Timestamp) -> Instant {
        let archiver = self.archiver;
        let longest = archiver.settings.base_every.min(SURVEY_INTERVAL_MAX);
        let age = clock::between(base, (archiver.now)());
        match archiver.status.update(|it| it.last_attempt) {
            Some(last) => last + longest / 12,
            None => clock::monotonic() + longest.min(PAUSE_PER_AGE * age),
        }
    }

    async fn survey(&self) -> Result<Surveyed> {
        let (archiver, lineage) = (self.archiver, &self.about.lineage);
        let load = async || Catalogue::load(&archiver.archive.bucket, Depth::Whole).await;
        let expected = self.expected();
        let mut catalogue = archiver.patiently(load).await?;
        let own = catalogue.timeline(self.name());
        self.check_end(own, expected);
        if catalogue.closed().contains(lineage) {
            self.finish(End::Broken);
        }
        let last_proof = own.and_then(|it| it.proofs.last());
        let newest = own.and_then(|it| Some((it, it.bases.last()?.name)));
        let unproved = newest.filter(|(own, base)| own.outcome_of(*base).is_none());
        let found = Surveyed {
            has_failed: last_proof.map(|(_, it)| it.proof.outcome == Outcome::Failed),
            unproved: unproved.map(|(_, base)| base.time),
        };
        if !self.ended.is_cancelled() {
            archiver
                .status
                .surveyed(&catalogue, lineage, (archiver.now)());
            if self.prune(&mut catalogue).await {
                archiver
                    .status
                    .surveyed(&catalogue, lineage, (archiver.now)());
            }
        }
        Ok(found)
    }

    /// Returns whether all that had expired is deleted, and taken out of the catalogue.
    async fn prune(&self, catalogue: &mut Catalogue) -> bool {
        let (archiver, status) = (self.archiver, &self.archiver.status);
        let expired = retention::expired(catalogue, &self.about.lineage, archiver.settings.policy);
        let is_suspended = matches!(expired, Err(Suspended::ProofFailed));
        status.update(|it| it.is_retention_suspended = is_suspended);
        let groups = expired.unwrap_or_default();
        let pruned = retention::delete(&archiver.archive.bucket, &groups).await;
        let (objects, failure) =
            pruned.map_or_else(|it| (0, Some(it)), |it| (it.deleted, it.refused));
        if objects > 0 {
            tracing::info!(objects, "pruned the archive");
        }
        match failure {
            None => {
                catalogue.forget(&groups.concat().into_iter().collect::<BTreeSet<_>>());
                return objects > 0;
            }
            Some(error) if error.is_locked() => {
                tracing::info!(%error, "the bucket still protects objects that have expired");
            }
            Some(error) => {
                status.update(|it| it.prune_failures += 1);
                tracing::warn!(%error, "failed to prune the archive; the next survey will retry");
            }
        }
        false
    }
}
