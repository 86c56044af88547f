//! Restores an archive to a point: as a member's data directory, or as a snapshot for etcd.
//!
//! Promises: the result gets its name only when it is complete and synced. A damaged object is done
//! without if an older base or another writer's segment leads to the same point, and never by going
//! to another point.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use ballast_archive::catalogue::Catalogue;
use ballast_archive::documents::Lineage;
use ballast_archive::floor::{AHEAD_BUMP_MIN, revision_floor};
use ballast_archive::point::Point;
use ballast_archive::records::Record;
use ballast_archive::report::{Outcome, Restored, Source};
use ballast_archive::route::{Goal, Route, Wish};
use ballast_archive::timeline::Timeline;
use ballast_archive::{Error, clock, discover};
use ballast_storage::mvcc::RestoreOptions;
use ballast_text::counted;

use super::Archive;
use super::copy::StoreCopy;
use super::replay::Replay;
use super::scratch::{DiskFull, Scratch};
use super::target::{Target, complete_leases};
use crate::tools::offline::staging::{self, Staging};
use crate::tools::offline::target::Target as NewMember;

/// Each attempt starts over, without the object that the one before found damaged.
const ATTEMPTS_MAX: usize = 4;
/// The timelines of a choice whose keys are counted, and the size of a base that is quick to load.
const COUNTED_MAX: usize = 4;
const COUNTED_BYTES_MAX: u64 = 64 << 20;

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

    /// Sets the revision at which the restored store starts.
    pub(super) fn apply(self, restored: &mut Restored) -> Result<()> {
        let revision = restored.revision;
        restored.start_revision = match self {
            Self::Floor { above } => floor(above.max(revision), &mut restored.warnings),
            Self::At(at) if at > revision => at,
            Self::At(_) => bail!("--revision must be above the restored revision {revision}"),
            Self::Kept => revision,
        };
        Ok(())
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

/// The member that a restore creates, and how.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) member: &'a NewMember,
    pub(crate) start: Start,
    pub(crate) options: &'a RestoreOptions,
    /// For intermediate files, which otherwise lie beside the data.
    pub(crate) scratch: Option<&'a Path>,
    /// Record in the archive that the new store replaces the archived one.
    pub(crate) takes_over: bool,
}

impl Plan<'_> {
    /// `contents` describe the data, so that members with different data refuse each other.
    pub(super) fn options_for(&self, restored: &mut Restored, contents: &[i64]) -> RestoreOptions {
        let revisions = [restored.start_revision, restored.revision];
        let contents = revisions
            .iter()
            .chain(contents)
            .map(|number| number.cast_unsigned());
        let cluster_id = self.member.cluster_id(&contents.collect::<Vec<_>>());
        restored.new_cluster_id = cluster_id.to_string();
        RestoreOptions {
            cluster_id: cluster_id.0,
            member_id: self.member.member_id.0,
            members: self.member.members.clone(),
            revision_bump: (restored.start_revision - restored.revision).cast_unsigned(),
            ..self.options.clone()
        }
    }
}

/// Creates the member's data directory.
pub(crate) async fn restore(archive: &Archive, wish: Wish, mut plan: Plan<'_>) -> Result<Restored> {
    staging::check_free(&plan.member.data_dir)?;
    let catalogue = discover::load_existing(&archive.bucket).await?;
    let staging = Staging::temporary(&plan.member.data_dir)?;
    let beside = staging.scratch()?;
    let scratch = plan.scratch.unwrap_or(&beside);
    let (copy, mut restored) = rebuild(archive, &catalogue, wish, scratch).await?;
    plan.start = plan.start.above(highest_revision(&catalogue));
    publish(copy, &mut restored, plan, staging)?;
    let source = restored
        .timeline
        .parse()
        .ok()
        .and_then(|name| catalogue.timeline(name));
    let source = source.map(|timeline| &timeline.about.lineage);
    succeed(archive, &catalogue, source, plan.takes_over, &mut restored).await;
    Ok(restored)
}

/// Says which clusters the restored store replaces, and records that if it `takes_over`. The
/// data directory exists by now, so a failure is only a warning.
pub(super) async fn succeed(
    archive: &Archive,
    catalogue: &Catalogue,
    source: Option<&Lineage>,
    takes_over: bool,
    restored: &mut Restored,
) {
    let replaced = source.map(|lineage| catalogue.replaced_by_restore(lineage));
    let replaced = replaced.unwrap_or_default();
    let clusters = replaced.iter().map(|lineage| lineage.cluster_id.clone());
    restored.replaces = clusters
        .filter(|cluster| !catalogue.is_spent(cluster))
        .collect();
    restored.replaces.dedup();
    let successor = catalogue.new_lineage(&restored.new_cluster_id);
    // An equal restore is in the archive already, as when another host was quicker.
    if !takes_over || successor.generation > 0 {
        return;
    }
    for replaced in replaced {
        let successor = successor.clone();
        let record = Record::Confirmed {
            successor,
            replaced,
        };
        if let Err(error) = catalogue.records.add(&archive.bucket, &record).await {
            let warning = format!("--take-over was not recorded: {error}");
            return restored.warnings.push(warning);
        }
        restored.is_confirmed = true;
    }
}

