//! Moves the keys of one prefix from a running store to a snapshot file, and back into one.

mod restore;
mod save;

pub(crate) use restore::{Order, restore};
pub(crate) use save::save;
