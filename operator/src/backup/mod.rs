//! The pure stages of a pass over a StoreBackup. `controller/backup/` runs them.
//!
//! The data never passes through the operator. A pod fetches it from the store (`agent/`) and
//! reports the result in its termination message.

pub mod build;
pub(crate) mod check;
pub(crate) mod plan;
pub(crate) mod record;
pub(crate) mod status;
pub(crate) mod step;
pub(crate) mod verify;
pub(crate) mod view;
