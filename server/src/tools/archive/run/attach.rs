//! Finds the history that the store continues, and resumes its timeline or begins one.
//!
//! Promises: a history is continued only by the store that it holds, and neither that store nor a
//! confirmed successor waits for another. Any other store gets a history of its own, which replaces
//! none unless a person has said so. Nothing is written in plain text into an encrypted archive.

use anyhow::{Result, ensure};
use ballast_api::ClusterId;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::{self, ArchiveDocument, Lineage, TimelineDocument};
use ballast_archive::layout::{ARCHIVE_DOCUMENT, Name, Object, Writer};
use ballast_archive::records::Record;
use ballast_archive::report::Role;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::Timeline;

use super::compare::{Compared, position};
use super::{Archiver, Attached, End};
use crate::tools::archive::source::{Chunks, Source};

/// Where the store stands in the archive.
enum Place<'a> {
    /// At the end of this timeline.
    End(&'a Timeline, Tip, Chunks),
    /// In this timeline's history, after a gap.
    Gap(&'a Timeline, String),
    /// In no open history. The timeline is the one that it has left, if any.
    Apart(Option<&'a Timeline>, Lineage, &'static str),
}

impl<S: Source> Archiver<'_, S> {
    /// Returns when this archiver is the one to write. `end` is how its last tenure ended.
    pub(super) async fn attach(&self, end: End) -> Result<Attached> {
        // The ends of timelines that have been watched, and have not moved.
        let mut still = Vec::new();
        loop {
            let load = async || Catalogue::load(&self.archive.bucket, Depth::Newest(1)).await;
            let catalogue = self.patiently(load).await?;
            let place = self.find_place(&catalogue, end).await?;
            let mut others = self.other_writers(&catalogue, &place, end).into_iter();
            if let Some((busy, role)) =
                others.find(|it| !still.contains(&(it.0.name(), it.0.end())))
            {
                drop(place);
                still.extend(
                    self.watch(busy, role)
                        .await?
                        .map(|end| (busy.name(), Some(end))),
                );
                continue;
            }
            let begun = match place {
                Place::End(timeline, tip, chunks) => {
                    self.describe(&catalogue, &timeline.about.lineage).await?;
                    return Ok(self.resume(timeline, tip, chunks));
                }
                Place::Gap(previous, why) => {
                    let lineage = previous.about.lineage.clone();
                    self.begin(&catalogue, Some(previous), lineage, why).await?
                }
                Place::Apart(previous, lineage, why) => {
                    self.begin(&catalogue, previous, lineage, why.to_owned())
                        .await?
                }
            };
            if let Some(attached) = begun {
                return Ok(attached);
            }
        }
    }

    async fn find_place<'a>(&self, catalogue: &'a Catalogue, end: End) -> Result<Place<'a>> {
        let mut heads = catalogue.heads(|it| it.about.lineage != Lineage::unknown());
        // A store that continues two histories has left the shorter one.
        heads.sort_by_cached_key(|it| it.end().map(|end| end.position.revision));
        let forked = match end {
            End::Forked(name) => catalogue.timeline(name).map(|it| &it.about.lineage),
            _ => None,
        };
        let (closed, mut is_encrypted) = (catalogue.closed(), false);
        let (mut past, mut left) = (Vec::new(), None);
        for head in heads.into_iter().rev() {
            let (compared, lineage) = (self.compare(head).await?, &head.about.lineage);
            is_encrypted |= compared.is_encrypted;
            let why = if closed.contains(lineage) {
                Some("the store's history had been replaced or released")
            } else if forked == Some(lineage) {
                Some("a copy of the store wrote to the same history")
            } else {
                compared.divergence
            };
            let is_same_cluster = lineage.cluster_id == compared.cluster_id();
            match why {
                None if compared.start.continues => return self.place_in(head, compared, end),
                None => past.push(head),
                Some(why) if is_same_cluster || left.is_none() => left = Some((head, why)),
                Some(_) => {}
            }
        }
        // A store that is compacted past the end of a history cannot be compared with it.
        if let [head] = past[..] {
            let compared = self.compare(head).await?;
            if compared.divergence.is_none() {
                return self.place_in(head, compared, end);
            }
        }
        self.require_key(is_encrypted)?;
        let cluster = ClusterId(self.follow(0).await.0.cluster_id).to_string();
        let several = "the store was compacted past the ends of several histories";
        let left = past.first().map(|head| (*head, several)).or(left);
        let why = left.map_or("the archive began", |it| it.1);
        let lineage = catalogue.new_lineage(&cluster);
        Ok(Place::Apart(left.map(|it| it.0), lineage, why))
    }

    fn place_in<'a>(&self, head: &'a Timeline, compared: Compared, end: End) -> Result<Place<'a>> {
        self.require_key(compared.is_encrypted)?;
        let gap = |why: &str| Place::Gap(head, why.to_owned());
        Ok(if end == End::ProofFailed(head.name()) {
            gap("a proof failed")
        } else if self.is_in_future(compared.tip.time) {
            gap("the clock stepped back")
        } else if !compared.start.continues && self.settings.interval.is_some() {
            gap("the store was compacted past the archive's end")
        } else if let Some(flaw) = compared.flaw {
            Place::Gap(head, flaw)
        } else {
            Place::End(head, compared.tip, compared.chunks)
        })
    }

    fn require_key(&self, is_encrypted: bool) -> Result<()> {
        ensure!(
            !is_encrypted || self.archive.keys.encrypts(),
            "{} is encrypted: give its key as --identity, or archive to another folder",
            self.archive.bucket.uri("")
        );
        Ok(())
    }

    /// The timelines that must stand still before this archiver writes, and its role until then.
    fn other_writers<'a>(
        &self,
        catalogue: &'a Catalogue,
        place: &Place<'a>,
        end: End,
    ) -> Vec<(&'a Timeline, Role)> {
        let own = self.status.update(|it| it.last_writer);
        let may_advance = |it: &Timeline| {
            it.segments.last().map(|last| last.writer) != own
                && !it.advancing_for((self.now)()).is_zero()
        };
        let (head, has_gap) = match place {
            Place::End(head, ..) => (*head, false),
            Place::Gap(head, _) => (*head, true),
            Place::Apart(_, lineage, _) if self.is_confirmed(catalogue, lineage) => {
                return Vec::new();
            }
            // A drill stays out of a live store's folder. With the same cluster ID, the other one
            // may be the copy.
            Place::Apart(_, lineage, _) => {
                let mut heads = catalogue.heads(|_| true);
                heads.retain(|it| {
                    it.about.lineage.cluster_id != lineage.cluster_id && may_advance(it)
                });
                return heads.into_iter().map(|it| (it, Role::Waiting)).collect();
            }
        };
        let elder = match end {
            End::SteppedBack(name) => catalogue.timeline(name),
            _ => None,
        };
        let elder = elder.filter(|it| it.about.lineage == head.about.lineage);
        let busy = Some(head).filter(|it| has_gap && may_advance(it));
        (elder.into_iter().chain(busy).map(|it| (it, Role::Standby))).collect()
    }

    /// Whether a person has named this new history as a successor, in the archive or by a flag.
    fn is_confirmed(&self, catalogue: &Catalogue, own: &Lineage) -> bool {
        let is_named = |other: &Timeline| {
            let cluster = &other.about.lineage.cluster_id;
            *cluster != own.cluster_id
                && self.settings.replaces.contains(cluster)
                && !catalogue.is_spent(cluster)
        };
        !catalogue.predecessors(own).is_empty() || catalogue.timelines.iter().any(is_named)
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

    /// Writes what the archive lacks of the store's name, its confirmations and its policy.
    async fn describe(&self, catalogue: &Catalogue, own: &Lineage) -> Result<()> {
        let (bucket, policy) = (&self.archive.bucket, self.settings.policy);
        if catalogue.store.is_none() {
            let store = self.settings.name.clone();
            let document = documents::encode(&ArchiveDocument { store });
            let put = async || match bucket.put(ARCHIVE_DOCUMENT, document.clone()).await {
                // Another archiver was quicker, or the document is damaged. No restore needs it.
                Err(error) if error.is_locked() => Ok(()),
                written => written,
            };
            self.patiently(put).await?;
        }
        let mut missing = catalogue.confirmations(own, &self.settings.replaces);
        let keys = self.archive.keys.identity_fingerprints();
        if catalogue.records.policy(own) != Some((policy, &keys)) {
            let history = own.clone();
            missing.push(Record::Policy {
                history,
                policy,
                keys,
            });
        }
        for record in &missing {
            self.patiently(async || catalogue.records.add(bucket, record).await)
                .await?;
        }
        Ok(())
    }

    /// None if another store answers than the one that was compared.
    async fn begin(
        &self,
        catalogue: &Catalogue,
        previous: Option<&Timeline>,
        lineage: Lineage,
        reason: String,
    ) -> Result<Option<Attached>> {
        let (start, chunks) = self.follow(0).await;
        let continued = previous.filter(|it| it.about.lineage == lineage);
        let reaches = |it: &Timeline| {
            it.end()
                .is_some_and(|end| position(&start).reaches(end.position))
        };
        if ClusterId(start.cluster_id).to_string() != lineage.cluster_id
            || !continued.is_none_or(reaches)
        {
            return Ok(None);
        }
        self.describe(catalogue, &lineage).await?;
        let time = self.plausible(start.time_ms);
        let writer = Writer::new((self.now)());
        let about = TimelineDocument {
            name: Name { time, writer },
            release: env!("CARGO_PKG_VERSION").to_owned(),
            reason,
            previous: previous.and_then(|it| Some((it.name(), it.end()?.time))),
            replaces: Vec::new(),
            lineage,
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
        Ok(Some(Attached {
            about,
            writer,
            tip: Tip::new(position(&start), time, start.digest),
            chunks,
            base: None,
            bytes_since_base: 0,
        }))
    }
}
