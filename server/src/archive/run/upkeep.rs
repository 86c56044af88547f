//! Has each base proved, and from time to time surveys the whole archive and prunes it.
//!
//! Promises: a failed proof stops retention, and ends the timeline so that a new one is taken from
//! another member. A missing segment at the archive's end brings a new base.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::clock;
use ballast_archive::report::Outcome;
use ballast_archive::retention::{self, Suspended};

use super::{End, Tenure};
use crate::archive::source::Source;

/// A survey lists every object, so a week's archive takes over a hundred requests.
const SURVEY_INTERVAL_MAX: Duration = Duration::from_hours(1);
const SURVEY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How long the second timeline in a row with a failed proof is kept. The time doubles: if the
/// witness is the corrupt member, no new timeline helps.
const FAILED_TIMELINE_MIN: Duration = Duration::from_mins(1);

impl<S: Source> Tenure<'_, S> {
    /// Returns only when it has ended the tenure, or has found the work of a newer release.
    pub(super) async fn keep_up(&self) -> Result<()> {
        let (settings, status) = (&self.archiver.settings, &self.archiver.status);
        let period = (settings.base_every / 6).clamp(SURVEY_INTERVAL_MIN, SURVEY_INTERVAL_MAX);
        let began = clock::monotonic();
        let (mut next_survey, mut has_failed) = (began + period, false);
        loop {
            if self.is_unproved.get() {
                has_failed = self.prove().await == Outcome::Failed;
            }
            if self.wants_survey.take() || has_failed || clock::monotonic() >= next_survey {
                has_failed = self.survey().await?.unwrap_or(has_failed);
                next_survey = clock::monotonic() + period;
            }
            let mut wake_at = next_survey;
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

    /// Returns whether the timeline's last proof has failed, if it has one.
    async fn survey(&self) -> Result<Option<bool>> {
        let (archiver, status) = (self.archiver, &self.archiver.status);
        let load = async || Catalogue::load(&archiver.archive.bucket, Depth::Whole).await;
        // Only what was in the bucket before the listing began can be missed in it.
        let (had_base, uploaded) = (self.has_base.get(), *self.uploaded.borrow());
        let mut catalogue = archiver.patiently(load).await?;
        let own = catalogue.timeline(self.name());
        let last_proof = own.and_then(|it| it.proofs.last());
        let has_failed = last_proof.map(|(_, it)| it.proof.outcome == Outcome::Failed);
        let reached = own.and_then(|it| it.stretches().pop());
        if had_base && !reached.is_some_and(|it| it.end.position.reaches(uploaded.position)) {
            tracing::warn!(timeline = %self.name(), "objects at the archive's end are missing; taking a new base");
            self.has_base.set(false);
        }
        // A proof that could not run, or that a restart cut short, is tried once for each survey.
        let newest = own.and_then(|it| Some((it, it.bases.last()?.name)));
        let is_unproved = newest.is_some_and(|(own, base)| own.outcome_of(base).is_none());
        status.surveyed(&catalogue, (archiver.now)());
        if self.prune(&mut catalogue).await {
            status.surveyed(&catalogue, (archiver.now)());
        }
        let last = status.update(|it| it.last_attempt);
        let is_fresh = last.is_some_and(|it| {
            it.elapsed() < archiver.settings.base_every.min(SURVEY_INTERVAL_MAX) / 12
        });
        if is_unproved && archiver.settings.policy.needs_proof && !is_fresh {
            return Ok(Some(self.prove().await == Outcome::Failed));
        }
        Ok(has_failed)
    }

    /// Returns whether it has deleted something, which it then takes out of the catalogue.
    async fn prune(&self, catalogue: &mut Catalogue) -> bool {
        let (archiver, cluster) = (self.archiver, &self.about.lineage.cluster_id);
        let clusters = catalogue.pruned_by(cluster, &archiver.settings.replaces);
        let expired = retention::expired(catalogue, &clusters, archiver.settings.policy);
        let is_suspended = matches!(expired, Err(Suspended::ProofFailed));
        archiver
            .status
            .update(|it| it.is_retention_suspended = is_suspended);
        let groups = expired.unwrap_or_default();
        match retention::delete(&archiver.archive.bucket, &groups).await {
            Ok(pruned) if pruned.deleted == 0 && pruned.refused.is_none() => false,
            Ok(pruned) => {
                let refused = pruned.refused.as_ref().map(ToString::to_string);
                tracing::info!(objects = pruned.deleted, refused, "pruned the archive");
                if refused.is_none() {
                    catalogue.forget(&groups.concat().into_iter().collect::<BTreeSet<_>>());
                }
                true
            }
            Err(error) => {
                tracing::warn!(%error, "failed to prune the archive; the next survey will retry");
                false
            }
        }
    }
}
