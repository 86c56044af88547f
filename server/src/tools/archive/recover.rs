//! Recovers from a lost quorum: restores a surviving member, or the archive if that is newer.
//!
//! The two compete as Raft's candidates do, by the term and then the index of their last entry. The
//! revision alone would mislead: a deposed leader holds writes that were never committed.
//!
//! A survivor of a data mismatch stands for the side that a person has chosen. The other side's
//! history never competes with it, and the new store replaces both.
//!
//! Promises: the survivor is only read. An archive that may be newer is never passed over because
//! it cannot be read. No alarm carries over.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::AlarmMember;
use ballast_api::verdict::Standing;
use ballast_api::{ClusterId, MemberId};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::clock;
use ballast_archive::documents::Lineage;
use ballast_archive::report::{Restored, Source};
use ballast_archive::route::Wish;
use ballast_archive::timeline::Timeline;
use ballast_storage::LogPosition;
use ballast_storage::schema::Table;
use ballast_text::mismatch;
use jiff::Timestamp;
use prost::Message as _;

use super::Archive;
use super::copy::StoreCopy;
use super::restore::{Plan, Start, highest_revision, publish, rebuild, succeed, with_contents};
use super::scratch::Scratch;
use super::target::scan;
use crate::config::data_dir::{LOSSES, MISMATCHES};
use crate::request::{losses, mismatches};
use crate::tools::offline::database;
use crate::tools::offline::staging::Staging;
use crate::tools::offline::stopped::Stopped;

const UNREADABLE: &str = "the archive may be newer than the member, but cannot be read; retry, or \
                          leave out --or-archive to restore the member alone";
const UNRESTORABLE: &str = "the archive is newer than the member, but cannot be restored; retry, \
                            or leave out --or-archive to restore the member alone";

/// The archive that competes with a survivor.
#[derive(Debug)]
pub(crate) struct CandidateArchive {
    archive: Archive,
    catalogue: Catalogue,
    /// None if it holds nothing that competes with the survivor.
    end: Option<End>,
    side: Option<Side>,
    /// A warning for each history that does not compete because of that side.
    passed_over: Vec<String>,
}

/// The survivor's side in a data mismatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Majority,
    /// The archiver has followed the others, perhaps in the same timeline.
    Minority,
}

impl Side {
    /// None also for a corrupt member and for an empty one, which must not outrank an archive.
    fn of(survivor: &Stopped) -> Option<Self> {
        let own = MemberId(survivor.facts.identity().member_id);
        let known = mismatches::load(&survivor.file(MISMATCHES)).ok()?;
        let sides = known.mismatches.iter().filter_map(|found| {
            let (wrong, other) = mismatch::sides(found);
            let own_side = if found.blames(own) { wrong } else { other };
            match found.standing_of(own)? {
                _ if mismatch::latest(&own_side).keys == 0 || !found.is_about_writes() => None,
                Standing::OfMajority => Some(Self::Majority),
                Standing::Outvoted => Some(Self::Minority),
                Standing::Higher if found.founded_apart => Some(Self::Minority),
                Standing::Higher | Standing::Lower | Standing::Tied => None,
            }
        });
        sides.max()
    }
}

/// The last mark of a cluster.
#[derive(Clone, Copy, Debug)]
struct End {
    wish: Wish,
    entry: LogPosition,
    revision: i64,
}

