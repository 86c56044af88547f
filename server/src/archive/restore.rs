//! Restores an archive to a point: as a member's data directory, or as a snapshot for etcd.
//!
//! Promises: the result gets its name only when it is complete and synced. A damaged object is done
//! without if an older base or another writer's segment leads to the same point, and never by going
//! to another point.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use ballast_archive::catalogue::Catalogue;
use ballast_archive::floor::{AHEAD_BUMP_MIN, revision_floor};
use ballast_archive::point::Point;
use ballast_archive::report::{Outcome, Restored, Source};
use ballast_archive::route::{Goal, Route, Wish};
use ballast_archive::timeline::Timeline;
use ballast_archive::{Error, clock, discover};
use ballast_storage::mvcc::RestoreOptions;

use super::Archive;
use super::copy::StoreCopy;
use super::replay::Replay;
use super::scratch::Scratch;
use super::target::{Target, complete_leases};
use crate::offline::staging::{self, Staging};
use crate::offline::target::Target as NewMember;

/// Each attempt starts over, without the object that the one before found damaged.
const ATTEMPTS_MAX: usize = 4;

/// The revision at which a restored store starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// Above every revision that was ever served, of which this one is known.
    Floor {
        above: i64,
    },
    At(i64),
    /// The archived one, with its history.
    Kept,
}

impl Start {
    /// The same start, for a store that is known to have reached `revision`.
    pub(super) fn above(self, revision: i64) -> Self {
        match self {
            Self::Floor { above } => Self::Floor {
                above: above.max(revision),
            },
            fixed => fixed,
        }
    }

    /// The flag that gives every host the same revision.
    pub(super) fn flag(self) -> String {
        match self {
            Self::Floor { above } => format!("--revision={}", floor(above, &mut Vec::new())),
            Self::At(revision) => format!("--revision={revision}"),
            Self::Kept => "--keep-revision".to_owned(),
        }
    }
}

/// Creates the member's data directory. Intermediate files go to `scratch`, or else beside the
/// data.
pub(crate) async fn restore(
    archive: &Archive,
    wish: Wish,
    start: Start,
    member: &NewMember,
    options: RestoreOptions,
    scratch: Option<&Path>,
) -> Result<Restored> {
    staging::check_free(&member.data_dir)?;
    let catalogue = discover::load_existing(&archive.bucket).await?;
    let staging = Staging::temporary(&member.data_dir)?;
    let beside = staging.scratch()?;
    let (copy, restored) = rebuild(archive, &catalogue, wish, scratch.unwrap_or(&beside)).await?;
    let start = start.above(highest_revision(&catalogue));
    publish(copy, restored, start, member, options, staging)
}

/// Turns the copy into the member's data directory.
pub(super) fn publish(
    copy: StoreCopy,
    mut restored: Restored,
    start: Start,
    member: &NewMember,
    mut options: RestoreOptions,
    staging: Staging,
) -> Result<Restored> {
    let revision = restored.revision;
    restored.start_revision = match start {
        Start::Floor { above } => floor(above.max(revision), &mut restored.warnings),
        Start::At(at) if at > revision => at,
        Start::At(_) => bail!("--revision must be above the restored revision {revision}"),
        Start::Kept => revision,
    };
    // Members that were given different data then refuse each other.
    let tables = crc32c::crc32c(&copy.tables.checksum());
    let history = match restored.source {
        Source::Archive => crc32c::crc32c(restored.timeline.as_bytes()),
        Source::Directory => {
            let log = format!("{} {}", restored.cluster_id, copy.tables.index);
            crc32c::crc32c(log.as_bytes())
        }
    };
    let compacted = if start == Start::Kept {
        copy.compact_revision()
    } else {
        0
    };
    let contents = [
        restored.start_revision,
        revision,
        compacted,
        tables.into(),
        history.into(),
    ];
    options.cluster_id = member.cluster_id(&contents.map(i64::cast_unsigned)).0;
    options.member_id = member.member_id.0;
    options.members.clone_from(&member.members);
    options.revision_bump = (restored.start_revision - revision).cast_unsigned();
    restored.auth_enabled = copy
        .into_database(&staging.join("db"), &options)?
        .auth_enabled;
    staging.publish()?;
    Ok(restored)
}

/// Writes a snapshot with the archived revisions to `file`, which must not exist.
pub(crate) async fn export(
    archive: &Archive,
    wish: Wish,
    file: &Path,
    scratch: Option<&Path>,
) -> Result<Restored> {
    ensure!(!file.exists(), "{} exists already", file.display());
    let catalogue = discover::load_existing(&archive.bucket).await?;
    let beside = Scratch::new(staging::parent(file))?;
    let scratch = scratch.unwrap_or(beside.path());
    let (copy, restored) = rebuild(archive, &catalogue, wish, scratch).await?;
    let part = beside.path().join("snapshot.db");
    copy.write_snapshot(&part)?.sync_all()?;
    staging::rename(&part, file)?;
    Ok(restored)
}

