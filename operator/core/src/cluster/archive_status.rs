//! Turns what an archiver reports into `status.archive`.

use ballast_archive::report::{Gap, Outcome, Proof, State};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::clock;
use crate::crd::{ArchiveGap, ArchiveProof, ArchiveStatus, ProofOutcome};

/// The newest point advances every few seconds, and each change would write the status.
pub const REFRESH_SECS: i64 = 300;
const GAPS_MAX: usize = 10;

/// What a new archiver has not read from the bucket yet stays as it was recorded.
pub fn update(archive: &mut ArchiveStatus, state: &State, may_lag: bool) {
    if let Some(proof) = &state.last_proof {
        archive.last_proof = Some(recorded_proof(proof));
    }
    if let Some(time) = state.last_passed_proof {
        archive.last_passed_proof_time = Some(whole(time));
    }
    let Some(newest) = state.restorable_to else {
        return;
    };
    let timeline = state.timeline.clone().or_else(|| archive.timeline.clone());
    let is_recent = |time: &Time| (newest.as_second() - time.0.as_second()).abs() < REFRESH_SECS;
    let is_fresh =
        archive.restorable_to.as_ref().is_some_and(is_recent) && archive.restorable_from.is_some();
    if !(may_lag && is_fresh && timeline == archive.timeline) {
        let oldest = state.restorable_from.map(whole);
        archive.restorable_from = oldest.or(archive.restorable_from.take());
        archive.restorable_to = Some(whole(newest));
    }
    archive.timeline = timeline;
    let gap = |gap: &Gap| ArchiveGap {
        from: whole(gap.from),
        to: whole(gap.to),
    };
    let older = state.gaps.len().saturating_sub(GAPS_MAX);
    archive.gaps = state.gaps[older..].iter().map(gap).collect();
}

pub fn recorded_proof(proof: &Proof) -> ArchiveProof {
    ArchiveProof {
        time: whole(proof.time),
        outcome: match proof.outcome {
            Outcome::Passed => ProofOutcome::Passed,
            Outcome::Failed => ProofOutcome::Failed,
            Outcome::CouldNotRun => ProofOutcome::CouldNotRun,
        },
        revision: proof.revision,
        restore_seconds: proof.restore_seconds.ceil() as i64,
        message: proof.message.clone(),
    }
}

/// Kubernetes keeps whole seconds, so a fraction would differ on every pass.
fn whole(time: Timestamp) -> Time {
    clock::at(time.as_second())
}
