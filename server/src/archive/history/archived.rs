//! Reads history from an archive: a base before the point, its segments, and all that follows.
//!
//! No database is built: a base's records are scanned in its snapshot file. A base also holds the
//! revisions since the last compaction before it, but not their times.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, Writer};
use ballast_archive::point::Point;
use ballast_archive::route::Goal;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::{Moment, Stretch, Timeline};
use ballast_archive::{clock, discover};
use ballast_storage::bolt::BoltFile;
use futures::StreamExt as _;

use super::Question;
use super::collect::{Collector, When};
use crate::archive::Archive;
use crate::archive::replay::{fetch_base, fetch_segments, fork};

/// An archive, and the user's choice among its histories.
#[derive(Debug)]
pub(crate) struct Archived {
    pub(crate) archive: Archive,
    pub(crate) timeline: Option<Name>,
    pub(crate) writer: Option<Writer>,
}

/// A stretch without a hole.
struct Piece<'a> {
    timeline: &'a Timeline,
    stretch: Stretch,
    /// Oldest first. There is at least one.
    bases: Vec<&'a BaseDocument>,
}

impl<'a> Piece<'a> {
    fn all(timeline: &'a Timeline) -> impl Iterator<Item = Self> {
        timeline.stretches().into_iter().map(move |stretch| {
            let bases = timeline.bases.iter().filter(|base| {
                base.name.time >= stretch.start.time && stretch.end.reaches(Moment::of(base))
            });
            Self {
                timeline,
                stretch,
                bases: bases.collect(),
            }
        })
    }

    /// The base to read for the state at `point`; none if the piece begins later.
    fn base_for(&self, point: Point) -> Option<&'a BaseDocument> {
        let newest = self.bases.iter().rfind(|base| match point {
            Point::Latest => true,
            Point::Time(time) => base.name.time <= time,
            Point::Revision(revision) => base.position.revision <= revision,
        });
        let first = self.bases.first().filter(
            |base| matches!(point, Point::Revision(revision) if base.compact_revision <= revision),
        );
        newest.or(first).copied()
    }

    /// `slack` lets the rest of the last second count, as a restore does.
    fn ends_before(&self, point: Point, slack: bool) -> bool {
        let end = self.stretch.end;
        match point {
            Point::Latest => true,
            Point::Time(time) if slack => clock::round_up(end.time) < time,
            Point::Time(time) => end.time < time,
            Point::Revision(revision) => end.position.revision < revision,
        }
    }
}

