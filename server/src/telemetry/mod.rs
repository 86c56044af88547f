//! What a member tells about its work: the `audit` log, `metrics`, and the `spans` of traces.
//!
//! Nothing here may make a request wait. The log itself is in `runtime`.

pub(crate) mod audit;
pub(crate) mod metrics;
pub(crate) mod spans;
