//! Turns events and marks into the answer: the state at the point, and then each change.
//!
//! A source calls [`Collector::begin`], and then [`Collector::add`] and [`Collector::settle`] in
//! turn. An added event waits until it is settled, because only the next mark gives it a time, and
//! so tells whether it is before the point. An event before the point only updates the state. When
//! the point is passed, that state is put out, and after it each later event if changes are wanted.
//!
//! A mark says only that its events are not later. They get its time if the mark before them is
//! close, which it is not after a restart or an outage, or where the marks begin.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;

use anyhow::{Result, bail};
use ballast_api::mvccpb::event::EventType;
use ballast_api::mvccpb::{Event, KeyValue};
use ballast_archive::clock;
use ballast_archive::point::Point;
use ballast_archive::segment::revision_of;
use ballast_storage::Revision;
use ballast_storage::bolt::{BoltFile, etcd};
use jiff::Timestamp;
use prost::Message as _;

use super::spool::{Order, RestoreChange, Spool};
use super::{Origin, Output, Question, Selection};
use crate::tools::archive::target::MARK_GAP_MAX;

/// What a source knows about the time of the events that it settles.
#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    /// This is the time of the first mark after the events.
    Mark(Timestamp),
    /// The time is unknown. But if the point is a time, the source vouches that the events are not
    /// after it.
    Earlier,
    /// The time is unknown. If the point is a time, the events count as after it.
    Unknown,
}

/// Keys that were there before a gap, and of which no change is known after it.
///
/// A key may have been written and deleted in the gap, so the last listed version need not be the
/// last one.
#[derive(Debug)]
pub(super) struct OpenEnd {
    /// The named key. None means the keys under the prefixes, taken together.
    pub(super) key: Option<Vec<u8>>,
    pub(super) gap: RangeInclusive<i64>,
}

pub(super) struct Collector<'a> {
    selection: &'a Selection,
    pub(super) question: Question,
    /// The cluster whose history is being read. None until the first source begins.
    pub(super) cluster: Option<String>,
    /// The revision up to which that history has been read.
    pub(super) reached: i64,
    spool: Spool,
    /// The revision of the newest event that waits, or 0 if none does.
    newest_waiting: i64,
    /// The revision at which the old store ended. It is set only while the first records of a
    /// restored store are being added.
    restored_after: Option<i64>,
    /// A time at which the store had none of the events that are yet to be settled.
    pub(super) unchanged_at: Option<Timestamp>,
    /// The keys that have been seen, each with the first gap since it was last seen. Keys under a
    /// prefix are not among them, because they could be any number.
    gaps_since_seen: BTreeMap<Vec<u8>, Option<RangeInclusive<i64>>>,
    /// The revision of the newest selected event, or 0 if there has been none.
    newest_selected: i64,
    /// The last gap that has followed a selected event.
    last_gap: Option<RangeInclusive<i64>>,
    answer: Answer<'a>,
}

struct Answer<'a> {
    output: &'a mut dyn Output,
    /// Whether the point is passed, so that the state there has been put out.
    is_past_point: bool,
}

impl Answer<'_> {
    /// Says that the `undated` revisions may be on either side of `point`. A list of changes goes
    /// on, but the state at that point is refused.
    fn admit_doubt(
        &mut self,
        question: Question,
        point: Timestamp,
        undated: RangeInclusive<i64>,
    ) -> Result<()> {
        let (first, last) = undated.into_inner();
        let which = if first == last {
            format!("revision {first} was")
        } else {
            format!("revisions {first} to {last} were")
        };
        let doubt = format!("nothing says whether {which} written before or after {point}");

        if !question.wants_changes() {
            let before = first - 1;
            bail!(
                "{doubt}; in place of that time, give a point from revision:{before} to revision:{last}"
            );
        }
        self.output
            .note(&format!("{doubt}, so the list may begin too early"));
        Ok(())
    }

    /// Puts out the state, unless that has been done.
    fn pass_point(&mut self, spool: &Spool, question: Question) -> Result<()> {
        if self.is_past_point {
            return Ok(());
        }
        self.is_past_point = true;

        let order = match question {
            Question::Since(_) => Order::ByRevision,
            Question::At(_) => Order::ByKey,
        };
        spool.state(order, |event, time| {
            Ok(self.output.version(event, time, Origin::Write)?)
        })
    }
}

impl<'a> Collector<'a> {
    pub(super) fn new(
        selection: &'a Selection,
        question: Question,
        scratch: &Path,
        output: &'a mut dyn Output,
    ) -> Result<Self> {
        Ok(Self {
            selection,
            question,
            cluster: None,
            reached: 0,
            spool: Spool::create(scratch)?,
            newest_waiting: 0,
            restored_after: None,
            unchanged_at: None,
            gaps_since_seen: BTreeMap::new(),
            newest_selected: 0,
            last_gap: None,
            answer: Answer {
                output,
                is_past_point: false,
            },
        })
    }

    pub(super) fn note(&mut self, text: &str) {
        self.answer.output.note(text);
    }

