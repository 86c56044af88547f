//! The end-to-end harness: runs the server and the operator beside real etcd and Kubernetes.
//!
//! Tests use [`kubernetes::cluster::Cluster`], and `ballast-e2e up` keeps one running. Each cluster
//! has its own network, mount and process namespaces, so several can run side by side and none
//! leaves anything behind. The harness knows the server and the operator only as programs.

pub mod bench;
pub mod command;
pub mod debian;
pub mod diff;
pub mod etcd_image;
pub mod image;
pub mod images;
pub mod kill_history;
pub mod kubernetes;
pub mod lab;
pub mod lossy;
pub mod markdown;
pub mod members;
pub mod nemesis;
pub mod netns;
pub mod packages;
pub mod paths;
pub mod peers;
pub mod planted;
pub mod process;
pub mod progress;
pub mod slow_reader;
pub mod store_server;
pub mod storm;
pub mod suites;
pub mod tools;
pub mod up;

pub use ballast_testkit::wait;
