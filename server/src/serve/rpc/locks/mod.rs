//! Implements the Lock and Election services, which share one queue on top of KV and Lease.

mod election;
mod lock;
mod queue;

pub(super) use election::ElectionService;
pub(super) use lock::LockService;
