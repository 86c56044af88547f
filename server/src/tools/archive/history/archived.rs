//! Reads history from an archive: a base before the point, its segments, and all that follows.
//!
//! No database is built: a base's records are scanned in its snapshot file. A base also holds the
//! revisions since the last compaction before it, but not their times.

use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::BaseDocument;
use ballast_archive::layout::{Name, SegmentName, Writer};
use ballast_archive::point::Point;
use ballast_archive::route::Goal;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::Timeline;
use ballast_archive::{Error, discover};
use ballast_storage::bolt::BoltFile;
use futures::StreamExt as _;

use super::collect::{Collector, When};
use super::pieces::{End, Piece};
use super::search::Found;
use super::{Output, Question};
use crate::runtime::progress::Progress;
use crate::tools::archive::Archive;
use crate::tools::archive::fetch::{fetch_base, fetch_segments};
use crate::tools::archive::replay::fork;

/// An archive, and the user's choice of a timeline, and of one side if that forks.
#[derive(Debug)]
pub(crate) struct Archived {
    pub(crate) archive: Archive,
    pub(crate) timeline: Option<Name>,
    pub(crate) writer: Option<Writer>,
}

impl Archived {
    /// Lists the archive, and notes its problems. An empty folder is an error only if there is no
    /// store to answer in its place.
    pub(super) async fn load(&self, has_store: bool, output: &mut dyn Output) -> Result<Catalogue> {
        let catalogue = if has_store {
            Catalogue::load(&self.archive.bucket, Depth::Whole).await?
        } else {
            discover::load_existing(&self.archive.bucket).await?
        };

        for problem in catalogue.problems() {
            output.note(&problem);
        }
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
            timelines.retain(|timeline| timeline.name() == name);
            if timelines.is_empty() {
                let uri = &catalogue.uri;
                bail!("{uri} has no timeline {name}; `ballast archive list` names those it has");
            }
        } else if catalogue.candidates().is_empty() {
            timelines.clear();
        } else if matches!(question, Question::Since(_) | Question::At(Point::Latest)) {
            // These questions lead up to the present, so they concern the store's lineage and those
            // that it replaced. Any lineage may hold an earlier point, as for a restore.
            let latest = &catalogue.latest()?.about.lineage;
            let predecessors = catalogue.predecessors(latest);
            timelines.retain(|timeline| {
                let lineage = &timeline.about.lineage;
                lineage == latest || predecessors.contains(lineage)
            });
        }

        let mut timelines: Vec<Timeline> = timelines.into_iter().cloned().collect();
        if let Some(writer) = self.writer {
            let mut has_written = false;
            for timeline in &mut timelines {
                has_written |= timeline.keep_writer(writer);
            }
            if !has_written {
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
    /// Whether a running store is read afterwards. What the archive lacks is then left to it.
    pub(super) has_store: bool,
    pub(super) scratch: &'a Path,
}

/// A place to begin reading: a piece, and one of its bases.
#[derive(Clone, Copy)]
struct Start<'a> {
    /// The index of the piece among all that are read.
    index: usize,
    piece: &'a Piece<'a>,
    base: &'a BaseDocument,
}

/// A start in each piece for which `base_in` gives a base, oldest first.
fn starts_in<'a>(
    pieces: &'a [Piece<'a>],
    base_in: impl Fn(&Piece<'a>) -> Option<&'a BaseDocument>,
) -> Vec<Start<'a>> {
    let start_in = |(index, piece)| {
        let base = base_in(piece)?;
        Some(Start { index, piece, base })
    };
    pieces.iter().enumerate().filter_map(start_in).collect()
}

