//! The server binary that cargo built for these tests.

use std::process::Command;

/// The environment is cleared, so that the user's `ETCD_*` variables do not reach the server.
pub(crate) fn ballast() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ballast"));
    command.env_clear();
    command
}
