//! Checks watch streams against etcd's watch guarantees, as etcd's robustness tests name them.
//!
//! | guarantee | check |
//! |---|---|
//! | ordered, unique | revisions never decrease, and no event repeats |
//! | atomic | the events of one revision arrive in one response |
//! | reliable, resumable | no event is missing between the start and the last one received |
//! | bookmarkable | progress at R comes after all events up to R |
//! | filtered | events have only the requested keys and types |
//! | prev_kv | the previous value is correct if requested, and absent otherwise |
//! | compacted | a watch is cancelled only if a compaction has taken something that it needs |
//!
//! Not here: the history that streams are compared with (`reference.rs`).

use anyhow::Result;
use ballast_api::etcdserverpb as pb;
use pb::watch_create_request::FilterType;

use super::Event;
use super::reference::{Reference, within};

/// The request and the responses of one watch on one stream.
#[derive(Clone, Debug, Default)]
pub struct Session {
    pub member: usize,
    pub key: String,
    pub end: String,
    /// The start revision; 0 means the next one.
    pub start: i64,
    pub no_puts: bool,
    pub no_deletes: bool,
    pub prev_kv: bool,
    pub responses: Vec<Response>,
}

/// One message of the stream.
#[derive(Clone, Debug, Default)]
pub struct Response {
    /// When the response arrived.
    pub at: i64,
    /// The revision in its header.
    pub revision: i64,
    pub created: bool,
    pub canceled: bool,
    pub compact_revision: i64,
    pub events: Vec<Event>,
}

impl Response {
    pub fn of(response: &pb::WatchResponse, at: i64) -> Result<Self> {
        let events: Result<_> = response.events.iter().map(Event::of).collect();
        Ok(Self {
            at,
            revision: response.header.map_or(0, |header| header.revision),
            created: response.created,
            canceled: response.canceled,
            compact_revision: response.compact_revision,
            events: events?,
        })
    }

    fn delivered(&self) -> i64 {
        if self.is_progress() {
            return self.revision;
        }
        let last = self.events.last();
        last.map_or_default(|event| event.kv.modified)
    }

    pub fn is_progress(&self) -> bool {
        !self.created && !self.canceled && self.events.is_empty()
    }
}

impl Session {
    /// The request that creates this watch, with progress notifications.
    pub fn request(&self) -> pb::WatchCreateRequest {
        let mut filters = Vec::new();
        if self.no_puts {
            filters.push(FilterType::Noput.into());
        }
        if self.no_deletes {
            filters.push(FilterType::Nodelete.into());
        }
        pb::WatchCreateRequest {
            key: self.key.clone().into(),
            range_end: self.end.clone().into(),
            start_revision: self.start,
            filters,
            prev_kv: self.prev_kv,
            progress_notify: true,
            ..pb::WatchCreateRequest::default()
        }
    }

    /// Returns the revision up to which all events were delivered.
    pub fn delivered(&self) -> i64 {
        self.responses
            .iter()
            .map(Response::delivered)
            .max()
            .unwrap_or_default()
    }

    /// Returns the revision that the last response delivered up to.
    pub fn last_delivered(&self) -> i64 {
        self.responses.last().map_or_default(Response::delivered)
    }

    /// Returns the start revision for resuming this watch.
    pub fn next(&self) -> i64 {
        match self.delivered() {
            0 => self.first(),
            // A watch that starts in the future may receive progress before its start.
            delivered => self.first().max(delivered + 1),
        }
    }

    /// The first revision that the watch covers, or 0 if the member has yet to choose that.
    fn first(&self) -> i64 {
        let created = self.responses.iter().find(|response| response.created);
        match created {
            Some(created) if self.start == 0 => created.revision + 1,
            _ => self.start,
        }
    }

    /// Whether a compaction at this revision is a reason to cancel the watch where it ended.
    fn is_overtaken_by(&self, compact_revision: i64) -> bool {
        // The events at that revision stay, but their previous values go. A client that is told of
        // the compaction must still be able to start there.
        let lacks_prev = self.prev_kv && self.start != compact_revision;
        self.next() < compact_revision || (self.next() == compact_revision && lacks_prev)
    }

    /// Whether the event matches this watch's range and filters.
    fn wants(&self, event: &Event) -> bool {
        within(&event.kv.key, &self.key, &self.end)
            && !(if event.deleted {
                self.no_deletes
            } else {
                self.no_puts
            })
    }

    /// Returns a description of each broken guarantee.
    pub fn check(&self, reference: &Reference) -> Vec<String> {
        let mut violations = Vec::new();
        let mut report = |text: String| {
            violations.push(format!(
                "watch of {:?}..{:?} from {} on member {}: {text}",
                self.key, self.end, self.start, self.member
            ));
        };
        let mut last = 0;
        let mut bookmark = 0;
        let mut events: Vec<&Event> = Vec::new();
        for response in &self.responses {
            let compacted = response.compact_revision;
            if compacted > 0 && !self.is_overtaken_by(compacted) {
                report(format!(
                    "not compacted: cancelled for a compaction at {compacted}, but it is at {}",
                    self.next()
                ));
            }
            if response.is_progress() {
                if response.revision < last {
                    report(format!(
                        "not bookmarkable: progress {} after events at {last}",
                        response.revision
                    ));
                }
                bookmark = bookmark.max(response.revision);
                continue;
            }
            let Some(first) = response.events.first() else {
                continue;
            };
            if first.kv.modified == last {
                report(format!("not atomic: revision {last} in two responses"));
            }
            for event in &response.events {
                let revision = event.kv.modified;
                if revision < last {
                    report(format!("not ordered: {revision} after {last}"));
                }
                if revision <= bookmark {
                    report(format!(
                        "not bookmarkable: an event at {revision} after progress {bookmark}"
                    ));
                }
                if !self.wants(event) {
                    report(format!("not filtered: {event:?}"));
                }
                if !self.prev_kv && event.prev.is_some() {
                    report(format!("prev_kv was not requested: {event:?}"));
                }
                last = last.max(revision);
                events.push(event);
            }
            if response.revision < last {
                report(format!(
                    "a header of revision {} with events at {last}",
                    response.revision
                ));
            }
        }
        let to = last.max(bookmark);
        if to > reference.head() {
            report(format!(
                "received revision {to}, the head is {}",
                reference.head()
            ));
        }
        if let Some(difference) = self.first_difference(&events, reference, self.first(), to) {
            report(difference);
        }
        violations
    }