impl Pass<'_> {
    pub(super) async fn read(&self, collector: &mut Collector<'_>) -> Result<()> {
        let catalogue = self.catalogue;
        let mut all_timelines = catalogue.timelines.iter();
        if self.has_store && all_timelines.all(|timeline| timeline.bases.is_empty()) {
            collector.note(&format!("{} has no complete base", catalogue.uri));
            return Ok(());
        }

        let timelines = self.archived.timelines(catalogue, collector.question)?;
        let pieces: Vec<_> = timelines.iter().flat_map(Piece::all).collect();
        let Some(last_piece) = pieces.last() else {
            bail!("{} has no complete base to begin with", catalogue.uri);
        };

        match collector.question {
            Question::At(point) => self.read_at(collector, &pieces, point).await,
            Question::Since(point) => {
                self.read_since(collector, &pieces, point).await?;
                if !self.has_store {
                    note_early_end(collector, last_piece, point);
                }
                Ok(())
            }
        }
    }

    /// Reads from the base that a search has found, or else from the last one before `point`, or
    /// else from the oldest. It goes on through all later pieces.
    async fn read_since(
        &self,
        collector: &mut Collector<'_>,
        pieces: &[Piece<'_>],
        point: Option<Point>,
    ) -> Result<()> {
        let start = starts_in(pieces, |piece| match self.found.base {
            Some(name) => piece.bases.iter().copied().find(|base| base.name == name),
            None => piece.base_for(point?),
        })
        .pop();

        // If reading does not begin at the user's point, the collector needs another.
        match (start, point) {
            // The search has counted changes from this base, so its older versions are not wanted.
            (Some(start), _) if self.found.base.is_some() => {
                let revision = start.base.position.revision;
                collector.question = Question::Since(Some(Point::Revision(revision)));
            }
            (None, Some(point)) => {
                collector.note(&format!("{point} is before the archive's oldest base"));
                collector.question = Question::Since(None);
            }
            _ => {}
        }

        let mut remaining = pieces;
        if let Some(start) = start {
            self.read_piece(collector, start.piece, start.base).await?;
            remaining = &pieces[start.index + 1..];
        }
        for piece in remaining {
            self.read_piece(collector, piece, piece.bases[0]).await?;
        }
        Ok(())
    }

    /// Reads the state at `point`, leaves it to the store, or says why the archive lacks it.
    async fn read_at(
        &self,
        collector: &mut Collector<'_>,
        pieces: &[Piece<'_>],
        point: Point,
    ) -> Result<()> {
        let catalogue = self.catalogue;
        let starts = starts_in(pieces, |piece| piece.base_for(point));

        // One piece holds the point, so its state is the whole answer.
        if let Some(start) = self.choose_covering(&starts, point)? {
            self.read_piece(collector, start.piece, start.base).await?;
            return collector.finish();
        }

        // The point is before the archive, in a gap, or after its end. Only in the last case can
        // the store continue from the archive. Otherwise it must hold the point by itself.
        let in_last_piece = starts
            .last()
            .filter(|start| start.index + 1 == pieces.len());
        if self.has_store {
            if let Some(start) = in_last_piece {
                self.read_piece(collector, start.piece, start.base).await?;
            }
            return Ok(());
        }

        if let Some(goal) = Goal::of(point) {
            bail!(catalogue.unreachable(goal, None, &self.archived.archive.keys, None));
        }

        // Without a store, `latest` is the archive's end. If a hole comes before that, the last
        // state that can be read is an older one, and must not pass for the latest.
        let Some(Start { piece, base, .. }) = in_last_piece else {
            bail!("{} has no complete base", catalogue.uri);
        };
        if let Some(hole) = piece.timeline.hole_after(piece.stretch.end) {
            let revision = piece.stretch.end.position.revision;
            bail!("{hole}; the newest point before it is --at=revision:{revision}");
        }
        self.read_piece(collector, piece, base).await
    }

    /// Chooses among the `starts` whose pieces reach `point`. None if no piece does.
    fn choose_covering<'p>(&self, starts: &[Start<'p>], point: Point) -> Result<Option<Start<'p>>> {
        // If there is a store, it knows what happened in the rest of the archive's last second.
        let end = if self.has_store {
            End::LastMark
        } else {
            End::RoundedUp
        };
        let mut covering = starts.to_vec();
        covering.retain(|start| !start.piece.ends_before(point, end));

        // Unless the user has named a timeline, the rules of a restore choose one.
        if let Some(goal) = Goal::of(point)
            && self.archived.timeline.is_none()
        {
            let timelines: Vec<_> = covering.iter().map(|start| start.piece.timeline).collect();
            let chosen = self.catalogue.choose_among(&timelines, goal)?;
            let chosen_name = chosen.map(Timeline::name);
            covering.retain(|start| Some(start.piece.timeline.name()) == chosen_name);
        }
        Ok(covering.pop())
    }

    /// Gives the collector the records of `base`, and then the segments that follow from it.
    async fn read_piece(
        &self,
        collector: &mut Collector<'_>,
        piece: &Piece<'_>,
        base: &BaseDocument,
    ) -> Result<()> {
        let archive = &self.archived.archive;
        if !archive.keys.can_open(&base.keys) {
            bail!(self.catalogue.locked(base, &archive.keys));
        }

        let revision = base.position.revision;
        let known = collector.begin(&base.lineage.cluster_id, base.compact_revision, revision)?;
        let snapshot = fetch_base(archive, base, self.scratch).await?;
        collector.add_snapshot(&BoltFile::open(&snapshot)?, known, revision)?;
        fs::remove_file(&snapshot)?;
        collector.settle(revision, When::Earlier)?;

        let names = self.segments_to_read(piece, base);
        self.read_segments(collector, base.timeline, names).await
    }

    /// The segments after `base` that can add to the answer.
    fn segments_to_read(&self, piece: &Piece<'_>, base: &BaseDocument) -> Vec<SegmentName> {
        let mut names = Vec::new();
        let mut follows_change = false;

        piece.timeline.follow(base, |name| {
            // A segment without a revision matters only right after one with a change: its first
            // mark may be the one that gives that change its time.
            let has_change = name.from.revision < name.to.revision;
            if (has_change || follows_change) && !self.found.skips(base.timeline, name) {
                names.push(*name);
            }
            follows_change = has_change;
        });
        names
    }

    /// Gives the collector the events and marks of these segments, until it has its answer.
    async fn read_segments(
        &self,
        collector: &mut Collector<'_>,
        timeline: Name,
        names: Vec<SegmentName>,
    ) -> Result<()> {
        let archive = &self.archived.archive;
        let progress = Progress::items("reading the archive", "segments", Some(names.len() as u64));
        let mut segments = fetch_segments(archive, timeline, names.into_iter());

        let mut furthest: Option<Furthest> = None;
        while !collector.is_done()
            && let Some(fetched) = segments.next().await
        {
            let segment = fetched??;
            progress.advance(1);
            let writer = segment.name().writer;
            let mut reader = segment.open(&archive.keys)?;
            // The segment with the mark before this one's events may not have been read.
            collector.unchanged_at = Some(reader.tip.time);

            // The segments of two writers may overlap, so this one can repeat known revisions. It
            // is checked at its start and after each revision, before its events are used.
            let known = collector.reached;
            let fork_at = |tip: &Tip| furthest.as_ref()?.fork_at(tip, writer, timeline);
            let mut forked = fork_at(&reader.tip);
            while let Some(chunk) = reader.next(|tip| forked = forked.take().or(fork_at(tip)))? {
                if let Some(error) = forked {
                    bail!(error);
                }
                collector.add(&chunk.events, known)?;
                if let Some(mark) = chunk.mark {
                    collector.settle(mark.revision, When::Mark(reader.tip.time))?;
                }
            }

            if reader.tip.position.revision >= known {
                let tip = reader.tip.clone();
                furthest = Some(Furthest { tip, writer });
            }
        }
        Ok(())
    }
}

/// The end of the segment that has led furthest so far, and who wrote it.
struct Furthest {
    tip: Tip,
    writer: Writer,
}

impl Furthest {
    /// The error for a fork, if the `tip` of another segment has come to the same revision by other
    /// changes. A tip's chain is a hash of all revisions up to it.
    fn fork_at(&self, tip: &Tip, writer: Writer, timeline: Name) -> Option<Error> {
        let revision = self.tip.position.revision;
        let differs = tip.position.revision == revision && tip.chain != self.tip.chain;
        differs.then(|| fork(timeline, revision, [self.writer, writer]))
    }
}

/// Tells the user if the list of changes has stopped at a hole, or before the `point` at which it
/// was to begin.
fn note_early_end(collector: &mut Collector<'_>, last_piece: &Piece<'_>, point: Option<Point>) {
    let end = last_piece.stretch.end;
    if let Some(hole) = last_piece.timeline.hole_after(end) {
        collector.note(&format!("gap: {hole}; nothing after it can be read"));
    }
    if let Some(point) = point
        && last_piece.ends_before(point, End::RoundedUp)
    {
        collector.note(&format!("the archive ends before {point}, at {}", end.time));
    }
}
