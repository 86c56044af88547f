//! Finds the exact position of a time or a revision, by reading the marks of a segment or two.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ballast_api::ballast::v1::Chunk;
use ballast_api::leasepb::Lease;
use ballast_archive::layout::{Name, Position, SegmentName};
use ballast_archive::route::{Goal, Route};
use ballast_archive::segment::{Segment, Tip};
use ballast_archive::{Error, clock};
use ballast_storage::schema::Table;
use bytes::Bytes;
use jiff::Timestamp;
use prost::Message as _;

use super::Archive;
use super::copy::StoreCopy;

/// A time that lies further than this after its last mark may have writes that no mark dates.
pub(super) const MARK_GAP_MAX: Duration = Duration::from_secs(3);
/// The TTL of a lease that began and ended while no archiver followed the store. It is long,
/// because a key that stays too long is a smaller loss than one that vanishes.
const UNKNOWN_LEASE_TTL_SECS: i64 = 3600;
/// As a target's compact revision, this has the replay repeat every compaction that it passes.
pub(super) const EVERY_COMPACTION: i64 = i64::MAX;
/// The compact revision of a store that has never been compacted.
const NO_COMPACTION: i64 = -1;

/// Where a replay stops.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) position: Position,
    /// The replay compacts no further than this revision.
    pub(super) compact_revision: i64,
    /// The time of the last mark at or before the position.
    pub(super) time: Timestamp,
    /// Why the result may differ from what the store held at the wished point.
    pub(super) warning: Option<String>,
}

impl Target {
    pub(super) fn at(position: Position, compact_revision: i64, time: Timestamp) -> Self {
        Self {
            position,
            compact_revision,
            time,
            warning: None,
        }
    }

    /// Finds where a replay of `route` must stop to reach `goal`.
    pub(super) async fn find(archive: &Archive, route: &Route, goal: Goal) -> Result<Self, Error> {
        let base = Self::at(
            route.base.position,
            route.base.compact_revision,
            route.base.name.time,
        );
        let in_segments = match goal {
            Goal::Moment(end) => Some(Self::at(end.position, EVERY_COMPACTION, end.time)),
            Goal::Time(time) => at_time(archive, route, time).await?,
            Goal::Revision(revision) if revision == base.position.revision => None,
            Goal::Revision(revision) => Some(at_revision(archive, route, revision).await?),
        };

        // The base was taken between two marks, so it may be closer to the goal than the last mark
        // is. A replay cannot go back before its base.
        Ok(match in_segments {
            Some(found) if found.position.revision >= base.position.revision => Self {
                position: found.position.join(base.position),
                time: found.time.max(base.time),
                ..found
            },
            _ => base,
        })
    }
}

/// Passes each chunk of a segment to `visit`, with the tip after that chunk. The first call has an
/// empty chunk, and the tip at which the segment begins.
pub(super) async fn scan(
    archive: &Archive,
    timeline: Name,
    name: SegmentName,
    mut visit: impl FnMut(&Chunk, &Tip),
) -> Result<(), Error> {
    let segment = Segment::fetch(&archive.bucket, timeline, name).await?;
    let mut reader = segment.open(&archive.keys)?;
    visit(&Chunk::default(), &reader.tip);
    while let Some(chunk) = reader.next(|_| ())? {
        visit(&chunk, &reader.tip);
    }
    Ok(())
}

/// The last mark at or before `time`, if the route's segments have one.
async fn at_time(
    archive: &Archive,
    route: &Route,
    time: Timestamp,
) -> Result<Option<Target>, Error> {
    // A segment is named after its last mark, so the first one that ends later spans the time.
    let timeline = route.base.timeline;
    let ended_count = route.segments.partition_point(|name| name.time <= time);
    let (ended, later) = route.segments.split_at(ended_count);
    let mut marks = MarksAround::new(time);
    for name in first_of_each_writer(later) {
        marks.read(archive, timeline, name).await?;
    }

    // The best mark may also be in the last segment that has ended. If that was closed for its size
    // it may have no mark, and the search goes further back.
    for name in ended.iter().rev() {
        let known = marks.count_before;
        marks.read(archive, timeline, *name).await?;
        if marks.count_before > known {
            break;
        }
    }

    // Marks do not date every write. If both doubts apply, the user hears of the later writes.
    let Some(mut target) = marks.last_before.take() else {
        return Ok(None);
    };
    target.warning = marks
        .warn_of_later_writes(&target, ended)
        .or_else(|| marks.warn_of_undated_writes(&target));
    Ok(Some(target))
}

