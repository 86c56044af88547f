//! Waits while another archiver extends a timeline, until that one stops.
//!
//! Two archivers of one store need no lock, since a restore skips what it has already applied. They
//! only cost more, so the younger one is a *standby*, and takes over when the archive stops
//! advancing. An archiver whose folder is in use by another store waits in the same way.
//!
//! Promises: a standby is healthy only while the timeline can restore its own store. Deadlines are
//! on this archiver's monotonic clock, so no wrong clock can make it wait for ever.

use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::recent_segments;
use ballast_archive::clock;
use ballast_archive::layout::{Name, SegmentName};
use ballast_archive::report::Role;
use ballast_archive::timeline::{DEFAULT_INTERVAL, Moment, SILENCE_MAX, Timeline};
use jiff::Timestamp;

use super::Archiver;
use super::status::Part;
use crate::tools::archive::source::Source;

pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// The role is checked at only one in this many looks, because a check downloads a segment.
const LOOKS_PER_ROLE_CHECK: u32 = 3;
/// The last two segments of a timeline tell its end, and how often its writer uploads.
const SEGMENTS_KEPT: usize = 2;

/// How a wait for another archiver ended.
pub(super) enum Waited {
    /// The timeline has stopped advancing, at this end.
    StoppedAt(Moment),
    /// The reason to wait may no longer hold, so the archiver must find its place again.
    Undecided,
}

impl<S: Source> Archiver<'_, S> {
    /// Looks at `timeline` until it stops advancing. `role` is `Standby` or `Waiting`.
    pub(super) async fn wait_for_silence(&self, timeline: &Timeline, role: Role) -> Result<Waited> {
        self.announce_wait(timeline, role);

        // The other archiver counts as gone if no segment appears before the deadline. It has two
        // intervals while the store is busy, and over a minute while the store is at rest.
        let interval = self.settings.interval.unwrap_or_default();
        let busy_silence = 2 * interval.max(DEFAULT_INTERVAL);
        let allowed_silence =
            |timeline: &Timeline, now| timeline.advancing_for(now).max(busy_silence);
        let mut timeline = timeline.clone();
        let mut deadline = clock::monotonic() + allowed_silence(&timeline, (self.now)());

        // Segments restore nothing without a base.
        let has_base = !timeline.bases.is_empty();
        let mut looks = 0;
        while let Some(end) = timeline.end() {
            if role == Role::Standby {
                if has_base {
                    self.status.reached(end);
                }
                // A write after a rest must show in the archive as soon as any other, so it brings
                // a distant deadline forward.
                let is_deadline_distant = deadline > clock::monotonic() + 2 * busy_silence;
                if is_deadline_distant && self.is_store_past(end).await {
                    deadline = clock::monotonic() + busy_silence;
                }
            }

            // Only a listing that began after the deadline shows that the deadline was missed.
            tokio::time::sleep_until(deadline.min(clock::monotonic() + LOOK_INTERVAL)).await;
            let is_last_look = clock::monotonic() >= deadline;
            let segments = self.segments_after(timeline.name(), end).await?;
            if !segments.is_empty() {
                keep_newest(&mut timeline, segments);
                // These segments have only just appeared, whatever their times say. With the
                // earliest time as the present, none of the silence counts as used up.
                deadline = clock::monotonic() + allowed_silence(&timeline, Timestamp::default());
            } else if is_last_look {
                return Ok(Waited::StoppedAt(end));
            }

            // Only `attach` lists the bases, so a standby that has seen none starts over. Just
            // after a new segment, it has no counted silence to lose.
            if role == Role::Standby && !has_base && timeline.end() != Some(end) {
                return Ok(Waited::Undecided);
            }

            looks += 1;
            if looks < LOOKS_PER_ROLE_CHECK {
                continue;
            }
            if role == Role::Standby {
                // The store may be a copy that has gone its own way, and that nobody archives.
                if self.compare(&timeline).await?.divergence.is_some() {
                    return Ok(Waited::Undecided);
                }
                looks = 0;
            } else if timeline.end() != Some(end) {
                // The waiting store may have been restored or confirmed meanwhile. The archiver
                // starts over just after a new segment, when it has no counted silence to lose.
                return Ok(Waited::Undecided);
            }
        }
        Ok(Waited::Undecided)
    }

    /// Standing by is normal. Waiting is a problem, because nobody archives this store meanwhile.
    fn announce_wait(&self, timeline: &Timeline, role: Role) {
        self.status.begin(role, &timeline.about);
        if role == Role::Waiting {
            let cluster = &timeline.about.lineage.cluster_id;
            let why = anyhow::anyhow!(
                "another store, cluster {cluster}, still archives to {}: stop its archiver, or \
                 archive this store to another folder",
                self.archive.bucket.uri("")
            );
            self.status.report(Part::Folder, &why);
        } else {
            self.status.resolve(Part::Folder);
            tracing::info!(timeline = %timeline.name(), "another archiver is active; standing by");
        }
    }

    /// Lists the segments that go beyond `end`, in position or in time.
    async fn segments_after(&self, timeline: Name, end: Moment) -> Result<Vec<SegmentName>> {
        let until = clock::plus(end.time, 2 * SILENCE_MAX);
        let list = async || recent_segments(&self.archive.bucket, timeline, end.time, until).await;
        let mut segments = self.patiently(list).await?;
        segments.retain(|segment| !end.reaches(Moment::after(segment)));
        Ok(segments)
    }

    /// Whether the store has revisions after `end`. False if its member does not answer.
    async fn is_store_past(&self, end: Moment) -> bool {
        let revision = self.source.revision().await;
        if revision.is_err() {
            self.source.move_on();
        }
        revision.is_ok_and(|revision| revision > end.position.revision)
    }
}

/// Adds `segments` to the timeline and forgets the older ones, because a wait can last for months.
fn keep_newest(timeline: &mut Timeline, segments: Vec<SegmentName>) {
    timeline.segments.extend(segments);
    timeline.segments.sort_by_key(SegmentName::order);
    let older = timeline.segments.len().saturating_sub(SEGMENTS_KEPT);
    timeline.segments.drain(..older);
}
