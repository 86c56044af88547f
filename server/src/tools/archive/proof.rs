//! Proves a base, or a snapshot file, by restoring it.
//!
//! The base is restored with the segments after it, and then the base before it with the segments
//! between the two. At the base's revision both copies must have the witness's hash, and both
//! results must pass `ballast check`. The marks' checksums cover leases and users.
//!
//! Promises: a proof fails only for what the archive holds. A missing key, bucket or disk space is
//! reported as could not run.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::{self, BaseDocument, ProofDocument, Witness};
use ballast_archive::layout::{Name, Object, Writer};
use ballast_archive::report::{Outcome, Proof};
use ballast_archive::retention;
use ballast_archive::route::{Goal, Route};
use ballast_archive::timeline::{Moment, Timeline};
use ballast_archive::{Error, discover};
use ballast_storage::StorageError;
use ballast_storage::check::{self, Problems};
use ballast_storage::error::Cause;
use ballast_storage::mvcc::RestoreOptions;
use jiff::Timestamp;

use super::Archive;
use super::copy::StoreCopy;
use super::fetch::blame;
use super::replay::Replay;
use super::scratch::{DiskFull, Scratch};
use super::target::{EVERY_COMPACTION, Target, invent_leases};
use crate::runtime::clock;
use crate::runtime::leftovers;
use crate::tools::offline::snapshot_file;

/// A failure of a proof that no single object is to blame for.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Differs(String);

/// Proves a base, by default the newest of the latest timeline, and records the result in the
/// archive. Fails only if there is no such base, or the archive is of a newer release.
pub(crate) async fn prove(
    archive: &Archive,
    timeline: Option<Name>,
    base: Option<Name>,
    scratch: &Path,
    now: impl Fn() -> Timestamp,
) -> Result<Proof> {
    let depth = base.map_or(Depth::Newest(2), |_| Depth::Whole);
    let catalogue = match Catalogue::load(&archive.bucket, depth).await {
        Err(error @ Error::Bucket(_)) => return Ok(could_not_run(&error.into(), now())),
        Ok(catalogue) if catalogue.timelines.is_empty() => {
            discover::load_existing(&archive.bucket).await?
        }
        loaded => loaded?,
    };
    let (timeline, base) = choose(&catalogue, timeline, base)?;
    let mut proof = blank(now());
    let result = match (timeline.damage.first(), base) {
        (Some((_, problem)), _) => Err(Differs(problem.clone()).into()),
        (None, Some(base)) => {
            prove_base(archive, &catalogue, timeline, base, scratch, &mut proof).await
        }
        (None, None) => bail!("timeline {} has no complete base snapshot", timeline.name()),
    };
    proof.time = now();
    let mut damaged = Vec::new();
    if let Err(error) = result {
        let outcome = match error.downcast_ref() {
            Some(Error::Damaged { key, .. }) => {
                damaged.push(key.clone());
                Outcome::Failed
            }
            Some(Error::Refused(_)) => Outcome::Failed,
            Some(Error::Newer { .. }) => return Err(error),
            _ if error.is::<Differs>() => Outcome::Failed,
            _ => Outcome::CouldNotRun,
        };
        let error = DiskFull::Scratch.advise(error);
        (proof.outcome, proof.message) = (outcome, Some(format!("{error:#}")));
    }
    if proof.outcome != Outcome::CouldNotRun {
        let document = ProofDocument {
            base: base.map_or(timeline.name(), |base| base.name),
            proof: proof.clone(),
            damaged,
        };
        record(archive, timeline.name(), &document).await;
    }
    Ok(proof)
}

fn choose(
    catalogue: &Catalogue,
    timeline: Option<Name>,
    base: Option<Name>,
) -> Result<(&Timeline, Option<&BaseDocument>)> {
    let is_meant = |listed: &Timeline| {
        let has_base = match base {
            Some(base) => listed.bases.iter().any(|document| document.name == base),
            None => !listed.bases.is_empty() || !listed.damage.is_empty(),
        };
        has_base && timeline.is_none_or(|name| name == listed.name())
    };
    let found = if timeline.or(base).is_none() && !catalogue.candidates().is_empty() {
        Some(catalogue.to_prove()?)
    } else {
        catalogue.timelines.iter().rfind(|listed| is_meant(listed))
    };
    let Some(found) = found else {
        let such = if timeline.or(base).is_some() {
            "such"
        } else {
            "complete"
        };
        bail!("{} has no {such} base snapshot", catalogue.uri);
    };
    let mut bases = found.bases.iter();
    Ok((
        found,
        bases.rfind(|document| base.is_none_or(|name| name == document.name)),
    ))
}

