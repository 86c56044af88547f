//! Reads history from an archive: a base before the point, its segments, and all that follows.
//!
//! No database is built: a base's records are scanned in its snapshot file. A base also holds the
//! revisions since the last compaction before it, but not their times.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::discover;
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, Writer};
use ballast_archive::point::Point;
use ballast_archive::route::Goal;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::Timeline;
use ballast_storage::bolt::BoltFile;
use futures::StreamExt as _;

use super::collect::{Collector, When};
use super::pieces::Piece;
use super::search::Found;
use super::{Output, Question};
use crate::runtime::progress::Progress;
use crate::tools::archive::Archive;
use crate::tools::archive::replay::{fetch_base, fetch_segments, fork};

/// An archive, and the user's choice among its histories.
#[derive(Debug)]
pub(crate) struct Archived {
    pub(crate) archive: Archive,
    pub(crate) timeline: Option<Name>,
    pub(crate) writer: Option<Writer>,
}

impl Archived {
    /// With `has_store`, the folder may be empty.
    pub(super) async fn load(&self, has_store: bool, output: &mut dyn Output) -> Result<Catalogue> {
        let catalogue = if has_store {
            Catalogue::load(&self.archive.bucket, Depth::Whole).await?
        } else {
            discover::load_existing(&self.archive.bucket).await?
        };
        catalogue.problems().iter().for_each(|it| output.note(it));
        Ok(catalogue)
    }

    /// The timelines to read, oldest first.
    pub(super) fn timelines(
        &self,
        catalogue: &Catalogue,
        question: Question,
    ) -> Result<Vec<Timeline>> {
        let mut timelines = catalogue.in_order();
        if let Some(name) = self.timeline {
            timelines.retain(|it| it.name() == name);
            if timelines.is_empty() {
                let uri = &catalogue.uri;
                bail!("{uri} has no timeline {name}; `ballast archive list` names those it has");
            }
        } else if catalogue.candidates().is_empty() {
            timelines.clear();
        } else if matches!(question, Question::Since(_) | Question::At(Point::Latest)) {
            let latest = &catalogue.latest()?.about.lineage;
            let earlier = catalogue.predecessors(latest);
            timelines
                .retain(|it| it.about.lineage == *latest || earlier.contains(&it.about.lineage));
        }
        let mut timelines: Vec<Timeline> = timelines.into_iter().cloned().collect();
        if let Some(writer) = self.writer {
            let forks = timelines.iter_mut().map(|it| it.keep_writer(writer));
            if forks.filter(|has_written| *has_written).count() == 0 {
                bail!("writer {writer} wrote nothing to {}", catalogue.uri);
            }
        }
        Ok(timelines)
    }
}

/// One reading of an archive, from a base on.
pub(super) struct Pass<'a> {
    pub(super) archived: &'a Archived,
    pub(super) catalogue: &'a Catalogue,
    pub(super) found: &'a Found,
    /// What the archive lacks is left to the running store.
    pub(super) has_store: bool,
    pub(super) scratch: &'a Path,
}

