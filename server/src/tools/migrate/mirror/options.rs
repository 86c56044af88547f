//! What the user asks of a cut-over.

use std::time::Duration;

use super::Successor;

#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// How long the source may refuse writes before the cut-over gives up.
    pub(crate) timeout: Duration,
    pub(crate) stop: Stop,
    /// The names or IDs of the members for whose stop a person vouches.
    pub(crate) stopped: Vec<String>,
    /// The new store's quota.
    pub(crate) quota_bytes: u64,
    /// Whether the operator's pod runs the command. An earlier attempt in the journal then forbids
    /// a new one: the kubelet restarts the command, and one request must not block writes twice.
    pub(crate) for_operator: bool,
    pub(crate) successor: Successor,
}

/// Says who makes sure that the source stops before the copy serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// The user stops the source afterwards. No plan is checked, and the endpoints need not lead to
    /// every member.
    Unchecked,
    /// The cut-over waits until no member answers.
    Awaited,
    /// The caller sees to the stop afterwards. The plan is checked, so the endpoints must lead to
    /// every member.
    ByCaller,
}