    /// Whether no further event can change the answer.
    pub(super) fn is_done(&self) -> bool {
        self.answer.is_past_point && !self.question.wants_changes()
    }

    /// Begins a source that holds the state at `compacted`, and each revision from there to
    /// `revision`. Returns the revision up to which its records are known already.
    pub(super) fn begin(&mut self, cluster: &str, compacted: i64, revision: i64) -> Result<i64> {
        // A store that was never compacted holds everything from its first revision, which is 1.
        let compacted = compacted.max(1);
        let reached = self.reached;
        self.unchanged_at = None;

        let Some(previous_cluster) = self.cluster.replace(cluster.to_owned()) else {
            // A question for all that is kept begins at the oldest state of the first source.
            if self.question.point().is_none() {
                self.question = Question::Since(Some(Point::Revision(compacted)));
            }
            return Ok(0);
        };

        // All of the previous source is put out before anything is said about this one.
        self.finish()?;

        let has_gone_back = revision < reached;
        if previous_cluster != cluster || has_gone_back {
            self.note(&format!(
                "the store was restored or replaced after revision {reached}, and goes on as \
                 cluster {cluster}"
            ));
            // A restore raises the revision above all of the old store's, so `reached` separates
            // the restored records from the new ones. After a step back, nothing separates them.
            let lists_restore = !has_gone_back && self.question.wants_changes();
            self.restored_after = lists_restore.then_some(reached);
        } else if compacted > reached {
            self.note(&format!(
                "gap: of revisions {} to {compacted}, only the versions that were current at the \
                 end are kept; deletions among them are missing",
                reached + 1
            ));
            // A version can hide only in a gap that has room for both its put and its deletion.
            if compacted > reached + 1 {
                for gap in self.gaps_since_seen.values_mut() {
                    gap.get_or_insert(reached + 1..=compacted);
                }
                self.last_gap = (self.newest_selected > 0).then(|| reached + 1..=compacted);
            }
        }

        // A store that has gone back uses its revisions again, so none of its records is known.
        if has_gone_back {
            self.reached = 0;
        }
        Ok(self.reached)
    }

    /// The keys whose last change may lie in a gap, if there are any.
    pub(super) fn open_end(&self) -> Option<OpenEnd> {
        // Any key may have come and gone under a prefix, so only a later change settles its end.
        if self.selection.count().is_none() {
            let gap = self.last_gap.clone()?;
            return (self.newest_selected < *gap.end()).then_some(OpenEnd { key: None, gap });
        }

        self.gaps_since_seen.iter().find_map(|(key, gap)| {
            Some(OpenEnd {
                gap: gap.clone()?,
                key: Some(key.clone()),
            })
        })
    }

    /// Forgets what has been read.
    pub(super) fn start_over(&mut self) -> Result<()> {
        self.cluster = None;
        self.reached = 0;
        self.newest_waiting = 0;
        self.newest_selected = 0;
        self.last_gap = None;
        self.spool.take(i64::MAX, |_| Ok(()))?;
        self.spool.clear_state()
    }

    /// Adds those events that come after the revision `known`.
    pub(super) fn add(&mut self, events: &[Event], known: i64) -> Result<()> {
        // Known events are not put out again, but they show what a restored store began with.
        if let Some(old_end) = self.restored_after {
            for event in events {
                self.note_if_restored(event, old_end)?;
            }
        }

        // They also show that a key has outlived a gap.
        if self.selection.count().is_some() {
            for kv in events
                .iter()
                .filter_map(|event| self.selection.select(event))
            {
                self.gaps_since_seen.insert(kv.key.to_vec(), None);
            }
        }

        for event in events.iter().filter(|event| revision_of(event) > known) {
            self.reached = self.reached.max(revision_of(event));
            if self.selection.select(event).is_some() {
                self.newest_waiting = self.newest_waiting.max(revision_of(event));
                self.newest_selected = self.newest_selected.max(revision_of(event));
                self.spool.push(event)?;
            }
        }
        Ok(())
    }

    /// Notes what an event of a restored store shows about the state that it began with.
    fn note_if_restored(&self, event: &Event, old_end: i64) -> Result<()> {
        let Some(kv) = self.selection.select(event) else {
            return Ok(());
        };

        if kv.mod_revision <= old_end {
            self.spool.note_restored_record(event)
        } else if (1..=old_end).contains(&kv.create_revision) {
            // The restored store has overwritten a key that the old one created. So the restore
            // kept that key, even if a compaction has since removed the version that it kept. A
            // tombstone shows nothing of the kind: its create revision is 0.
            self.spool.note_restored_key(event)
        } else {
            Ok(())
        }
    }

    /// Adds the records of a snapshot that come after `known`, up to `until`.
    pub(super) fn add_snapshot(&mut self, file: &BoltFile, known: i64, until: i64) -> Result<()> {
        each_record(file, until, |event| self.add(&[event], known))
    }

