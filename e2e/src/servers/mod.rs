//! Runs members of etcd, or of the server under test, alone or as a cluster.

pub mod archiver;
pub mod buckets;
pub mod members;
pub mod names;
pub mod released;
pub mod store_server;
