//! Decides which objects of an archive have expired, and deletes them.
//!
//! Promises: the window, the base before it, and the newest proved base with all that follows it
//! stay. An object goes only for a proved base of its own history or of a confirmed successor, or
//! because a person has released it. The last base of a key that the archiver lacks stays. Whenever
//! deleting stops, every point that the listing still shows can be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::bucket::{Bucket, BucketError};
use crate::catalogue::Catalogue;
use crate::documents::{BaseDocument, Lineage};
use crate::layout::{Name, Object};
use crate::report::Outcome;
use crate::timeline::{Moment, Timeline};
use crate::window::{self, Dated};

const CONCURRENT_DELETES: usize = 8;
/// After this many refusals the rest is taken to be locked too.
const REFUSALS_MAX: usize = 100;
const DAY_SECONDS: i64 = 86_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Policy {
    pub keep: Duration,
    /// One base stays for each of this many of the last days and weeks that have one.
    pub daily: usize,
    pub weekly: usize,
    /// If false, the newest base counts as proved.
    pub needs_proof: bool,
}

/// Why nothing is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Suspended {
    #[error("the last proof failed")]
    ProofFailed,
    #[error("no base has passed a proof yet")]
    NothingProved,
}

/// Keys to delete in order. A key stays if one before it in its group does.
pub type Group = Vec<String>;

/// A base that has not failed a proof.
struct Sound<'a> {
    base: &'a BaseDocument,
    date: Timestamp,
    has_passed: bool,
}

/// The sound bases of these timelines, in their order.
fn sound_bases<'a>(timelines: &[Dated<'a>]) -> Vec<Sound<'a>> {
    let mut sound = Vec::new();
    for dated in timelines {
        sound.extend(dated.timeline.sound_bases().map(|base| Sound {
            base,
            date: dated.date(base.name.time),
            has_passed: dated.timeline.outcome_of(base.name).is_some(),
        }));
    }
    sound
}

/// The timelines that the history `own` may prune besides its own.
fn giving_way<'a>(catalogue: &'a Catalogue, own: &Lineage, until: Timestamp) -> Vec<Dated<'a>> {
    let closed = catalogue.giving_way_to(&[own.clone()].into());
    let mut histories: Vec<_> = closed.iter().map(|it| catalogue.history(it)).collect();
    // Segments that were written into a folder which had just been emptied.
    let mut orphans = catalogue.history(&Lineage::unknown());
    orphans.retain(|it| it.leftovers.is_empty());
    histories.push(orphans);
    let dated = histories.into_iter().map(|it| Dated::all(it, until));
    dated.flatten().collect()
}

