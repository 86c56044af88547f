//! Uses the machine that the harness runs on: its programs, packages, files and namespaces.

pub mod command;
pub mod debian;
pub mod guest;
pub mod interrupt;
pub mod netns;
pub mod packages;
pub mod paths;
pub mod pki;
pub mod process;
pub mod shell;
pub mod tools;
pub(crate) mod volume;