/// Turns the copy into the member's data directory.
pub(super) fn publish(
    copy: StoreCopy,
    restored: &mut Restored,
    plan: Plan<'_>,
    staging: Staging,
) -> Result<()> {
    plan.start.apply(restored)?;
    let tables = crc32c::crc32c(&copy.tables.checksum());
    let origin = if restored.source == Source::Archive {
        restored.timeline.clone()
    } else {
        format!("{} {}", restored.cluster_id, copy.tables.index)
    };
    let compacted = if plan.start == Start::Kept {
        copy.compact_revision()
    } else {
        0
    };
    let contents = [
        compacted,
        tables.into(),
        crc32c::crc32c(origin.as_bytes()).into(),
    ];
    let options = plan.options_for(restored, &contents);
    restored.auth_enabled = copy
        .into_database(&staging.join("db"), &options)?
        .auth_enabled;
    staging.publish()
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
    let rebuilt = rebuild(archive, &catalogue, wish, scratch).await;
    let (copy, restored) = rebuilt.map_err(|error| DiskFull::Scratch.advise(error))?;

    let part = beside.path().join("snapshot.db");
    let write = || anyhow::Ok(copy.write_snapshot(&part)?.sync_all()?);
    write().map_err(|error| DiskFull::Snapshot.advise(error))?;
    staging::rename(&part, file)?;
    Ok(restored)
}

/// The flags that make several hosts restore the same data at the same revision.
pub(crate) async fn flags_for_all_hosts(
    archive: &Archive,
    wish: Wish,
    start: Start,
    scratch: &Path,
) -> Result<String> {
    let catalogue = discover::load_existing(&archive.bucket).await?;
    let (timeline, goal) = aim(archive, &catalogue, wish, scratch).await?;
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

async fn aim(
    archive: &Archive,
    catalogue: &Catalogue,
    wish: Wish,
    scratch: &Path,
) -> Result<(Timeline, Goal)> {
    match catalogue.aim(wish) {
        Err(error) => bail!(with_contents(archive, catalogue, error, scratch).await),
        Ok(aimed) => Ok(aimed),
    }
}

/// Adds to a choice how many keys each timeline has at its end. A large one is not rebuilt for that
/// if a proof has counted them.
pub(super) async fn with_contents(
    archive: &Archive,
    catalogue: &Catalogue,
    mut error: Error,
    scratch: &Path,
) -> Error {
    let Error::Choice(choice) = &mut error else {
        return error;
    };
    for candidate in choice.candidates.iter_mut().rev().take(COUNTED_MAX) {
        let Some(timeline) = catalogue.timeline(candidate.timeline) else {
            continue;
        };
        let is_large =
            (timeline.bases.last()).is_some_and(|base| base.snapshot_bytes > COUNTED_BYTES_MAX);
        let proved = timeline
            .proofs
            .iter()
            .rev()
            .find_map(|(_, document)| document.proof.keys);
        if let Some(keys) = proved.filter(|_| is_large) {
            candidate.contents = Some(format!("{} at the last restore test", counted(keys, "key")));
        } else if let Some(goal) = timeline
            .stretches()
            .pop()
            .map(|stretch| Goal::Moment(stretch.end))
            && let Some(route) = Route::shortest(timeline, goal, &archive.keys)
            && let Ok((copy, _)) = Box::pin(attempt(archive, &route, goal, scratch)).await
        {
            candidate.contents = Some(format!("{} at its end", counted(copy.keys(), "key")));
        }
    }
    error
}

/// Rebuilds the store at the wished point, in a new directory in `scratch`.
pub(super) async fn rebuild(
    archive: &Archive,
    catalogue: &Catalogue,
    wish: Wish,
    scratch: &Path,
) -> Result<(StoreCopy, Restored)> {
    let (listed, goal) = aim(archive, catalogue, wish, scratch).await?;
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
                let avoided = found
                    .iter()
                    .map(|damage| format!("{damage}; it was not needed"));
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
    let proof = timeline
        .proof_of(route.base.name)
        .map(|document| &document.proof);
    if let Some(proof) = proof.filter(|proof| proof.outcome == Outcome::Failed) {
        let why = proof.message.as_deref().unwrap_or_default();
        doubts.push(format!(
            "the base snapshot failed its restore test at {}: {why}",
            proof.time
        ));
    }
    let own = &timeline.about.lineage;
    doubts.extend(catalogue.doubts(timeline, goal));
    let follows = |head: &&Timeline| {
        let previous = head.about.previous.map(|(name, _)| name);
        head.bases.is_empty() && (head.about.lineage == *own || previous == Some(timeline.name()))
    };
    let unbased = catalogue.heads(|_| true).into_iter().find(follows);
    if let Some(end) = unbased.and_then(Timeline::end)
        && matches!(goal, Goal::Moment(_))
    {
        let (revision, time) = (end.position.revision, end.time);
        doubts.push(format!(
            "the store had reached revision {revision} at {time}, but the archive has no base for \
             those changes"
        ));
    }
    doubts
}
