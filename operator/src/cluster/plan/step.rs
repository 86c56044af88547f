//! What the planner can answer: the steps, and the reasons to wait. Their names are API.

use crate::cluster::build::helper::{Helper, RestoreSource};
use crate::cluster::build::pod::Start;
use crate::crd::conditions::reason;

/// Which of the two Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    Client,
    Peer,
}

/// Why a pod has to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodFault {
    /// It ended and would never come back by itself, as after a node was shut down.
    Terminated,
    /// It was built from an older spec.
    OutOfDate,
}

/// Why a store is defragmented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragCause {
    /// The rule of the spec.
    Rule,
    /// NOSPACE is raised and the live data would fit.
    NoSpace,
}

/// Why nothing is done, although something is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wait {
    Paused,
    /// A part of the spec cannot be followed; the rest is.
    InvalidSpec(String),
    ReplicasNotSupported {
        wanted: i32,
    },
    /// An object of that name belongs to somebody else.
    NameTaken {
        kind: &'static str,
        name: String,
    },
    /// The store ran before and its volume is gone: an empty one must not take its place.
    VolumeLost {
        volume: String,
    },
    /// The claim was deleted, and only the pod keeps it.
    VolumeTerminating {
        volume: String,
    },
    /// A restore found other data on the volume.
    VolumeNotEmpty {
        volume: String,
    },
    VolumeResizing(String),
    /// The pod is out of date and stays until this backup has ended.
    Backup {
        name: String,
    },
    /// The pod is out of date and stays until the new spec was tried out.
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
    /// It fails again and again, or what it needs cannot be had.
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

/// The next thing to do. Its name is the event's reason and the metric's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Everything is as it should be.
    Idle,
    Wait(Wait),
    ApplyService(ServiceKind),
    CreateVolume,
    /// Asks for a larger volume.
    UpdateVolume,
    /// Gives the claim its labels, and the owner that `whenDeleted` calls for.
    SetVolumeOwner,
    CreateBackupVolume,
    UpdateBackupVolume,
    RestorePod(RestoreSource),
    /// Notes on the claim that the restore has filled it.
    RecordRestore,
    CheckUpdate,
    DeleteHelper(Helper),
    /// Puts back the labels by which the Services find the pod.
    LabelPod,
    CreatePod(Start),
    DeletePod(PodFault),
    Defragment(DefragCause),
    DisarmNoSpace,
    CreateBackup {
        name: String,
        due: i64,
    },
    /// Saves a store whose volume is being deleted.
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

    /// Whether the step is routine care of a store whose spec is in force.
    pub fn is_upkeep(&self) -> bool {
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
    pub fn acts(&self) -> bool {
        !matches!(self, Self::Idle | Self::Wait(_))
    }
}

impl Wait {
    /// Name of what is waited for: the reason in the conditions.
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

    /// Whether only a person can help.
    pub fn needs_a_person(&self) -> bool {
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

    /// The sentence for the status.
    pub fn sentence(&self) -> String {
        match self {
            Self::Paused => "paused: the operator changes nothing while spec.paused is true".into(),
            Self::ReplicasNotSupported { wanted } => {
                format!("replicas {wanted} is not served yet: set replicas to 1")
            }
            Self::NameTaken { kind, name } => {
                format!(
                    "{kind} {name} belongs to another owner: rename the StoreCluster or remove it"
                )
            }
            Self::VolumeLost { volume } => format!(
                "volume {volume} is gone and an empty one must not take its place: \
                 restore a StoreBackup into a new StoreCluster"
            ),
            Self::ObjectTerminating { kind, name } => {
                format!("waiting until {kind} {name} is gone")
            }
            Self::VolumeTerminating { volume } => format!(
                "volume {volume} is being deleted and goes with the pod: do not restart the pod, \
                 restore a fresh StoreBackup into a new StoreCluster"
            ),
            Self::VolumeNotEmpty { volume } => format!(
                "volume {volume} holds another store and nothing was restored: delete that claim, \
                 restore under another name, or leave out bootstrap to use its data"
            ),
            Self::Backup { name } => format!("the pod is replaced when backup {name} has ended"),
            Self::CheckingUpdate => "trying out the new spec before the pod is replaced".into(),
            Self::UpdateCheckFailed { detail } => {
                format!("the pod is kept, since the new spec would not run: {detail}")
            }
            Self::InvalidSpec(detail)
            | Self::VolumeResizing(detail)
            | Self::Restoring { detail }
            | Self::RestoreSource { detail }
            | Self::PodStarting { detail }
            | Self::PodFailing { detail } => detail.clone(),
            Self::StoreUnreachable { detail } => format!("the store does not answer: {detail}"),
            Self::WrongCluster { seen, recorded } => {
                format!("the store answers as cluster {seen:x}, but {recorded} was recorded")
            }
            Self::Corrupt => "the store raised CORRUPT: compare it with a backup".into(),
        }
    }
}
