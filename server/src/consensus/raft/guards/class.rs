//! Decides whether a peer shares this member's log, for all that depends on the answer.
//!
//! | class | entries and snapshots | votes and read indexes | etcd's checks |
//! |---|---|---|---|
//! | `SameLog` | exchanged | given | compare the peer |
//! | `OtherOrigin` | refused | refused | skip the peer |
//! | `OtherHistory` | left to `diverged.rs` | refused | skip the peer |
//!
//! Promises: only evidence sets a peer apart. A peer of which too little is known shares the log,
//! and so does a damaged one, whose hashes or revisions differ.
//!
//! Not here: which side is wrong (`jobs/corruption_check`), and the hashes that a restored member
//! compares before its first entry (`other_origin.rs`).

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{DataReport, Origin, PingRequest};
use ballast_api::error::Error;
use ballast_text::mismatch::sides;
use parking_lot::Mutex;
use tonic::Status;

use super::diverged::HistoryGuard;
use super::refusals;
use crate::consensus::peer::{Peers, Purpose, probe};
use crate::consensus::raft::origin::{EMPTY, describe};

/// How a peer's data relates to this member's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    SameLog,
    /// With the evidence.
    OtherOrigin(String),
    OtherHistory,
}

impl Class {
    /// Fails unless the two may exchange votes and read indexes, and compare their hashes.
    pub(crate) fn require_same_log(&self) -> Result<(), Status> {
        match self {
            Self::OtherHistory => Err(refusals::status("the two have different histories")),
            Self::SameLog | Self::OtherOrigin(_) => self.require_same_origin(),
        }
    }

    /// Fails unless the two may exchange entries. A member learns from those that its history is
    /// outvoted, so another history passes here.
    pub(crate) fn require_same_origin(&self) -> Result<(), Status> {
        match self {
            Self::OtherOrigin(evidence) => Err(refusals::status(evidence)),
            Self::SameLog | Self::OtherHistory => Ok(()),
        }
    }
}

/// Knows this member's origin and history, and compares the peers' with them.
#[derive(Debug)]
pub(crate) struct Classifier {
    origin: Mutex<Option<Origin>>,
    history: Arc<HistoryGuard>,
    peers: Arc<Peers>,
}

impl Classifier {
    pub(super) fn new(
        origin: Option<Origin>,
        history: Arc<HistoryGuard>,
        peers: Arc<Peers>,
    ) -> Self {
        Self {
            origin: Mutex::new(origin),
            history,
            peers,
        }
    }

    pub(crate) fn origin(&self) -> Option<Origin> {
        *self.origin.lock()
    }

    /// Takes the origin of a snapshot, and returns the one before.
    pub(crate) fn replace_origin(&self, origin: Option<Origin>) -> Option<Origin> {
        std::mem::replace(&mut self.origin.lock(), origin)
    }

    /// The part of this member's report that shows how it began, if its origin is `origin`.
    pub(crate) fn beginning(&self, origin: Option<Origin>) -> DataReport {
        let revisions = &self.history.revisions;
        let (first, last) = (revisions.at(1), revisions.last());
        let earliest_revision = first.as_ref().map_or(0, |range| *range.end());
        let is_exact = first.is_some_and(|range| range.start() == range.end());

        DataReport {
            origin,
            first_revision: match origin {
                Some(origin) => origin.revision,
                None if is_exact => earliest_revision,
                None => 0,
            },
            earliest_revision,
            log_index: last.map_or(0, |point| point.index),
            revision: last.map_or(0, |point| point.revision),
            ..DataReport::default()
        }
    }

    /// Classifies a peer by its last reply to a probe.
    pub(crate) fn of_peer(&self, peer: MemberId) -> Class {
        let report = self.peers.probed(peer).and_then(|probed| probed.data);
        self.of_report(peer, report.as_ref())
    }

    /// Classifies the sender of a request that names the origin `digest`. It probes the sender only
    /// if one of the two was restored and the other knows no origin.
    pub(crate) async fn of_caller(&self, peer: MemberId, digest: Option<u64>) -> Class {
        let needs_report = match (self.origin(), digest) {
            (Some(own), Some(theirs)) if own.digest != theirs => {
                return Class::OtherOrigin(format!("it began with {}", describe(&own)));
            }
            (Some(own), None) => own != EMPTY,
            (None, Some(theirs)) => theirs != EMPTY.digest,
            _ => false,
        };
        if !needs_report {
            return self.of_report(peer, None);
        }

        // The last reply may be from before the sender's data was replaced.
        let fits = |report: DataReport| report.origin.map(|origin| origin.digest) == digest;
        let probed = self.peers.probed(peer).filter(|probed| probed.replies > 0);
        if !probed.is_some_and(|probed| probed.data.is_none_or(fits)) {
            probe::refresh(&self.peers, peer).await;
        }
        self.of_peer(peer)
    }