    /// Puts out how the state after a restore differs from the old store's, at `old_end`.
    fn put_out_restore(&mut self, old_end: i64) -> Result<()> {
        let output = &mut self.answer.output;
        self.spool.restore(|change| {
            let event = match change {
                RestoreChange::BroughtBack(version) => version,
                // No revision deleted the key, so its removal is listed right after the old end.
                RestoreChange::Removed(last_version) => deletion_of(last_version, old_end + 1),
            };
            Ok(output.version(event, None, Origin::Restore)?)
        })
    }

    /// Works off the waiting events up to `revision`. The source has added all of those by now.
    pub(super) fn settle(&mut self, revision: i64, when: When) -> Result<()> {
        // A source first settles after it has added its whole state, so a restore can be compared
        // now. The restore's changes come before any write of the restored store.
        if let Some(old_end) = self.restored_after.take() {
            self.put_out_restore(old_end)?;
        }
        self.reached = self.reached.max(revision);

        // Most marks have no selected event before them, and need no query of the spool.
        if self.newest_waiting > 0 {
            self.take_waiting(revision, when)?;
        }
        if self.newest_waiting <= revision {
            self.newest_waiting = 0;
        }
        if let When::Mark(time) = when {
            self.unchanged_at = Some(time);
        }

        // If the next revision is after the point, the state is final. Waiting for a selected key
        // to change could mean reading the whole source.
        if !is_up_to_point(self.question, revision.saturating_add(1), when) {
            self.answer.pass_point(&self.spool, self.question)?;
        }
        Ok(())
    }

    /// The time of the events that are being settled, if two close marks enclose them.
    fn time_of(&self, when: When) -> Option<Timestamp> {
        let (When::Mark(time), Some(earlier)) = (when, self.unchanged_at) else {
            return None;
        };
        // After a clock has stepped back, an archive's marks all keep one time.
        (earlier < time && clock::between(earlier, time) <= MARK_GAP_MAX).then_some(time)
    }

    /// The question's time, if the events that are being settled may lie on either side of it.
    fn doubtful_point(&self, when: When) -> Option<Timestamp> {
        let (When::Mark(time), Some(Point::Time(point))) = (when, self.question.point()) else {
            return None;
        };
        let is_after_marks = self.unchanged_at.is_none_or(|earlier| earlier < point);
        (is_after_marks && point < time && self.time_of(when).is_none()).then_some(point)
    }

    /// Moves each waiting event up to `revision` into the state, and puts out those after the
    /// point.
    fn take_waiting(&mut self, revision: i64, when: When) -> Result<()> {
        let question = self.question;
        let (time, doubtful_point) = (self.time_of(when), self.doubtful_point(when));
        let spool = &self.spool;
        let answer = &mut self.answer;

        spool.take(revision, |event| {
            if !answer.is_past_point && is_up_to_point(question, revision_of(&event), when) {
                return spool.apply(&event, time);
            }

            if let Some(point) = doubtful_point.filter(|_| !answer.is_past_point) {
                answer.admit_doubt(question, point, revision_of(&event)..=revision)?;
            }

            answer.pass_point(spool, question)?;
            if question.wants_changes() {
                // The state is kept up to date, because a later restore is compared with it.
                spool.apply(&event, time)?;
                answer.output.version(event, time, Origin::Write)?;
            }
            Ok(())
        })
    }

    /// Puts out all that has been added. Whatever is added later comes after the point.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.settle(self.reached, When::Unknown)?;
        self.answer.pass_point(&self.spool, self.question)
    }
}

/// Whether an event with this revision and time belongs to the state at the question's point.
fn is_up_to_point(question: Question, revision: i64, when: When) -> bool {
    match question.point() {
        None => false,
        Some(Point::Latest) => true,
        Some(Point::Revision(point)) => revision <= point,
        Some(Point::Time(point)) => match when {
            When::Mark(time) => time <= point,
            When::Earlier => true,
            When::Unknown => false,
        },
    }
}

/// An event that deletes the key of `version` at `revision`.
fn deletion_of(version: Event, revision: i64) -> Event {
    let mut deletion = Event {
        kv: version.kv.map(|kv| KeyValue {
            key: kv.key,
            mod_revision: revision,
            ..KeyValue::default()
        }),
        ..version
    };
    deletion.set_type(EventType::Delete);
    deletion
}

/// Passes on a snapshot's records up to the revision `until` as events, oldest first.
pub(super) fn each_record(
    file: &BoltFile,
    until: i64,
    mut each: impl FnMut(Event) -> Result<()>,
) -> Result<()> {
    for record in file.scan(etcd::KEY)? {
        let (key, value) = record?;
        let Some((revision, is_tombstone)) = Revision::from_bytes(&key) else {
            continue;
        };
        if revision.main > until {
            continue;
        }

        // A tombstone's value holds only the key, so the revision is taken from the record's own
        // key in the snapshot.
        let mut event = Event {
            kv: Some(KeyValue {
                mod_revision: revision.main,
                ..KeyValue::decode(value)?
            }),
            ..Event::default()
        };
        if is_tombstone {
            event.set_type(EventType::Delete);
        }
        each(event)?;
    }
    Ok(())
}
