//! A holdup: a pod or a claim of the store for which Kubernetes has not yet done what was asked.

use crate::cluster::wait::DEADLINE_SECS;

/// What Kubernetes has yet to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Awaited {
    PodStart,
    /// The pod's grace period is over, and its node has not confirmed the stop.
    PodStop,
    /// The pod has stopped, and finalizers keep its name taken.
    PodRemoval,
    ClaimBinding,
    ClaimExpansion,
}

/// A wait of the store's pods for nodes, which an autoscaler may end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeWait {
    /// A pod has had no node since this time.
    Since(i64),
    /// A pod got its node late, at this time. The wait has used up part of its other deadlines.
    EndedAt(i64),
}

/// What Kubernetes says about a holdup, in its own words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Account {
    /// Something fails, or stands in the way.
    Complaint(String),
    /// Nothing is known to fail.
    State(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holdup {
    pub name: String,
    pub awaited: Awaited,
    pub since: i64,
    pub account: Account,
    /// The object serves backups or the archive, which have conditions of their own.
    pub is_for_backups: bool,
}

impl Holdup {
    /// How long Kubernetes gets to overcome what it complains of. Many complaints pass, such as
    /// that of a volume which is still attached to another node.
    pub const COMPLAINT_SECS: i64 = 60;

    pub fn is_overdue(&self, now: i64) -> bool {
        let deadline_secs = match (&self.account, self.awaited) {
            (Account::Complaint(_), _) => Self::COMPLAINT_SECS,
            // The wait `VolumeResizing` has a longer deadline of its own.
            (Account::State(_), Awaited::ClaimExpansion) => return false,
            (Account::State(_), _) => DEADLINE_SECS,
        };
        now - self.since >= deadline_secs
    }

    pub fn words(&self) -> &str {
        let (Account::Complaint(words) | Account::State(words)) = &self.account;
        words
    }

    /// Names the object, what it lacks, Kubernetes' reason, and the command that tells more.
    pub fn describe(&self) -> String {
        let (kind, lack) = match self.awaited {
            Awaited::PodStart => ("pod", "does not start"),
            Awaited::PodStop => ("pod", "does not stop"),
            Awaited::PodRemoval => ("pod", "is not removed"),
            Awaited::ClaimBinding => ("pvc", "gets no volume"),
            Awaited::ClaimExpansion => ("pvc", "does not grow"),
        };
        let (name, words) = (&self.name, self.words());
        format!("{kind} {name} {lack}: {words}; see `kubectl describe {kind} {name}`")
    }
}