/// The flags that make several hosts restore the same data at the same revision.
pub(crate) async fn flags_for_all_hosts(
    archive: &Archive,
    wish: Wish,
    start: Start,
) -> Result<String> {
    let catalogue = discover::load_existing(&archive.bucket).await?;
    let (timeline, goal) = catalogue.aim(wish)?;
    if Route::shortest(&timeline, goal, &archive.keys).is_none() {
        bail!(catalogue.unreachable(goal, Some(&timeline), &archive.keys, None));
    }
    let point = match goal {
        Goal::Moment(end) => Point::Time(end.time),
        _ => wish.point,
    };
    let start = start.above(highest_revision(&catalogue)).flag();
    Ok(format!(
        "--at={point} {start} --timeline={}",
        timeline.name()
    ))
}

pub(super) fn highest_revision(catalogue: &Catalogue) -> i64 {
    let ends = catalogue.timelines.iter().filter_map(Timeline::end);
    ends.map(|end| end.position.revision).max().unwrap_or(0)
}

fn floor(highest: i64, warnings: &mut Vec<String>) -> i64 {
    let floor = revision_floor(clock::now());
    if highest < floor {
        return floor;
    }
    warnings.push(format!(
        "revision {highest} is ahead of the clock, so this machine's clock or that of an earlier \
         restore is wrong; a second restore could repeat revisions"
    ));
    highest.saturating_add(AHEAD_BUMP_MIN)
}

/// Rebuilds the store at the wished point, in a new directory in `scratch`.
pub(super) async fn rebuild(
    archive: &Archive,
    catalogue: &Catalogue,
    wish: Wish,
    scratch: &Path,
) -> Result<(StoreCopy, Restored)> {
    let (listed, goal) = catalogue.aim(wish)?;
    // What failed a proof is the last resort: it may have been repaired, or the witness was wrong.
    let sound = listed.without_failed();
    let has_route = Route::shortest(&sound, goal, &archive.keys).is_some();
    let mut timeline = if has_route { sound } else { listed };
    let mut found = Vec::new();
    while found.len() < ATTEMPTS_MAX
        && let Some(route) = Route::shortest(&timeline, goal, &archive.keys)
    {
        match Box::pin(attempt(archive, &route, goal, scratch)).await {
            Ok((copy, mut restored)) => {
                let avoided = found.iter().map(|it| format!("{it}; it was not needed"));
                restored
                    .warnings
                    .extend(avoided.chain(catalogue.problems()));
                restored
                    .warnings
                    .extend(doubts(catalogue, &timeline, &route, goal));
                return Ok((copy, restored));
            }
            Err(error) => match error.downcast::<Error>()? {
                Error::Damaged { key, uri, why } if timeline.forget(&key) => {
                    found.push(Error::Damaged { key, uri, why });
                }
                error => bail!(error),
            },
        }
    }
    bail!(catalogue.unreachable(goal, Some(&timeline), &archive.keys, found.first()))
}

async fn attempt(
    archive: &Archive,
    route: &Route,
    goal: Goal,
    scratch: &Path,
) -> Result<(StoreCopy, Restored)> {
    let target = Target::find(archive, route, goal).await?;
    let mut replay = Replay::start(archive, route, scratch).await?;
    replay.advance_to(&target).await?;
    let mut copy = replay.copy;
    let revision = copy.revision();
    ensure!(
        revision == target.position.revision,
        "the replay ended at revision {revision}, not {}; please report this bug",
        target.position.revision
    );
    let leases = complete_leases(archive, route, &mut copy).await?;
    let restored = Restored {
        timeline: route.base.timeline.to_string(),
        warnings: target.warning.into_iter().chain(leases).collect(),
        ..copy.describe(route.base.lineage.cluster_id.clone(), target.time)
    };
    Ok((copy, restored))
}

/// What the user should know before relying on the result.
fn doubts(catalogue: &Catalogue, timeline: &Timeline, route: &Route, goal: Goal) -> Vec<String> {
    let mut doubts = Vec::new();
    let proof = timeline.proof_of(route.base.name).map(|it| &it.proof);
    if let Some(proof) = proof.filter(|proof| proof.outcome == Outcome::Failed) {
        let why = proof.message.as_deref().unwrap_or_default();
        doubts.push(format!(
            "the base failed its proof at {}: {why}",
            proof.time
        ));
    }
    let newest = catalogue.newest(|_| true);
    if let Some((newest, end)) = newest.and_then(|it| Some((it, it.end()?)))
        && matches!(goal, Goal::Moment(_))
        && newest.name() != timeline.name()
        && newest.bases.is_empty()
    {
        let (revision, time) = (end.position.revision, end.time);
        doubts.push(format!(
            "the store had reached revision {revision} at {time}, but the archive has no base for \
             those changes"
        ));
    }
    doubts
}