/// What has expired for the history `own`: bases first, and the oldest of a kind first.
pub fn expired(
    catalogue: &Catalogue,
    own: &Lineage,
    policy: Policy,
) -> Result<Vec<Group>, Suspended> {
    if catalogue.closed().contains(own) {
        return Ok(Vec::new());
    }
    let history = catalogue.history(own);
    let last_proof = history.iter().rev().find_map(|it| it.proofs.last());
    let has_failed = last_proof.is_some_and(|it| it.1.proof.outcome == Outcome::Failed);
    if policy.needs_proof && has_failed {
        return Err(Suspended::ProofFailed);
    }
    let until = history.last().and_then(|it| it.end()).map(|end| end.time);
    let until = until.unwrap_or_default();
    let (history, mut timelines) = (
        Dated::all(history, until),
        giving_way(catalogue, own, until),
    );
    let mut own_bases = sound_bases(&history);
    let proved = (own_bases.iter()).rposition(|it| it.has_passed || !policy.needs_proof);
    let proved = proved.ok_or(if has_failed {
        Suspended::ProofFailed
    } else {
        Suspended::NothingProved
    })?;
    let (proved_at, unproved) = (own_bases[proved].date, own_bases.split_off(proved + 1));
    let mut sound = sound_bases(&timelines);
    sound.append(&mut own_bases);
    sound.sort_by_key(|it| it.date);
    timelines.extend(history);
    let Some(limit) = window::start(&timelines, policy.keep).map(|it| it.min(proved_at)) else {
        return Ok(Vec::new());
    };
    let older = &sound[..sound.partition_point(|it| it.date <= limit)];
    let Some(before_window) = older.last() else {
        return Ok(Vec::new());
    };
    let locked = catalogue.locked_bases(own);
    let all: Vec<_> = sound.iter().chain(&unproved).collect();
    let mut spared = daily_and_weekly(&all, policy);
    spared.extend(locked.iter().map(|base| base.name));

    let (mut bases, mut rest) = (Vec::new(), Vec::new());
    for dated in &timelines {
        let (timeline, name) = (dated.timeline, dated.timeline.name());
        // The segments after a locked base lead to the last state that its key opens.
        let last = timeline.sound_bases().last();
        let is_locked = last.is_some_and(|last| locked.iter().any(|it| it.name == last.name));
        let kept = if dated.end() < limit && before_window.base.timeline != name && !is_locked {
            Kept::Nothing
        } else {
            let first = older.iter().rfind(|it| it.base.timeline == name);
            first.map_or(Kept::All, |first| Kept::From(first.base))
        };
        let (own_bases, own_rest) = expired_in(timeline, kept, &spared);
        bases.extend(own_bases);
        rest.extend(own_rest);
    }
    bases.extend(rest);
    Ok(bases)
}

/// What stays of a timeline, besides daily and weekly bases.
#[derive(Clone, Copy)]
enum Kept<'a> {
    All,
    From(&'a BaseDocument),
    Nothing,
}

/// Returns the groups of bases, and the others.
fn expired_in(
    timeline: &Timeline,
    kept: Kept<'_>,
    spared: &BTreeSet<Name>,
) -> (Vec<Group>, Vec<Group>) {
    let is_old = |name: Name| match kept {
        Kept::All => false,
        Kept::From(first) => name < first.name && !spared.contains(&name),
        Kept::Nothing => !spared.contains(&name),
    };
    let group = |objects: &[Object]| objects.iter().map(|it| it.key(timeline.name())).collect();
    let old_bases = timeline.bases.iter().filter(|base| is_old(base.name));
    // Without its document a base is no longer listed, so that goes first.
    let bases: Vec<Group> = old_bases
        .map(|it| group(&[Object::Base(it.name), it.data()]))
        .collect();
    let segments = timeline.segments.iter().filter(|segment| match kept {
        Kept::All => false,
        Kept::From(first) => Moment::of(first).reaches(Moment::after(segment)),
        Kept::Nothing => true,
    });
    let proofs = timeline
        .proofs
        .iter()
        .filter(|(_, proof)| is_old(proof.base));
    let leftovers = timeline.leftovers.iter().filter(|object| match object {
        Object::Base(name) | Object::BaseData { name, .. } | Object::Proof(name) => is_old(*name),
        Object::Timeline | Object::Segment(_) => false,
    });
    let mut rest: Vec<Group> = (segments.map(|it| Object::Segment(*it)))
        .chain(proofs.map(|it| Object::Proof(it.0)))
        .chain(leftovers.copied())
        .map(|object| group(&[object]))
        .collect();
    // This names the cluster, so it goes in a later run, when nothing else is left.
    if matches!(kept, Kept::Nothing) && timeline.bases.is_empty() && rest.is_empty() {
        rest.push(group(&[Object::Timeline]));
    }
    (bases, rest)
}

