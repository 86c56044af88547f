//! Reads the versions of keys, or their state at a point, from an archive and from a running store.
//!
//!     archived, live   pass on the records and the marks of each source
//!     search           finds where the newest changes begin, without reading the whole archive
//!     collect, spool   give each version its time and its place; keep what waits in a file
//!
//! Promises: each version comes once, and again if a restore brings it back. The state at a point
//! is exact, or is refused. A gap in the versions is named. Memory does not grow with the number of
//! versions, and with that of the keys only in a search.
//!
//! Not here: what a value means. Kubernetes' objects are decoded by `kubectl ballast`.

mod archived;
mod collect;
mod live;
mod pieces;
mod recording;
mod search;
mod spool;

use std::io;
use std::path::Path;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::RangeRequest;
use ballast_api::mvccpb::Event;
use ballast_archive::catalogue::Catalogue;
use ballast_archive::point::Point;
use jiff::Timestamp;

use super::scratch::Scratch;
use crate::consensus::client::{ClientError, Connection, range_of};
pub(crate) use archived::Archived;
use archived::Pass;
use collect::Collector;
use live::Live;
use pieces::Piece;
use recording::Recording;
use search::{Found, search};

/// Which keys are wanted.
#[derive(Debug)]
pub(crate) struct Selection {
    /// Sorted, and none covers another.
    keys: Vec<String>,
    are_prefixes: bool,
    /// A key must contain one of these, if there are any.
    contains: Vec<String>,
}

impl Selection {
    pub(crate) fn new(mut keys: Vec<String>, are_prefixes: bool, contains: Vec<String>) -> Self {
        keys.sort();
        keys.dedup_by(|key, kept| key == kept || (are_prefixes && key.starts_with(kept.as_str())));
        Self {
            keys,
            are_prefixes,
            contains,
        }
    }

    fn has(&self, key: &[u8]) -> bool {
        let after = self.keys.partition_point(|it| it.as_bytes() <= key);
        let nearest = self.keys[..after].last().map(String::as_bytes);
        let holds = |text: &String| {
            text.is_empty() || key.windows(text.len()).any(|it| it == text.as_bytes())
        };
        // The record that raises a restored store's revision has no key.
        !key.is_empty()
            && nearest.is_some_and(|it| key == it || (self.are_prefixes && key.starts_with(it)))
            && (self.contains.is_empty() || self.contains.iter().any(holds))
    }

    /// How many keys there can be, if that is known.
    fn count(&self) -> Option<usize> {
        (!self.are_prefixes && self.contains.is_empty()).then_some(self.keys.len())
    }

    fn ranges(&self) -> impl Iterator<Item = RangeRequest> {
        self.keys.iter().map(|key| match key.as_str() {
            "" => RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                ..RangeRequest::default()
            },
            prefix if self.are_prefixes => range_of(prefix),
            _ => RangeRequest {
                key: key.clone().into(),
                ..RangeRequest::default()
            },
        })
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Question {
    /// The state at a point, or at the oldest that is kept, and then each change; by revision.
    Since(Option<Point>),
    /// The state at a point, by key.
    At(Point),
}

impl Question {
    fn point(self) -> Option<Point> {
        match self {
            Self::Since(point) => point,
            Self::At(point) => Some(point),
        }
    }

    fn wants_changes(self) -> bool {
        matches!(self, Self::Since(_))
    }
}

/// What gave a key its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Write,
    Restore,
}

/// Where the answer goes.
pub(crate) trait Output {
    /// `time` is that of the first mark at or after the event, if that is known.
    fn version(&mut self, event: Event, time: Option<Timestamp>, origin: Origin) -> io::Result<()>;
    /// Says what the answer lacks.
    fn note(&mut self, text: &str);
}

/// Answers from the archive as far as it goes, and then from the store.
pub(crate) struct Reader<'a, C> {
    pub(crate) selection: &'a Selection,
    pub(crate) archived: Option<Archived>,
    /// It is called only if the store is needed.
    pub(crate) connect: Option<C>,
    pub(crate) scratch: &'a Path,
}

impl<C: AsyncFn() -> Result<Connection, ClientError>> Reader<'_, C> {
    pub(crate) async fn read(&self, question: Question, output: &mut dyn Output) -> Result<()> {
        let is_present = self.connect.is_some() && matches!(question, Question::At(Point::Latest));
        let catalogue = match self.archived.as_ref().filter(|_| !is_present) {
            Some(archived) => Some(archived.load(self.connect.is_some(), output).await?),
            None => None,
        };
        self.answer(question, catalogue.as_ref(), &Found::default(), output)
            .await
    }

    /// Reads at least the `wanted` newest changes, from as late a base as has them.
    pub(crate) async fn read_last(&self, wanted: u64, output: &mut dyn Output) -> Result<()> {
        let all = Question::Since(None);
        let Some(archived) = &self.archived else {
            return self.read(all, output).await;
        };
        let catalogue = archived.load(self.connect.is_some(), output).await?;
        let timelines = archived.timelines(&catalogue, all)?;
        let pieces: Vec<_> = timelines.iter().flat_map(Piece::all).collect();
        let mut found = Found::default();
        if let Some(newest) = pieces.last().and_then(|it| it.bases.last()) {
            found.base = Some(newest.name);
            let mut recent = Recording::since(newest.position.revision);
            self.answer(all, Some(&catalogue), &found, &mut recent)
                .await?;
            let missing = wanted.saturating_sub(recent.changes);
            if missing == 0 && recent.is_complete() {
                return Ok(recent.play(output)?);
            } else if missing > 0 {
                let (scratch, goal) = (Scratch::new(self.scratch)?, (missing, recent.changes > 0));
                found = search(
                    &archived.archive,
                    &pieces,
                    self.selection,
                    goal,
                    scratch.path(),
                )
                .await?;
            }
        }
        if found.may_miss {
            output.note(
                "what came and went between two bases may be missing; --since reads every change",
            );
        }
        self.answer(all, Some(&catalogue), &found, output).await
    }

    async fn answer(
        &self,
        question: Question,
        catalogue: Option<&Catalogue>,
        found: &Found,
        output: &mut dyn Output,
    ) -> Result<()> {
        let (scratch, has_archive) = (Scratch::new(self.scratch)?, self.archived.is_some());
        let mut collector = Collector::new(self.selection, question, scratch.path(), output)?;
        if let Some((archived, catalogue)) = self.archived.as_ref().zip(catalogue) {
            let pass = Pass {
                archived,
                catalogue,
                found,
                has_store: self.connect.is_some(),
                scratch: scratch.path(),
            };
            Box::pin(pass.read(&mut collector)).await?;
        }
        if let Some(connect) = self.connect.as_ref().filter(|_| !collector.is_done()) {
            let read = async {
                let live = Live::open(connect().await?, self.selection).await?;
                live.read(&mut collector, has_archive, scratch.path()).await
            };
            let read = Box::pin(read).await;
            if has_archive && read.as_ref().is_err_and(anyhow::Error::is::<ClientError>) {
                return read.context(
                    "cannot read the newest changes from the store; without --endpoints and \
                     ETCDCTL_ENDPOINTS the archive alone is read",
                );
            }
            read?;
        }
        collector.finish()
    }
}
