//! Defines the history of one window (one fault and its recovery), as the checks read it.
//!
//! Times are nanoseconds since the start of the run, all from the harness's clock. The field names
//! are the JSON format that `linearize` parses.

use std::time::{Duration, Instant};

use ballast_testkit::oracles::{Event, Kv};
use serde::{Deserialize, Serialize};

use crate::wait;

/// The run's clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    pub fn start() -> Self {
        Self(wait::now())
    }

    pub fn now_ns(&self) -> i64 {
        self.0.elapsed().as_nanos() as i64
    }
}

/// Converts a duration to the history's unit of time.
pub fn nanoseconds(time: Duration) -> i64 {
    time.as_nanos() as i64
}

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    Put,
    Delete,
    /// A linearizable read of a key or a range.
    Read,
    /// A serializable read. `stale.rs` checks it; porcupine does not.
    Stale,
    /// Puts `key` if its mod revision is `compare`, and otherwise reads it.
    Cas,
    /// Like `Cas`, but deletes the key.
    CasDelete,
    /// Puts `key` and deletes `other` in one transaction.
    Pair,
    Grant,
    Revoke,
}

/// One request, and its response if there was one.
#[expect(clippy::struct_excessive_bools, reason = "mirrors a flat JSON record")]
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Op {
    pub client: usize,
    pub member: usize,
    pub kind: Kind,
    pub key: String,
    /// The end of a range, or empty.
    pub end: String,
    /// The other key of a pair.
    pub other: String,
    /// Unique within the run.
    pub value: String,
    pub lease: i64,
    pub compare: i64,
    /// Whether `prev_kv` was requested.
    pub prev: bool,
    /// When the request was sent.
    pub call: i64,
    /// When the response arrived; meaningless unless `known`.
    pub back: i64,
    /// Whether the outcome is known.
    pub known: bool,
    /// Whether the response was "lease not found".
    pub no_lease: bool,
    /// The revision in the response header.
    pub revision: i64,
    /// Whether a transaction's compare succeeded.
    pub succeeded: bool,
    pub deleted: i64,
    pub kvs: Vec<Kv>,
}

impl Op {
    pub fn new(client: usize, member: usize, kind: Kind, key: &str) -> Self {
        Self {
            client,
            member,
            kind,
            key: key.to_owned(),
            end: String::new(),
            other: String::new(),
            value: String::new(),
            lease: 0,
            compare: 0,
            prev: false,
            call: 0,
            back: 0,
            known: false,
            no_lease: false,
            revision: 0,
            succeeded: false,
            deleted: 0,
            kvs: Vec::new(),
        }
    }

    /// Whether this is a write of unknown outcome.
    pub fn is_unknown_write(&self) -> bool {
        !self.known && !matches!(self.kind, Kind::Read | Kind::Stale)
    }
}

/// The history of one fault, which starts and ends with a healthy cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Window {
    pub number: usize,
    pub fault: String,
    /// The revision before the window. `kvs` holds the keys at that revision.
    pub revision: i64,
    pub kvs: Vec<Kv>,
    /// The window's requests, preceded by earlier writes whose outcome is still unknown.
    pub ops: Vec<Op>,
    pub events: Vec<Event>,
    pub begun: i64,
    pub ended: i64,
}
