//! The stages of a pass over a StoreCluster. `controller/cluster.rs` runs them in this order:
//!
//! ```text
//! validate -> desired -> observe -> view -> plan -> build + apply -> status
//! ```

pub(crate) mod apply;
pub mod build;
pub(crate) mod cleanup;
pub mod desired;
pub mod effective;
pub mod memory;
pub(crate) mod observe;
pub(crate) mod ownership;
pub mod plan;
pub mod quorum;
pub mod status;
pub mod turns;
pub mod validate;
pub(crate) mod version;
pub mod view;
pub mod wait;
