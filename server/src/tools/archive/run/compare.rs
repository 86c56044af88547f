//! Compares the store with the end of a timeline, to tell whether it continues that history.

use anyhow::{Result, bail};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::FollowStart;
use ballast_archive::documents::Lineage;
use ballast_archive::layout::Position;
use ballast_archive::segment::{Segment, Tip};
use ballast_archive::timeline::{Moment, Timeline};
use ballast_archive::{Error, clock};

use super::status::Part;
use super::{Archiver, Backoff, RETRY_PAUSE_MAX};
use crate::tools::archive::source::{Chunks, Source};

/// A timeline's end, and the store from there on.
pub(super) struct Compared {
    pub(super) tip: Tip,
    pub(super) start: FollowStart,
    pub(super) chunks: Chunks,
    pub(super) divergence: Option<&'static str>,
    /// Why no store can continue the timeline itself.
    pub(super) flaw: Option<String>,
    pub(super) is_encrypted: bool,
}

impl Compared {
    /// The store's.
    pub(super) fn cluster_id(&self) -> String {
        ClusterId(self.start.cluster_id).to_string()
    }
}

/// Says how the store has left the history that ends at `tip`, if it has.
pub(super) fn divergence(
    lineage: &Lineage,
    tip: &Tip,
    start: &FollowStart,
) -> Option<&'static str> {
    let knows_both = !tip.digest.is_empty() && !start.digest.is_empty();
    if lineage.cluster_id != ClusterId(start.cluster_id).to_string() {
        Some("the store is another cluster")
    } else if !position(start).reaches(tip.position) {
        Some("the store was behind the archive, as after a restore or a loss of its data")
    } else if knows_both && tip.digest != start.digest {
        Some("the store had other records than the archive, as after a restore")
    } else {
        None
    }
}

pub(super) fn position(start: &FollowStart) -> Position {
    Position {
        revision: start.revision,
        index: start.index,
    }
}

impl<S: Source> Archiver<'_, S> {
    /// `timeline` must not be empty.
    pub(super) async fn compare(&self, timeline: &Timeline) -> Result<Compared> {
        let Moment { position, time } = timeline.end().expect("the timeline is not empty");
        let mut tip = Tip::new(position, time, bytes::Bytes::new());
        let mut is_encrypted = timeline.bases.last().is_some_and(|it| !it.keys.is_empty());
        let segments = timeline.segments.iter();
        let last = segments.max_by_key(|it| (it.to.revision, it.order()));
        let mut flaw = match (last, self.settings.interval) {
            (None, Some(_)) => Some("the timeline before had no segments".to_owned()),
            (Some(_), None) => Some("only bases are taken from now on".to_owned()),
            _ => None,
        };
        if let Some(last) = last {
            let fetch =
                async || match Segment::fetch(&self.archive.bucket, timeline.name(), *last).await {
                    // Another user may have written it, which must not stop this archiver.
                    Err(error) if error.is_refusal() => Err(Error::Refused(error.to_string())),
                    fetched => fetched,
                };
            let read = self.patiently(fetch).await.and_then(|segment| {
                is_encrypted |= segment.is_encrypted();
                segment.open(&self.archive.keys)?.finish()
            });
            match read {
                Ok(read) => tip = read,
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

    /// Tries the members in turn until one answers.
    pub(super) async fn follow(&self, revision: i64) -> (FollowStart, Chunks) {
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            match self.source.follow(revision).await {
                Ok(followed) => {
                    self.status.resolve(Part::Store);
                    self.compare_clocks(&followed.0);
                    return followed;
                }
                Err(error) => self.status.report(Part::Store, &error),
            }
            self.source.move_on();
            backoff.pause().await;
        }
    }

    /// `start` has just arrived.
    pub(super) fn compare_clocks(&self, start: &FollowStart) {
        let behind = clock::between(clock::at(start.time_ms), (self.now)());
        self.status.note_clock_behind(behind);
    }
}
