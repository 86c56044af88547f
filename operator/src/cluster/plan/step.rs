//! The planner's output: steps and reasons to wait. Their names are part of the API.

use crate::cluster::build::helper::{Helper, RestoreSource};
use crate::cluster::build::pod::Start;
use crate::crd::conditions::reason;

/// One of a store's two Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    Client,
    Peer,
}

/// Why the member's pod is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplaceCause {
    /// The pod has terminated and will not restart, for example after a node shutdown.
    Terminated,
    /// The pod was built from an older spec.
    OutOfDate,
}

/// Why a store is defragmented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragCause {
    /// The thresholds of `spec.defragmentation` are reached.
    Rule,
    /// NOSPACE is raised and the live data would fit.
    NoSpace,
}

/// Why a rule cannot act although the store is not in its desired state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    Paused,
    /// A part of the spec is invalid; the rest is applied.
    InvalidSpec(String),
    ReplicasNotSupported {
        wanted: i32,
    },
    /// An object of that name has another owner.
    NameTaken {
        kind: &'static str,
        name: String,
    },
    /// The store ran before and its volume is gone. An empty volume must not replace it.
    VolumeLost {
        volume: String,
    },
    /// The data claim was deleted and exists only as long as the pod does.
    VolumeTerminating {
        volume: String,
    },
    /// A restore found other data on the volume.
    VolumeNotEmpty {
        volume: String,
    },
    VolumeResizing(String),
    /// The pod is out of date and is kept until this backup finishes.
    Backup {
        name: String,
    },
    /// The pod is out of date and is kept until the check pod succeeds.
    CheckingUpdate,
    UpdateCheckFailed {
        detail: String,
    },
    Restoring {
        detail: String,
    },
    ObjectTerminating {
        kind: &'static str,
        name: String,
    },
    RestoreSource {
        detail: String,
    },
    PodStarting {
        detail: String,
    },
    /// A container keeps crashing or cannot start.
    PodFailing {
        detail: String,
    },
    StoreUnreachable {
        detail: String,
    },
    /// The cluster ID is not the one that was recorded.
    WrongCluster {
        seen: u64,
        recorded: String,
    },
    Corrupt,
}

/// One action of the operator. Its name is the event's reason and the metric's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// No step is due.
    Idle,
    Wait(Wait),
    ApplyService(ServiceKind),
    CreateVolume,
    /// Requests a larger data volume.
    UpdateVolume,
    /// Sets the claim's labels, and its owner according to `whenDeleted`.
    SetVolumeOwner,
    CreateBackupVolume,
    UpdateBackupVolume,
    RestorePod(RestoreSource),
    /// Annotates the data claim as restored.
    RecordRestore,
    CheckUpdate,
    DeleteHelper(Helper),
    /// Restores the labels by which the Services select the pod.
    LabelPod,
    CreatePod(Start),
    DeletePod(ReplaceCause),
    Defragment(DefragCause),
    DisarmNoSpace,
    CreateBackup {
        name: String,
        due: i64,
    },
    /// Backs up a store whose data claim is being deleted.
    CreateLastBackup {
        name: String,
    },
    DeleteBackup {
        name: String,
    },
}

impl Step {
    /// Name of the step, as events and metrics show it.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Idle => "Idle",
            Self::Wait(wait) => wait.name(),
            Self::ApplyService(_) => "ApplyService",
            Self::CreateVolume => "CreateVolume",
            Self::UpdateVolume => "UpdateVolume",
            Self::CreateBackupVolume => "CreateBackupVolume",
            Self::RestorePod(_) => "RestorePod",
            Self::RecordRestore => "RecordRestore",
            Self::SetVolumeOwner => "SetVolumeOwner",
            Self::UpdateBackupVolume => "UpdateBackupVolume",
            Self::CheckUpdate => "CheckUpdate",
            Self::LabelPod => "LabelPod",
            Self::DeleteHelper(_) => "DeleteHelperPod",
            Self::CreatePod(_) => "CreatePod",
            Self::DeletePod(_) => "ReplacePod",
            Self::Defragment(_) => "Defragment",
            Self::DisarmNoSpace => "DisarmNoSpace",
            Self::CreateBackup { .. } | Self::CreateLastBackup { .. } => "CreateBackup",
            Self::DeleteBackup { .. } => "DeleteBackup",
        }
    }

    /// Whether the step is routine maintenance, as opposed to applying the spec.
    pub fn is_maintenance(&self) -> bool {
        matches!(
            self,
            Self::Defragment(_)
                | Self::DisarmNoSpace
                | Self::CreateBackup { .. }
                | Self::CreateLastBackup { .. }
                | Self::DeleteBackup { .. }
        )
    }

    /// Whether the step changes anything.
    pub fn is_action(&self) -> bool {
        !matches!(self, Self::Idle | Self::Wait(_))
    }
}

