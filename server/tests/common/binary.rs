//! The server binary that cargo built for these tests.

use std::process::Command;

/// The environment is cleared, so that the user's `ETCD_*` variables do not reach the server.
/// `BALLAST_TEST_SERVER` names another program to test, such as a script that starts an emulator.
pub(crate) fn ballast() -> Command {
    let other = std::env::var_os("BALLAST_TEST_SERVER");
    let mut command = Command::new(other.unwrap_or_else(|| env!("CARGO_BIN_EXE_ballast").into()));
    command.env_clear();
    command
}
