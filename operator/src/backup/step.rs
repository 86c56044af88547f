//! The steps that a pass over a StoreBackup can take.

use k8s_openapi::api::core::v1::Pod;

use crate::agent::BackupReport;
use crate::cluster::build::backup_file::BackupFile;
use crate::crd::{BackupProof, StoreBackupStatus};

/// The next step for a StoreBackup.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum BackupStep {
    /// The backup has finished and its pod is deleted.
    Done,
    Wait {
        message: String,
    },
    /// Record where the file will be before anything is written there.
    Begin {
        cluster_uid: String,
        file: BackupFile,
    },
    CreatePod(Box<Pod>),
    DeletePod,
    /// Delete the failed pod; the next one starts `at` that time.
    Retry {
        message: String,
        at: i64,
    },
    Pause,
    Complete(BackupReport),
    /// Give an object that was handed back the status from its record.
    Recover {
        record: Box<StoreBackupStatus>,
        finding: Finding,
    },
    /// Set the time of the first check of the file.
    ScheduleCheck,
    /// The file's claim was deleted or replaced: stop counting on the file, and check it now.
    DoubtFile,
    Checked(Finding),
    /// Record that a proof has started, before its pod is created.
    BeginProof,
    Proved(BackupProof),
    Fail {
        reason: &'static str,
        message: String,
    },
}

/// The result of a check that a backup's file still exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Present,
    /// The message says what is there instead.
    Missing(String),
    /// The message says why the check gave no answer.
    Unknown(String),
}
