//! Turns StoreCluster objects into running, backed-up, defragmented stores.
//!
//! ```text
//! controller/  runs the passes             ../core    the API, the clients and the agent
//! cluster/     stages of a StoreCluster    ../plugin  `kubectl ballast`
//! backup/      stages of a StoreBackup
//! ```
//!
//! The operator decides from what it observes, never from what it remembers. A "pass" is one
//! reconciliation of one object: it reads the state, plans one step, applies it and writes the
//! status.

pub mod backup;
pub mod cli;
pub mod cluster;
pub mod controller;
pub mod crdgen;
pub mod http;
pub mod install;
pub mod leader;
pub mod release;
pub mod run;

pub use ballast_operator_core::{
    advice, agent, clock, crd, objects, pod_state, quantity, schedule, store, tls,
};
