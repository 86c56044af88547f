//! Implements etcd's gRPC services and the peer service, one file each.
//!
//! - Services: `kv.rs`, `watch.rs`, `lease.rs`, `cluster.rs`, `maintenance.rs`, `auth.rs`,
//!   `insight.rs`, `reflection.rs`, `peer.rs`. A handler validates its request, then proposes it or
//!   reads from the store.
//! - `lock.rs` and `election.rs` are built on the KV service, through `lock_queue.rs`.
//! - Around every client call: `mux.rs` routes it, applying `gzip.rs`, `limit.rs`, `deadline.rs`
//!   and `require_leader.rs`. `direct.rs` reads and writes the messages of KV and Lease calls.
//! - Parts of handlers: `check.rs`, `quota.rs`, `members.rs`, `range_stream.rs`, `snapshot.rs`,
//!   `login.rs`.
//!
//! Not here: what a command does (`apply/`); proposing, reading, response headers and the mapping
//! of errors, which all services share (`context/`).
//!
//! etcd: server/etcdserver/api/v3rpc.

pub mod auth;
pub mod check;
pub mod cluster;
pub mod deadline;
pub mod direct;
pub mod election;
mod gzip;
mod insight;
pub mod kv;
pub mod lease;
pub mod limit;
pub mod lock;
mod lock_queue;
mod login;
pub mod maintenance;
pub mod members;
pub mod messages;
pub mod mux;
pub mod peer;
mod quota;
mod range_stream;
mod reflection;
mod require_leader;
mod snapshot;
mod supervision;
pub mod watch;

use ballast_api::error::Error;
use ballast_storage::StorageError;
use tonic::Status;

/// Runs storage work on a blocking thread. A storage error stops the member.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Status> {
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => crate::fatal::stop_on_damage(&error),
        Err(_) => Err(Error::Stopped.into()),
    }
}