impl CandidateArchive {
    /// Takes the failure to open the archive too, which gets the same advice.
    pub(crate) async fn load(
        archive: Result<Archive>,
        survivor: &Stopped,
        mut wish: Wish,
        scratch: &Path,
    ) -> Result<Self> {
        let archive = archive.context(UNREADABLE)?;
        let catalogue = Catalogue::load(&archive.bucket, Depth::Whole).await;
        let (catalogue, cluster) = (catalogue.context(UNREADABLE)?, cluster_of(survivor));
        let mut heads = catalogue.heads(|timeline| {
            timeline.about.lineage.cluster_id == cluster
                && wish.timeline.is_none_or(|name| name == timeline.name())
        });

        let side = Side::of(survivor);
        let mut passed_over = Vec::new();
        if let (Some(side), None) = (side, wish.timeline) {
            let remembered = losses::load(&survivor.file(LOSSES)).unwrap_or_default();
            let own = catalogue.last_lineage_among(&cluster, &remembered.timelines);
            let others = heads.extract_if(.., |head| {
                side == Side::Minority || own.as_ref().is_some_and(|own| head.about.lineage < *own)
            });
            passed_over.extend(others.map(warning_of_unused));
        }

        if heads.len() > 1 {
            let why = "it holds several histories of the member's cluster, and one may have started \
                       empty. Without --or-archive, the member alone is restored";
            let choice = catalogue.choice(why, &heads);
            bail!(with_contents(&archive, &catalogue, choice, scratch).await);
        }
        if let (Some(name), []) = (wish.timeline, &heads[..]) {
            bail!(
                "{} has no timeline {name} of cluster {cluster}",
                catalogue.uri
            );
        }
        let mut end = None;
        if let Some(head) = heads.first() {
            wish.timeline = Some(head.name());
            let found = async { End::of(&archive, &catalogue.aim(wish)?.0, wish).await };
            end = Some(found.await.context(UNREADABLE)?);
        }
        Ok(Self {
            archive,
            catalogue,
            end,
            side,
            passed_over,
        })
    }

    /// Returns the newer of the archive and `own`, which is what the survivor holds.
    async fn compete(
        &self,
        survivor: &Stopped,
        (copy, mut own): (StoreCopy, Restored),
        scratch: &Path,
    ) -> Result<(StoreCopy, Restored)> {
        let (uri, cluster) = (&self.catalogue.uri, &own.cluster_id);
        let Some(end) = self.end else {
            if self.passed_over.is_empty() {
                let warning =
                    format!("{uri} holds no timeline of cluster {cluster}, and was not used");
                own.warnings.push(warning);
            }
            own.warnings.extend(self.catalogue.problems());
            return Ok((copy, own));
        };
        // An archiver that catches up stores revisions before the mark with their index.
        if end.entry <= survivor.facts.last() && end.revision <= own.revision {
            own.other_revision = Some(end.revision);
            own.warnings.extend(self.catalogue.problems());
            return Ok((copy, own));
        }
        let committed = committed_revision(survivor);
        if end.revision < committed {
            bail!(
                "{uri} and the member hold different histories of cluster {cluster}: the archive's \
                 log is longer, but it ends at revision {}, and the member has committed revision \
                 {committed}. Leave out --or-archive to restore the member, or give the archive as \
                 --from",
                end.revision
            );
        }
        drop(copy);
        let rebuilt = rebuild(&self.archive, &self.catalogue, end.wish, scratch).await;
        let (copy, mut restored) = rebuilt.context(UNRESTORABLE)?;
        restored.other_revision = Some(own.revision);
        Ok((copy, restored))
    }
}

impl End {
    /// Names hold the index, and only a base or a mark holds its term.
    async fn of(archive: &Archive, timeline: &Timeline, wish: Wish) -> Result<Self> {
        let end = timeline.end().context("the timeline is empty")?.position;
        let base = timeline
            .bases
            .iter()
            .find(|base| base.position.index == end.index);
        let mut term = base.map(|base| base.term);
        let segments = timeline.segments.iter().rev();
        let mut segments = segments.filter(|segment| segment.to.index == end.index);
        while term.is_none()
            && let Some(segment) = segments.next()
        {
            scan(archive, timeline.name(), *segment, |chunk, _| {
                let tables = chunk.mark.as_ref().and_then(|mark| mark.tables.as_ref());
                let at_end = tables.filter(|tables| tables.index == end.index);
                term = term.max(at_end.map(|tables| tables.term));
            })
            .await?;
        }
        // Without such a mark the revision decides.
        let (term, index) = (term.unwrap_or(0), end.index);
        Ok(Self {
            wish,
            entry: LogPosition { term, index },
            revision: end.revision,
        })
    }
}

