//! Bytes and addresses: URLs, sockets, and the wrappers around a connection below HTTP.

pub mod account;
pub(crate) mod coalesce;
pub(crate) mod connection_limit;
pub(crate) mod grpc_frames;
pub mod http2_frames;
pub(crate) mod intake;
pub(crate) mod lane;
pub(crate) mod last_read;
pub(crate) mod metered;
pub mod ping_limit;
pub(crate) mod receive;
pub(crate) mod receive_timer;
pub(crate) mod srv;
pub(crate) mod status_port;
pub mod stream;
pub(crate) mod ticks;
pub(crate) mod unread;
pub mod url;
