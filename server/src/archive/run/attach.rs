//! Decides whether the store continues the archive's newest timeline, and begins one if not.
//!
//! Promises: a timeline is continued only by the history that it holds. Nothing is written into an
//! archive that another store still advances, and nothing in plain text into an encrypted one.

use anyhow::{Result, bail};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::FollowStart;
use ballast_archive::Error;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::{self, ArchiveDocument, Lineage, TimelineDocument};
use ballast_archive::layout::{ARCHIVE_DOCUMENT, Name, Object, Position, Writer};
use ballast_archive::report::Role;
use ballast_archive::segment::{Segment, Tip};
use ballast_archive::timeline::{Moment, Timeline};

use super::status::Part;
use super::{Archiver, Attached, Backoff, End, RETRY_PAUSE_MAX};
use crate::archive::source::{Chunks, Source};

/// Why a timeline begins.
#[derive(Debug)]
enum Break {
    /// The history goes on, after a gap.
    Gap(String),
    /// The store has another history than the archive.
    Diverged(&'static str),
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

fn position(start: &FollowStart) -> Position {
    Position {
        revision: start.revision,
        index: start.index,
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Returns when this archiver is the one to write. `end` is how its last tenure ended.
    pub(super) async fn attach(&self, mut end: End) -> Result<Attached> {
        // The end of a timeline that has been watched, and has not moved.
        let mut still = None;
        loop {
            let bucket = &self.archive.bucket;
            let load = async || Catalogue::load(bucket, Depth::Newest(1)).await;
            let catalogue = self.patiently(load).await?;
            if let End::SteppedBack(name) = end {
                end = End::Broken;
                if let Some(timeline) = catalogue.timeline(name) {
                    still = self.watch(timeline, Role::Standby).await?;
                    continue;
                }
            }
            let Some(newest) = catalogue.newest(|_| true) else {
                let reason = Break::Gap("the archive began".to_owned());
                return self.begin(&catalogue, None, reason).await;
            };
            let (tip, flaw) = self.tip_of(newest).await?;
            let (start, chunks) = self.follow(tip.position.revision).await;
            let gap = |why: &str| Some(Break::Gap(why.to_owned()));
            let reason = if let Some(why) = divergence(&newest.about.lineage, &tip, &start) {
                Some(Break::Diverged(why))
            } else if end == End::ProofFailed(newest.name()) {
                gap("a proof failed")
            } else if self.is_in_future(tip.time) {
                gap("the clock stepped back")
            } else if !start.continues && self.settings.interval.is_some() {
                gap("the store was compacted past the archive's end")
            } else {
                flaw.map(Break::Gap)
            };
            let Some(reason) = reason else {
                self.name_archive(&catalogue).await?;
                return Ok(self.resume(newest, tip, chunks));
            };
            drop(chunks);
            if still != newest.end() && self.may_advance(newest) {
                let is_foreign = matches!(reason, Break::Diverged(_));
                let role = if is_foreign {
                    Role::Waiting
                } else {
                    Role::Standby
                };
                still = self.watch(newest, role).await?;
                continue;
            }
            return self.begin(&catalogue, Some(newest), reason).await;
        }
    }

    /// Whether another archiver may still be writing to a timeline that is not to be replaced.
    fn may_advance(&self, timeline: &Timeline) -> bool {
        let own = self.status.update(|it| it.last_writer);
        timeline.segments.last().map(|last| last.writer) != own
            && !self
                .settings
                .replaces
                .contains(&timeline.about.lineage.cluster_id)
            && !timeline.advancing_for((self.now)()).is_zero()
    }

    /// Returns the end of a timeline, and why it cannot be continued from there, if it cannot.
    async fn tip_of(&self, timeline: &Timeline) -> Result<(Tip, Option<String>)> {
        let Moment { position, time } = timeline.end().expect("the timeline is not empty");
        let listed = Tip::new(position, time, bytes::Bytes::new());
        let mut is_encrypted = timeline.bases.last().is_some_and(|it| !it.keys.is_empty());
        let last = timeline
            .segments
            .iter()
            .max_by_key(|it| (it.to.revision, it.order()));
        let found = match (last, self.settings.interval) {
            (None, None) => (listed, None),
            (None, Some(_)) => (
                listed,
                Some("the timeline before had no segments".to_owned()),
            ),
            (Some(_), None) => (listed, Some("only bases are taken from now on".to_owned())),
            (Some(last), Some(_)) => {
                let fetch =
                    async || Segment::fetch(&self.archive.bucket, timeline.name(), *last).await;
                let read = self.patiently(fetch).await.and_then(|segment| {
                    is_encrypted |= segment.is_encrypted();
                    segment.open(&self.archive.keys)?.finish()
                });
                match read {
                    Ok(tip) => (tip, None),
                    Err(error @ Error::Newer { .. }) => bail!(error),
                    Err(error) => (
                        listed,
                        Some(format!("the last segment was unreadable: {error}")),
                    ),
                }
            }
        };
        if is_encrypted && !self.archive.keys.encrypts() {
            bail!(
                "{} is encrypted: give its key as --identity, or archive to another folder",
                self.archive.bucket.uri("")
            );
        }
        Ok(found)
    }

    /// Tries the members in turn until one answers.
    pub(super) async fn follow(&self, revision: i64) -> (FollowStart, Chunks) {
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            match self.source.follow(revision).await {
                Ok(followed) => {
                    self.status.resolve(Part::Store);
                    return followed;
                }
                Err(error) => self.status.report(Part::Store, &error),
            }
            self.source.move_on();
            backoff.pause().await;
        }
    }

    fn resume(&self, timeline: &Timeline, tip: Tip, chunks: Chunks) -> Attached {
        let revision = tip.position.revision;
        tracing::info!(timeline = %timeline.name(), revision, "continuing the archive");
        Attached {
            about: timeline.about.clone(),
            writer: Writer::new((self.now)()),
            base: timeline
                .bases
                .last()
                .filter(|_| timeline.is_whole_at_end())
                .cloned(),
            bytes_since_base: timeline.bytes_since_base,
            tip,
            chunks,
        }
    }

    async fn name_archive(&self, catalogue: &Catalogue) -> Result<()> {
        if catalogue.store.is_none() {
            let store = self.settings.name.clone();
            let document = documents::encode(&ArchiveDocument { store });
            let put = async || {
                self.archive
                    .bucket
                    .put(ARCHIVE_DOCUMENT, document.clone())
                    .await
            };
            self.patiently(put).await?;
        }
        Ok(())
    }

    async fn begin(
        &self,
        catalogue: &Catalogue,
        previous: Option<&Timeline>,
        reason: Break,
    ) -> Result<Attached> {
        let (start, chunks) = self.follow(0).await;
        self.name_archive(catalogue).await?;
        let cluster_id = ClusterId(start.cluster_id).to_string();
        let own = catalogue.timelines.iter().map(|it| &it.about.lineage);
        let own = own.filter(|it| it.cluster_id == cluster_id);
        let generation = own.map(|it| it.generation).max();
        let (generation, reason) = match reason {
            Break::Gap(why) => (generation.unwrap_or(0), why),
            Break::Diverged(why) => (generation.map_or(0, |last| last + 1), why.to_owned()),
        };
        let time = self.plausible(start.time_ms);
        let writer = Writer::new((self.now)());
        let about = TimelineDocument {
            name: Name { time, writer },
            release: env!("CARGO_PKG_VERSION").to_owned(),
            reason,
            previous: previous.and_then(|it| Some((it.name(), it.end()?.time))),
            replaces: Vec::from_iter(catalogue.replaced_by(&cluster_id, &self.settings.replaces)),
            lineage: Lineage {
                cluster_id,
                generation,
            },
        };
        let (key, document) = (Object::Timeline.key(about.name), documents::encode(&about));
        self.patiently(async || self.archive.bucket.put(&key, document.clone()).await)
            .await?;
        self.status.update(|it| it.timelines += 1);
        let (timeline, reason) = (about.name, &about.reason);
        if previous.is_some() {
            tracing::warn!(%timeline, reason, "the archive cannot be continued; beginning a new timeline");
        } else {
            tracing::info!(%timeline, revision = start.revision, "beginning the archive");
        }
        Ok(Attached {
            about,
            writer,
            tip: Tip::new(position(&start), time, start.digest),
            chunks,
            base: None,
            bytes_since_base: 0,
        })
    }
}