/// The first proved base, or else the first base, of each of the last days and weeks.
fn daily_and_weekly(bases: &[&Sound<'_>], policy: Policy) -> BTreeSet<Name> {
    let mut spared = BTreeSet::new();
    for (count, days) in [(policy.daily, 1), (policy.weekly, 7)] {
        let mut chosen = BTreeMap::new();
        for base in bases {
            // 1970 began on a Thursday, and a week begins on Monday.
            let period = (base.date.as_second().div_euclid(DAY_SECONDS) + 3).div_euclid(days);
            let first = chosen.entry(period).or_insert(base);
            if base.has_passed && !first.has_passed {
                *first = base;
            }
        }
        spared.extend(chosen.values().rev().take(count).map(|it| it.base.name));
    }
    spared
}

#[derive(Clone, Debug, Default)]
pub struct Pruned {
    pub deleted: usize,
    /// The first deletion that the bucket refused, as Object Lock does. A later run tries again.
    pub refused: Option<BucketError>,
}

pub async fn delete(bucket: &Bucket, groups: &[Group]) -> Result<Pruned, BucketError> {
    let deletions = stream::iter(groups).map(|group| async move {
        for (deleted, key) in group.iter().enumerate() {
            if let Err(error) = bucket.delete(key).await {
                return (deleted, Some(error));
            }
        }
        (group.len(), None)
    });
    let mut deletions = deletions.buffered(CONCURRENT_DELETES);
    let (mut pruned, mut refusals) = (Pruned::default(), 0);
    while let Some((deleted, failure)) = deletions.next().await {
        pruned.deleted += deleted;
        match failure {
            Some(error) if error.is_refusal() => {
                pruned.refused.get_or_insert(error);
                refusals += 1;
            }
            Some(error) => return Err(error),
            None => {}
        }
        if refusals == REFUSALS_MAX {
            break;
        }
    }
    Ok(pruned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Record;
    use crate::testing::{catalogue, confirm, lineage, name, of, prove, timeline};

    const POLICY: Policy = Policy {
        keep: Duration::from_secs(400),
        daily: 0,
        weekly: 0,
        needs_proof: true,
    };

    /// The restorable revisions of each timeline after retention.
    fn left(timelines: &[Timeline], policy: Policy) -> Result<Vec<(i64, i64)>, Suspended> {
        left_in(&catalogue(timelines.to_vec()), policy)
    }

    fn left_in(archive: &Catalogue, policy: Policy) -> Result<Vec<(i64, i64)>, Suspended> {
        let keys = expired(archive, &lineage("a0"), policy)?.concat();
        let mut left = Vec::new();
        for mut timeline in archive.timelines.clone() {
            for key in &keys {
                timeline.forget(key);
            }
            let intervals = timeline.stretches().into_iter().map(|it| it.interval());
            left.extend(intervals.map(|it| (it.from_revision, it.to_revision)));
        }
        Ok(left)
    }

    fn proved(mut timeline: Timeline) -> Timeline {
        for base in timeline.bases.clone() {
            prove(&mut timeline, base.position.revision, Outcome::Passed);
        }
        timeline
    }

    #[test]
    fn the_window_its_grace_and_the_base_before_them_stay() {
        let all = [proved(timeline(0, 1000, &[1, 300, 490, 510, 900]))];
        assert_eq!(left(&all, POLICY), Ok(vec![(490, 1000)]));
    }

    #[test]
    fn nothing_after_the_newest_proved_base_goes_and_a_failed_proof_stops_all() {
        let mut one = timeline(0, 1000, &[1, 100, 300, 900]);
        assert_eq!(left(&[one.clone()], POLICY), Err(Suspended::NothingProved));
        let unproved = Policy {
            needs_proof: false,
            ..POLICY
        };
        assert_eq!(left(&[one.clone()], unproved), Ok(vec![(300, 1000)]));
        prove(&mut one, 100, Outcome::Passed);
        assert_eq!(left(&[one.clone()], POLICY), Ok(vec![(100, 1000)]));
        prove(&mut one, 300, Outcome::Failed);
        assert_eq!(left(&[one.clone()], POLICY), Err(Suspended::ProofFailed));
        prove(&mut one, 900, Outcome::Passed);
        assert_eq!(left(&[one], POLICY), Ok(vec![(100, 1000)]));
    }

    #[test]
    fn neither_a_long_pause_nor_marks_ahead_of_the_bucket_empty_the_window() {
        let old = proved(timeline(0, 1000, &[1, 500, 700, 900]));
        let mut late = proved(timeline(900_000, 900_010, &[900_001]));
        let expected = Ok(vec![(500, 1000), (900_001, 900_010)]);
        assert_eq!(left(&[old.clone(), late.clone()], POLICY), expected);
        late = proved(timeline(900_000, 901_000, &[900_001]));
        late.written = name(1001).time;
        assert_eq!(
            left(&[old, late], POLICY),
            Ok(vec![(500, 1000), (900_001, 901_000)])
        );
    }

    #[test]
    fn an_expired_timeline_goes_unless_it_has_a_daily_base() {
        let (mut old, new) = (
            timeline(0, 100, &[1, 50]),
            timeline(86_400, 87_400, &[86_401]),
        );
        prove(&mut old, 50, Outcome::Passed);
        let (new, kept) = (proved(new), (86_401, 87_400));
        assert_eq!(left(&[old.clone(), new.clone()], POLICY), Ok(vec![kept]));
        let daily = Policy { daily: 2, ..POLICY };
        assert_eq!(left(&[old, new], daily), Ok(vec![(50, 50), kept]));
    }

    #[test]
    fn another_history_stays_until_it_is_replaced_or_released() {
        let (new, kept) = (proved(timeline(2000, 3000, &[2001])), (2001, 3000));
        for other in ["a1", "b0"] {
            let mut archive = catalogue([of(other, timeline(0, 100, &[1])), new.clone()]);
            assert_eq!(left_in(&archive, POLICY), Ok(vec![(1, 100), kept]));
            assert_eq!(archive.held(&lineage("a0")).len(), 1);
            if other == "b0" {
                confirm(&mut archive, "a0", "b");
            } else {
                archive.records.all.push(Record::Released(lineage(other)));
            }
            assert_eq!(left_in(&archive, POLICY), Ok(vec![kept]));
            assert_eq!(archive.held(&lineage("a0")), [""; 0]);
        }
    }

    #[test]
    fn the_last_state_of_a_key_that_is_gone_stays_until_it_is_released() {
        let mut old = timeline(0, 100, &[1, 50]);
        let mut new = proved(timeline(2000, 3000, &[2001]));
        for base in &mut old.bases {
            base.keys = vec!["old".to_owned()];
        }
        new.bases[0].keys = vec!["new".to_owned()];
        let mut archive = catalogue([old, new]);
        assert_eq!(left_in(&archive, POLICY), Ok(vec![(50, 100), (2001, 3000)]));
        assert!(archive.held(&lineage("a0"))[0].contains("--key=old"));
        archive.records.all.push(Record::KeyReleased("old".into()));
        assert_eq!(left_in(&archive, POLICY), Ok(vec![(2001, 3000)]));
    }

    #[test]
    fn a_clock_that_was_behind_makes_nothing_old_and_one_that_was_ahead_keeps_nothing() {
        let (first, mut behind) = (timeline(1000, 1900, &[1001]), timeline(1900, 2000, &[1900]));
        behind.bases[0].name = name(1);
        prove(&mut behind, 1, Outcome::Passed);
        let both = Ok(vec![(1001, 1900), (1900, 2000)]);
        assert_eq!(left(&[proved(first), behind], POLICY), both);

        let mut ahead = timeline(0, 100, &[1]);
        ahead.segments.last_mut().unwrap().time = name(900_000).time;
        ahead.written = name(900_000).time;
        let later = proved(timeline(200, 1000, &[201]));
        assert_eq!(left(&[ahead, later], POLICY), Ok(vec![(201, 1000)]));
    }
}
