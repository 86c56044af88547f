//! Bytes and addresses: URLs, sockets, and the wrappers around a connection below HTTP.

pub mod account;
pub mod coalesce;
pub mod connection_limit;
pub mod grpc_frames;
pub mod http2_frames;
pub mod ping_limit;
pub mod receive;
pub mod srv;
pub mod stream;
pub mod url;
