//! Reads the versions of keys, or their state at a point, from an archive and from a running store.
//!
//!     archived, live   pass on the records and the marks of each source
//!     pieces           divides an archive into the parts that can be read without a hole
//!     search           finds where the newest changes begin, without reading the whole archive
//!     collect, spool   give each version its time and its place; keep what waits in a file
//!     recording        holds an answer back until it is known to be long enough
//!
//! Promises: each version comes once, and again if a restore brings it back. The state at a point
//! is exact, or is refused. So are the last changes of a key that is named, and the newest change
//! under a prefix. A gap in the versions is named. Memory does not grow with the number of
//! versions. It grows with the number of keys only in a search.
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

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::RangeRequest;
use ballast_api::mvccpb::{Event, KeyValue};
use ballast_archive::catalogue::Catalogue;
use ballast_archive::point::Point;
use jiff::Timestamp;

use super::scratch::Scratch;
use crate::client::{ClientError, Connection, range_of};
pub(crate) use archived::Archived;
use archived::Pass;
use collect::{Collector, OpenEnd};
use live::Live;
use pieces::Piece;
use recording::Recording;
use search::{Found, search};

/// The advice for a user whose last changes cannot be told.
const OLDER_CHANGES: &str = "to use what is kept, name a point, for example with --since=30d";

/// Which keys are wanted.
#[derive(Debug)]
pub(crate) struct Selection {
    /// The keys or prefixes are sorted, and none covers another.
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

