//! The end-to-end harness: runs the server and the operator beside real etcd and Kubernetes.
//!
//! Tests use [`kubernetes::cluster::Cluster`], and `ballast-e2e up` keeps one running. Each cluster
//! has its own network, mount and process namespaces, so several can run side by side and none
//! leaves anything behind. The harness knows the server and the operator only as programs.

pub mod checks;
pub mod diff;
pub mod faults;
pub mod host;
pub mod images;
pub mod kubernetes;
pub mod load;
pub mod markdown;
pub mod nemesis;
pub mod planted;
pub mod progress;
pub mod servers;
pub mod suites;
pub mod up;
pub mod upstream;

pub use ballast_testkit::wait;
