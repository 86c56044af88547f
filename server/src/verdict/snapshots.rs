//! Decides whose snapshot may replace a member's data, while it runs and in `ballast rebuild`.
//!
//! Promises: no snapshot replaces what may be the only copy of some writes.
//!
//! Not here: the sender's origin (`origins.rs`) and its history (`histories.rs`).

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballastpeerpb::DataReport;
use ballast_api::verdict::Standing;
use ballast_text::mismatch::{describe, sides};

use super::majority::{Answer, comparable, right_hash};
use super::revisions::{Point, Revisions};
use super::{Refused, Verdict};

impl Verdict {
    /// Refuses a snapshot while this member may hold writes that the leader lacks, or the leader
    /// serves no keys itself. An unused member has no `revisions` to lose.
    pub(crate) fn admit_snapshot(
        &self,
        leader: MemberId,
        report: &DataReport,
        revisions: Option<&Revisions>,
    ) -> Result<(), Refused> {
        let forbids =
            |found: &&Mismatch| found.blames(self.own_id) || found.peer_of(leader).is_some();

        let why = if let Some(mismatch) = self.mismatches.iter().find(forbids) {
            describe(mismatch)
        } else if revisions.is_some_and(|own| own.instead_of(Point::of(report)).is_some()) {
            format!(
                "at log index {} the leader has revision {}, which this member cannot have there",
                report.log_index, report.revision
            )
        } else if (report.mismatches.as_ref()).is_some_and(|theirs| theirs.stopped) {
            "the leader serves no keys".to_owned()
        } else {
            return Ok(());
        };
        Err(Refused(why))
    }

    /// A rebuild keeps the log, so it needs the leader's history. And it would repeat the revisions
    /// of a member that is ahead.
    pub(crate) fn forbidding_rebuild(&self, leader: MemberId) -> Option<&Mismatch> {
        self.mismatches.iter().find(|found| {
            let (wrong, other) = sides(found);
            let is_beyond_repair = found.is_apart() || wrong.revision > other.revision;
            found.is_about_writes()
                && (found.blames(leader) || (found.blames(self.own_id) && is_beyond_repair))
        })
    }

    /// The members whose writes this one lacks, by a verdict of release 0.4.0.
    pub(crate) fn higher_peers(&self) -> Vec<MemberId> {
        self.peers_where(|found| found.standing_of(self.own_id) == Some(Standing::Lower))
    }

    /// Whether a majority has the leader's hash, or else a higher peer: the majority may lack that
    /// peer's writes too. `answers` are those of all other members.
    pub(crate) fn trusts_hash_of(&self, leader: MemberId, answers: &[Answer]) -> bool {
        let of_leader = answers.iter().find(|answer| answer.member_id == leader);
        let Some(Ok(leaders)) = of_leader.map(|answer| &answer.hash) else {
            return false;
        };

        let hashes = comparable(answers, leaders.compact_revision);
        let agrees = |id| hashes.contains(&(id, leaders.hash));
        right_hash(&hashes, answers.len() + 1) == Some(leaders.hash)
            || self.higher_peers().into_iter().any(agrees)
    }
}

/// Refuses to send a snapshot that would destroy writes. The receiver cannot see that itself,
/// because it has not got as far as the leader, whose `revisions` these are.
pub(crate) fn check_receiver(report: &DataReport, revisions: &Revisions) -> Result<(), Refused> {
    let has_data = report.log_index > 1 || report.started_with_data;
    if has_data && revisions.instead_of(Point::of(report)).is_some() {
        return Err(Refused(format!(
            "at log index {} it has revision {}, which the leader did not have there",
            report.log_index, report.revision
        )));
    }
    Ok(())
}