impl Archived {
    /// With `has_store`, what the archive lacks is left to the running store.
    pub(super) async fn read(
        &self,
        collector: &mut Collector<'_>,
        has_store: bool,
        scratch: &Path,
    ) -> Result<()> {
        let (bucket, question) = (&self.archive.bucket, collector.question);
        if has_store && matches!(question, Question::At(Point::Latest)) {
            return Ok(());
        }
        let catalogue = if has_store {
            Catalogue::load(bucket, Depth::Whole).await?
        } else {
            discover::load_existing(bucket).await?
        };
        for problem in catalogue.problems() {
            collector.note(&problem);
        }
        if has_store && catalogue.timelines.iter().all(|it| it.bases.is_empty()) {
            collector.note(&format!("{} has no complete base", catalogue.uri));
            return Ok(());
        }
        let timelines = self.timelines(&catalogue, question)?;
        let pieces: Vec<_> = timelines.iter().flat_map(Piece::all).collect();
        let Some(last) = pieces.last() else {
            bail!("{} has no complete base to begin with", catalogue.uri);
        };
        if let Question::At(point) = question {
            return self
                .read_at(collector, &catalogue, &pieces, point, has_store, scratch)
                .await;
        }
        let begun = pieces.iter().enumerate().rev();
        let mut begun = begun.filter_map(|(at, it)| Some((at, it.base_for(question.point()?)?)));
        let found = begun.next();
        if let (None, Some(point)) = (found, question.point()) {
            collector.note(&format!("{point} is before the archive's oldest base"));
            collector.question = Question::Since(None);
        }
        let (first, mut base) = found.map_or((0, None), |(at, base)| (at, Some(base)));
        for piece in &pieces[first..] {
            let base = base.take().unwrap_or(piece.bases[0]);
            self.read_piece(collector, &catalogue, piece, base, scratch)
                .await?;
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

    /// The timelines to read, oldest first.
    fn timelines(&self, catalogue: &Catalogue, question: Question) -> Result<Vec<Timeline>> {
        let mut timelines = catalogue.in_order();
        if let Some(name) = self.timeline {
            timelines.retain(|it| it.name() == name);
            if timelines.is_empty() {
                let uri = &catalogue.uri;
                bail!("{uri} has no timeline {name}; `ballast archive list` names those it has");
            }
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

    async fn read_at(
        &self,
        collector: &mut Collector<'_>,
        catalogue: &Catalogue,
        pieces: &[Piece<'_>],
        point: Point,
        has_store: bool,
        scratch: &Path,
    ) -> Result<()> {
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
        if let (Some(goal), None) = (goal, self.timeline) {
            let found: Vec<_> = covering.iter().map(|it| it.0.timeline).collect();
            let name = catalogue.choose_among(&found, goal)?.map(Timeline::name);
            chosen = covering
                .iter()
                .rfind(|it| Some(it.0.timeline.name()) == name);
        }
        if let Some((piece, base)) = chosen {
            self.read_piece(collector, catalogue, piece, base, scratch)
                .await?;
            return collector.finish();
        }
        let is_last = |piece: &Piece<'_>| pieces.last().is_some_and(|it| std::ptr::eq(it, piece));
        let newest = begun.last().filter(|it| is_last(it.0));
        let goal = match (goal, newest) {
            (_, None) if has_store => return Ok(()),
            (_, Some((piece, base))) if has_store => {
                return self
                    .read_piece(collector, catalogue, piece, base, scratch)
                    .await;
            }
            (Some(goal), _) => goal,
            (None, None) => bail!("{} has no complete base", catalogue.uri),
            (None, Some((piece, base))) => {
                if let Some(hole) = piece.timeline.hole_after(piece.stretch.end) {
                    let revision = piece.stretch.end.position.revision;
                    bail!("{hole}; the newest point before it is --at=revision:{revision}");
                }
                return self
                    .read_piece(collector, catalogue, piece, base, scratch)
                    .await;
            }
        };
        bail!(catalogue.unreachable(goal, None, &self.archive.keys, None))
    }

    async fn read_piece(
        &self,
        collector: &mut Collector<'_>,
        catalogue: &Catalogue,
        piece: &Piece<'_>,
        base: &BaseDocument,
        scratch: &Path,
    ) -> Result<()> {
        let (archive, revision) = (&self.archive, base.position.revision);
        if !archive.keys.can_open(&base.keys) {
            bail!(catalogue.locked(base, &archive.keys));
        }
        let known = collector.begin(&base.lineage.cluster_id, base.compact_revision, revision)?;
        let snapshot = fetch_base(archive, base, scratch).await?;
        collector.add_snapshot(&BoltFile::open(&snapshot)?, known, revision)?;
        fs::remove_file(&snapshot)?;
        collector.settle(revision, When::Earlier)?;

        // Of the segments of a store at rest, only the first can give a change its time.
        let (mut names, mut follows_change) = (Vec::new(), false);
        piece.timeline.follow(base, |name| {
            let has_change = name.from.revision < name.to.revision;
            if std::mem::replace(&mut follows_change, has_change) || has_change {
                names.push(*name);
            }
        });
        let mut segments = fetch_segments(archive, base.timeline, names.into_iter());
        let mut furthest = None::<(Tip, Writer)>;
        while !collector.is_done()
            && let Some(segment) = segments.next().await
        {
            let (segment, known) = (segment??, collector.reached);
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
