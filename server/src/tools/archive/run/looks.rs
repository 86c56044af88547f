//! Looks at the bucket again and again, for what others have done to it.
//!
//! Promises: within a minute, the archiver notices that objects of its newest point are gone, that
//! a copy of the store writes to its lineage, and that an older archiver makes it needless.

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

use super::compare::CURRENT_REVISION;
use super::standby::LOOK_INTERVAL;
use super::{Ending, Tenure};
use crate::tools::archive::source::Source;

/// The first looks of a tenure are as frequent as a standby's. An archiver resumes a timeline
/// without asking who else writes to it, and these looks find out.
const FIRST_LOOKS: usize = 8;
pub(super) const LATER_LOOK_INTERVAL: Duration = Duration::from_secs(45);
/// Two archivers that start together may each begin a timeline, at most this far apart.
const TWIN_TIMELINES: Duration = Duration::from_mins(10);

/// What this archiver had in the bucket before a listing began. The listing may lack anything
/// newer, although nothing is wrong.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    /// The time of the newest base, if the log leads on from one.
    base: Option<Timestamp>,
    uploaded: Moment,
}

/// As much of the archive as shows that a timeline or a record has come or gone.
#[derive(PartialEq, Eq)]
struct Outline {
    timelines: Vec<Name>,
    records: usize,
}

