//! Looks at the bucket again and again, for what others have done to it.
//!
//! Promises: within a minute, the archiver notices that objects of its newest point are gone, that
//! a copy of the store writes to its history, and that an older archiver makes it needless.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::{Depth, load_timeline, recent_segments, timeline_names};
use ballast_archive::clock;
use ballast_archive::documents::{self, TimelineDocument};
use ballast_archive::layout::{Name, Object};
use ballast_archive::records::Records;
use ballast_archive::timeline::{DEFAULT_INTERVAL, Moment, SILENCE_MAX, Timeline};
use jiff::Timestamp;

use super::standby::LOOK_INTERVAL;
use super::{End, Tenure};
use crate::tools::archive::source::Source;

/// This many looks are as frequent as a standby's.
const FIRST_LOOKS: usize = 8;
const LATER_LOOK_INTERVAL: Duration = Duration::from_secs(45);
/// Two archivers that start together may each begin a timeline, at most this far apart.
const TWIN_TIMELINES: Duration = Duration::from_mins(10);

/// What was in the bucket before a listing began. Only that can be missed in it.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    base: Option<Timestamp>,
    uploaded: Moment,
}

/// The timelines and the number of records.
type Contents = (Vec<Name>, usize);

impl<S: Source> Tenure<'_, S> {
    pub(super) async fn keep_looking(&self) -> Infallible {
        // The predecessor's last segments are not another archiver's.
        let (mut since, mut known) = (*self.uploaded.borrow(), None);
        since.time = since.time.max((self.archiver.now)());
        for looks in 0.. {
            let pause = if looks < FIRST_LOOKS {
                LOOK_INTERVAL
            } else {
                LATER_LOOK_INTERVAL
            };
            tokio::time::sleep(pause).await;
            // The log reports a bucket or a store that fails, and a survey what is newer.
            let _ = self.look(since, &mut known).await;
            let uploaded = *self.uploaded.borrow();
            since = since.join(Moment {
                // An archiver of a store at rest may have uploaded only once since.
                time: clock::minus(uploaded.time, DEFAULT_INTERVAL),
                ..uploaded
            });
        }
        unreachable!("the looks do not run out")
    }

    async fn look(&self, since: Moment, known: &mut Option<Contents>) -> Result<()> {
        let (archiver, bucket) = (self.archiver, &self.archiver.archive.bucket);
        let expected = self.expected();
        let own = load_timeline(bucket, self.name(), Depth::Newest(1)).await?;
        self.check_end(own.as_ref(), expected);
        let names = timeline_names(bucket).await?;
        let contents = (names.clone(), Records::names(bucket).await?.len());
        let is_changed = known.replace(contents) != *known;
        if is_changed || own.as_ref().is_some_and(|own| self.has_new_proof(own)) {
            self.wants_survey.set(true);
            self.wake_upkeep.notify_one();
        }
        if let Some(own) = own {
            self.meet(own, since).await?;
        }
        let twins_from = clock::minus(self.name().time, TWIN_TIMELINES);
        for name in names
            .into_iter()
            .filter(|it| it.time >= twins_from && *it != self.name())
        {
            if let Some(twin) = self.twin(name, since.time).await? {
                self.meet(twin, since).await?;
            }
        }
        archiver.compare_clocks(&archiver.source.follow(0).await?.0);
        Ok(())
    }

    pub(super) fn expected(&self) -> Expected {
        let base = self.archiver.status.update(|it| it.state.last_base);
        Expected {
            base: base.filter(|_| self.has_base.get()),
            uploaded: *self.uploaded.borrow(),
        }
    }

    /// Ends the tenure unless the listed timeline leads to what was uploaded. The folder may be
    /// another one by now, so the archiver must compare the store with it again.
    pub(super) fn check_end(&self, listed: Option<&Timeline>, expected: Expected) {
        let reached = listed.and_then(|it| it.stretches().pop());
        let is_whole =
            reached.is_some_and(|it| it.end.position.reaches(expected.uploaded.position));
        // After a new base, retention may have deleted the one that the listing saw.
        if !is_whole && expected.base.is_some() && expected.base == self.expected().base {
            tracing::warn!(timeline = %self.name(), "objects at the archive's end are missing; archiving the whole store again");
            self.has_base.set(false);
            self.archiver.status.lose_end();
            self.finish(End::Broken);
        }
    }

    /// Whether `ballast archive verify` has recorded a proof that this archiver does not know.
    fn has_new_proof(&self, own: &Timeline) -> bool {
        let status = &self.archiver.status;
        let known = status.update(|it| it.state.last_proof.as_ref().map(|proof| proof.time));
        let last = own.proofs.last().map(|(_, it)| it.proof.time);
        last > known && !self.is_unproved.get()
    }

    /// Another timeline of this history, if it has segments after `since`.
    async fn twin(&self, name: Name, since: Timestamp) -> Result<Option<Timeline>> {
        let bucket = &self.archiver.archive.bucket;
        let until = clock::plus(since, LATER_LOOK_INTERVAL + SILENCE_MAX);
        if recent_segments(bucket, name, since, until)
            .await?
            .is_empty()
        {
            return Ok(None);
        }
        let about =
            documents::read::<TimelineDocument>(bucket, &Object::Timeline.key(name)).await?;
        if about.is_none_or(|about| about.lineage != self.about.lineage) {
            return Ok(None);
        }
        Ok(load_timeline(bucket, name, Depth::Newest(1)).await?)
    }

    /// Ends the tenure if another archiver has written to `timeline` for a copy of the store, or is
    /// older and current.
    async fn meet(&self, mut timeline: Timeline, since: Moment) -> Result<()> {
        let now = (self.archiver.now)();
        timeline.bases.clear();
        timeline.segments.retain(|it| {
            let is_recent = it.time > since.time && clock::between(now, it.time) <= SILENCE_MAX;
            it.writer != self.writer && is_recent
        });
        if timeline.segments.is_empty() {
            return Ok(());
        }
        let mut others = timeline.segments.iter();
        if self.archiver.compare(&timeline).await?.divergence.is_some() {
            self.finish(End::Forked(self.name()));
        } else if others
            .any(|it| it.writer < self.writer && it.to.revision >= since.position.revision)
        {
            self.finish(End::SteppedBack(timeline.name()));
        }
        Ok(())
    }
}
