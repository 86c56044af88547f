//! Lets several archivers of one store share an archive without a lock.
//!
//! Two that write at once do no harm, since a restore skips what it has. They only cost more, so
//! the younger one steps back, watches the archive, and takes over when that stops advancing.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::{recent_segments, timeline_names};
use ballast_archive::documents::{self, TimelineDocument};
use ballast_archive::layout::{Name, Object, SegmentName};
use ballast_archive::report::Role;
use ballast_archive::timeline::{DEFAULT_INTERVAL, Moment, SILENCE_MAX, Timeline};
use ballast_archive::{Error, clock};
use jiff::Timestamp;

use super::status::Part;
use super::{Archiver, End, Tenure};
use crate::archive::source::Source;

/// Between a standby's looks, and between an active archiver's first few.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_LOOKS: usize = 8;
const LATER_LOOK_INTERVAL: Duration = Duration::from_mins(1);
/// Two archivers that start together may each begin a timeline, at most this far apart.
const TWIN_TIMELINES: Duration = Duration::from_mins(10);

impl<S: Source> Tenure<'_, S> {
    /// Ends the tenure if an elder keeps up with the store. Notices others' proofs too.
    pub(super) async fn mind_rivals(&self) -> Infallible {
        // The predecessor's last segments are not a rival's.
        let mut since = *self.uploaded.borrow();
        since.time = since.time.max((self.archiver.now)());
        for looks in 0.. {
            let pause = if looks < FIRST_LOOKS {
                LOOK_INTERVAL
            } else {
                LATER_LOOK_INTERVAL
            };
            tokio::time::sleep(pause).await;
            // The log reports a bucket that fails.
            if let Ok(Some(timeline)) = self.find_elder(since).await {
                self.finish(End::SteppedBack(timeline));
            }
            if let Ok(true) = self.has_new_proof().await {
                self.wants_survey.set(true);
                self.wake_upkeep.notify_one();
            }
            let uploaded = *self.uploaded.borrow();
            since = since.join(Moment {
                // An elder at rest may have uploaded only once since.
                time: clock::minus(uploaded.time, DEFAULT_INTERVAL),
                ..uploaded
            });
        }
        unreachable!("the looks do not run out")
    }

    async fn find_elder(&self, since: Moment) -> Result<Option<Name>, Error> {
        let bucket = &self.archiver.archive.bucket;
        let twins_from = clock::minus(self.name().time, TWIN_TIMELINES);
        let until = clock::plus(since.time, LATER_LOOK_INTERVAL + SILENCE_MAX);
        let is_elders = |it: &SegmentName| {
            it.writer < self.writer
                && it.time > since.time
                && it.to.revision >= since.position.revision
        };
        for name in timeline_names(bucket).await? {
            if name.time < twins_from
                || !recent_segments(bucket, name, since.time, until)
                    .await?
                    .iter()
                    .any(is_elders)
            {
                continue;
            }
            let about =
                documents::read::<TimelineDocument>(bucket, &Object::Timeline.key(name)).await?;
            if about.is_some_and(|about| about.lineage == self.about.lineage) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Whether `ballast archive verify` has recorded a proof that this archiver does not know.
    async fn has_new_proof(&self) -> Result<bool, Error> {
        let (name, status) = (self.name(), &self.archiver.status);
        let known = status.update(|it| it.state.last_proof.as_ref().map(|proof| proof.time));
        let newer = move |listed: ballast_archive::bucket::Listed| match Object::parse(
            name,
            &listed.key,
        )? {
            Object::Proof(proof) => (Some(proof.time) > known).then_some(()),
            _ => None,
        };
        let folder = format!("{name}/proof");
        let found = self
            .archiver
            .archive
            .bucket
            .list(&folder, None, newer)
            .await?;
        Ok(!found.is_empty() && !self.is_unproved.get())
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Returns the timeline's end once it has stopped advancing. The times are this archiver's own,
    /// so no other clock can make it wait for ever.
    pub(super) async fn watch(&self, timeline: &Timeline, role: Role) -> Result<Option<Moment>> {
        let (name, cluster) = (timeline.name(), &timeline.about.lineage.cluster_id);
        self.status.begin(role, &timeline.about);
        if role == Role::Waiting {
            let why = anyhow::anyhow!(
                "another store, cluster {cluster}, still archives to {}: stop its archiver, or \
                 archive this store to another folder",
                self.archive.bucket.uri("")
            );
            self.status.report(Part::Folder, &why);
        } else {
            tracing::info!(timeline = %name, "another archiver is active; standing by");
        }
        let mut timeline = timeline.clone();
        let busy_silence = 2 * self
            .settings
            .interval
            .unwrap_or_default()
            .max(DEFAULT_INTERVAL);
        let silence = |it: &Timeline, now| it.advancing_for(now).max(busy_silence);
        let mut deadline = clock::monotonic() + silence(&timeline, (self.now)());
        while let Some(end) = timeline.end() {
            if role == Role::Standby {
                self.status.reached(end);
                // A store that has moved must show in the archive soon, even after a rest.
                if deadline > clock::monotonic() + 2 * busy_silence && self.has_moved(end).await {
                    deadline = clock::monotonic() + busy_silence;
                }
            }
            tokio::time::sleep_until(deadline.min(clock::monotonic() + LOOK_INTERVAL)).await;
            let (is_last_look, until) = (
                clock::monotonic() >= deadline,
                clock::plus(end.time, 2 * SILENCE_MAX),
            );
            let look = async || recent_segments(&self.archive.bucket, name, end.time, until).await;
            let mut segments = self.patiently(look).await?;
            segments.retain(|segment| !end.reaches(Moment::after(segment)));
            if segments.is_empty() && is_last_look {
                break;
            }
            if !segments.is_empty() {
                timeline.segments.extend(segments);
                timeline.segments.sort_by_key(SegmentName::order);
                timeline
                    .segments
                    .drain(..timeline.segments.len().saturating_sub(2));
                deadline = clock::monotonic() + silence(&timeline, Timestamp::default());
            }
        }
        self.status.resolve(Part::Folder);
        Ok(timeline.end())
    }

    async fn has_moved(&self, end: Moment) -> bool {
        let revision = self.source.revision().await;
        if revision.is_err() {
            self.source.move_on();
        }
        revision.is_ok_and(|revision| revision > end.position.revision)
    }
}
