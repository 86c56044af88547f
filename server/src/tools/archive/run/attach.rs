//! Finds the lineage that the store continues, and resumes its timeline or begins a new one.
//!
//! Promises: a lineage is continued only by the store whose data it holds. Any other store gets a
//! lineage of its own, which replaces none unless a person has said so. Neither a store that may
//! continue a lineage nor a confirmed successor waits for another store. Nothing is written in
//! plain text into an encrypted archive.

use anyhow::{Result, ensure};
use ballast_api::ClusterId;
use ballast_api::ballast::v1::FollowStart;
use ballast_archive::catalogue::{Catalogue, Depth};
use ballast_archive::documents::{self, ArchiveDocument, Lineage, TimelineDocument};
use ballast_archive::layout::{ARCHIVE_DOCUMENT, Name, Object, Writer};
use ballast_archive::records::Record;
use ballast_archive::report::Role;
use ballast_archive::segment::Tip;
use ballast_archive::timeline::{Moment, Timeline};

use super::compare::{Compared, position};
use super::standby::Waited;
use super::status::Part;
use super::{Archiver, Attached, Backoff, Ending, RETRY_PAUSE_MAX};
use crate::tools::archive::source::{Chunks, Source};

/// Where the store stands in the archive. A lineage's *head* is its last timeline.
enum Place<'a> {
    /// The store continues `head` where that ends, so the archiver can resume it.
    AtEnd {
        head: &'a Timeline,
        tip: Tip,
        chunks: Chunks,
    },
    /// The store belongs to the lineage of `head`, but needs a new timeline in it.
    AfterGap { head: &'a Timeline, reason: String },
    /// The store continues no open lineage, and needs `lineage` as a new one.
    Apart {
        lineage: Lineage,
        /// The head of the lineage that the store has left, if the archive has any.
        left: Option<&'a Timeline>,
        reason: &'static str,
        /// The store fits several open lineages, and nothing tells which of them is its own.
        fits_several: bool,
    },
}

impl Place<'_> {
    fn lineage(&self) -> &Lineage {
        match self {
            Self::AtEnd { head, .. } | Self::AfterGap { head, .. } => &head.about.lineage,
            Self::Apart { lineage, .. } => lineage,
        }
    }
}

/// A lineage that the store does not continue.
struct Departure<'a> {
    head: &'a Timeline,
    reason: &'static str,
}

/// A timeline that another archiver may be extending, and that must stop before this one writes.
struct OtherWriter<'a> {
    timeline: &'a Timeline,
    /// This archiver's role meanwhile.
    role: Role,
}

/// The end at which a timeline was seen to have stopped.
struct IdleEnd {
    timeline: Name,
    end: Moment,
}

impl OtherWriter<'_> {
    /// Whether the timeline was seen to stop, and has not grown since.
    fn is_gone(&self, idle_ends: &[IdleEnd]) -> bool {
        idle_ends.iter().any(|idle| {
            idle.timeline == self.timeline.name() && Some(idle.end) == self.timeline.end()
        })
    }
}