/// Someone who may only read the bucket still gets the result.
async fn record(archive: &Archive, timeline: Name, document: &ProofDocument) {
    leftovers::halt_if_signalled();

    let time = document.proof.time;
    let writer = Writer::new(time);
    let key = Object::Proof(Name { time, writer }).key(timeline);
    if let Err(error) = archive.bucket.put(&key, documents::encode(document)).await {
        tracing::warn!(%error, "failed to record the proof in the archive");
    }
}

async fn prove_base(
    archive: &Archive,
    catalogue: &Catalogue,
    timeline: &Timeline,
    base: &BaseDocument,
    scratch: &Path,
    proof: &mut Proof,
) -> Result<()> {
    proof.revision = base.position.revision;
    let witness = base.witness.as_ref();
    proof.witness = witness.map(|witness| witness.member_id.clone());
    let compact_revision =
        witness.map_or(base.compact_revision, |witness| witness.compact_revision);
    let at_base = Moment::of(base);
    let is_newest = timeline
        .bases
        .last()
        .is_some_and(|newest| newest.name == base.name);
    let end = timeline.end().filter(|_| is_newest).unwrap_or(at_base);
    let route = |from: &BaseDocument, to: Moment| {
        if !archive.keys.can_open(&from.keys) {
            return Err(anyhow::Error::from(catalogue.locked(from, &archive.keys)));
        }
        Route::from_base(timeline, from, Goal::Moment(to)).ok_or_else(|| {
            let hole = timeline.hole_after(timeline.follow(from, |_| ()).end);
            let before = || format!("the segments before base {} are missing", base.name);
            Differs(hole.unwrap_or_else(before)).into()
        })
    };

    let (started, onward) = (clock::now(), route(base, end)?);
    let mut replay = Replay::start(archive, &onward, scratch).await?;
    replay.copy.compact(compact_revision)?;
    let hash = *proof.hash.insert(replay.copy.hash()?);
    if let Some(why) = witness.and_then(|witness| disagreement(witness, hash)) {
        let why = format!(
            "{why}; the data of that member or of member {} is corrupt",
            base.member_id
        );
        bail!(blame(archive, base, why));
    }
    replay
        .advance_to(&Target::at(end.position, EVERY_COMPACTION, end.time))
        .await?;
    proof.keys = Some(replay.copy.keys());
    proof.restore_seconds = finish(replay.copy, scratch, started)?.as_secs_f64();

    // Retention may have deleted the segments before a base, and a timeline may have bases only.
    let has_log = timeline
        .segments
        .iter()
        .any(|segment| at_base.reaches(Moment::after(segment)));
    let previous = timeline
        .bases
        .iter()
        .rfind(|earlier| earlier.name < base.name);
    let Some(previous) = previous.filter(|_| has_log) else {
        return Ok(());
    };
    let leading = route(previous, at_base);
    if leading.is_err() && has_expired_before(archive, timeline, base).await? {
        return Ok(());
    }
    let (started, leading) = (clock::now(), leading?);
    let mut replay = Replay::start(archive, &leading, scratch).await?;
    replay
        .advance_to(&Target::at(base.position, compact_revision, at_base.time))
        .await?;
    replay.copy.compact(compact_revision)?;
    let rebuilt = replay.copy.hash()?;
    if rebuilt != hash {
        bail!(Differs(format!(
            "base {} and the segments after it differ from base {}: they give hash {rebuilt} at \
             revision {}, not {hash}",
            previous.name, base.name, proof.revision
        )));
    }
    let took = finish(replay.copy, scratch, started)?;
    proof.restore_seconds = proof.restore_seconds.max(took.as_secs_f64());
    Ok(())
}

