//! Ends the process when the member must not go on: damaged storage, or a cluster that is too new.

use ballast_storage::StorageError;

use crate::version::TooOld;

/// [`stop_on_damage`], unless the store is only being closed, or stops already because of another error.
pub fn stop_if_damaged(error: &StorageError) {
    if !matches!(error, StorageError::Stopped { .. }) {
        stop_on_damage(error);
    }
}

/// The disk cannot be trusted any more: say so, and end the process before anything is acknowledged on top of it.
pub fn stop_on_damage(error: &StorageError) -> ! {
    tracing::error!(error = %error, "storage failed; stopping this member");
    std::process::exit(1);
}

/// Exits because the cluster version has risen above what this build supports.
pub fn stop_as_too_old(error: TooOld) -> ! {
    tracing::error!(%error, "stopping this member");
    std::process::exit(1);
}
