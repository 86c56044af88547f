//! Compares the store with the end of a timeline, to tell whether it continues that lineage.

use anyhow::{Result, bail};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::FollowStart;
use ballast_archive::documents::Lineage;
use ballast_archive::layout::{Name, Position, SegmentName};
use ballast_archive::segment::{Segment, Tip};
use ballast_archive::timeline::{Moment, Timeline};
use ballast_archive::{Error, clock};

use super::status::Part;
use super::{Archiver, Backoff, RETRY_PAUSE_MAX};
use crate::tools::archive::source::{Chunks, Source};

/// Asks a member to follow from whichever revision the store has now.
pub(super) const CURRENT_REVISION: i64 = 0;

/// A timeline's end, and the store from there on.
pub(super) struct Compared {
    /// Where the timeline ends.
    pub(super) tip: Tip,
    /// Where the store is, and whether it still has the revisions after `tip`.
    pub(super) start: FollowStart,
    /// The store's revisions after `tip`.
    pub(super) chunks: Chunks,
    /// How the store has left the timeline's lineage, if it has.
    pub(super) divergence: Option<&'static str>,
    /// Why the timeline cannot be resumed, even by the store that continues its lineage.
    pub(super) flaw: Option<String>,
    /// Whether the timeline's last base or last segment is encrypted.
    pub(super) is_encrypted: bool,
}

impl Compared {
    pub(super) fn store_cluster_id(&self) -> String {
        ClusterId(self.start.cluster_id).to_string()
    }
}

/// Says how the store that sent `start` has left the lineage that ends at `tip`, if it has.
pub(super) fn divergence(
    lineage: &Lineage,
    tip: &Tip,
    start: &FollowStart,
) -> Option<&'static str> {
    // The digests cover the events of the tip's revision. The store's is empty if that revision is
    // compacted, and the archive's if no segment gave it.
    let has_both_digests = !tip.digest.is_empty() && !start.digest.is_empty();
    if lineage.cluster_id != ClusterId(start.cluster_id).to_string() {
        Some("the store is another cluster")
    } else if !position(start).reaches(tip.position) {
        Some("the store was behind the archive, as after a restore or a loss of its data")
    } else if has_both_digests && tip.digest != start.digest {
        Some("the store had other records than the archive, as after a restore")
    } else {
        None
    }
}

/// The store's position when it sent `start`.
pub(super) fn position(start: &FollowStart) -> Position {
    Position {
        revision: start.revision,
        index: start.index,
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Reads the end of `timeline`, which must not be empty, and follows the store from there.
    pub(super) async fn compare(&self, timeline: &Timeline) -> Result<Compared> {
        // The listing tells where the timeline ends, but not the digest of its last revision.
        let Moment { position, time } = timeline.end().expect("the timeline is not empty");
        let mut tip = Tip::new(position, time, bytes::Bytes::new());
        let last_base = timeline.bases.last();
        let mut is_encrypted = last_base.is_some_and(|base| !base.keys.is_empty());

        // Segments are sorted by time. Where writers overlap, the latest need not be the furthest.
        let last_segment = timeline
            .segments
            .iter()
            .max_by_key(|segment| (segment.to.revision, segment.order()));

        // A timeline has either a log throughout or bases only. A mixture would look like holes.
        let mut flaw = match (last_segment, self.settings.interval) {
            (None, Some(_)) => Some("the timeline before had no segments".to_owned()),
            (Some(_), None) => Some("only bases are taken from now on".to_owned()),
            _ => None,
        };

        // The last segment has the digest, and the running hash that the next one must carry on. If
        // it is damaged or needs a lost key, the archiver goes on in a new timeline.
        if let Some(name) = last_segment {
            let fetched = self.fetch_segment(timeline.name(), *name).await;
            let read = fetched.and_then(|segment| {
                is_encrypted |= segment.is_encrypted();
                segment.open(&self.archive.keys)?.finish()
            });
            match read {
                Ok(segment_tip) => tip = segment_tip,
                Err(error @ Error::Newer { .. }) => bail!(error),
                Err(error) => flaw = Some(format!("the last segment was unreadable: {error}")),
            }
        }

        let (start, chunks) = self.follow(tip.position.revision).await;
        Ok(Compared {
            divergence: divergence(&timeline.about.lineage, &tip, &start),
            tip,
            start,
            chunks,
            flaw,
            is_encrypted,
        })
    }

    /// Downloads a segment, and retries unless the bucket denies access to it. Another user may
    /// have written the segment, and that must not stall this archiver.
    async fn fetch_segment(&self, timeline: Name, name: SegmentName) -> Result<Segment, Error> {
        let fetch = async || match Segment::fetch(&self.archive.bucket, timeline, name).await {
            Err(error) if error.is_refusal() => Err(Error::Refused(error.to_string())),
            fetched => fetched,
        };
        self.patiently(fetch).await
    }

    pub(super) async fn follow_from_now(&self) -> (FollowStart, Chunks) {
        self.follow(CURRENT_REVISION).await
    }

    /// Asks for the revisions after `revision`, and tries the members in turn until one answers.
    pub(super) async fn follow(&self, revision: i64) -> (FollowStart, Chunks) {
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            match self.source.follow(revision).await {
                Ok((start, chunks)) => {
                    self.status.resolve(Part::Store);
                    self.compare_clocks(&start);
                    return (start, chunks);
                }
                Err(error) => self.status.report(Part::Store, &error),
            }
            self.source.move_on();
            backoff.pause().await;
        }
    }

    /// Notes how far the member's clock is behind the archiver's. `start` must have just arrived.
    pub(super) fn compare_clocks(&self, start: &FollowStart) {
        let behind = clock::between(clock::at(start.time_ms), (self.now)());
        self.status.note_clock_behind(behind);
    }
}
