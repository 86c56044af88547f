//! Turns StoreCluster objects into running, backed-up, defragmented stores.
//!
//! ```text
//! controller/  runs the passes             plugin/  `kubectl ballast`
//! cluster/     stages of a StoreCluster    agent/   runs inside helper pods
//! backup/      stages of a StoreBackup     crd/     the API
//! ```
//!
//! The operator decides from what it observes, never from what it remembers. A "pass" is one
//! reconciliation of one object: it reads the state, plans one step, applies it and writes the
//! status.

pub mod agent;
pub mod backup;
pub mod clock;
pub mod cluster;
pub mod controller;
pub mod crd;
pub mod crdgen;
pub mod http;
pub mod install;
pub mod leader;
pub mod objects;
pub mod plugin;
pub(crate) mod pod_state;
pub mod quantity;
pub mod release;
pub mod run;
pub(crate) mod schedule;
pub mod store;
pub mod tls;
