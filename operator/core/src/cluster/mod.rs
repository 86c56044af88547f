//! Describes a StoreCluster: what its spec asks for, what exists, and the objects that it needs.
//!
//! The stages that observe, plan and act are in `operator/src/cluster`.

pub mod archive_status;
pub mod build;
pub mod desired;
pub mod helper_pod;
pub mod lost_node;
pub mod node_fit;
pub mod quorum;
pub mod quota;
pub mod validate;
pub mod version;
pub mod view;
pub mod wait;
