//! Delivers committed events to watchers.
//!
//!     apply --notify--> ring --> dispatcher --(synced watchers)--> mailboxes --> rpc/watch/
//!                        |                                            ^
//!                        +--> catch-up <-- View::events (history) ----+
//!
//! - `stream.rs` registers watchers, `hub.rs` dispatches commits to them, and `catch_up.rs` serves
//!   the unsynced ones: from the index (`look_up.rs`) or by shared reads of the history
//!   (`passes.rs`). `hand_over.rs` delivers what either has found.
//! - `watcher_set.rs` finds the watchers of a key; `mailbox.rs` queues events for one stream.
//! - `commit.rs` and `ring.rs` hold the shared events; `frame.rs` encodes a response.
//! - `read_progress.rs` triggers progress notifications after a read.
//! - `local.rs` is a watch for services inside the server.
//!
//! Promises: a watcher receives every event of its range from its start revision on, once and in
//! order (invariant 4), or is cancelled as compacted. A commit never waits for a watcher. Each
//! stream's queue is bounded.
//! Not here: the gRPC stream and its requests (`rpc/watch/`).
//!
//! etcd: server/storage/mvcc/watchable_store.go, which wraps the store. The hub is separate from
//! it.

mod backlog;
mod catch_up;
mod commit;
pub(crate) mod frame;
mod hand_over;
mod hub;
mod local;
mod look_up;
mod mailbox;
mod metrics;
mod passes;
mod read_progress;
mod ring;
mod start;
mod stream;
mod watcher_set;

pub use backlog::Backlog;
pub(crate) use commit::Commit;
pub use frame::HeaderIds;
pub use hub::Hub;
pub(crate) use local::{LocalWatch, WatchEnd};
pub(crate) use mailbox::{Delivery, Events};
pub use metrics::WatchMetrics;
pub(crate) use read_progress::key_digest;
pub(crate) use stream::{CreateWatch, StreamHandle};
pub(crate) use watcher_set::{KeyRange, WatcherId};
