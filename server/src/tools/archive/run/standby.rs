//! Watches a timeline that another archiver writes, until that stops.
//!
//! Two archivers of one store need no lock, since a restore skips what it has. They only cost more,
//! so the younger one stands by, and takes over when the archive stops advancing.
//!
//! Promises: a standby vouches only for a timeline that holds its own store.

use std::time::Duration;

use anyhow::Result;
use ballast_archive::catalogue::recent_segments;
use ballast_archive::clock;
use ballast_archive::layout::SegmentName;
use ballast_archive::report::Role;
use ballast_archive::timeline::{DEFAULT_INTERVAL, Moment, SILENCE_MAX, Timeline};
use jiff::Timestamp;

use super::Archiver;
use super::status::Part;
use crate::tools::archive::source::Source;

pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(10);
/// A standby compares its store with the timeline at one in this many looks, which downloads a
/// segment. An archiver that waits starts over then: its store, or a record, may have changed.
const LOOKS_PER_COMPARISON: u32 = 3;

impl<S: Source> Archiver<'_, S> {
    /// Returns the timeline's end once it has stopped advancing, or None if the role may be wrong
    /// by now. The times are this archiver's own, so no other clock can make it wait for ever.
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
            self.status.resolve(Part::Folder);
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
        let mut looks = 0;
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
            looks += 1;
            let is_over = match role {
                _ if looks < LOOKS_PER_COMPARISON => continue,
                Role::Standby => self.compare(&timeline).await?.divergence.is_some(),
                _ if timeline.end() == Some(end) => continue,
                _ => true,
            };
            if is_over {
                return Ok(None);
            }
            looks = 0;
        }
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
