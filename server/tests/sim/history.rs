//! Records the clients' requests and responses, and checks that they are linearizable.
//!
//! Every response carries a store revision, so the order of operations is known. Two checks remain:
//!
//! - Real time: a read's revision is at least the highest that any client had received when the
//!   request was sent. A write's revision is above it.
//! - Contents: the events that follow from the log match the acknowledged writes, and each read
//!   returned the value at its revision.
//!
//! A write with an unknown outcome may appear among the events at most once, under the same
//! real-time rule.

use std::collections::{BTreeMap, BTreeSet};

use ballast_testkit::oracles::Event;
use ballast_testkit::oracles::reference::Reference;
use parking_lot::Mutex;

use crate::clients::KEY_PREFIX;
use crate::findings::Findings;

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Put {
        key: String,
        value: String,
    },
    Get {
        key: String,
    },
    /// A put if the key's mod revision is still `at`, otherwise a read.
    Swap {
        key: String,
        at: i64,
        value: String,
    },
    Delete {
        key: String,
    },
}

impl Request {
    fn key(&self) -> &str {
        match self {
            Request::Put { key, .. }
            | Request::Get { key }
            | Request::Swap { key, .. }
            | Request::Delete { key } => key,
        }
    }

    /// Whether this request could have caused the event. An empty value stands for a deletion.
    fn could_write(&self, writes: &Writes, revision: i64, key: &str, value: &str) -> bool {
        let before = || value_at(writes, key, revision - 1).map_or(0, |(at, _)| at);
        self.key() == key
            && match self {
                Request::Put { value: own, .. } => own == value,
                Request::Swap { value: own, at, .. } => own == value && *at == before(),
                Request::Delete { .. } => value.is_empty() && before() != 0,
                Request::Get { .. } => false,
            }
    }
}

/// Key and value by revision.
type Writes = BTreeMap<i64, (String, String)>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The revision of the write.
    Wrote(i64),
    /// The store's revision, and the key's mod revision and value.
    Read(i64, Option<(i64, String)>),
    /// The request failed or timed out. It may have been applied, or may still be.
    Unknown,
}

#[derive(Debug)]
struct Op {
    request: Request,
    /// The highest revision that any client had received when this request was sent.
    known: i64,
    reply: Option<Reply>,
}

#[derive(Debug, Default)]
pub(crate) struct History(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    ops: Vec<Op>,
    known: i64,
    tally: Tally,
}

/// How many requests have ended, and how.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) writes: usize,
    pub(crate) reads: usize,
    pub(crate) renewals: usize,
    pub(crate) failed: usize,
}

impl Tally {
    pub(crate) fn has_more_of_each_than(self, before: Self) -> bool {
        self.writes > before.writes && self.reads > before.reads
    }
}

impl History {
    pub(crate) fn begin(&self, request: Request) -> usize {
        let mut state = self.0.lock();
        let known = state.known;
        state.ops.push(Op {
            request,
            known,
            reply: None,
        });
        state.ops.len() - 1
    }

    pub(crate) fn count_renewal(&self, is_served: bool) {
        let tally = &mut self.0.lock().tally;
        tally.renewals += usize::from(is_served);
        tally.failed += usize::from(!is_served);
    }

    pub(crate) fn end(&self, number: usize, reply: Reply, findings: &Findings) {
        let mut state = self.0.lock();
        let op = &mut state.ops[number];
        let (in_time, revision) = match reply {
            Reply::Wrote(revision) => (revision > op.known, revision),
            Reply::Read(revision, _) => (revision >= op.known, revision),
            Reply::Unknown => (true, 0),
        };
        let line = format!("op {number} {:?}: {reply:?}", op.request);
        findings.note(&line);
        if !in_time {
            findings.violated(format!(
                "{line} is stale: revision {} had been observed",
                op.known
            ));
        }
        let is_get = matches!(op.request, Request::Get { .. });
        let has_failed = reply == Reply::Unknown;
        op.reply = Some(reply);
        match (has_failed, is_get) {
            (true, _) => state.tally.failed += 1,
            (false, true) => state.tally.reads += 1,
            (false, false) => state.tally.writes += 1,
        }
        state.known = state.known.max(revision);
    }

    /// The number of requests, and the number with a known outcome.
    pub(crate) fn counts(&self) -> (usize, usize) {
        let state = self.0.lock();
        let known = state
            .ops
            .iter()
            .filter(|op| !matches!(op.reply, None | Some(Reply::Unknown)));
        (state.ops.len(), known.count())
    }

    pub(crate) fn tally(&self) -> Tally {
        self.0.lock().tally
    }

    /// Checks all responses against the events of the clients' keys.
    pub(crate) fn verify(&self, reference: &Reference, findings: &Findings) {
        let revisions = reference.between(0, reference.head());
        let events = revisions.flat_map(|(_, events)| events);
        let events: Vec<_> = events
            .filter(|event| event.kv.key.starts_with(KEY_PREFIX))
            .collect();

        let state = self.0.lock();
        let writes: Writes = events
            .iter()
            .map(|event| (event.kv.modified, pair(event)))
            .collect();
        if writes.len() != events.len() {
            findings.violated("two events have the same revision");
        }
        let mut written = BTreeSet::new();
        for (revision, (key, value)) in &writes {
            if !value.is_empty() && !written.insert(value) {
                findings.violated(format!("{value} was written twice, at {revision} again"));
            }
            let requested = state.ops.iter().any(|op| {
                op.request.could_write(&writes, *revision, key, value)
                    && op.known < *revision
                    && !matches!(op.reply, Some(Reply::Wrote(other)) if other != *revision)
            });
            if !requested {
                findings.violated(format!("no client wrote {value:?} to {key} at {revision}"));
            }
        }
        for (number, op) in state.ops.iter().enumerate() {
            let key = op.request.key();
            let is_consistent = match &op.reply {
                Some(Reply::Wrote(revision)) => {
                    let event = writes.get(revision);
                    event.is_some_and(|(k, v)| op.request.could_write(&writes, *revision, k, v))
                }
                Some(Reply::Read(revision, found)) => *found == value_at(&writes, key, *revision),
                Some(Reply::Unknown) | None => true,
            };
            if !is_consistent {
                findings.violated(format!(
                    "op {number} contradicts the store's events: {op:?}"
                ));
            }
        }
    }
}

/// The key and the value, which is empty for a deletion.
fn pair(event: &Event) -> (String, String) {
    (event.kv.key.clone(), event.kv.value.clone())
}

fn value_at(writes: &Writes, key: &str, revision: i64) -> Option<(i64, String)> {
    let (at, (_, value)) = writes
        .range(..=revision)
        .rev()
        .find(|(_, (of, _))| of == key)?;
    (!value.is_empty()).then(|| (*at, value.clone()))
}
