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

/// Marks further apart than this leave a time between them vague.
const MARK_GAP_MAX: Duration = Duration::from_secs(3);
/// The TTL of a lease that began and ended while no archiver followed the store. Long, because a
/// key that stays too long is a smaller loss than one that vanishes.
const UNKNOWN_LEASE_TTL_SECS: i64 = 3600;

/// Where a replay stops.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) position: Position,
    /// No later compaction is repeated.
    pub(super) compact_revision: i64,
    /// Of the last mark at or before the position.
    pub(super) time: Timestamp,
    /// What makes the result less than exact.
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

    pub(super) async fn find(archive: &Archive, route: &Route, goal: Goal) -> Result<Self, Error> {
        let base = Self::at(
            route.base.position,
            route.base.compact_revision,
            route.base.name.time,
        );
        let found = match goal {
            Goal::Moment(end) => Some(Self::at(end.position, i64::MAX, end.time)),
            Goal::Time(time) => at_time(archive, route, time).await?,
            Goal::Revision(revision) if revision == base.position.revision => None,
            Goal::Revision(revision) => Some(at_revision(archive, route, revision).await?),
        };
        // The base is a mark too, and may be the better one.
        let found = found.filter(|it| it.position.revision >= base.position.revision);
        Ok(found.map_or(base.clone(), |found| Self {
            position: found.position.join(base.position),
            time: found.time.max(base.time),
            ..found
        }))
    }
}

/// Passes each chunk of a segment to `visit`, with the history up to its end.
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

/// The last mark at or before `time`.
async fn at_time(
    archive: &Archive,
    route: &Route,
    time: Timestamp,
) -> Result<Option<Target>, Error> {
    let (ended, later) = route
        .segments
        .split_at(route.segments.partition_point(|it| it.time <= time));
    // Where writers overlap, each has a segment that spans the time.
    let mut writers = BTreeSet::new();
    let spanning = later
        .iter()
        .filter(|it| it.from.revision <= later[0].to.revision && writers.insert(it.writer));
    let (mut found, mut next) = (None::<Target>, None::<(Timestamp, i64)>);
    // The first revision of each time that the marks have.
    let mut firsts = BTreeMap::new();
    for name in spanning.chain(ended.iter().rev()) {
        let mut has_mark = false;
        scan(archive, route.base.timeline, *name, |chunk, tip| {
            let Some(mark) = &chunk.mark else { return };
            if tip.time > time {
                let this = (tip.time, mark.revision);
                next = Some(next.map_or(this, |next| next.min(this)));
                return;
            }
            let first = firsts.entry(tip.time).or_insert(mark.revision);
            *first = mark.revision.min(*first);
            let best = found.get_or_insert_with(|| Target::at(tip.position, -1, tip.time));
            best.position = best.position.join(tip.position);
            best.compact_revision = best.compact_revision.max(mark.compact_revision);
            (best.time, has_mark) = (best.time.max(tip.time), true);
        })
        .await?;
        if has_mark && name.time <= time {
            break;
        }
    }
    if let Some((found, (next_time, next_revision))) = found.as_mut().zip(next)
        && next_revision > found.position.revision
        && clock::between(found.time, time) > MARK_GAP_MAX
    {
        found.warning = Some(format!(
            "nothing says when revisions {} to {next_revision} were written between {} and \
             {next_time}, so none of them is restored; --at=revision:N can choose among them",
            found.position.revision + 1,
            found.time,
        ));
    }
    // While a clock is behind, marks keep the time that they had reached.
    if let Some(found) = &mut found {
        let same = ended
            .iter()
            .filter(|it| it.time == found.time)
            .map(|it| it.to.revision);
        let first = same.chain(firsts.get(&found.time).copied()).min();
        if let Some(first) = first.filter(|first| *first < found.position.revision) {
            found.warning = Some(format!(
                "a clock had stepped back, so revisions {} to {} may have been written after that \
                 time; --at=revision:{first} leaves them out",
                first + 1,
                found.position.revision,
            ));
        }
    }
    Ok(found)
}

/// `revision`, with the tables of its first mark, or else of the last mark before it.
async fn at_revision(archive: &Archive, route: &Route, revision: i64) -> Result<Target, Error> {
    let position = Position { revision, index: 0 };
    let mut found = Target::at(position, i64::MAX, Timestamp::default());
    let mut is_settled = false;
    for name in route
        .segments
        .iter()
        .filter(|it| it.to.revision >= revision)
    {
        scan(archive, route.base.timeline, *name, |chunk, tip| {
            is_settled |= tip.position.revision > revision;
            if !is_settled {
                (found.position.index, found.time) = (tip.position.index, tip.time);
                let mark = chunk.mark.as_ref().filter(|mark| mark.revision == revision);
                is_settled = mark.is_some_and(|mark| mark.tables.is_some());
            }
        })
        .await?;
        if is_settled {
            break;
        }
    }
    Ok(found)
}

/// Gives every key of the copy its lease, although the target lies before the mark that has it.
/// Returns a warning if a lease's TTL is unknown.
pub(super) async fn complete_leases(
    archive: &Archive,
    route: &Route,
    copy: &mut StoreCopy,
) -> Result<Option<String>, Error> {
    let (mut missing, table) = (copy.missing_leases(), Table::Lease.prefix());
    let index = copy.tables.index;
    let next = route.segments.iter().find(|it| it.to.index > index);
    if let Some(next) = next.filter(|_| !missing.is_empty()) {
        scan(archive, route.base.timeline, *next, |chunk, _| {
            let changes = chunk.mark.iter().filter_map(|mark| mark.tables.as_ref());
            for row in changes
                .filter(|it| it.index > index)
                .flat_map(|it| &it.rows)
            {
                if row.table == u32::from(table)
                    && !row.value.is_empty()
                    && missing.remove(&row.key)
                {
                    copy.tables
                        .rows
                        .insert((table, row.key.clone()), row.value.clone());
                }
            }
        })
        .await?;
    }
    Ok(invent_leases(copy, missing))
}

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
