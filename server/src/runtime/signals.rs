//! Lets a tool finish or undo its work when it is signalled.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// From now on SIGINT and SIGTERM complete the returned future instead of ending the process.
pub(crate) fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Lets a command that must undo or finish its work outlive its terminal. Tokio never removes the
/// handler.
pub(crate) fn survive_hangup() -> io::Result<()> {
    signal(SignalKind::hangup()).map(drop)
}
