//! What the server, the operator and the plugin read and print in the same way.
//!
//! Not here: sizes. The server's tools write them as etcdctl does, the others as Kubernetes does.

pub mod duration;
mod escape;
pub mod kube_value;
pub mod loss;
pub mod mirror;
pub mod mismatch;
pub mod slow;
pub mod top;
pub mod yaml;

pub use escape::{escape_controls, escape_lines, shell_word};
