//! Recovers from a lost quorum: restores a surviving member, or the archive if that is newer.
//!
//! The two compete as Raft's candidates do, by the term and then the index of their last entry. The
//! revision alone would mislead: a deposed leader holds writes that were never committed.
//!
//! Promises: the survivor is only read. An archive that may be newer is never passed over because
//! it cannot be read. No alarm carries over.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::AlarmMember;
use ballast_api::{ClusterId, MemberId};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::clock;
use ballast_archive::layout::Writer;
use ballast_archive::point::Point;
use ballast_archive::report::{Restored, Source};
use ballast_archive::route::Wish;
use ballast_archive::timeline::Timeline;
use ballast_storage::LogPosition;
use ballast_storage::mvcc::RestoreOptions;
use ballast_storage::schema::Table;
use jiff::Timestamp;
use prost::Message as _;

use super::Archive;
use super::copy::StoreCopy;
use super::restore::{Start, highest_revision, publish, rebuild};
use super::scratch::Scratch;
use super::target::scan;
use crate::offline::database;
use crate::offline::staging::Staging;
use crate::offline::stopped::Stopped;
use crate::offline::target::Target as NewMember;

const UNREADABLE: &str = "the archive may be newer than the member, but cannot be read; retry, or \
                          leave out --or-archive to restore the member alone";
const UNRESTORABLE: &str = "the archive is newer than the member, but cannot be restored; retry, \
                            or leave out --or-archive to restore the member alone";

/// The archive that competes with a survivor.
#[derive(Debug)]
pub(crate) struct Rival {
    archive: Archive,
    catalogue: Catalogue,
    /// None if it holds nothing of the survivor's cluster.
    end: Option<End>,
}

/// The last mark of a cluster.
#[derive(Clone, Copy, Debug)]
struct End {
    wish: Wish,
    entry: LogPosition,
    revision: i64,
}

impl Rival {
    /// Takes the failure to open the archive too, which gets the same advice.
    pub(crate) async fn load(
        archive: Result<Archive>,
        survivor: &Stopped,
        writer: Option<Writer>,
    ) -> Result<Self> {
        let loaded = async {
            let (archive, cluster) = (archive?, cluster_of(survivor));
            let catalogue = Catalogue::load(&archive.bucket, Depth::Whole).await?;
            let mut end = None;
            if let Some(newest) = catalogue.newest(|it| it.about.lineage.cluster_id == cluster) {
                let wish = Wish {
                    point: Point::Latest,
                    timeline: Some(newest.name()),
                    writer,
                };
                end = Some(End::of(&archive, &catalogue.aim(wish)?.0, wish).await?);
            }
            anyhow::Ok(Self {
                archive,
                catalogue,
                end,
            })
        };
        loaded.await.context(UNREADABLE)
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
            let warning = format!("{uri} holds no timeline of cluster {cluster}, and was not used");
            own.warnings.push(warning);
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
            .find(|it| it.position.index == end.index);
        let mut term = base.map(|base| base.term);
        let segments = timeline.segments.iter().rev();
        let mut segments = segments.filter(|it| it.to.index == end.index);
        while term.is_none()
            && let Some(segment) = segments.next()
        {
            scan(archive, timeline.name(), *segment, |chunk, _| {
                let tables = chunk.mark.as_ref().and_then(|mark| mark.tables.as_ref());
                term = term.max(tables.filter(|it| it.index == end.index).map(|it| it.term));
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

/// Creates the new member's data directory. Intermediate files go to `scratch`, or else beside the
/// data.
pub(crate) async fn recover(
    survivor: &Stopped,
    rival: Option<Rival>,
    mut start: Start,
    member: &NewMember,
    options: RestoreOptions,
    scratch: Option<&Path>,
) -> Result<Restored> {
    let staging = Staging::temporary(&member.data_dir)?;
    let beside = staging.scratch()?;
    let scratch = scratch.unwrap_or(&beside);
    let mut best = replay(survivor, scratch)?;
    if let Some(rival) = rival {
        start = start.above(best.1.revision.max(highest_revision(&rival.catalogue)));
        best = rival.compete(survivor, best, scratch).await?;
    }
    publish(best.0, best.1, start, member, options, staging)
}

/// The flag that makes several hosts start at the same revision.
pub(crate) fn flag_for_all_hosts(
    survivor: &Stopped,
    rival: Option<&Rival>,
    start: Start,
) -> String {
    let archived = rival.map_or(0, |rival| highest_revision(&rival.catalogue));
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

fn cluster_of(survivor: &Stopped) -> String {
    ClusterId(survivor.facts.identity().cluster_id).to_string()
}

fn committed_revision(survivor: &Stopped) -> i64 {
    let database = survivor.facts.database.as_ref();
    database.map_or(0, |database| database.revision)
}
