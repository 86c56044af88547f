//! Compares the data with which two members began.
//!
//! Where both know their origin, the two are equal or not. A database that has run before release
//! 0.5.0 has none. It is compared by HashKV while one of the two still holds restored data and has
//! taken no entry, and by its first revision once both have run.
//!
//! Not here: computing an origin (`consensus/raft/origin.rs`), and which side goes on (`ledger/`).

use ballast_api::ballastpeerpb::{DataReport, Origin};
use ballast_api::etcdserverpb::HashKvResponse;

use super::Refused;
use super::revisions::Revisions;

/// The origin of a store that began without data.
pub(crate) const EMPTY: Origin = Origin {
    digest: 0,
    revision: 1,
    compact_revision: -1,
    hash: 0,
};

/// How the data with which a peer began compares with this member's origin.
#[derive(Clone, Debug)]
pub(crate) enum Comparison {
    /// It is the same, or other guards see to it.
    Passed,
    /// The peer has no data yet, so it may follow this member, but not lead it.
    Unused,
    Different(String),
    /// The peer has compacted the revision at which this member begins.
    Impossible,
}

/// Completes "it began with".
pub(crate) fn describe(origin: &Origin) -> String {
    if *origin == EMPTY {
        return "no data".to_owned();
    }
    format!(
        "the data {:x} at revision {}",
        origin.digest, origin.revision
    )
}

/// The part of a member's report that shows how it began.
pub(crate) fn beginning(origin: Option<Origin>, revisions: &Revisions) -> DataReport {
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

/// Fails if a request names the digest of another origin.
pub(crate) fn admit_digest(own: Option<Origin>, theirs: Option<u64>) -> Result<(), Refused> {
    let other = own.filter(|own| theirs.is_some_and(|digest| digest != own.digest));
    other.map_or(Ok(()), |own| {
        Err(Refused(format!("it began with {}", describe(&own))))
    })
}

/// Whether the digests cannot tell, because one member was restored and the other knows no origin.
pub(crate) fn needs_report(own: Option<Origin>, theirs: Option<u64>) -> bool {
    let digests = [own.map(|origin| origin.digest), theirs];
    matches!(digests, [Some(known), None] | [None, Some(known)] if known != EMPTY.digest)
}

/// Fails if the reports show that two members must exchange nothing. An unused peer has no origin.
pub(crate) fn admit_report(own: &DataReport, theirs: &DataReport) -> Result<(), Refused> {
    let evidence = other_origin(own, theirs).filter(|_| !theirs.unused);
    evidence.map_or(Ok(()), |evidence| Err(Refused(evidence)))
}

/// The evidence that two members began with different data, if their reports hold any.
pub(super) fn other_origin(own: &DataReport, theirs: &DataReport) -> Option<String> {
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

/// Compares by a peer's report, before both have run. None if the peer's hash is needed.
pub(crate) fn by_report(own: Origin, report: &DataReport) -> Option<Comparison> {
    // Such a peer compares for itself.
    if report.origin.is_some() {
        return Some(Comparison::Passed);
    }
    if report.log_index <= 1 && !report.started_with_data {
        return Some(Comparison::Unused);
    }

    (own == EMPTY || !may_have_begun_at(report, own.revision)).then(|| {
        Comparison::Different(format!(
            "one began with {}, and the other has revision {} at log index {}",
            describe(&own),
            report.revision,
            report.log_index
        ))
    })
}

/// A peer's answer to the request for its hash at this member's first revision.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FirstHash {
    Found(HashKvResponse),
    Compacted,
    /// The peer has only got to this revision.
    Behind(i64),
}

pub(crate) fn by_hash(own: Origin, theirs: FirstHash) -> Comparison {
    match theirs {
        FirstHash::Compacted => Comparison::Impossible,
        FirstHash::Found(found) if found.compact_revision != own.compact_revision => {
            Comparison::Impossible
        }
        FirstHash::Found(found) if found.hash == own.hash => Comparison::Passed,
        FirstHash::Behind(revision) if revision == EMPTY.revision => Comparison::Unused,
        FirstHash::Found(_) | FirstHash::Behind(_) => Comparison::Different(format!(
            "one began with {}, and the other did not hold those keys at that revision",
            describe(&own)
        )),
    }
}

pub(super) fn began_empty(report: &DataReport) -> bool {
    match report.origin {
        Some(origin) => origin == EMPTY,
        None => report.first_revision == EMPTY.revision,
    }
}

/// Each entry after the first has raised the member's revision by at most one.
fn may_have_begun_at(report: &DataReport, revision: i64) -> bool {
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
