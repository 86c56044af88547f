//! Ends the process when the member must not go on, and chooses its exit status.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use ballast_api::supervision::{ExitReason, exit};
use ballast_storage::error::Cause;
use ballast_storage::{StorageError, invariant};

use crate::runtime::version::TooOld;

/// `--detailed-exit-status`. It is process-wide because any thread may end the process.
static DETAILED: AtomicBool = AtomicBool::new(false);

/// Why the server exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command line cannot be parsed.
    Usage,
    BadConfig,
    Damaged,
    DataLost,
    DiskFull,
    Removed,
    /// The disk was set back, and the leader holds all that is on it.
    SetBack,
    /// The disk was set back, and may hold writes that the leader lacks.
    SetBackWithOwnWrites,
    Failure,
}

impl Exit {
    /// Chooses between the statuses of [`exit`] and etcd's.
    pub fn set_detailed(detailed: bool) {
        DETAILED.store(detailed, Ordering::Relaxed);
    }

    /// What the last log line tells a supervisor beyond the exit status.
    pub fn reason(self) -> Option<ExitReason> {
        matches!(self, Self::SetBack | Self::SetBackWithOwnWrites).then_some(ExitReason::SetBack)
    }

    fn status(self) -> u8 {
        let (detailed, etcd) = match self {
            Self::Usage => (exit::BAD_CONFIG, 2),
            Self::BadConfig => (exit::BAD_CONFIG, 1),
            Self::Damaged => (exit::DAMAGED, 1),
            Self::DataLost | Self::SetBack => (exit::DATA_LOST, 1),
            Self::DiskFull => (exit::DISK_FULL, 1),
            Self::Removed => (exit::REMOVED, 0),
            Self::Failure | Self::SetBackWithOwnWrites => (1, 1),
        };
        if DETAILED.load(Ordering::Relaxed) {
            detailed
        } else {
            etcd
        }
    }
}

impl From<Cause> for Exit {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Damage => Self::Damaged,
            Cause::DiskFull => Self::DiskFull,
            Cause::Other => Self::Failure,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        exit.status().into()
    }
}

/// Calls [`stop_on_damage`], unless the error only says that the store has already stopped.
pub(crate) fn stop_on_storage_error(error: &StorageError) {
    if !matches!(error, StorageError::Stopped { .. }) {
        stop_on_damage(error);
    }
}

/// Logs a storage failure and exits, before anything is acknowledged on top of damaged data.
pub(crate) fn stop_on_damage(error: &StorageError) -> ! {
    tracing::error!(error = %error, "storage failed; stopping this member");
    exit_now(Exit::from(error.cause()));
}

/// Exits because the cluster version has risen above what this build supports.
pub(crate) fn stop_as_too_old(error: TooOld) -> ! {
    tracing::error!(%error, "stopping this member");
    exit_now(Exit::Failure);
}

/// Makes a failed assertion of the core end the process, after the present hook has reported it.
///
/// Otherwise only its thread would end, and the member might serve on without its watchers. Other
/// panics still unwind, because an engine's is caught and reported as damage.
pub fn exit_on_broken_invariant() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        let message = panic.payload_as_str().unwrap_or_default();
        if message.starts_with(invariant::BROKEN) {
            // The data is not damaged, so a supervisor must not discard it.
            exit_now(Exit::Failure);
        }
    }));
}

/// Ends the process from any thread, once the log has said why.
pub(crate) fn exit_now(exit: Exit) -> ! {
    crate::runtime::logging::flush();
    std::process::exit(exit.status().into());
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread;

    use super::*;

    const IS_CHILD: &str = "BALLAST_TEST_BREAKS_AN_INVARIANT";

    #[test]
    fn a_broken_invariant_in_any_thread_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            Exit::set_detailed(true);
            exit_on_broken_invariant();
            let is_kept = std::hint::black_box(false);
            let _ = thread::spawn(move || assert!(is_kept, "an engine's panic")).join();
            let _ =
                thread::spawn(move || ballast_storage::assert_in_tests!(is_kept, "a rule")).join();
            return;
        }

        for (asserts_all, status) in [("1", 1), ("0", 0)] {
            let output = Command::new(std::env::current_exe().unwrap())
                .args(["a_broken_invariant_in_any_thread", "--nocapture"])
                .envs([(IS_CHILD, "1"), ("BALLAST_ASSERT_ALL", asserts_all)])
                .output()
                .unwrap();
            let said = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(status), "{said}");
            assert_eq!(said.contains("broken invariant: a rule"), status == 1);
        }
    }
}
