//! Ends the process when the member must not go on: damaged storage, or a cluster that is too new.

use ballast_storage::StorageError;

use crate::version::TooOld;

/// Calls [`stop_on_damage`], unless the error only says that the store has already stopped.
pub fn stop_on_storage_error(error: &StorageError) {
    if !matches!(error, StorageError::Stopped { .. }) {
        stop_on_damage(error);
    }
}

/// Logs a storage failure and exits, before anything is acknowledged on top of damaged data.
pub fn stop_on_damage(error: &StorageError) -> ! {
    tracing::error!(error = %error, "storage failed; stopping this member");
    std::process::exit(1);
}

/// Exits because the cluster version has risen above what this build supports.
pub fn stop_as_too_old(error: TooOld) -> ! {
    tracing::error!(%error, "stopping this member");
    std::process::exit(1);
}
