//! etcd's gRPC services, one file each: check, propose or read, header.
//!
//!     mux.rs      which service a request is for; the limit on its size
//!     check.rs    validation      status.rs  our errors as etcd's      header.rs  response headers
//!
//! Not here: what a request does (`apply/`).
//!
//! etcd: server/etcdserver/api/v3rpc.

pub mod auth;
pub mod check;
pub mod cluster;
pub mod deadline;
mod gzip;
pub mod kv;
pub mod lease;
pub mod limit;
pub mod maintenance;
pub mod members;
pub mod messages;
pub mod mux;
pub mod peer;
mod quota;
mod range_stream;
mod require_leader;
mod snapshot;
pub mod watch;

use ballast_api::error::Error;
use ballast_storage::StorageError;
use tonic::Status;

/// Runs storage work that blocks. Damage stops the node.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Status> {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => crate::fatal::stop_on_damage(&error),
        Err(_) => Err(Error::Stopped.into()),
    }
}
