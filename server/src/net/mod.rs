//! Bytes and addresses: URLs, sockets, and the wrappers around a connection below HTTP.

pub mod grpc_frames;
