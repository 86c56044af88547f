//! Loads a base, and applies the segments after it up to a target.
//!
//! Promises: segments may overlap, and what the copy has already is skipped. If two of them
//! disagree about a revision, or the base does not fit them, the replay stops. Damage is reported
//! as `ballast_archive::Error::Damaged`, with the object to do without.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use ballast_api::ballast::v1::Chunk;
use ballast_api::mvccpb::Event;
use ballast_archive::Error;
use ballast_archive::layout::{Name, Writer};
use ballast_archive::route::Route;
use ballast_archive::segment::{Tip, revision_of};
use ballast_storage::StorageError;
use ballast_storage::error::Cause;
use bytes::Bytes;

use super::Archive;
use super::copy::StoreCopy;
use super::fetch::{blame, fetch_base, for_each_chunk};
use super::scratch::Scratch;
use super::target::Target;
use crate::runtime::progress::Progress;

/// For how many revisions two writers' chains can be compared.
const CHAINS_MAX: usize = 100_000;

/// A copy on its way from a base.
pub(super) struct Replay<'a> {
    archive: &'a Archive,
    route: &'a Route,
    pub(super) copy: StoreCopy,
    /// Of the base's revision; empty if it is compacted.
    base_digest: Bytes,
    /// The chain at recent revisions, and who wrote it.
    chains: BTreeMap<i64, (Bytes, Writer)>,
    /// The events of a revision that is not complete yet.
    pending: Vec<Event>,
}

impl<'a> Replay<'a> {
    /// Loads the route's base into a new directory in `scratch`.
    pub(super) async fn start(
        archive: &'a Archive,
        route: &'a Route,
        scratch: &Path,
    ) -> Result<Self> {
        let base = &route.base;
        let scratch = Scratch::new(scratch)?;
        let snapshot = fetch_base(archive, base, scratch.path()).await?;
        let copy = match StoreCopy::load(&snapshot, base.position.index, scratch) {
            Err(error) if error.downcast_ref().map(StorageError::cause) == Some(Cause::Damage) => {
                bail!(blame(archive, base, format!("holds damaged data: {error}")))
            }
            loaded => loaded?,
        };
        fs::remove_file(&snapshot)?;
        if copy.revision() != base.position.revision {
            let why = format!("holds revision {}, which is not its own", copy.revision());
            bail!(blame(archive, base, why));
        }
        Ok(Self {
            archive,
            route,
            base_digest: copy.digest()?,
            copy,
            chains: BTreeMap::new(),
            pending: Vec::new(),
        })
    }

    pub(super) async fn advance_to(&mut self, target: &Target) -> Result<()> {
        let (route, until) = (self.route, target.position);
        let base = &route.base;
        let mut reached = base.position;
        // Another writer's segments are read even if they add nothing: they may disagree.
        let needed = route.segments.iter().copied().filter(|segment| {
            let is_needed = !reached.reaches(until) || segment.from.revision < until.revision;
            reached = reached.join(segment.to);
            is_needed
        });

        let total = (until.revision - base.position.revision).cast_unsigned();
        let progress = Progress::items("replaying", "revisions", Some(total));
        for_each_chunk(self.archive, base.timeline, needed, |checked| {
            for tip in &checked.tips {
                if tip.position.revision <= until.revision {
                    self.compare(tip, checked.writer)?;
                }
            }

            let before = self.copy.revision();
            self.apply_chunk(checked.chunk, target)?;
            progress.advance((self.copy.revision() - before).cast_unsigned());
            Ok(())
        })
        .await
    }

    /// Checks a revision against the other segments that hold it, and against the base.
    fn compare(&mut self, tip: &Tip, writer: Writer) -> Result<()> {
        let (revision, base) = (tip.position.revision, &self.route.base);
        let seen = self.chains.entry(revision);
        let (chain, other) = seen.or_insert_with(|| (tip.chain.clone(), writer));
        if *chain != tip.chain {
            bail!(fork(base.timeline, revision, [*other, writer]));
        }
        if self.chains.len() > CHAINS_MAX {
            self.chains.pop_first();
        }
        let is_known = !tip.digest.is_empty() && !self.base_digest.is_empty();
        if revision == base.position.revision && is_known && tip.digest != self.base_digest {
            return Err(self.misfit(&format!("its revision {revision} is another")));
        }
        Ok(())
    }

    fn apply_chunk(&mut self, chunk: Chunk, target: &Target) -> Result<()> {
        let wanted = self.copy.revision() + 1..=target.position.revision;
        for event in chunk.events {
            if self
                .pending
                .first()
                .is_some_and(|first| revision_of(first) != revision_of(&event))
            {
                self.apply_pending()?;
            }
            if wanted.contains(&revision_of(&event)) {
                self.pending.push(event);
            }
        }
        if !chunk.partial {
            self.apply_pending()?;
        }
        let Some(mark) = chunk
            .mark
            .filter(|mark| mark.revision <= target.position.revision)
        else {
            return Ok(());
        };
        if let Some(changes) = mark
            .tables
            .filter(|tables| tables.index <= target.position.index)
            && let Err(why) = self.copy.tables.apply(&changes)
        {
            return Err(self.misfit(&why));
        }
        self.copy
            .compact(mark.compact_revision.min(target.compact_revision))
    }

    fn apply_pending(&mut self) -> Result<()> {
        let events = std::mem::take(&mut self.pending);
        match events.first().map(revision_of) {
            Some(revision) if !self.copy.apply(&events)? => {
                Err(self.misfit(&format!("revision {revision} does not follow from it")))
            }
            _ => Ok(()),
        }
    }

    /// Segments check themselves, so the base is what an attempt can do without.
    fn misfit(&self, why: &str) -> anyhow::Error {
        let why = format!("does not fit the segments after it: {why}");
        blame(self.archive, &self.route.base, why).into()
    }
}

pub(super) fn fork(timeline: Name, revision: i64, [one, other]: [Writer; 2]) -> Error {
    Error::Refused(format!(
        "timeline {timeline} forks: two stores wrote different histories, which part at or before \
         revision {revision}. Add --writer={one} or --writer={other}"
    ))
}