    /// Compares the received events with the reference's from revision `start` through `to`.
    fn first_difference(
        &self,
        events: &[&Event],
        reference: &Reference,
        start: i64,
        to: i64,
    ) -> Option<String> {
        let mut wanted = reference
            .between((start - 1).max(0), to)
            .flat_map(|(_, events)| events)
            .filter(|event| self.wants(event));
        for &event in events {
            let Some(expected) = wanted.next() else {
                return Some(format!("not unique, or invented: {event:?}"));
            };
            let as_requested = Event {
                prev: expected.prev.clone().filter(|_| self.prev_kv),
                ..expected.clone()
            };
            if !reference.allows(event, &as_requested) {
                return Some(format!(
                    "not reliable: {event:?} instead of {as_requested:?}"
                ));
            }
        }
        let missing = wanted.next()?;
        Some(format!("not reliable: up to {to} without {missing:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference() -> (Reference, Vec<Event>) {
        let a = Event::put("a", "1", 2, None);
        let b = Event::put("b", "1", 3, None);
        let c = Event::put("c", "1", 3, None);
        let a2 = Event::put("a", "2", 4, Some(&a));
        let gone = Event::delete(&b, 5);
        let events = vec![a, b, c, a2, gone];
        let mut reference = Reference::default();
        reference.add(2, &events[..1]);
        reference.add(3, &events[1..3]);
        reference.add(4, &events[3..4]);
        reference.add(5, &events[4..]);
        assert!(reference.violations.is_empty());
        (reference, events)
    }

    fn response(events: &[Event]) -> Response {
        Response {
            revision: 5,
            events: events.to_vec(),
            ..Response::default()
        }
    }

    fn progress(revision: i64) -> Response {
        Response {
            revision,
            ..Response::default()
        }
    }

    fn session(responses: Vec<Response>) -> Session {
        Session {
            key: "\0".to_owned(),
            end: "\0".to_owned(),
            start: 2,
            prev_kv: true,
            responses,
            ..Session::default()
        }
    }

    #[test]
    fn a_correct_watch_has_no_violations() {
        let (reference, e) = reference();
        let whole = session(vec![
            response(&e[..1]),
            response(&e[1..3]),
            progress(3),
            response(&e[3..]),
        ]);
        assert_eq!(whole.check(&reference), Vec::<String>::new());
        assert_eq!(whole.delivered(), 5);
        // A stream that ends early is correct as far as it goes.
        let early = session(vec![response(&e[..3])]);
        assert_eq!(early.check(&reference), Vec::<String>::new());
        let later = Session {
            start: 4,
            ..session(vec![response(&e[3..])])
        };
        assert_eq!(later.check(&reference), Vec::<String>::new());
        let puts = Session {
            no_deletes: true,
            key: "b".to_owned(),
            end: "d".to_owned(),
            ..session(vec![response(&e[1..3]), progress(5)])
        };
        assert_eq!(puts.check(&reference), Vec::<String>::new());
    }

    #[test]
    fn only_a_watch_that_a_compaction_has_overtaken_may_be_cancelled() {
        let (reference, events) = reference();
        let cancelled = |compact_revision| Response {
            canceled: true,
            compact_revision,
            ..Response::default()
        };
        let is_right = |session: Session| session.check(&reference).is_empty();

        assert!(is_right(session(vec![cancelled(3)])));
        assert!(!is_right(session(vec![cancelled(2)])));

        // The compaction has taken only the previous values of the next events.
        let later = session(vec![response(&events[..1]), cancelled(3)]);
        assert!(is_right(later.clone()));
        assert!(!is_right(Session {
            prev_kv: false,
            ..later
        }));
    }

    #[test]
    fn each_broken_guarantee_is_found() {
        let (reference, e) = reference();
        let mut without_prev = e[3].clone();
        without_prev.prev = None;
        let cases = [
            ("not ordered", vec![response(&e[3..4]), response(&e[..1])]),
            ("not unique", vec![response(&e), response(&e[4..])]),
            ("not atomic", vec![response(&e[..2]), response(&e[2..3])]),
            ("not reliable", vec![response(&e[..1]), response(&e[3..])]),
            ("not reliable", vec![response(&e[..1]), progress(5)]),
            (
                "not bookmarkable",
                vec![response(&e[..1]), progress(4), response(&e[1..3])],
            ),
            (
                "not reliable",
                vec![response(&e[..3]), response(&[without_prev])],
            ),
        ];
        for (kind, responses) in cases {
            let violations = session(responses).check(&reference);
            assert!(
                violations.iter().any(|violation| violation.contains(kind)),
                "{kind}: {violations:?}"
            );
        }
        let filtered = Session {
            no_puts: true,
            ..session(vec![response(&e)])
        };
        assert!(filtered.check(&reference)[0].contains("not filtered"));
    }
}
