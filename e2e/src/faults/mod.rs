//! Gives a server a network and a disk that a test can break.

pub mod delay;
pub mod memory_limit;
pub mod network;
pub mod power_cut_fs;
pub mod throttle;
