//! Implements etcd's gRPC services and the peer service.
//!
//! - Each service has a file or a folder. A handler validates its request, then proposes it or
//!   reads from the store.
//! - Above the services, `mux.rs` routes each client call. Below them, `wire/` reads and writes it.
//!
//! Not here: what a command does (`apply/`); proposing, reading, response headers and the mapping
//! of errors, which all services share (`request/`).
//!
//! etcd: server/etcdserver/api/v3rpc.

pub(crate) mod archive;
pub(crate) mod auth;
pub(crate) mod cluster;
mod insight;
pub mod kv;
pub mod lease;
mod locks;
pub(crate) mod maintenance;
pub(crate) mod mux;
pub mod peer;
pub mod peer_access;
mod reflection;
pub(crate) mod watch;
pub mod wire;

use ballast_api::error::Error;
use ballast_storage::StorageError;
use tonic::Status;

/// Runs storage work on a blocking thread. Damaged data stops the member.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Status> {
    match crate::runtime::tasks::blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(crate::request::status::from_storage(&error)),
        Err(_) => Err(Error::Stopped.into()),
    }
}
