//! The reasons why a procedure cannot act. Their names are part of the API.

/// How long a step or a wait may last before the status calls it overdue.
pub const DEADLINE_SECS: i64 = 300;
/// The same for a storage driver, which may have to move a volume in order to expand it.
const RESIZE_DEADLINE_SECS: i64 = 3600;
/// The same for work whose duration grows with the data.
const COPY_DEADLINE_SECS: i64 = 6 * 3600;
/// How many findings a message spells out.
const SHOWN_MAX: usize = 3;

/// How a wait ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ends {
    /// By itself, within seconds.
    Soon,
    /// By itself.
    Eventually,
    /// By itself, maybe after hours. Only routine work waits, so no condition shows it.
    Later,
    /// When the user changes the spec that asked for it.
    WithSpec,
    /// Only through manual intervention. The store is Degraded.
    ByIntervention,
}

macro_rules! reasons {
    ($($ends:ident: $($reason:ident),+;)+) => {
        /// The reason of a wait, as the conditions show it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Reason {
            $($($reason,)+)+
        }

        impl Reason {
            pub const ALL: &[Self] = &[$($(Self::$reason,)+)+];

            pub fn name(self) -> &'static str {
                match self {
                    $($(Self::$reason => stringify!($reason),)+)+
                }
            }

            pub fn ends(self) -> Ends {
                match self {
                    $($(Self::$reason)|+ => Ends::$ends,)+
                }
            }
        }
    };
}

reasons! {
    Soon: LearnerCatchingUp, Soaking, LoadingCertificates, StoreClosed, SavingHistory,
        CuttingOver, ReadingAccounts;
    Eventually: ObjectTerminating, RestoreSourceNotReady, Restoring, PodStarting, StoreUnreachable,
        VolumeResizing, CheckingUpdate, WaitingForBackup, WaitingForMembers,
        WaitingForDefragmentation, WaitingForCertificate, RotatingAuthority, RestoringInPlace,
        Copying;
    Later: WaitingForTurn, WaitingToGrow;
    WithSpec: Paused, Hibernated, Fenced, Shadowing;
    ByIntervention: RestoreNeedsDecision,
        InvalidSpec, NameTaken, VolumeLost, VolumeTerminating, VolumeNotEmpty,
        PodFailing, UpdateCheckFailed, RollStopped, WrongCluster, Corrupt, QuorumLost, MemberDown,
        MemberLost, UnknownMember, CertificateInvalid, CertificateExpiring, AuthorityLost,
        OlderRelease, LowDiskSpace, VolumeAtMaxSize, MirrorFailed, CutoverRefused,
        OldStoreAnswers, FencedByMirror, DataMismatch, AuthRefused;
}

/// Why the store is not in its desired state, and what the user can do about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub reason: Reason,
    /// Holds no value that keeps changing, or every pass would write the status.
    pub message: String,
}

impl Reason {
    /// How long a wait for this reason may last before the status calls it overdue. None if the
    /// spec sets the wait's end, or if the wait is not expected to end by itself.
    pub fn deadline_secs(self) -> Option<i64> {
        match self {
            Self::Soaking | Self::RotatingAuthority => None,
            Self::VolumeResizing => Some(RESIZE_DEADLINE_SECS),
            Self::Restoring
            | Self::RestoringInPlace
            | Self::Copying
            | Self::LearnerCatchingUp
            | Self::WaitingForBackup
            | Self::WaitingForDefragmentation => Some(COPY_DEADLINE_SECS),
            _ => matches!(self.ends(), Ends::Soon | Ends::Eventually).then_some(DEADLINE_SECS),
        }
    }

    pub fn because(self, message: impl Into<String>) -> Wait {
        Wait {
            reason: self,
            message: message.into(),
        }
    }
}

/// Joins the findings into a message whose length does not grow with the number of clients.
pub fn first_few(findings: &[String]) -> String {
    let (shown, others) = findings.split_at(findings.len().min(SHOWN_MAX));
    match others.len() {
        0 => shown.join("; "),
        count => format!("{}; and {count} more", shown.join("; ")),
    }
}

/// The quoted command that saves one member's data, whether or not that member serves.
pub fn save_command(store: &str, member: &str, has_backup_storage: bool) -> String {
    if has_backup_storage {
        format!("`kubectl ballast backup {store} --member {member}`")
    } else {
        format!("`kubectl ballast shell {store} {member} -- etcdctl snapshot save {member}.db`")
    }
}
