//! What a member tells about its work: the `audit` log, `metrics`, and the `spans` of traces.
//!
//! `command` lists the replicated commands. It is here, below the code that applies them, because
//! metrics and spans name each command too.
//!
//! Nothing here may make a request wait. The log itself is in `runtime`.

pub(crate) mod audit;
pub(crate) mod command;
pub(crate) mod metrics;
pub(crate) mod spans;
