//! Defines the condition types and reasons, and reads and sets conditions.
//!
//! Types and reasons are API: the manual lists them, and none is ever removed or renamed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};

/// The store serves clients. Progressing reports whether the whole spec is applied.
pub const READY: &str = "Ready";
/// The operator is applying a change, or waiting for one to take effect.
pub const PROGRESSING: &str = "Progressing";
/// Backups are configured and the last one that was due succeeded.
pub const BACKUP_READY: &str = "BackupReady";
/// The archive is seconds behind the store. Present only with `spec.backup.archive`.
pub const ARCHIVING: &str = "Archiving";
/// The archive and the backups were restored recently, and equalled the store. Present only if the
/// spec asks for either proof.
pub const BACKUP_VERIFIED: &str = "BackupVerified";
/// The copy of `spec.bootstrap.mirror` follows its source. Present only with that field.
pub const MIRRORING: &str = "Mirroring";
/// The store has reached its quota and refuses writes, or is about to.
pub const NO_SPACE: &str = "NoSpace";
/// Exactly one party compacts the store.
pub const COMPACTING: &str = "Compacting";
/// A problem needs manual intervention.
pub const DEGRADED: &str = "Degraded";
/// Every member requires TLS.
pub const ENCRYPTED: &str = "Encrypted";
/// The members limit each client to its permissions.
pub const AUTHENTICATED: &str = "Authenticated";
/// The volumes and the certificates outlast the StoreCluster.
pub const RETAINED: &str = "Retained";
/// A new store began empty beside a predecessor's archive. Present only while true.
pub const EARLIER_ARCHIVE: &str = "EarlierArchive";
/// The permissions probably do not work as their author intends. Present only while true.
pub const AUTH_WARNING: &str = "AuthWarning";
/// Clients that read `ca.crt` only at startup must restart. Present only while true.
pub const CLIENT_RESTART_NEEDED: &str = "ClientRestartNeeded";
/// The certificates work, but probably not as their owner intends. Present only while true.
pub const CERTIFICATE_WARNING: &str = "CertificateWarning";
/// A member's disk, link or name look-up is slow. Present only while true.
pub const SLOW: &str = "Slow";
/// The keys nearly fill a member's memory, or do. Present only while true.
pub const LOW_MEMORY: &str = "LowMemory";
/// One node, or one of several zones, holds a majority of the voters. Present only while true.
pub const CONCENTRATED: &str = "Concentrated";
/// The store lacks writes that it once had. Present only while true.
pub const WRITES_LOST: &str = "WritesLost";
/// The store runs, or asks for, a release below the floor. Present only while true.
pub const UNMANAGED: &str = "Unmanaged";
/// Progressing under the name that Flux and kstatus read. Present only while true.
pub const RECONCILING: &str = "Reconciling";
/// Degraded under the name that Flux and kstatus read. Present only while true.
pub const STALLED: &str = "Stalled";
/// The only condition of a StoreBackup, and of a StoreRestore.
pub const SUCCEEDED: &str = "Succeeded";

