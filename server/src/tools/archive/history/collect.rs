//! Turns events and marks into the answer: the state at the point, and then each change.
//!
//! An event waits for the next mark, which gives it its time and so its side of the point.

use std::path::Path;

use anyhow::Result;
use ballast_api::mvccpb::event::EventType;
use ballast_api::mvccpb::{Event, KeyValue};
use ballast_archive::point::Point;
use ballast_archive::segment::revision_of;
use ballast_storage::Revision;
use ballast_storage::bolt::{BoltFile, etcd};
use jiff::Timestamp;
use prost::Message as _;

use super::spool::Spool;
use super::{Origin, Output, Question, Selection};

/// What a source knows about the time of events.
#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    /// The first mark after them.
    Mark(Timestamp),
    /// The source has made sure that they are not after a point that is a time.
    Earlier,
    Unknown,
}

pub(super) struct Collector<'a> {
    selection: &'a Selection,
    pub(super) question: Question,
    /// The cluster whose history is being read, and how far it has been read.
    pub(super) cluster: Option<String>,
    pub(super) reached: i64,
    spool: Spool,
    /// The revision of the newest event that waits; 0 for none.
    newest_waiting: i64,
    /// While the state after a restore is being added: the revision at which the old store ended.
    undone: Option<i64>,
    answer: Answer<'a>,
}

struct Answer<'a> {
    output: &'a mut dyn Output,
    /// The point is passed, and the state there has been put out.
    is_past: bool,
}

impl Answer<'_> {
    fn pass(&mut self, spool: &Spool, question: Question) -> Result<()> {
        if std::mem::replace(&mut self.is_past, true) {
            return Ok(());
        }
        let each = |event, time| Ok(self.output.version(event, time, Origin::Write)?);
        spool.state(question.wants_changes(), each)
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
            undone: None,
            answer: Answer {
                output,
                is_past: false,
            },
        })
    }

    pub(super) fn note(&mut self, text: &str) {
        self.answer.output.note(text);
    }

    /// Whether no further event can change the answer.
    pub(super) fn is_done(&self) -> bool {
        self.answer.is_past && !self.question.wants_changes()
    }

    /// Begins a source that holds the state at `compacted`, and each revision from there to
    /// `revision`. Returns the revision up to which its records are known already.
    pub(super) fn begin(&mut self, cluster: &str, compacted: i64, revision: i64) -> Result<i64> {
        let (reached, compacted) = (self.reached, compacted.max(1));
        let Some(before) = self.cluster.replace(cluster.to_owned()) else {
            if self.question.point().is_none() {
                self.question = Question::Since(Some(Point::Revision(compacted)));
            }
            return Ok(0);
        };
        self.finish()?;
        if before != cluster || revision < reached {
            self.note(&format!(
                "the store was restored or replaced after revision {reached}, and goes on as \
                 cluster {cluster}"
            ));
            self.undone = (revision >= reached && self.question.wants_changes()).then_some(reached);
        } else if compacted > reached {
            self.note(&format!(
                "gap: of revisions {} to {compacted}, only the versions that were current at the \
                 end are kept; deletions among them are missing",
                reached + 1
            ));
        }
        if revision < reached {
            self.reached = 0;
        }
        Ok(self.reached)
    }

    /// Forgets what has been read.
    pub(super) fn start_over(&mut self) -> Result<()> {
        (self.cluster, self.reached, self.newest_waiting) = (None, 0, 0);
        self.spool.take(i64::MAX, |_| Ok(()))?;
        self.spool.clear_state()
    }

    /// Adds those events that come after the revision `known`.
    pub(super) fn add(&mut self, events: &[Event], known: i64) -> Result<()> {
        if let Some(ended) = self.undone {
            for event in events {
                let kv = event.kv.as_ref().filter(|kv| self.selection.has(&kv.key));
                match kv.map(|kv| (kv.create_revision, kv.mod_revision)) {
                    Some((_, written)) if written <= ended => self.spool.bring_back(event)?,
                    Some((created @ 1.., _)) if created <= ended => self.spool.spare(event)?,
                    _ => {}
                }
            }
        }
        for event in events.iter().filter(|it| revision_of(it) > known) {
            self.reached = self.reached.max(revision_of(event));
            if event
                .kv
                .as_ref()
                .is_some_and(|kv| self.selection.has(&kv.key))
            {
                self.newest_waiting = self.newest_waiting.max(revision_of(event));
                self.spool.push(event)?;
            }
        }
        Ok(())
    }

    /// Adds the records of a snapshot that come after `known`, up to `until`.
    pub(super) fn add_snapshot(&mut self, file: &BoltFile, known: i64, until: i64) -> Result<()> {
        each_record(file, until, |event| self.add(&[event], known))
    }

    /// Puts out how the state after a restore differs from that of the store which `ended`.
    fn put_out_restore(&mut self, ended: i64) -> Result<()> {
        let output = &mut self.answer.output;
        self.spool.restore(|mut event, is_gone| {
            if is_gone {
                event.kv = event.kv.map(|kv| KeyValue {
                    key: kv.key,
                    mod_revision: ended + 1,
                    ..KeyValue::default()
                });
                event.set_type(EventType::Delete);
            }
            Ok(output.version(event, None, Origin::Restore)?)
        })
    }

    /// All events up to `revision` have been added.
    pub(super) fn settle(&mut self, revision: i64, when: When) -> Result<()> {
        if let Some(ended) = self.undone.take() {
            self.put_out_restore(ended)?;
        }
        self.reached = self.reached.max(revision);
        let (question, spool, answer) = (self.question, &self.spool, &mut self.answer);
        let is_before = |revision| match (question.point(), when) {
            (Some(Point::Revision(point)), _) => revision <= point,
            (Some(Point::Time(point)), When::Mark(time)) => time <= point,
            (Some(Point::Time(_)), When::Unknown) | (None, _) => false,
            (Some(Point::Time(_)), When::Earlier) | (Some(Point::Latest), _) => true,
        };
        let time = match when {
            When::Mark(time) => Some(time),
            When::Earlier | When::Unknown => None,
        };
        if self.newest_waiting > 0 {
            spool.take(revision, |event| {
                if !answer.is_past && is_before(revision_of(&event)) {
                    return spool.apply(&event, time);
                }
                answer.pass(spool, question)?;
                if question.wants_changes() {
                    spool.apply(&event, time)?;
                    answer.output.version(event, time, Origin::Write)?;
                }
                Ok(())
            })?;
        }
        if self.newest_waiting <= revision {
            self.newest_waiting = 0;
        }
        if !is_before(revision.saturating_add(1)) {
            answer.pass(spool, question)?;
        }
        Ok(())
    }

    /// Puts out all that has been added. Whatever is added later comes after the point.
    pub(super) fn finish(&mut self) -> Result<()> {
        self.settle(self.reached, When::Unknown)?;
        self.answer.pass(&self.spool, self.question)
    }
}

/// Passes on a snapshot's records up to the revision `until`, in their order.
pub(super) fn each_record(
    file: &BoltFile,
    until: i64,
    mut each: impl FnMut(Event) -> Result<()>,
) -> Result<()> {
    for record in file.scan(etcd::KEY)? {
        let (key, value) = record?;
        let found = Revision::from_bytes(&key).filter(|(at, _)| at.main <= until);
        let Some((at, is_tombstone)) = found else {
            continue;
        };
        let mut event = Event {
            kv: Some(KeyValue {
                mod_revision: at.main,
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
