//! Records a run's trace, and checks Raft's safety properties as the run proceeds.
//!
//! - State machine safety: members apply the same entry, of the same term, at each index.
//! - Election safety: each term has at most one leader.
//!
//! The trace has a line for every observable event. Runs of the same seed have the same trace.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::LogPosition;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

use crate::expected::Expected;

#[derive(Debug, Default)]
pub(crate) struct Findings {
    state: Mutex<State>,
    expected: Mutex<Expected>,
}

#[derive(Debug, Default)]
struct State {
    trace: Vec<String>,
    violations: Vec<String>,
    /// For each index: the term, the checksum, and the member that applied it first.
    applied: BTreeMap<u64, (u64, u64, String)>,
    /// The leader of each term.
    leaders: BTreeMap<u64, String>,
}

impl Findings {
    /// Adds a line to the trace, with the simulated time.
    pub(crate) fn note(&self, line: impl AsRef<str>) {
        // Outside a host there is no simulated clock, and `World::note` adds the time.
        let at = turmoil::sim_elapsed().map_or(String::new(), |at| format!("{} ", at.as_micros()));
        self.state
            .lock()
            .trace
            .push(format!("{at}{}", line.as_ref()));
    }

    pub(crate) fn violated(&self, what: impl Into<String>) {
        let what = what.into();
        self.note(&what);
        self.state.lock().violations.push(what);
    }

    /// What the store must hold after the requests that have been applied so far.
    pub(crate) fn expected(&self) -> MutexGuard<'_, Expected> {
        self.expected.lock()
    }

    pub(crate) fn applied_request(
        &self,
        member: &str,
        at: LogPosition,
        request: &InternalRaftRequest,
    ) {
        let is_first = !self.state.lock().applied.contains_key(&at.index);
        if is_first {
            self.expected().apply(request);
        }
        self.applied(member, at, &request.encode_to_vec());
    }

    pub(crate) fn applied(&self, member: &str, at: LogPosition, bytes: &[u8]) {
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        let sum = hasher.finish();
        self.note(format!(
            "{member} applies {} of term {}: {sum:016x}",
            at.index, at.term
        ));
        let first = {
            let mut state = self.state.lock();
            let first = state
                .applied
                .entry(at.index)
                .or_insert_with(|| (at.term, sum, member.to_owned()));
            first.clone()
        };
        if (first.0, first.1) != (at.term, sum) {
            self.violated(format!(
                "{member}'s entry {} of term {} differs from {}'s of term {}",
                at.index, at.term, first.2, first.0
            ));
        }
    }

    pub(crate) fn leads(&self, member: &str, term: u64) {
        let first = {
            let mut state = self.state.lock();
            let first = state.leaders.entry(term);
            first.or_insert_with(|| member.to_owned()).clone()
        };
        if first != member {
            self.violated(format!("in term {term} both {first} and {member} lead"));
        }
    }

    /// The number of terms that had a leader.
    pub(crate) fn terms(&self) -> usize {
        self.state.lock().leaders.len()
    }

    pub(crate) fn is_violated(&self) -> bool {
        !self.state.lock().violations.is_empty()
    }

    /// Returns the trace and the violations.
    pub(crate) fn take(&self) -> (Vec<String>, Vec<String>) {
        let mut state = self.state.lock();
        (
            std::mem::take(&mut state.trace),
            std::mem::take(&mut state.violations),
        )
    }
}