/// Reasons of the conditions of a StoreCluster.
pub mod reason {
    pub const MAJORITY_ON_ONE_NODE: &str = "MajorityOnOneNode";
    pub const MAJORITY_IN_ONE_ZONE: &str = "MajorityInOneZone";
    pub const STORE_READY: &str = "StoreReady";
    pub const STORE_UNREACHABLE: &str = "StoreUnreachable";
    pub const MUTUAL_TLS: &str = "MutualTLS";
    pub const PLAINTEXT_ALLOWED: &str = "PlaintextAllowed";
    pub const PLAINTEXT: &str = "Plaintext";
    pub const ACCOUNTS_MATCH: &str = "AccountsMatch";
    pub const ACCOUNTS_PENDING: &str = "AccountsPending";
    pub const AWAITING_ACCOUNTS: &str = "AwaitingAccounts";
    pub const ENABLED_UNMANAGED: &str = "EnabledUnmanaged";
    pub const OPEN_TO_ALL_CLIENTS: &str = "OpenToAllClients";
    pub const PERMISSIONS_NOT_APPLIED: &str = "PermissionsNotApplied";
    pub const USER_REMAINS: &str = "UserRemains";
    pub const COMMON_NAME_REUSED: &str = "CommonNameReused";
    pub const PREFIXES_OVERLAP: &str = "PrefixesOverlap";
    pub const DOUBTFUL_PREFIX: &str = "DoubtfulPrefix";
    pub const NO_COMPACTION: &str = "NoCompaction";
    pub const RETAIN: &str = "Retain";
    pub const DELETE: &str = "Delete";
    pub const DELETE_UNCONFIRMED: &str = "DeleteUnconfirmed";
    pub const EARLIER_ARCHIVE: &str = "EarlierArchive";
    pub const OUTLIVES_AUTHORITY: &str = "OutlivesAuthority";
    pub const TRUSTS_WHOLE_ROOT: &str = "TrustsWholeRoot";
    pub const UP_TO_DATE: &str = "UpToDate";
    pub const AS_EXPECTED: &str = "AsExpected";
    pub const WRITES_LOST: &str = "WritesLost";
    pub const OVERDUE: &str = "Overdue";
    pub const INVALID_SPEC: &str = "InvalidSpec";
    pub const INVALID_SCHEDULE: &str = "InvalidSchedule";
    pub const ALARM_RAISED: &str = "AlarmRaised";
    pub const QUOTA_REACHED: &str = "QuotaReached";
    pub const SPACE_AVAILABLE: &str = "SpaceAvailable";
    pub const WAITING_FOR_COMPACTION: &str = "WaitingForCompaction";
    pub const NOT_CONFIGURED: &str = "NotConfigured";
    pub const SUSPENDED: &str = "Suspended";
    pub const LAST_BACKUP_SUCCEEDED: &str = "LastBackupSucceeded";
    pub const LAST_BACKUP_FAILED: &str = "LastBackupFailed";
    pub const WAITING_FOR_FIRST_BACKUP: &str = "WaitingForFirstBackup";
    pub const BUCKET_CHECK_FAILED: &str = "BucketCheckFailed";
    pub const TIME_IN_FUTURE: &str = "TimeInFuture";
    pub const BACKUP_OVERDUE: &str = "BackupOverdue";
    pub const CHECKING_FILES: &str = "CheckingFiles";
    pub const ARCHIVE_CURRENT: &str = "ArchiveCurrent";
    pub const ARCHIVE_BEHIND: &str = "ArchiveBehind";
    pub const ARCHIVE_IN_USE: &str = "ArchiveInUse";
    pub const ARCHIVER_STARTING: &str = "ArchiverStarting";
    pub const ARCHIVER_FAILING: &str = "ArchiverFailing";
    pub const ARCHIVER_UNREACHABLE: &str = "ArchiverUnreachable";
    pub const SOURCE_UNREACHABLE: &str = "SourceUnreachable";
    pub const SWITCHED: &str = "Switched";
    pub const PROOF_PASSED: &str = "ProofPassed";
    pub const PROOF_FAILED: &str = "ProofFailed";
    pub const PROOF_COULD_NOT_RUN: &str = "ProofCouldNotRun";
    pub const PROOF_OVERDUE: &str = "ProofOverdue";
    pub const WAITING_FOR_FIRST_PROOF: &str = "WaitingForFirstProof";
    pub const DEFRAGMENTATION_FAILING: &str = "DefragmentationFailing";
    pub const KEYS_NEAR_LIMIT: &str = "KeysNearLimit";
    pub const MEMORY_LIMIT_TOO_LOW: &str = "MemoryLimitTooLow";
    pub const KEYS_REFUSED: &str = "KeysRefused";
    pub const SLOW_DISK: &str = "SlowDisk";
    pub const SLOW_LINK: &str = "SlowLink";
    pub const SLOW_NAME_LOOKUP: &str = "SlowNameLookup";
}

/// Reasons of the Succeeded condition of a StoreBackup.
pub mod backup_reason {
    pub const PENDING: &str = "Pending";
    pub const RUNNING: &str = "Running";
    pub const COMPLETED: &str = "Completed";
    pub const FAILED: &str = "Failed";
    pub const FILE_MISSING: &str = "FileMissing";
    pub const REJECTED: &str = "Rejected";
    pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";
}

/// A condition without its type, generation and transition time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionState {
    pub status: Status,
    pub reason: String,
    pub message: String,
}

/// The three values of a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    True,
    False,
    Unknown,
}

impl Status {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

impl ConditionState {
    pub fn new(status: Status, reason: &str, message: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.to_owned(),
            message: message.into(),
        }
    }
}

/// Sets the condition `type_`. Its `lastTransitionTime` changes only if its status does.
pub fn set(
    conditions: &mut Vec<Condition>,
    type_: &str,
    state: ConditionState,
    generation: Option<i64>,
    now: &Time,
) {
    let status = state.status.as_str();
    let since = get(conditions, type_)
        .filter(|c| c.status == status)
        .map_or_else(|| now.clone(), |c| c.last_transition_time.clone());
    let next = Condition {
        type_: type_.to_owned(),
        status: status.to_owned(),
        reason: state.reason,
        message: state.message,
        observed_generation: generation,
        last_transition_time: since,
    };
    match conditions.iter_mut().find(|c| c.type_ == type_) {
        Some(old) => *old = next,
        None => conditions.push(next),
    }
}

/// The condition of that type, if it was ever set.
pub fn get<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|c| c.type_ == type_)
}

/// Whether the condition of that type exists and is True.
pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    get(conditions, type_).is_some_and(|c| c.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::jiff::Timestamp;

    fn at(second: i64) -> Time {
        Time(Timestamp::from_second(second).unwrap())
    }

    #[test]
    fn a_new_message_keeps_the_transition_time_and_a_new_status_moves_it() {
        let mut all = Vec::new();
        set(
            &mut all,
            READY,
            ConditionState::new(Status::False, "A", "one"),
            Some(1),
            &at(10),
        );
        set(
            &mut all,
            READY,
            ConditionState::new(Status::False, "B", "two"),
            Some(2),
            &at(20),
        );
        let c = get(&all, READY).unwrap();
        assert_eq!(
            (c.last_transition_time.clone(), c.reason.as_str()),
            (at(10), "B")
        );
        assert_eq!(c.observed_generation, Some(2));
        set(
            &mut all,
            READY,
            ConditionState::new(Status::True, "C", ""),
            Some(2),
            &at(30),
        );
        assert_eq!(get(&all, READY).unwrap().last_transition_time, at(30));
        assert_eq!(all.len(), 1);
        assert!(is_true(&all, READY));
    }
}