    /// Classifies a peer by asking it now, so that the result needs neither a leader nor a verdict.
    pub(crate) async fn ask(&self, peer: MemberId, timeout: Duration) -> Result<Class, Status> {
        let client = self.peers.client(peer, Purpose::Control);
        let request = PingRequest {
            applied: self.history.applied_entry(),
            call_back: false,
        };
        let reply =
            probe::send(&mut client.ok_or(Error::MemberNotFound)?, request, timeout).await?;

        // Often only one of the two remembers enough to see the conflict.
        let logs_conflict = reply.logs_conflict
            || (reply.applied).is_some_and(|entry| self.history.conflict_with(&entry).is_some());
        let known = reply.data.iter().flat_map(|report| &report.mismatches);
        let is_outvoted = known
            .flat_map(|known| &known.mismatches)
            .any(|verdict| outvotes_history(verdict, peer));

        Ok(match self.of_report(peer, reply.data.as_ref()) {
            Class::SameLog if logs_conflict || is_outvoted => Class::OtherHistory,
            class => class,
        })
    }

    pub(super) fn of_report(&self, peer: MemberId, report: Option<&DataReport>) -> Class {
        let used = report.filter(|report| !report.unused);
        match used.and_then(|theirs| other_origin(&self.beginning(self.origin()), theirs)) {
            Some(evidence) => Class::OtherOrigin(evidence),
            None if self.history.refusals.is_history_outvoted(peer) => Class::OtherHistory,
            None => Class::SameLog,
        }
    }
}

/// Whether a majority has decided against the history of `member`.
pub(crate) fn outvotes_history(verdict: &Mismatch, member: MemberId) -> bool {
    verdict.kind() == Kind::History && verdict.by_majority && sides(verdict).0.member_id == member.0
}

/// The evidence that two members began with different data, if their reports hold any.
pub(crate) fn other_origin(own: &DataReport, theirs: &DataReport) -> Option<String> {
    if let Some((own, theirs)) = own.origin.zip(theirs.origin) {
        return (own != theirs).then(|| {
            let (one, other) = (describe(&own), describe(&theirs));
            format!("one began with {one}, and the other with {other}")
        });
    }

    // A member that has applied no command shows how it began.
    let is_newly_restored = theirs.log_index == 1 && theirs.started_with_data;
    let (one, other) = (own.first_revision, theirs.revision);
    if is_newly_restored && one != 0 && one != other {
        return Some(format!(
            "one began at revision {one}, and the other at {other}"
        ));
    }

    // Only a restore is evidence. Where no member knows of one, other revisions count as damage.
    let (restored, older) = match (own.origin, theirs.origin) {
        (Some(origin), _) => (origin, theirs),
        (_, origin) => (origin?, own),
    };
    let has_run = older.log_index > 1;
    (restored != EMPTY && has_run && !may_have_begun_at(older, restored.revision)).then(|| {
        let one = describe(&restored);
        format!("one began with {one}, and the other did not begin at that revision")
    })
}

/// Each entry after the first has raised the member's revision by at most one.
pub(super) fn may_have_begun_at(report: &DataReport, revision: i64) -> bool {
    if report.first_revision != 0 {
        return report.first_revision == revision;
    }

    let entries = report.log_index.saturating_sub(1);
    let highest = match report.earliest_revision {
        0 => report.revision,
        earliest => earliest,
    };
    (report.revision.saturating_sub_unsigned(entries)..=highest).contains(&revision)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// A member without an origin, of a store that began at `first`. As the releases do, it
    /// remembers its first entry, a later one, or none.
    fn older_member(first: i64, random: &mut StdRng) -> DataReport {
        let entries = random.random_range(1..200);
        let revision = first + random.random_range(0..=entries);
        let (first_revision, earliest_revision) = match random.random_range(0..3) {
            0 => (first, first),
            1 => (0, random.random_range(first..=revision)),
            _ => (0, 0),
        };
        DataReport {
            log_index: entries.cast_unsigned() + 1,
            revision,
            first_revision,
            earliest_revision,
            ..DataReport::default()
        }
    }

    #[test]
    fn a_member_without_an_origin_is_set_apart_only_from_a_restore_that_it_cannot_share() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..2_000 {
            let revision = random.random_range(2..100);
            let restored = DataReport {
                origin: Some(Origin {
                    digest: 7,
                    revision,
                    ..EMPTY
                }),
                ..older_member(revision, &mut random)
            };

            let sound = older_member(revision, &mut random);
            assert_eq!(other_origin(&restored, &sound), None, "{sound:?}");
            assert_eq!(other_origin(&sound, &restored), None, "{sound:?}");

            let old = older_member(1, &mut random);
            let evidence = other_origin(&restored, &old);
            assert_eq!(evidence, other_origin(&old, &restored));
            if (1..revision).contains(&old.earliest_revision) {
                assert!(evidence.is_some(), "{old:?} beside revision {revision}");
            }
            assert_eq!(
                other_origin(&sound, &old),
                None,
                "damage must raise CORRUPT"
            );
        }
    }
}
