//! Uses the machine that the harness runs on: its programs, packages, folders and namespaces.

pub mod command;
pub mod debian;
pub mod netns;
pub mod packages;
pub mod paths;
pub mod process;
pub mod tools;