impl<S: Source> Tenure<'_, S> {
    pub(super) async fn keep_looking(&self) -> Infallible {
        // Only segments after `since` show that another archiver is at work. What the previous
        // writer left before this tenure does not.
        let mut since = *self.uploaded.borrow();
        since.time = since.time.max((self.archiver.now)());

        let mut last_outline = None;
        for looks in 0.. {
            let pause = if looks < FIRST_LOOKS {
                LOOK_INTERVAL
            } else {
                LATER_LOOK_INTERVAL
            };
            tokio::time::sleep(pause).await;

            // A look that fails needs no report. The log reports a failing bucket or store, and the
            // next survey finds the work of a newer release.
            let _ = self.look(since, &mut last_outline).await;

            // The next look starts a little before this archiver's last upload. While the store is
            // at rest, another archiver may have uploaded only once since then.
            let uploaded = *self.uploaded.borrow();
            since = since.join(Moment {
                time: clock::minus(uploaded.time, DEFAULT_INTERVAL),
                ..uploaded
            });
        }
        unreachable!("the looks do not run out")
    }

    /// Looks once, with a few short listings, and ends the tenure if it should not go on.
    async fn look(&self, since: Moment, last_outline: &mut Option<Outline>) -> Result<()> {
        let archiver = self.archiver;
        let bucket = &archiver.archive.bucket;

        let expected = self.expected();
        let own = load_timeline(bucket, self.name(), Depth::Newest(1)).await?;
        self.check_end(own.as_ref(), expected);

        // A new timeline, record or proof can close this lineage, or change what may expire. Only a
        // survey reads enough to tell.
        let names = timeline_names(bucket).await?;
        let outline = Some(Outline {
            timelines: names.clone(),
            records: Records::names(bucket).await?.len(),
        });
        let is_changed = outline != *last_outline;
        *last_outline = outline;
        if is_changed || own.as_ref().is_some_and(|own| self.has_new_proof(own)) {
            self.wants_survey.set(true);
            self.wake_upkeep.notify_one();
        }

        // Another archiver may write to this timeline, or to a twin: a timeline of the same lineage
        // that began at about the same time, or later.
        if let Some(own) = own {
            self.check_other_writers(own, since).await?;
        }
        let twins_from = clock::minus(self.name().time, TWIN_TIMELINES);
        let may_be_twin = |name: &Name| name.time >= twins_from && *name != self.name();
        for name in names.into_iter().filter(may_be_twin) {
            if let Some(twin) = self.load_active_twin(name, since.time).await? {
                self.check_other_writers(twin, since).await?;
            }
        }

        // A mark with an old time may only have been delayed, so it takes a fresh answer to show
        // that a member's clock is behind.
        let (start, _chunks) = archiver.source.follow(CURRENT_REVISION).await?;
        archiver.compare_clocks(&start);
        Ok(())
    }

    /// What a listing that begins now must show.
    pub(super) fn expected(&self) -> Expected {
        let base = self.archiver.status.read(|facts| facts.state.last_base);
        Expected {
            base: base.filter(|_| self.has_base.get()),
            uploaded: *self.uploaded.borrow(),
        }
    }

    /// Ends the tenure unless the listed timeline can be restored up to what was uploaded.
    ///
    /// A new base would not be enough. The folder may be another one by now, so the archiver must
    /// compare the store with it again.
    pub(super) fn check_end(&self, listed: Option<&Timeline>, expected: Expected) {
        let last_stretch = listed.and_then(|timeline| timeline.stretches().pop());
        let is_whole = last_stretch
            .is_some_and(|stretch| stretch.end.position.reaches(expected.uploaded.position));

        // Nothing can be restored before the first base. And a listing may miss both a base that
        // was added meanwhile and the older one, which retention may then have deleted.
        let is_conclusive = expected.base.is_some() && expected.base == self.expected().base;

        if !is_whole && is_conclusive {
            tracing::warn!(timeline = %self.name(), "objects at the archive's end are missing; archiving the whole store again");
            self.has_base.set(false);
            self.archiver.status.lose_end();
            self.finish(Ending::Ordinary);
        }
    }

    /// Whether `ballast archive verify` has recorded a proof that this archiver does not know.
    fn has_new_proof(&self, own: &Timeline) -> bool {
        let status = &self.archiver.status;
        let known = status.read(|facts| facts.state.last_proof.as_ref().map(|proof| proof.time));
        let listed = own.proofs.last().map(|(_, document)| document.proof.time);
        // The archiver's own proof is in the bucket a moment before its result comes back.
        listed > known && !self.is_unproved.get()
    }

    /// Loads the timeline `name`, if it belongs to this lineage and has segments after `since`.
    async fn load_active_twin(&self, name: Name, since: Timestamp) -> Result<Option<Timeline>> {
        let bucket = &self.archiver.archive.bucket;
        let until = clock::plus(since, LATER_LOOK_INTERVAL + SILENCE_MAX);
        let recent = recent_segments(bucket, name, since, until).await?;
        if recent.is_empty() {
            return Ok(None);
        }

        let key = Object::Timeline.key(name);
        let about = documents::read::<TimelineDocument>(bucket, &key).await?;
        if about.is_none_or(|about| about.lineage != self.about.lineage) {
            return Ok(None);
        }

        Ok(load_timeline(bucket, name, Depth::Newest(1)).await?)
    }

    /// Ends the tenure if another archiver has lately written to `timeline`, and either archives a
    /// copy of the store, or makes this archiver needless.
    async fn check_other_writers(&self, mut timeline: Timeline, since: Moment) -> Result<()> {
        // Only the others' recent segments stay, so that the store is compared with their end.
        let now = (self.archiver.now)();
        timeline.bases.clear();
        timeline.segments.retain(|segment| {
            let is_recent =
                segment.time > since.time && clock::between(now, segment.time) <= SILENCE_MAX;
            segment.writer != self.writer && is_recent
        });
        if timeline.segments.is_empty() {
            return Ok(());
        }

        // Of two archivers of one store, the younger steps back, but not for one that lags behind.
        // Both order the writers in the same way, so one of them stays.
        let has_current_elder = timeline.segments.iter().any(|segment| {
            segment.writer < self.writer && segment.to.revision >= since.position.revision
        });
        if self.archiver.compare(&timeline).await?.divergence.is_some() {
            self.finish(Ending::Forked(self.name()));
        } else if has_current_elder {
            self.finish(Ending::SteppedBack(timeline.name()));
        }
        Ok(())
    }
}