impl<S: Source> Archiver<'_, S> {
    /// Returns when this archiver is the one to write. `ending` is how its last tenure ended.
    pub(super) async fn attach(&self, ending: Ending) -> Result<Attached> {
        let mut idle_ends = Vec::new();
        let mut backoff = Backoff::new(RETRY_PAUSE_MAX);
        loop {
            let load = async || Catalogue::load(&self.archive.bucket, Depth::Newest(1)).await;
            let catalogue = self.patiently(load).await?;
            let place = self.find_place(&catalogue, ending).await?;

            // Another archiver may still be writing. This one waits for one such timeline at a
            // time, and then starts over, because the store and the archive may have changed.
            let other_writer = self
                .other_writers(&catalogue, &place, ending)
                .into_iter()
                .find(|writer| !writer.is_gone(&idle_ends));
            if let Some(OtherWriter { timeline, role }) = other_writer {
                // The place may hold a stream, which would delay compactions while nobody reads it.
                drop(place);
                if let Waited::StoppedAt(end) = self.wait_for_silence(timeline, role).await? {
                    idle_ends.push(IdleEnd {
                        timeline: timeline.name(),
                        end,
                    });
                }
                continue;
            }

            // A store that has left its lineage to a copy lacks only what the copy wrote.
            if !matches!(ending, Ending::Forked(_))
                && let Err(error) = self.report_losses(&catalogue, place.lineage()).await
            {
                drop(place);
                self.status.report(Part::Store, &error);
                self.source.move_on();
                backoff.pause().await;
                continue;
            }

            let begun = match place {
                Place::AtEnd { head, tip, chunks } => {
                    self.describe(&catalogue, &head.about.lineage).await?;
                    return Ok(self.resume(head, tip, chunks));
                }
                Place::AfterGap { head, reason } => {
                    let lineage = head.about.lineage.clone();
                    self.begin(&catalogue, Some(head), lineage, reason).await?
                }
                Place::Apart {
                    lineage,
                    left,
                    reason,
                    ..
                } => {
                    let reason = reason.to_owned();
                    self.begin(&catalogue, left, lineage, reason).await?
                }
            };
            if let Some(attached) = begun {
                return Ok(attached);
            }
        }
    }

    /// Compares the store with the head of each lineage, to find the one that it continues.
    async fn find_place<'a>(&self, catalogue: &'a Catalogue, ending: Ending) -> Result<Place<'a>> {
        let closed = catalogue.closed();
        let forked = match ending {
            Ending::Forked(name) => catalogue.timeline(name),
            _ => None,
        };

        // The best case is a lineage that the store fits, and whose next revisions it still has.
        let mut is_encrypted = false;
        let mut compacted_past = Vec::new();
        let mut departure = None;
        for head in heads_furthest_first(catalogue) {
            let lineage = &head.about.lineage;
            let compared = self.compare(head).await?;
            is_encrypted |= compared.is_encrypted;

            // A closed or forked lineage is left even if the store's data fits its end.
            let reason_to_leave = if closed.contains(lineage) {
                Some("the store's history had been replaced or released")
            } else if forked.is_some_and(|timeline| timeline.about.lineage == *lineage) {
                Some("a copy of the store wrote to the same history")
            } else {
                compared.divergence
            };
            match reason_to_leave {
                None if compared.start.continues => return self.place_in(head, compared, ending),
                None => compacted_past.push(head),
                // A new timeline names only one that it follows, and the store more likely came
                // from a lineage of its own cluster than from another.
                Some(reason) => {
                    let is_same_cluster = lineage.cluster_id == compared.store_cluster_id();
                    if is_same_cluster || departure.is_none() {
                        departure = Some(Departure { head, reason });
                    }
                }
            }
        }

        // A store that is compacted past a lineage's end no longer has the records that would show
        // whether it is the same store. It is taken for the same one only if a single lineage is in
        // question. The loop has kept no comparison, so that one is repeated.
        if let [head] = compacted_past[..] {
            let compared = self.compare(head).await?;
            if compared.divergence.is_none() {
                return self.place_in(head, compared, ending);
            }
        }
        if let Some(&head) = compacted_past.first() {
            let reason = "the store was compacted past the ends of several histories";
            departure = Some(Departure { head, reason });
        }

        // The store needs a new lineage, which must be encrypted if any of the others is.
        self.require_key(is_encrypted)?;
        let (start, _) = self.follow_from_now().await;
        let cluster_id = ClusterId(start.cluster_id).to_string();
        Ok(Place::Apart {
            lineage: catalogue.new_lineage(&cluster_id),
            left: departure.as_ref().map(|departure| departure.head),
            reason: departure.map_or("the archive began", |departure| departure.reason),
            fits_several: compacted_past.len() > 1,
        })
    }

    /// Decides whether a store that belongs to the lineage of `head` can resume `head` itself.
    fn place_in<'a>(
        &self,
        head: &'a Timeline,
        compared: Compared,
        ending: Ending,
    ) -> Result<Place<'a>> {
        self.require_key(compared.is_encrypted)?;

        // An archiver that takes bases only does not need the revisions after the timeline's end.
        let lacks_revisions = !compared.start.continues && self.settings.interval.is_some();
        let reason_for_gap = if ending == Ending::ProofFailed(head.name()) {
            Some("a proof failed".to_owned())
        } else if self.is_in_future(compared.tip.time) {
            // Times never decrease along a timeline, so every new mark would be dated wrongly.
            Some("the clock stepped back".to_owned())
        } else if lacks_revisions {
            Some("the store was compacted past the archive's end".to_owned())
        } else {
            compared.flaw
        };

        Ok(match reason_for_gap {
            Some(reason) => Place::AfterGap { head, reason },
            None => Place::AtEnd {
                head,
                tip: compared.tip,
                chunks: compared.chunks,
            },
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

    /// The timelines that must stop advancing before this archiver writes at `place`.
    fn other_writers<'a>(
        &self,
        catalogue: &'a Catalogue,
        place: &Place<'a>,
        ending: Ending,
    ) -> Vec<OtherWriter<'a>> {
        let (timelines, role) = match place {
            // Overlapping segments do no harm, so an archiver resumes a timeline without asking who
            // else writes to it. It waits only after it has found an older archiver at work.
            Place::AtEnd { head, .. } => {
                let elder = elder_timeline(catalogue, head, ending);
                (Vec::from_iter(elder), Role::Standby)
            }

            // A new timeline costs a base, and is needless while another archiver extends the head.
            Place::AfterGap { head, .. } => {
                let mut timelines = Vec::from_iter(elder_timeline(catalogue, head, ending));
                if self.may_have_other_writer(head) {
                    timelines.push(*head);
                }
                (timelines, Role::Standby)
            }

            // This store or a copy of it has archived here before, so no drill may lock it out.
            Place::Apart { fits_several, .. } if *fits_several => return Vec::new(),

            // A person has given this store the folder. A clone or an old store that still runs
            // must not lock it out.
            Place::Apart { lineage, .. } if self.is_confirmed(catalogue, lineage) => {
                return Vec::new();
            }

            // An unconfirmed store may be a drill, which must stay out of a live store's folder. It
            // does not wait for a store with its own cluster ID, because that one may be the copy.
            Place::Apart { lineage, .. } => {
                let mut heads = catalogue.heads(|_| true);
                heads.retain(|head| {
                    head.about.lineage.cluster_id != lineage.cluster_id
                        && self.may_have_other_writer(head)
                });
                (heads, Role::Waiting)
            }
        };

        timelines
            .into_iter()
            .map(|timeline| OtherWriter { timeline, role })
            .collect()
    }

    /// Whether the last segment is another archiver's, and so recent that it may still be running.
    fn may_have_other_writer(&self, timeline: &Timeline) -> bool {
        let own_writer = self.status.read(|facts| facts.last_writer);
        let last_writer = timeline.segments.last().map(|segment| segment.writer);
        last_writer != own_writer && !timeline.advancing_for((self.now)()).is_zero()
    }

    /// Whether a person has named the new lineage `own` as a successor, in a record or by a flag.
    fn is_confirmed(&self, catalogue: &Catalogue, own: &Lineage) -> bool {
        // A flag can stay in a unit for years. So an ID in it confirms only one succession, and
        // never that of its own cluster: a store that has lost its data starts with that ID again.
        let is_replaced_by_flag = |timeline: &Timeline| {
            let cluster_id = &timeline.about.lineage.cluster_id;
            *cluster_id != own.cluster_id
                && self.settings.replaces.contains(cluster_id)
                && !catalogue.is_spent(cluster_id)
        };
        let is_recorded = !catalogue.predecessors(own).is_empty();
        is_recorded || catalogue.timelines.iter().any(is_replaced_by_flag)
    }

    /// Takes up `timeline` at its end, as a new writer.
    fn resume(&self, timeline: &Timeline, tip: Tip, chunks: Chunks) -> Attached {
        let revision = tip.position.revision;
        tracing::info!(timeline = %timeline.name(), revision, "continuing the archive");

        // A base before a hole cannot restore the end, so the tenure then takes a new one.
        let base = timeline.bases.last().filter(|_| timeline.is_whole_at_end());
        Attached {
            about: timeline.about.clone(),
            writer: Writer::new((self.now)()),
            base: base.cloned(),
            bytes_since_base: timeline.bytes_since_base,
            tip,
            chunks,
        }
    }

    /// Writes the store's name, its confirmations and its policy, as far as the archive lacks them.
    async fn describe(&self, catalogue: &Catalogue, own: &Lineage) -> Result<()> {
        let bucket = &self.archive.bucket;
        if catalogue.store.is_none() {
            let store = self.settings.name.clone();
            let document = documents::encode(&ArchiveDocument { store });
            let put = async || match bucket.put(ARCHIVE_DOCUMENT, document.clone()).await {
                // A write-once bucket has the document already: another archiver was quicker, or it
                // is damaged. No restore needs it.
                Err(error) if error.is_locked() => Ok(()),
                written => written,
            };
            self.patiently(put).await?;
        }

        // Whoever prunes the archive learns from the records what to keep. They also name the
        // encryption keys that the archiver has, which shows the bases that it can no longer read.
        let mut missing = catalogue.confirmations(own, &self.settings.replaces);
        let keys = self.archive.keys.identity_fingerprints();
        let records = &catalogue.records;
        // An unknown policy is not recorded. Each survey reports it, and prunes nothing.
        if let Ok(policy) = self.settings.policy.complete(catalogue, own)
            && (records.policy(own) != Some((policy, &keys)) || records.may_hide_policy(own))
        {
            missing.push(Record::Policy {
                history: own.clone(),
                policy,
                keys,
            });
        }
        for record in &missing {
            self.patiently(async || records.add(bucket, record).await)
                .await?;
        }
        Ok(())
    }

    /// Begins a timeline of `lineage` at the store's current revision.
    ///
    /// Returns None, and writes nothing, if another store answers than the one that was compared.
    async fn begin(
        &self,
        catalogue: &Catalogue,
        previous: Option<&Timeline>,
        lineage: Lineage,
        reason: String,
    ) -> Result<Option<Attached>> {
        let (start, chunks) = self.follow_from_now().await;
        if !still_fits(&start, &lineage, previous) {
            return Ok(None);
        }

        // The records go first, so that whoever lists the new timeline also finds its confirmation.
        self.describe(catalogue, &lineage).await?;

        let time = self.plausible_time(start.time_ms);
        let writer = Writer::new((self.now)());
        let about = TimelineDocument {
            name: Name { time, writer },
            release: env!("CARGO_PKG_VERSION").to_owned(),
            reason,
            previous: previous.and_then(|timeline| Some((timeline.name(), timeline.end()?.time))),
            replaces: Vec::new(),
            lineage,
        };
        let key = Object::Timeline.key(about.name);
        let document = documents::encode(&about);
        self.patiently(async || self.archive.bucket.put(&key, document.clone()).await)
            .await?;

        self.status.update(|facts| facts.timelines += 1);
        let timeline = about.name;
        if previous.is_some() {
            let reason = &about.reason;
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

/// The heads that the store could continue, with the highest revision first: a store that fits the
/// ends of two lineages has left the shorter one.
fn heads_furthest_first(catalogue: &Catalogue) -> Vec<&Timeline> {
    let mut heads = catalogue.heads(|timeline| timeline.about.lineage != Lineage::unknown());
    heads.sort_by_cached_key(|head| head.end().map(|end| end.position.revision));
    heads.reverse();
    heads
}

/// The timeline of the older archiver for which this one has stepped back, unless the store's
/// lineage, which `head` belongs to, is another one by now.
fn elder_timeline<'a>(
    catalogue: &'a Catalogue,
    head: &Timeline,
    ending: Ending,
) -> Option<&'a Timeline> {
    let Ending::SteppedBack(name) = ending else {
        return None;
    };
    let elder = catalogue.timeline(name)?;

    // A timeline whose objects are gone has no end to watch, so a wait for it would never finish.
    (elder.about.lineage == head.about.lineage && elder.end().is_some()).then_some(elder)
}