/// The first of `segments`, and the first of each other writer if it overlaps that one.
fn first_of_each_writer(segments: &[SegmentName]) -> Vec<SegmentName> {
    let Some(first) = segments.first() else {
        return Vec::new();
    };
    let mut writers = BTreeSet::new();
    segments
        .iter()
        .filter(|name| name.from.revision <= first.to.revision && writers.insert(name.writer))
        .copied()
        .collect()
}

/// What the marks that have been read say about one time. They may come in any order.
struct MarksAround {
    time: Timestamp,
    /// The furthest that any mark at or before the time has come.
    last_before: Option<Target>,
    /// The number of marks at or before the time.
    count_before: usize,
    /// For each time that those marks have, the lowest revision among them.
    first_revisions: BTreeMap<Timestamp, i64>,
    first_after: Option<LaterMark>,
}

/// A mark after the wished time. Marks are ordered by time, and then by revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LaterMark {
    time: Timestamp,
    revision: i64,
}

impl MarksAround {
    fn new(time: Timestamp) -> Self {
        Self {
            time,
            last_before: None,
            count_before: 0,
            first_revisions: BTreeMap::new(),
            first_after: None,
        }
    }

    /// Takes in the marks of a segment.
    async fn read(
        &mut self,
        archive: &Archive,
        timeline: Name,
        name: SegmentName,
    ) -> Result<(), Error> {
        scan(archive, timeline, name, |chunk, tip| self.note(chunk, tip)).await
    }

    /// Takes in the mark of `chunk`, if it has one. `tip` is the tip after the chunk.
    fn note(&mut self, chunk: &Chunk, tip: &Tip) {
        let Some(mark) = &chunk.mark else { return };

        if tip.time > self.time {
            let later = LaterMark {
                time: tip.time,
                revision: mark.revision,
            };
            self.first_after = Some(self.first_after.map_or(later, |first| first.min(later)));
            return;
        }

        self.count_before += 1;
        let first_revision = self
            .first_revisions
            .entry(tip.time)
            .or_insert(mark.revision);
        *first_revision = mark.revision.min(*first_revision);

        let last = self
            .last_before
            .get_or_insert_with(|| Target::at(tip.position, NO_COMPACTION, tip.time));
        last.position = last.position.join(tip.position);
        last.compact_revision = last.compact_revision.max(mark.compact_revision);
        last.time = last.time.max(tip.time);
    }

    /// Warns if `target` may hold writes from after the wished time.
    ///
    /// After a clock has stepped back, marks keep the time that they had reached until the clock
    /// catches up. So if marks with the target's time have several revisions, only the first of
    /// those is known to be that old. Such marks can fill many of the `ended` segments, whose names
    /// tell their revisions.
    fn warn_of_later_writes(&self, target: &Target, ended: &[SegmentName]) -> Option<String> {
        let in_names = ended
            .iter()
            .filter(|name| name.time == target.time)
            .map(|name| name.to.revision);
        let in_marks = self.first_revisions.get(&target.time).copied();
        let first = in_names.chain(in_marks).min()?;

        (first < target.position.revision).then(|| {
            format!(
                "a clock had stepped back, so revisions {} to {} may have been written after that \
                 time; --at=revision:{first} leaves them out",
                first + 1,
                target.position.revision,
            )
        })
    }