impl Pass<'_> {
    pub(super) async fn read(&self, collector: &mut Collector<'_>) -> Result<()> {
        let (catalogue, has_store, question) = (self.catalogue, self.has_store, collector.question);
        if has_store && catalogue.timelines.iter().all(|it| it.bases.is_empty()) {
            collector.note(&format!("{} has no complete base", catalogue.uri));
            return Ok(());
        }
        let timelines = self.archived.timelines(catalogue, question)?;
        let pieces: Vec<_> = timelines.iter().flat_map(Piece::all).collect();
        let Some(last) = pieces.last() else {
            bail!("{} has no complete base to begin with", catalogue.uri);
        };
        if let Question::At(point) = question {
            return self.read_at(collector, &pieces, point).await;
        }
        let mut begun = pieces.iter().enumerate().rev();
        let found = begun.find_map(|(at, piece)| {
            let base = match self.found.base {
                Some(name) => piece.bases.iter().copied().find(|it| it.name == name),
                None => piece.base_for(question.point()?),
            };
            Some((at, base?))
        });
        if let Some((_, base)) = found.filter(|_| self.found.base.is_some()) {
            collector.question = Question::Since(Some(Point::Revision(base.position.revision)));
        }
        if let (None, Some(point)) = (found, question.point()) {
            collector.note(&format!("{point} is before the archive's oldest base"));
            collector.question = Question::Since(None);
        }
        let (first, mut base) = found.map_or((0, None), |(at, base)| (at, Some(base)));
        for piece in &pieces[first..] {
            let base = base.take().unwrap_or(piece.bases[0]);
            self.read_piece(collector, piece, base).await?;
        }
        if !has_store {
            let end = last.stretch.end;
            if let Some(hole) = last.timeline.hole_after(end) {
                collector.note(&format!("gap: {hole}; nothing after it can be read"));
            }
            if let Some(point) = question.point().filter(|it| last.ends_before(*it, true)) {
                collector.note(&format!("the archive ends before {point}, at {}", end.time));
            }
        }
        Ok(())
    }

    async fn read_at(
        &self,
        collector: &mut Collector<'_>,
        pieces: &[Piece<'_>],
        point: Point,
    ) -> Result<()> {
        let (catalogue, has_store) = (self.catalogue, self.has_store);
        let begun = pieces.iter();
        let begun: Vec<_> = begun
            .filter_map(|it| Some((it, it.base_for(point)?)))
            .collect();
        let covering = begun
            .iter()
            .filter(|it| !it.0.ends_before(point, !has_store));
        let covering: Vec<_> = covering.collect();
        let goal = match point {
            Point::Time(time) => Some(Goal::Time(time)),
            Point::Revision(revision) => Some(Goal::Revision(revision)),
            Point::Latest => None,
        };
        let mut chosen = covering.last();
        if let (Some(goal), None) = (goal, self.archived.timeline) {
            let found: Vec<_> = covering.iter().map(|it| it.0.timeline).collect();
            let name = catalogue.choose_among(&found, goal)?.map(Timeline::name);
            chosen = covering
                .iter()
                .rfind(|it| Some(it.0.timeline.name()) == name);
        }
        if let Some((piece, base)) = chosen {
            self.read_piece(collector, piece, base).await?;
            return collector.finish();
        }
        let is_last = |piece: &Piece<'_>| pieces.last().is_some_and(|it| std::ptr::eq(it, piece));
        let newest = begun.last().filter(|it| is_last(it.0));
        let goal = match (goal, newest) {
            (_, None) if has_store => return Ok(()),
            (_, Some((piece, base))) if has_store => {
                return self.read_piece(collector, piece, base).await;
            }
            (Some(goal), _) => goal,
            (None, None) => bail!("{} has no complete base", catalogue.uri),
            (None, Some((piece, base))) => {
                if let Some(hole) = piece.timeline.hole_after(piece.stretch.end) {
                    let revision = piece.stretch.end.position.revision;
                    bail!("{hole}; the newest point before it is --at=revision:{revision}");
                }
                return self.read_piece(collector, piece, base).await;
            }
        };
        bail!(catalogue.unreachable(goal, None, &self.archived.archive.keys, None))
    }

    async fn read_piece(
        &self,
        collector: &mut Collector<'_>,
        piece: &Piece<'_>,
        base: &BaseDocument,
    ) -> Result<()> {
        let (archive, revision) = (&self.archived.archive, base.position.revision);
        if !archive.keys.can_open(&base.keys) {
            bail!(self.catalogue.locked(base, &archive.keys));
        }
        let known = collector.begin(&base.lineage.cluster_id, base.compact_revision, revision)?;
        let snapshot = fetch_base(archive, base, self.scratch).await?;
        collector.add_snapshot(&BoltFile::open(&snapshot)?, known, revision)?;
        fs::remove_file(&snapshot)?;
        collector.settle(revision, When::Earlier)?;

        // Of the segments of a store at rest, only the first can give a change its time.
        let (mut names, mut follows_change) = (Vec::new(), false);
        piece.timeline.follow(base, |name| {
            let has_change = name.from.revision < name.to.revision;
            let is_needed = std::mem::replace(&mut follows_change, has_change) || has_change;
            if is_needed && !self.found.skips(base.timeline, name) {
                names.push(*name);
            }
        });
        let progress = Progress::items("reading the archive", "segments", Some(names.len() as u64));
        let mut segments = fetch_segments(archive, base.timeline, names.into_iter());
        let mut furthest = None::<(Tip, Writer)>;
        while !collector.is_done()
            && let Some(segment) = segments.next().await
        {
            let (segment, known) = (segment??, collector.reached);
            progress.advance(1);
            let (mut reader, writer) = (segment.open(&archive.keys)?, segment.name().writer);
            let differs = |tip: &Tip| {
                let (own, other) = furthest.as_ref()?;
                let revision = own.position.revision;
                (tip.position.revision == revision && tip.chain != own.chain)
                    .then(|| fork(base.timeline, revision, [*other, writer]))
            };
            let mut forked = differs(&reader.tip);
            while let Some(chunk) = reader.next(|tip| forked = forked.take().or(differs(tip)))? {
                if let Some(forked) = forked {
                    bail!(forked);
                }
                collector.add(&chunk.events, known)?;
                if let Some(mark) = chunk.mark {
                    collector.settle(mark.revision, When::Mark(reader.tip.time))?;
                }
            }
            if reader.tip.position.revision >= known {
                furthest = Some((reader.tip.clone(), writer));
            }
        }
        Ok(())
    }
}
