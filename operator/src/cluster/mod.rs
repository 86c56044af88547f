//! The stages of a pass over a StoreCluster. `controller/cluster.rs` runs them in this order:
//!
//! ```text
//! validate -> desired -> observe -> view -> plan -> build + apply -> status
//! ```

pub(crate) mod apply;
pub(crate) mod backup_claim;
pub(crate) mod cleanup;
pub mod effective;
pub mod memory;
pub(crate) mod observe;
pub(crate) mod ownership;
pub mod plan;
pub mod shared_claims;
pub mod status;
pub mod turns;

pub use ballast_operator_core::cluster::{
    archive_status, build, desired, helper_pod, lost_node, node_fit, quorum, quota, validate,
    version, view, wait,
};
