//! What the server, the operator and the plugin read and print in the same way.
//!
//! Not here: printing sizes. The server's tools follow etcdctl in that, and the others Kubernetes.

pub mod command_line;
pub mod duration;
mod escape;
pub mod kube_value;
pub mod loss;
pub mod mirror;
pub mod mismatch;
pub mod path;
pub mod release;
pub mod size;
pub mod slow;
pub mod top;
mod words;
pub mod yaml;

pub use escape::{escape_controls, escape_lines, shell_word};
pub use words::{closest, counted, unquoted};
