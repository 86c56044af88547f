//! Bytes, addresses and identities, for clients and peers alike.
//!
//! - `caller` identifies the sender of a request.
//! - `dial` makes outgoing connections.
//! - `net` has URLs, sockets, and the limits on a connection.
//! - `tls` loads certificates, and verifies those of others.
//!
//! Nothing here knows what a request means.

pub mod caller;
pub mod dial;
pub mod net;
pub mod tls;