    /// Warns if `target` may lack writes from before the wished time: the marks pause around that
    /// time, and the store changed during the pause.
    fn warn_of_undated_writes(&self, target: &Target) -> Option<String> {
        let next = self.first_after?;
        let has_changed = next.revision > target.position.revision;
        let is_pause = clock::between(target.time, self.time) > MARK_GAP_MAX;

        (has_changed && is_pause).then(|| {
            format!(
                "nothing says when the writes after revision {} and up to {} were made between {} \
                 and {}, so none of them is restored; --at=revision:N can choose among them",
                target.position.revision, next.revision, target.time, next.time,
            )
        })
    }
}

/// The target for `revision`.
///
/// A revision places only the keys. Leases and users are archived at marks, so they are those of
/// the revision's first mark that has tables, or else those of the last such mark before it.
async fn at_revision(archive: &Archive, route: &Route, revision: i64) -> Result<Target, Error> {
    let position = Position { revision, index: 0 };
    let mut target = Target::at(position, EVERY_COMPACTION, Timestamp::default());

    // A segment may end with the revision and the next one bring its mark, so the search goes on
    // until it has seen that mark or a later revision.
    let mut is_settled = false;
    let segments = route.segments.iter();
    for name in segments.filter(|name| name.to.revision >= revision) {
        scan(archive, route.base.timeline, *name, |chunk, tip| {
            is_settled |= tip.position.revision > revision;
            if is_settled {
                return;
            }
            target.position.index = tip.position.index;
            target.time = tip.time;
            let own_mark = chunk.mark.as_ref().filter(|mark| mark.revision == revision);
            is_settled = own_mark.is_some_and(|mark| mark.tables.is_some());
        })
        .await?;
        if is_settled {
            break;
        }
    }
    Ok(target)
}

/// Adds the leases that keys of the copy are attached to, but that its tables lack. Returns a
/// warning if a lease's TTL is unknown.
///
/// A replay that stops between two marks has the keys of its revision, but the leases of the mark
/// before. A key without its lease would never expire.
pub(super) async fn complete_leases(
    archive: &Archive,
    route: &Route,
    copy: &mut StoreCopy,
) -> Result<Option<String>, Error> {
    let mut missing = copy.missing_leases();
    let lease_table = Table::Lease.prefix();
    let index = copy.tables.index;

    // The next marks have the leases that were granted meanwhile. A lease that has ended by then is
    // a deleted row, which still carries its last value.
    let next_segment = route.segments.iter().find(|name| name.to.index > index);
    if let Some(name) = next_segment
        && !missing.is_empty()
    {
        scan(archive, route.base.timeline, *name, |chunk, _| {
            let tables = chunk.mark.as_ref().and_then(|mark| mark.tables.as_ref());
            let Some(changes) = tables.filter(|changes| changes.index > index) else {
                return;
            };
            for row in &changes.rows {
                let is_lease = row.table == u32::from(lease_table) && !row.value.is_empty();
                if is_lease && missing.remove(&row.key) {
                    let key = (lease_table, row.key.clone());
                    copy.tables.rows.insert(key, row.value.clone());
                }
            }
        })
        .await?;
    }

    Ok(invent_leases(copy, missing))
}

/// Gives the copy each `missing` lease with a guessed TTL. Returns a warning if there was any.
pub(super) fn invent_leases(copy: &mut StoreCopy, missing: BTreeSet<Bytes>) -> Option<String> {
    let count = missing.len();
    for key in missing {
        let lease = Lease {
            id: i64::from_be_bytes(key[..].try_into().expect("a lease's key is its ID")),
            ttl: UNKNOWN_LEASE_TTL_SECS,
            remaining_ttl: 0,
        };
        let row = (Table::Lease.prefix(), key);
        copy.tables.rows.insert(row, lease.encode_to_vec().into());
    }

    (count > 0).then(|| {
        format!("{count} leases were granted while no archiver followed the store, and get a TTL of {UNKNOWN_LEASE_TTL_SECS} s")
    })
}
