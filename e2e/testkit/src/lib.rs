//! What every test of a running server needs: members, clusters, ports, waiting and clients.
//!
//! The tests in `server/tests` and the suites in `e2e` build on this crate. It links neither the
//! server nor Kubernetes' client, and runs real etcd as well as Ballast.

pub mod advice;
pub mod client;
pub mod compressed;
pub mod data;
pub mod deployment;
pub mod dynamic;
pub mod frozen;
pub mod grammar;
pub mod http;
pub mod machine;
pub mod members;
pub mod model;
pub mod oracles;
pub mod part;
pub mod ports;
pub mod process;
pub mod s3;
pub mod seed;
pub mod server;
pub mod skip;
pub mod wait;