/// Whether the store that sent `start` may begin a timeline of `lineage` after `previous`.
///
/// Each call may reach another member, and the store may have been restored or wiped since it was
/// compared. Within one lineage, positions order the timelines, so they must not go back.
fn still_fits(start: &FollowStart, lineage: &Lineage, previous: Option<&Timeline>) -> bool {
    if ClusterId(start.cluster_id).to_string() != lineage.cluster_id {
        return false;
    }
    match previous {
        Some(previous) if previous.about.lineage == *lineage => previous
            .end()
            .is_some_and(|end| position(start).reaches(end.position)),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn nobody_waits_for_an_elder_whose_timeline_is_empty() {
        let time = Timestamp::UNIX_EPOCH;
        let writer = Writer::new(time);
        let about = TimelineDocument {
            name: Name { time, writer },
            release: String::new(),
            reason: String::new(),
            previous: None,
            replaces: Vec::new(),
            lineage: Lineage::unknown(),
        };
        let empty = Timeline {
            about,
            bases: Vec::new(),
            segments: Vec::new(),
            proofs: Vec::new(),
            leftovers: Vec::new(),
            damage: Vec::new(),
            warnings: Vec::new(),
            bytes: 0,
            bytes_since_base: 0,
            written: time,
        };
        let mut catalogue = Catalogue::default();
        catalogue.timelines.push(empty.clone());

        let ending = Ending::SteppedBack(empty.name());
        assert!(elder_timeline(&catalogue, &empty, ending).is_none());
    }
}