impl Wait {
    /// The reason that the conditions show.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Paused => "Paused",
            Self::InvalidSpec(_) => reason::INVALID_SPEC,
            Self::ReplicasNotSupported { .. } => "ReplicasNotSupported",
            Self::NameTaken { .. } => "NameTaken",
            Self::VolumeLost { .. } => "VolumeLost",
            Self::VolumeTerminating { .. } => "VolumeTerminating",
            Self::VolumeNotEmpty { .. } => "VolumeNotEmpty",
            Self::UpdateCheckFailed { .. } => "UpdateCheckFailed",
            Self::Restoring { .. } => "Restoring",
            Self::VolumeResizing(_) => "VolumeResizing",
            Self::Backup { .. } => "WaitingForBackup",
            Self::CheckingUpdate => "CheckingUpdate",
            Self::ObjectTerminating { .. } => "ObjectTerminating",
            Self::RestoreSource { .. } => "RestoreSourceNotReady",
            Self::PodStarting { .. } => "PodStarting",
            Self::PodFailing { .. } => "PodFailing",
            Self::StoreUnreachable { .. } => "StoreUnreachable",
            Self::WrongCluster { .. } => "WrongCluster",
            Self::Corrupt => "Corrupt",
        }
    }

    /// Whether the wait ends only through manual intervention.
    pub fn needs_intervention(&self) -> bool {
        match self {
            Self::ReplicasNotSupported { .. }
            | Self::NameTaken { .. }
            | Self::VolumeLost { .. }
            | Self::InvalidSpec(_)
            | Self::VolumeTerminating { .. }
            | Self::VolumeNotEmpty { .. }
            | Self::UpdateCheckFailed { .. }
            | Self::PodFailing { .. }
            | Self::WrongCluster { .. }
            | Self::Corrupt => true,
            Self::Paused
            | Self::ObjectTerminating { .. }
            | Self::RestoreSource { .. }
            | Self::VolumeResizing(_)
            | Self::Backup { .. }
            | Self::CheckingUpdate
            | Self::Restoring { .. }
            | Self::PodStarting { .. }
            | Self::StoreUnreachable { .. } => false,
        }
    }

    /// The message that the conditions show.
    pub fn message(&self) -> String {
        match self {
            Self::Paused => "paused: the operator changes nothing while spec.paused is true".into(),
            Self::ReplicasNotSupported { wanted } => {
                format!("replicas {wanted} is not supported: set replicas to 1")
            }
            Self::NameTaken { kind, name } => {
                format!(
                    "{kind} {name} belongs to another owner: rename the StoreCluster or delete the {kind}"
                )
            }
            Self::VolumeLost { volume } => format!(
                "volume {volume} is missing and will not be replaced by an empty one: \
                 restore a StoreBackup into a new StoreCluster"
            ),
            Self::ObjectTerminating { kind, name } => {
                format!("waiting for {kind} {name} to be deleted")
            }
            Self::VolumeTerminating { volume } => format!(
                "volume {volume} is being deleted and will be lost with the pod: \
                 do not restart the pod; restore a fresh StoreBackup into a new StoreCluster"
            ),
            Self::VolumeNotEmpty { volume } => format!(
                "volume {volume} holds another store and nothing was restored: delete that claim, \
                 restore under another name, or omit bootstrap to use its data"
            ),
            Self::Backup { name } => format!("waiting for backup {name} before replacing the pod"),
            Self::CheckingUpdate => "checking the new spec before replacing the pod".into(),
            Self::UpdateCheckFailed { detail } => {
                format!("keeping the current pod because the new spec cannot run: {detail}")
            }
            Self::InvalidSpec(detail)
            | Self::VolumeResizing(detail)
            | Self::Restoring { detail }
            | Self::RestoreSource { detail }
            | Self::PodStarting { detail }
            | Self::PodFailing { detail } => detail.clone(),
            Self::StoreUnreachable { detail } => format!("the store is unreachable: {detail}"),
            Self::WrongCluster { seen, recorded } => {
                format!("cluster ID mismatch: the store reports {seen:x}, expected {recorded}")
            }
            Self::Corrupt => "the CORRUPT alarm is raised: compare the store with a backup".into(),
        }
    }
}