    /// The event's key and value, if that key is wanted.
    fn select<'e>(&self, event: &'e Event) -> Option<&'e KeyValue> {
        event.kv.as_ref().filter(|kv| self.has(&kv.key))
    }

    fn has(&self, key: &[u8]) -> bool {
        // The record that raises a restored store's revision has no key.
        !key.is_empty() && self.covers(key) && self.passes_contains(key)
    }

    /// Whether `key` is one of the keys, or has one of the prefixes.
    fn covers(&self, key: &[u8]) -> bool {
        // No entry covers another, so only the last one that sorts at or before the key can match.
        let after = self.keys.partition_point(|entry| entry.as_bytes() <= key);
        let nearest = self.keys[..after].last().map(String::as_bytes);
        nearest.is_some_and(|entry| key == entry || (self.are_prefixes && key.starts_with(entry)))
    }

    fn passes_contains(&self, key: &[u8]) -> bool {
        let is_in_key = |text: &String| {
            text.is_empty() || key.windows(text.len()).any(|part| part == text.as_bytes())
        };
        self.contains.is_empty() || self.contains.iter().any(is_in_key)
    }

    /// How many keys there can be, if that is known.
    fn count(&self) -> Option<usize> {
        (!self.are_prefixes && self.contains.is_empty()).then_some(self.keys.len())
    }

    /// The requests that cover the selected keys. The store does not apply `contains`.
    fn ranges(&self) -> impl Iterator<Item = RangeRequest> {
        self.keys.iter().map(|key| match key.as_str() {
            // The empty prefix means all keys, which etcd writes as this range.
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

    /// One range that has all selected keys.
    fn enclosing_range(&self) -> RangeRequest {
        let first = self.ranges().next().unwrap_or_default();
        let last = self.ranges().last().unwrap_or_default();
        let range_end = match last.range_end {
            end if end.is_empty() => [&last.key[..], b"\0"].concat().into(),
            end => end,
        };
        RangeRequest { range_end, ..first }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Question {
    /// Asks for the state at a point and then each change, ordered by revision. Without a point,
    /// the answer begins with the oldest state that is kept.
    Since(Option<Point>),
    /// Asks for the state at a point, ordered by key.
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
    /// `time` is that of the first mark after the event, if the mark before it is close.
    fn version(&mut self, event: Event, time: Option<Timestamp>, origin: Origin) -> io::Result<()>;
    /// Says what the answer lacks.
    fn note(&mut self, text: &str);
}

/// Answers from the archive as far as it goes, and then from the store.
pub(crate) struct Reader<'a, C> {
    pub(crate) selection: &'a Selection,
    pub(crate) archived: Option<Archived>,
    /// Connects to the store. It is not called if the archive has the whole answer.
    pub(crate) connect: Option<C>,
    pub(crate) scratch: &'a Path,
}

impl<C: AsyncFn() -> Result<Connection, ClientError>> Reader<'_, C> {
    pub(crate) async fn read(&self, question: Question, output: &mut dyn Output) -> Result<()> {
        // A store always has its present state, so the archive would add nothing to that.
        let has_store = self.connect.is_some();
        let store_suffices = has_store && matches!(question, Question::At(Point::Latest));
        let catalogue = match &self.archived {
            Some(archived) if !store_suffices => Some(archived.load(has_store, output).await?),
            _ => None,
        };

        self.answer(question, catalogue.as_ref(), &Found::default(), output)
            .await
            .map(drop)
    }

    /// Reads at least the `wanted` newest changes, from the latest base that has so many after it.
    pub(crate) async fn read_last(&self, wanted: u64, output: &mut dyn Output) -> Result<()> {
        let all = Question::Since(None);
        let Some(archived) = &self.archived else {
            return self.read(all, output).await;
        };

        let has_store = self.connect.is_some();
        let catalogue = archived.load(has_store, output).await?;
        let timelines = archived.timelines(&catalogue, all)?;
        let pieces: Vec<_> = timelines.iter().flat_map(Piece::all).collect();

        // Without a store, nothing stands in for what follows a hole in the newest timeline.
        if let Some(piece) = pieces.last().filter(|_| !has_store)
            && let Some(hole) = piece.timeline.hole_after(piece.stretch.end)
        {
            bail!("the last changes cannot be read: {hole}; {OLDER_CHANGES}");
        }

        let mut found = Found::default();
        let Some(newest_base) = pieces.last().and_then(|piece| piece.bases.last()) else {
            return self.answer_to_end(&catalogue, &found, output).await;
        };

        // Only reading the changes after the newest base can count them. Their versions are held
        // back, because older ones must come first if these are too few.
        found.base = Some(newest_base.name);
        let mut recent = Recording::since(newest_base.position.revision);
        self.answer_to_end(&catalogue, &found, &mut recent).await?;
        let missing = wanted.saturating_sub(recent.changes);
        if missing == 0 && recent.is_complete() {
            return Ok(recent.play(output)?);
        }

        // Either the changes were too few, and an older base is needed, or they were too large to
        // record, and are read again from the same base.
        if missing > 0 {
            let scratch = Scratch::new(self.scratch)?;
            found = search(
                &archived.archive,
                &pieces,
                self.selection,
                missing,
                scratch.path(),
            )
            .await?;
        }
        // The recording would otherwise stay in memory during the second reading.
        drop(recent);

        self.answer_to_end(&catalogue, &found, output).await
    }

    /// Lists all changes from the base that was `found`, and fails if a key's last one may be lost.
    async fn answer_to_end(
        &self,
        catalogue: &Catalogue,
        found: &Found,
        output: &mut dyn Output,
    ) -> Result<()> {
        let all = Question::Since(None);
        if let Some(OpenEnd { key, gap }) = self.answer(all, Some(catalogue), found, output).await?
        {
            let keys = key.map_or_else(
                || "these keys".to_owned(),
                |named| named.escape_ascii().to_string(),
            );
            bail!(
                "the last change of {keys} is unknown: it may be among revisions {} to {}, which \
                 are not kept; {OLDER_CHANGES}",
                gap.start(),
                gap.end()
            );
        }
        Ok(())
    }

    /// Reads the archive if its `catalogue` is given, and then the store if that has more to add.
    /// Returns a key whose last change may be missing from the answer.
    async fn answer(
        &self,
        question: Question,
        catalogue: Option<&Catalogue>,
        found: &Found,
        output: &mut dyn Output,
    ) -> Result<Option<OpenEnd>> {
        let scratch = Scratch::new(self.scratch)?;
        let mut collector = Collector::new(self.selection, question, scratch.path(), output)?;

        if let Some(archived) = &self.archived
            && let Some(catalogue) = catalogue
        {
            let pass = Pass {
                archived,
                catalogue,
                found,
                has_store: self.connect.is_some(),
                scratch: scratch.path(),
            };
            Box::pin(pass.read(&mut collector)).await?;
        }

        if let Some(connect) = &self.connect
            && !collector.is_done()
        {
            let has_archive = self.archived.is_some();
            let read_store = async {
                let live = Live::open(connect().await?, self.selection).await?;
                live.read(&mut collector, has_archive, scratch.path()).await
            };
            match Box::pin(read_store).await {
                // The endpoints may come from a variable, without the user meaning to give them.
                Err(error) if has_archive && error.is::<ClientError>() => {
                    return Err(error).context(
                        "cannot read the newest changes from the store; without --endpoints and \
                         ETCDCTL_ENDPOINTS the archive alone is read",
                    );
                }
                result => result?,
            }
        }

        collector.finish()?;
        Ok(collector.open_end())
    }
}
