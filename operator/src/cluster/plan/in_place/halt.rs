//! Says what keeps a restore from its next phase.
//!
//! A phase is a list of conditions. Each one that does not hold yet returns a `Halt` as its error,
//! so `?` ends the pass at the first of them, and the next pass checks them all again.

use crate::cluster::plan::{InPlaceStep, Step};
use crate::cluster::wait::Reason;

pub(super) enum Halt {
    /// This step must be taken first.
    Step(Box<Step>),
    Wait {
        reason: Reason,
        why: String,
        /// The members that the user could declare stopped, to end the wait.
        unreachable_members: Vec<String>,
    },
    /// The restore ends for this reason, and the store keeps its old data.
    Failed(String),
}

impl Halt {
    /// An ordinary wait, as for a pod or a backup.
    pub(super) fn wait(why: impl Into<String>) -> Self {
        Self::Wait {
            reason: Reason::RestoringInPlace,
            why: why.into(),
            unreachable_members: Vec::new(),
        }
    }

    /// A short wait during which the store is closed.
    pub(super) fn store_closed(why: impl Into<String>) -> Self {
        Self::Wait {
            reason: Reason::StoreClosed,
            why: why.into(),
            unreachable_members: Vec::new(),
        }
    }

    /// A wait that lasts until these members are mended, or the user declares them stopped.
    pub(super) fn needs_decision(why: String, unreachable_members: Vec<String>) -> Self {
        Self::Wait {
            reason: Reason::RestoreNeedsDecision,
            why,
            unreachable_members,
        }
    }
}

impl From<InPlaceStep> for Halt {
    fn from(step: InPlaceStep) -> Self {
        Self::Step(Box::new(step.into()))
    }
}
