//! Tracks leases, their attached keys and, on the leader, their expiry.
//!
//! Promises: the state that apply changes is equal on all replicas; the clock decides only when the
//! leader *proposes* a revocation or a checkpoint.
//! Not here: the records on disk (`apply/lease.rs`) and the RPCs (`rpc/lease`).
//!
//! etcd: server/lease.

mod keys;
pub(crate) mod lessor;

pub use keys::LeaseKeys;
pub use lessor::{Lessor, Renewal};

/// Why a lease is not granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrantError {
    /// The id 0 means "no lease".
    ZeroId,
    TtlTooLarge,
    Exists,
}
