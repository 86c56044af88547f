//! Breaks what a server relies on (its disk, network, process or readers), and checks the outcome.

pub mod crash_rounds;
pub mod kill_history;
pub mod network;
pub mod power_cut_fs;
pub mod slow_reader;