/// Whether all segments before `base` have expired. A prune that has failed or was stopped leaves
/// holes among those, and they are no damage.
async fn has_expired_before(
    archive: &Archive,
    timeline: &Timeline,
    base: &BaseDocument,
) -> Result<bool> {
    let whole = Catalogue::load(&archive.bucket, Depth::Whole).await?;
    let lineage = &timeline.about.lineage;
    let Some((policy, _keys)) = whole.records.policy(lineage) else {
        return Ok(false);
    };
    let expired = retention::expired(&whole, lineage, policy).unwrap_or_default();
    let expired: BTreeSet<String> = expired.into_iter().flatten().collect();

    // A prune may be running, so only the segments that are still listed count.
    let listed = whole.timeline(timeline.name()).unwrap_or(timeline);
    Ok((listed.segments.iter())
        .filter(|segment| Moment::of(base).reaches(Moment::after(segment)))
        .all(|segment| expired.contains(&segment.key(listed.name()))))
}

fn disagreement(witness: &Witness, hash: u32) -> Option<String> {
    let (member, theirs) = (&witness.member_id, witness.hash);
    (theirs != hash)
        .then(|| format!("differs from member {member}: its hash is {hash}, not {theirs}"))
}

/// Does the rest of a restore, and checks the result. Returns the time of the restore.
fn finish(mut copy: StoreCopy, scratch: &Path, started: std::time::Instant) -> Result<Duration> {
    let missing = copy.missing_leases();
    invent_leases(&mut copy, missing);
    let result = Scratch::new(scratch)?;
    let db = result.path().join("db");
    copy.into_database(&db, &RestoreOptions::default())?;
    let took = clock::now() - started;
    let mut problems = Problems::default();
    check::database(&db, &mut problems)?;
    if let Some(problem) = problems.messages.first() {
        bail!(Differs(format!(
            "the restored data is inconsistent: {problem}"
        )));
    }
    Ok(took)
}

/// Proves a snapshot file in the same way.
pub(crate) fn prove_file(file: &Path, witness: Option<&Witness>, scratch: &Path) -> Proof {
    let mut proof = blank(Timestamp::default());
    proof.witness = witness.map(|witness| witness.member_id.clone());
    let mut restore = || {
        let started = clock::now();
        std::fs::File::open(file).with_context(|| format!("open {}", file.display()))?;
        // A packed file may be sound, so it has not failed.
        snapshot_file::refuse_packed(file)?;
        // Loading checks the hash again, but would not tell damage from a fault of the machine.
        snapshot_file::open_verified(file).map_err(|error| Differs(format!("{error:#}")))?;
        let mut copy = StoreCopy::load(file, 0, Scratch::new(scratch)?)?;
        proof.restore_seconds = (clock::now() - started).as_secs_f64();
        proof.revision = copy.revision();
        copy.compact(witness.map_or(-1, |witness| witness.compact_revision))?;
        let hash = *proof.hash.insert(copy.hash()?);
        if let Some(why) = witness.and_then(|witness| disagreement(witness, hash)) {
            bail!(Differs(format!("{} {why}", file.display())));
        }
        finish(copy, scratch, started).map(drop)
    };
    if let Err(error) = restore() {
        let is_damage = error.downcast_ref().map(StorageError::cause) == Some(Cause::Damage);
        proof.outcome = if is_damage || error.is::<Differs>() {
            Outcome::Failed
        } else {
            Outcome::CouldNotRun
        };
        proof.message = Some(format!("{:#}", DiskFull::Scratch.advise(error)));
    }
    proof.time = ballast_archive::clock::now();
    proof
}

fn blank(time: Timestamp) -> Proof {
    Proof {
        time,
        outcome: Outcome::Passed,
        revision: 0,
        hash: None,
        witness: None,
        keys: None,
        restore_seconds: 0.0,
        message: None,
    }
}

pub(crate) fn could_not_run(error: &anyhow::Error, time: Timestamp) -> Proof {
    Proof {
        outcome: Outcome::CouldNotRun,
        message: Some(format!("{error:#}")),
        ..blank(time)
    }
}
