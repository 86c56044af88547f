//! Decides which objects of an archive have expired, and deletes them.
//!
//! Promises: the window, the base before it, and the newest proved base with all that follows it
//! stay. Only the timelines of the given clusters are touched, and never an unknown object.
//! Whenever deleting stops, every point that the listing still shows can be restored.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use jiff::Timestamp;

use crate::bucket::{Bucket, BucketError};
use crate::catalogue::Catalogue;
use crate::clock;
use crate::documents::BaseDocument;
use crate::layout::{Name, Object};
use crate::report::Outcome;
use crate::timeline::{Moment, Timeline};

/// An object stays this long after it has expired, so that a restore that reads it can finish.
const GRACE_MAX: Duration = Duration::from_hours(1);
const CONCURRENT_DELETES: usize = 8;
/// After this many refusals the rest is taken to be locked too.
const REFUSALS_MAX: usize = 100;
const DAY_SECONDS: i64 = 86_400;

#[derive(Clone, Copy, Debug)]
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

/// What has expired in the timelines of `clusters`: bases first, and the oldest of a kind first.
pub fn expired(
    catalogue: &Catalogue,
    clusters: &BTreeSet<String>,
    policy: Policy,
) -> Result<Vec<Group>, Suspended> {
    let own = catalogue.timelines.iter();
    let own: Vec<_> = own
        .filter(|it| clusters.contains(&it.about.lineage.cluster_id))
        .collect();
    let last_proof = own.iter().flat_map(|it| &it.proofs).max_by_key(|it| it.0);
    if policy.needs_proof && last_proof.is_some_and(|it| it.1.proof.outcome == Outcome::Failed) {
        return Err(Suspended::ProofFailed);
    }
    let mut sound: Vec<(Name, bool)> = Vec::new();
    for timeline in &own {
        let outcomes = timeline
            .bases
            .iter()
            .map(|it| (it.name, timeline.outcome_of(it.name)));
        let outcomes = outcomes.filter(|it| it.1 != Some(Outcome::Failed));
        sound.extend(outcomes.map(|(name, outcome)| (name, outcome.is_some())));
    }
    sound.sort();
    let proved = sound
        .iter()
        .rfind(|(_, passed)| *passed || !policy.needs_proof);
    let proved = proved.ok_or(Suspended::NothingProved)?.0;
    let limit = window_start(&own, policy.keep).min(proved.time);
    let Some((before_window, _)) = sound.iter().rfind(|(name, _)| name.time <= limit) else {
        return Ok(Vec::new());
    };
    let day = |time: Timestamp| time.as_second().div_euclid(DAY_SECONDS);
    // 1970 began on a Thursday, and a week begins on Monday.
    let week = |time| (day(time) + 3).div_euclid(7);
    let mut spared = one_of_each(&sound, policy.daily, day);
    spared.extend(one_of_each(&sound, policy.weekly, week));

    let (mut bases, mut rest) = (Vec::new(), Vec::new());
    for timeline in own {
        let has = |name: Name| timeline.bases.iter().find(|base| base.name == name);
        let ended = timeline.end().map_or(timeline.name().time, |end| end.time);
        let kept = if ended < limit && has(*before_window).is_none() {
            Kept::Nothing
        } else {
            let mut older = sound.iter().rev().filter(|(name, _)| name.time <= limit);
            older.find_map(|it| has(it.0)).map_or(Kept::All, Kept::From)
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

/// Counts `keep` and the grace back from the newest mark, or from the bucket's own time if that is
/// earlier. A pause counts for at most a quarter of the window, so that neither an archiver that
/// returns after weeks nor a clock that jumps makes everything expire at once.
fn window_start(timelines: &[&Timeline], keep: Duration) -> Timestamp {
    let written = timelines.iter().map(|it| it.written).max();
    let mut times: Vec<Timestamp> = Vec::new();
    for timeline in timelines {
        times.extend(timeline.bases.iter().map(|base| base.name.time));
        times.extend(timeline.segments.iter().map(|segment| segment.time));
    }
    times.retain(|time| Some(*time) <= written);
    times.sort_unstable();
    let mut left = keep + GRACE_MAX.min(keep / 4);
    for pair in times.windows(2).rev() {
        let step = clock::between(pair[0], pair[1]).min(keep / 4);
        if step >= left {
            return clock::minus(pair[1], left);
        }
        left -= step;
    }
    Timestamp::default()
}

/// The first proved base, or else the first base, of each of the last `count` periods.
fn one_of_each(
    bases: &[(Name, bool)],
    count: usize,
    period: impl Fn(Timestamp) -> i64,
) -> BTreeSet<Name> {
    let mut chosen = BTreeMap::new();
    for &(name, passed) in bases {
        let first = chosen.entry(period(name.time)).or_insert((name, passed));
        if passed && !first.1 {
            *first = (name, passed);
        }
    }
    chosen.values().rev().take(count).map(|it| it.0).collect()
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
    use crate::testing::{catalogue, name, prove, timeline};

    const POLICY: Policy = Policy {
        keep: Duration::from_secs(400),
        daily: 0,
        weekly: 0,
        needs_proof: true,
    };

    /// The restorable revisions of each timeline after retention.
    fn left(timelines: &[Timeline], policy: Policy) -> Result<Vec<(i64, i64)>, Suspended> {
        let archive = catalogue(timelines.to_vec());
        let keys = expired(&archive, &["a".to_owned()].into(), policy)?.concat();
        let mut left = Vec::new();
        for mut timeline in archive.timelines {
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
    fn an_expired_timeline_goes_unless_it_is_another_clusters_or_a_daily_base() {
        let (mut old, new) = (
            timeline(0, 100, &[1, 50]),
            timeline(86_400, 87_400, &[86_401]),
        );
        prove(&mut old, 50, Outcome::Passed);
        let (new, kept) = (proved(new), (86_401, 87_400));
        assert_eq!(left(&[old.clone(), new.clone()], POLICY), Ok(vec![kept]));
        let daily = Policy { daily: 2, ..POLICY };
        assert_eq!(
            left(&[old.clone(), new.clone()], daily),
            Ok(vec![(50, 50), kept])
        );
        old.about.lineage.cluster_id = "b".to_owned();
        assert_eq!(left(&[old, new], POLICY), Ok(vec![(1, 100), kept]));
    }
}
