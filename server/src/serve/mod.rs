//! Everything between a member's sockets and its requests.
//!
//! - `connections` accepts connections, and routes their calls to one of the others.
//! - `gateway` turns JSON into gRPC calls.
//! - `rpc` implements etcd's gRPC services, and the peers' service.
//! - `http` answers health checks, and serves metrics and profiles.
//!
//! A handler validates and encodes. What needs the rest of the member belongs in `request`.

pub mod connections;
pub(crate) mod gateway;
pub(crate) mod http;
pub mod rpc;
