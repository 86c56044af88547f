//! Loads that several suites put on a server, each with the check of what the server made of it.

pub mod crash_rounds;
pub mod kill_history;
pub mod slow_reader;
pub mod small_members;
