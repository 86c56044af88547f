//! The process itself: its threads and tasks, clocks, log, signals, version and exit.
//!
//! Every other layer uses these, the tools included. Nothing here knows of keys or of members.

pub(crate) mod clock;
pub(crate) mod effort;
pub(crate) mod fatal;
pub(crate) mod leftovers;
pub(crate) mod logging;
pub(crate) mod program;
pub(crate) mod progress;
pub(crate) mod signals;
pub(crate) mod tasks;
pub(crate) mod test_seams;
pub(crate) mod threads;
pub(crate) mod version;
