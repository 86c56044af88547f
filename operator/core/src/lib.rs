//! Describes and reaches a store on Kubernetes, for the operator and for `kubectl ballast`.
//!
//! ```text
//! crd/      the API                              store/  calls to members
//! cluster/  a store's spec, state and objects    agent/  runs inside helper pods
//! ```
//!
//! Nothing here decides what to do to a store: the planner is in `operator/src`.

pub mod advice;
pub mod agent;
pub mod clock;
pub mod cluster;
pub mod crd;
pub mod objects;
pub mod pod_state;
pub mod quantity;
pub mod schedule;
pub mod store;
pub mod tls;