/// Creates the new member's data directory.
pub(crate) async fn recover(
    survivor: &Stopped,
    candidate: Option<CandidateArchive>,
    mut plan: Plan<'_>,
) -> Result<Restored> {
    let staging = Staging::temporary(&plan.member.data_dir)?;
    let beside = staging.scratch()?;
    let scratch = plan.scratch.unwrap_or(&beside);
    let own = replay(survivor, scratch)?;
    let Some(candidate) = candidate else {
        let (copy, mut restored) = own;
        publish(copy, &mut restored, plan, staging)?;
        restored.replaces = vec![cluster_of(survivor)];
        if plan.takes_over {
            let warning = "--take-over was not recorded, because no --or-archive names the archive";
            restored.warnings.push(warning.to_owned());
        }
        return Ok(restored);
    };
    let CandidateArchive {
        archive,
        catalogue,
        end,
        side,
        passed_over,
    } = &candidate;
    plan.start = plan
        .start
        .above(own.1.revision.max(highest_revision(catalogue)));
    let (copy, mut restored) = candidate.compete(survivor, own, scratch).await?;
    restored.warnings.extend_from_slice(passed_over);
    publish(copy, &mut restored, plan, staging)?;
    let source = end.and_then(|end| catalogue.timeline(end.wish.timeline?));
    let source = source.map(|timeline| &timeline.about.lineage);
    // A store that replaces its cluster's first lineage replaces the later ones too.
    let first = side.map(|_| Lineage::first(&cluster_of(survivor)));
    let source = first.as_ref().or(source);
    succeed(archive, catalogue, source, plan.takes_over, &mut restored).await;
    Ok(restored)
}

/// The flag that makes several hosts start at the same revision.
pub(crate) fn flag_for_all_hosts(
    survivor: &Stopped,
    candidate: Option<&CandidateArchive>,
    start: Start,
) -> String {
    let archived = candidate.map_or(0, |candidate| highest_revision(&candidate.catalogue));
    start
        .above(archived.max(committed_revision(survivor)))
        .flag()
}

fn replay(survivor: &Stopped, scratch: &Path) -> Result<(StoreCopy, Restored)> {
    let (scratch, last) = (Scratch::new(scratch)?, survivor.facts.last());
    let store = survivor.replay(&scratch.path().join("db"))?;
    let mut warnings = Vec::new();
    if last.index == 0 {
        warnings.push("found no log entry; if this member ever ran, pass --source-wal-dir".into());
    }
    for (key, _) in store.table(Table::Alarm)? {
        let alarm = AlarmMember::decode(key)?;
        let (kind, member) = (alarm.alarm().as_str_name(), MemberId(alarm.member_id));
        let is_own = alarm.member_id == survivor.facts.identity().member_id;
        let whose = if is_own { ", the survivor itself" } else { "" };
        warnings.push(format!(
            "dropped the alarm {kind} of member {member}{whose}"
        ));
    }
    // The new members may have the IDs of the old ones.
    database::replace_table(&store, Table::Alarm, [])?;
    let copy = StoreCopy::of(store, last.index, scratch)?;
    let written = Timestamp::try_from(survivor.written()?)?;
    let restored = Restored {
        source: Source::Directory,
        warnings,
        ..copy.describe(cluster_of(survivor), clock::at(written.as_millisecond()))
    };
    Ok((copy, restored))
}

fn warning_of_unused(head: &Timeline) -> String {
    format!(
        "the members' data differed, and this member's side was kept; timeline {} ends at revision \
         {}, and may hold writes that this side lacks",
        head.name(),
        head.end().map_or(0, |end| end.position.revision),
    )
}

fn cluster_of(survivor: &Stopped) -> String {
    ClusterId(survivor.facts.identity().cluster_id).to_string()
}

fn committed_revision(survivor: &Stopped) -> i64 {
    let database = survivor.facts.database.as_ref();
    database.map_or(0, |database| database.revision)
}
