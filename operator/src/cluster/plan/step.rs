//! Defines the steps that the planner chooses from. A step's name is part of the API.

use ballast_api::MemberId;

use super::InPlaceStep;
use crate::cluster::build::archive::ArchiveRestore;
use crate::cluster::build::helper::{Helper, RestoreSource};
use crate::cluster::build::mirror::Task;
use crate::cluster::build::pod::Start;
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::view::{PodMarks, Slot, View, VolumeMarks};
use crate::cluster::wait::{Ends, Reason, Wait, first_few};
use crate::quantity::human;
use crate::store::Scheme;
use crate::store::accounts::AccountChange;

/// An object of which a store has one, and which the operator applies as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Singleton {
    PeerService,
    ClientService,
    Budget,
}

/// Why a member's pod is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCause {
    /// The pod has ended, or waits in a crash backoff whose cause is gone.
    Terminated,
    /// The next pod will be built from the current spec.
    OutOfDate,
    /// The disk is full, and its file system grows only when it is mounted again.
    DiskFull,
    /// The member holds the data of another cluster.
    WrongCluster,
    /// `spec.fenced` lists the member.
    Fenced,
    /// The member is no longer in the group.
    Removed,
    /// The member is no longer in the group, and its node does not confirm that the pod has
    /// stopped. The pod is deleted by force.
    Abandoned,
}

impl StopCause {
    fn describe(self) -> &'static str {
        match self {
            Self::Terminated => "it has ended, or fails and may work as a new pod",
            Self::OutOfDate => "its spec changed, or a restart is due",
            Self::DiskFull => "its full volume grows only when it is mounted again",
            Self::WrongCluster => "it holds the data of another cluster",
            Self::Fenced => "it is fenced",
            Self::Removed => "its member was removed",
            Self::Abandoned => "its member was removed, and its node does not answer",
        }
    }

    /// Whether the pod is stopped through the Eviction API. A drain may have taken another member
    /// since this pass observed the store, and only the disruption budget knows of that.
    pub fn evicts(self, view: &View, ordinal: Ordinal) -> bool {
        matches!(self, Self::OutOfDate | Self::Fenced)
            && view.voters().count() > 1
            && view.slots.get(&ordinal).is_some_and(Slot::is_serving)
    }
}

/// Why a member is defragmented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragCause {
    /// The thresholds of `spec.defragmentation` are reached.
    Rule,
    /// NOSPACE is raised and the live data would fit.
    NoSpace,
    /// The user has annotated the member's pod.
    Requested,
}

impl DefragCause {
    fn describe(self) -> &'static str {
        match self {
            Self::Rule => "its free space has reached the thresholds",
            Self::NoSpace => "NOSPACE is raised, and its live data would fit",
            Self::Requested => "it was requested",
        }
    }
}

/// One action of the operator. Its name is the event's reason and the metric's label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// No step is due.
    Idle,
    Wait(Wait),
    Apply(Singleton),

    CreateVolume(Ordinal, VolumeMarks),
    /// Writes these annotations on the member's claim.
    MarkVolume(Ordinal, VolumeMarks),
    /// Records on its claim that a learner has advanced.
    RecordProgress(Ordinal),
    /// Requests a larger data volume.
    UpdateVolume(Ordinal),
    /// Requests this many bytes for a data volume, under `storage.autoGrow`.
    GrowVolume(Ordinal, i64),
    /// Takes the StoreCluster from the owners of the claims and certificates that an older operator
    /// has made.
    KeepData,
    /// Sets the claim's labels, which name the StoreCluster that it belongs to.
    SetVolumeOwner(String),
    /// Annotates a claim so that Argo CD does not prune it.
    ProtectVolume(String),
    DeleteVolume(String),
    /// Sets a former member's claim aside, so that it is neither used nor deleted.
    RetainVolume(String),

    /// With `stable`, the pod gets the inputs that all members last ran, instead of the spec's.
    CreatePod {
        ordinal: Ordinal,
        start: Start,
        stable: bool,
    },
    /// Updates the labels and annotations of the member's pod.
    LabelPod(Ordinal, PodMarks),
    DeletePod(Ordinal, StopCause),
    /// Deletes the pods of these members together, because `spec.replicas` is 0.
    Hibernate(Vec<Ordinal>),
    /// Tries the changed spec in a check pod, before this member is stopped for it.
    CheckUpdate(Ordinal),
    DeleteHelper(Helper),

    AddLearner {
        ordinal: Ordinal,
        scheme: Scheme,
    },
    PromoteLearner(Ordinal),
    /// Removes the member from the member list, for the reason that the user is given.
    RemoveMember(Ordinal, &'static str),
    SetPeerUrl {
        ordinal: Ordinal,
        scheme: Scheme,
    },
    /// Moves the leadership to this member.
    MoveLeader(Ordinal),
    /// Removes the request annotation from the pod of the new leader.
    ConfirmLeader(Ordinal),

    /// Adds the authority that should sign to the trusted ones, creating it if necessary.
    TrustAuthority,
    /// Stops trusting all other authorities.
    RetireAuthority,
    /// Asks cert-manager for the holder's certificate.
    RequestCertificate(Holder),
    /// Writes a new certificate to the holder's Secret: the operator's own, or the one supplied.
    IssueCertificate(Holder),
    /// Updates everything in a Secret but its certificate.
    UpdateSecret(Holder),
    DeleteSecret(String),

    /// Makes these calls, one after the other.
    UpdateAccounts(Vec<AccountChange>),
    EnableAuth,
    DisableAuth,
    /// Adds the role for which the members of a new or restored store wait.
    ConfirmAccounts(String),

    Defragment(Ordinal, DefragCause),
    /// Compacts the history to this revision, in order to end NOSPACE.
    Compact(i64),
    DisarmNoSpace,
    /// Disarms the alarm of the removed member with this ID.
    DisarmCorrupt(MemberId),
    /// Tells the members that the store lacks writes up to this revision.
    ReportLoss(i64),
    /// Withdraws all notices of lost writes.
    AcceptLoss,

    CreateBackupVolume,
    UpdateBackupVolume,
    CheckBucket,
    /// Looks for the archive of an earlier store of this name.
    SearchBucket,
    RestorePod(Box<RestoreSource>),
    RestoreArchive(Box<ArchiveRestore>),
    /// Annotates the data claim as restored.
    RecordRestore,
    StartMirror(Task),
    /// Annotates the data claim as filled by a cut-over.
    RecordSwitch,
    CreateBackup {
        name: String,
        due: i64,
    },
    /// Takes a backup outside the schedule: before an upgrade, or before a volume disappears.
    CreateSafetyBackup {
        name: String,
    },
    /// Takes a backup of this member although it has no quorum.
    SaveSurvivor {
        name: String,
        ordinal: Ordinal,
    },
    /// Deletes a backup that is beyond retention, and its file.
    DeleteBackup {
        name: String,
    },

    StartArchiver,
    /// Deletes the archiver's pod for this reason.
    StopArchiver(String),
    /// Deletes the archiver's pod although its node does not confirm that it has stopped.
    AbandonArchiver,

    InPlace(Box<InPlaceStep>),
}

impl From<InPlaceStep> for Step {
    fn from(step: InPlaceStep) -> Self {
        Self::InPlace(Box::new(step))
    }
}

pub(super) trait ReasonExt {
    /// The step that waits for this reason.
    fn wait(self, message: impl Into<String>) -> Step;
}

impl ReasonExt for Reason {
    fn wait(self, message: impl Into<String>) -> Step {
        Step::Wait(self.because(message))
    }
}

impl Step {
    /// Name of the step, as events and metrics show it.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Idle => "Idle",
            Self::Wait(wait) => wait.reason.name(),
            Self::Apply(Singleton::Budget) => "ApplyDisruptionBudget",
            Self::Apply(_) => "ApplyService",
            Self::CreateVolume(..) => "CreateVolume",
            Self::MarkVolume(..) => "MarkVolume",
            Self::RecordProgress(_) => "RecordProgress",
            Self::UpdateVolume(_) => "UpdateVolume",
            Self::GrowVolume(..) => "GrowVolume",
            Self::KeepData => "KeepData",
            Self::SetVolumeOwner(_) => "SetVolumeOwner",
            Self::ProtectVolume(_) => "ProtectVolume",
            Self::DeleteVolume(_) => "DeleteVolume",
            Self::RetainVolume(_) => "RetainVolume",
            Self::CreatePod { .. } => "CreatePod",
            Self::LabelPod(..) => "LabelPod",
            Self::DeletePod(
                _,
                StopCause::Terminated | StopCause::OutOfDate | StopCause::DiskFull,
            ) => "ReplacePod",
            Self::DeletePod(..) | Self::Hibernate(_) => "DeletePod",
            Self::CheckUpdate(_) => "CheckUpdate",
            Self::DeleteHelper(_) => "DeleteHelperPod",
            Self::AddLearner { .. } => "AddLearner",
            Self::PromoteLearner(_) => "PromoteLearner",
            Self::RemoveMember(..) => "RemoveMember",
            Self::SetPeerUrl { .. } => "SetPeerURL",
            Self::MoveLeader(_) => "MoveLeader",
            Self::ConfirmLeader(_) => "ConfirmLeader",
            Self::TrustAuthority => "TrustAuthority",
            Self::RetireAuthority => "RetireAuthority",
            Self::RequestCertificate(_) => "RequestCertificate",
            Self::IssueCertificate(_) => "IssueCertificate",
            Self::UpdateSecret(_) => "UpdateSecret",
            Self::DeleteSecret(_) => "DeleteSecret",
            Self::UpdateAccounts(_) => "UpdateAccounts",
            Self::EnableAuth => "EnableAuth",
            Self::DisableAuth => "DisableAuth",
            Self::ConfirmAccounts(_) => "ConfirmAccounts",
            Self::Defragment(..) => "Defragment",
            Self::Compact(_) => "Compact",
            Self::DisarmNoSpace => "DisarmNoSpace",
            Self::DisarmCorrupt(_) => "DisarmCorrupt",
            Self::ReportLoss(_) => "ReportLoss",
            Self::AcceptLoss => "AcceptLoss",
            Self::CreateBackupVolume => "CreateBackupVolume",
            Self::UpdateBackupVolume => "UpdateBackupVolume",
            Self::CheckBucket => "CheckBucket",
            Self::SearchBucket => "SearchBucket",
            Self::RestorePod(_) | Self::RestoreArchive(_) => "RestorePod",
            Self::RecordRestore => "RecordRestore",
            Self::StartMirror(Task::CutOver { .. }) => "StartCutover",
            Self::StartMirror(_) => "StartMirror",
            Self::RecordSwitch => "RecordSwitch",
            Self::CreateBackup { .. }
            | Self::CreateSafetyBackup { .. }
            | Self::SaveSurvivor { .. } => "CreateBackup",
            Self::DeleteBackup { .. } => "DeleteBackup",
            Self::StartArchiver => "StartArchiver",
            Self::StopArchiver(_) | Self::AbandonArchiver => "StopArchiver",
            Self::InPlace(step) => step.name(),
        }
    }

    /// What an action is part of, for the column STATUS.
    pub fn activity(&self) -> &'static str {
        match self {
            Self::InPlace(_)
            | Self::RestorePod(_)
            | Self::RestoreArchive(_)
            | Self::RecordRestore => "restoring",
            Self::StartMirror(_) | Self::RecordSwitch => "moving in",
            Self::AddLearner { .. } | Self::RecordProgress(_) | Self::PromoteLearner(_) => {
                "adding a member"
            }
            Self::RemoveMember(..) => "removing a member",
            _ => "updating",
        }
    }

    /// What the step does, as the status and the step's event say it.
    // Long because it is a table with one message for each step.
    pub fn message(&self, desired: &Desired) -> String {
        let member = |ordinal: &Ordinal| desired.member_name(*ordinal);
        let secret = |holder| desired.secret(holder);

        match self {
            Self::Idle => "waiting for the store to become ready".into(),
            Self::Wait(wait) => wait.message.clone(),
            Self::Apply(Singleton::PeerService) => "applying the peer Service".into(),
            Self::Apply(Singleton::ClientService) => "applying the client Service".into(),
            Self::Apply(Singleton::Budget) => "applying the PodDisruptionBudget".into(),
            Self::CreateVolume(ordinal, _) => format!("creating a volume for {}", member(ordinal)),
            Self::MarkVolume(ordinal, _) => format!("annotating the volume of {}", member(ordinal)),
            Self::RecordProgress(ordinal) => format!("learner {} is advancing", member(ordinal)),
            Self::UpdateVolume(ordinal) => {
                format!("requesting a larger volume for {}", member(ordinal))
            }
            Self::GrowVolume(ordinal, bytes) => {
                format!("growing {}'s volume to {}", member(ordinal), human(*bytes))
            }
            Self::KeepData => "letting the volumes and certificates outlast a deletion".into(),
            Self::SetVolumeOwner(claim) => format!("updating the labels of {claim}"),
            Self::ProtectVolume(claim) => format!("protecting volume {claim} from pruning"),
            Self::DeleteVolume(claim) => format!("deleting volume {claim}, which has no member"),
            Self::RetainVolume(claim) => format!("retaining volume {claim} of a former member"),
            Self::CreatePod { ordinal, .. } => format!("creating pod {}", member(ordinal)),
            Self::LabelPod(ordinal, _) => {
                format!("updating the metadata of pod {}", member(ordinal))
            }
            Self::DeletePod(ordinal, cause) => {
                format!("deleting pod {}: {}", member(ordinal), cause.describe())
            }
            Self::Hibernate(_) => "deleting the members' pods: the store hibernates".into(),
            Self::CheckUpdate(ordinal) => format!("checking the new spec for {}", member(ordinal)),
            Self::DeleteHelper(helper) => format!("deleting pod {}", helper.pod_name(desired)),
            Self::AddLearner { ordinal, .. } => format!("adding {} as a learner", member(ordinal)),
            Self::PromoteLearner(ordinal) => format!("promoting learner {}", member(ordinal)),
            Self::RemoveMember(ordinal, why) => {
                format!("removing member {}: {why}", member(ordinal))
            }
            Self::SetPeerUrl { ordinal, scheme } => format!(
                "changing a peer URL to {}",
                desired.peer_url(*ordinal, *scheme)
            ),
            Self::MoveLeader(ordinal) => format!("moving leadership to {}", member(ordinal)),
            Self::ConfirmLeader(ordinal) => {
                format!("{} is the leader, as requested", member(ordinal))
            }
            Self::TrustAuthority => {
                format!("updating the authority in {}", desired.authority_secret())
            }
            Self::RetireAuthority => "distrusting the previous certificate authority".into(),
            Self::RequestCertificate(holder) => {
                format!("asking cert-manager for {}", secret(holder))
            }
            Self::IssueCertificate(holder) => {
                format!("writing a new certificate to {}", secret(holder))
            }
            Self::UpdateSecret(holder) => format!("updating Secret {}", secret(holder)),
            Self::DeleteSecret(name) => format!("deleting unused Secret {name}"),
            Self::UpdateAccounts(changes) => {
                let calls: Vec<String> = changes.iter().map(AccountChange::describe).collect();
                first_few(&calls)
            }
            Self::EnableAuth => AccountChange::Enable.describe(),
            Self::DisableAuth => AccountChange::Disable.describe(),
            Self::ConfirmAccounts(_) => "the accounts match the spec: admitting clients".into(),
            Self::Defragment(ordinal, cause) => {
                format!("defragmenting {}: {}", member(ordinal), cause.describe())
            }
            Self::Compact(revision) => format!("compacting to revision {revision} to end NOSPACE"),
            Self::DisarmNoSpace => "disarming NOSPACE: all members are below 90% of quota".into(),
            Self::DisarmCorrupt(id) => format!("disarming CORRUPT of removed member {id}"),
            Self::ReportLoss(_) => "telling the members that writes are lost".into(),
            Self::AcceptLoss => "giving up the lost writes, as requested".into(),
            Self::CreateBackupVolume => "creating the backup volume".into(),
            Self::UpdateBackupVolume => "requesting a larger backup volume".into(),
            Self::CheckBucket => "testing access to the backup bucket".into(),
            Self::SearchBucket => "looking for the archive of an earlier store".into(),
            Self::RestorePod(_) => "starting to restore the backup".into(),
            Self::RestoreArchive(_) => "looking for the archive to restore".into(),
            Self::RecordRestore => "the restore has ended".into(),
            Self::StartMirror(task) => task.describe().into(),
            Self::RecordSwitch => "the source has stopped: switching to this store".into(),
            Self::CreateBackup { name, .. }
            | Self::CreateSafetyBackup { name }
            | Self::SaveSurvivor { name, .. } => {
                format!("taking backup {name}")
            }
            Self::DeleteBackup { name } => format!("deleting expired backup {name}"),
            Self::StartArchiver => format!("creating pod {}", desired.archiver_pod()),
            Self::StopArchiver(why) => format!("deleting pod {}: {why}", desired.archiver_pod()),
            Self::InPlace(step) => step.message(desired),
            Self::AbandonArchiver => {
                let pod = desired.archiver_pod();
                format!("deleting pod {pod}: its node does not answer")
            }
        }
    }

    /// Whether the step is routine maintenance, as opposed to applying the spec.
    pub fn is_maintenance(&self) -> bool {
        let is_routine_action = matches!(
            self,
            Self::Defragment(..)
                | Self::Compact(_)
                | Self::DisarmNoSpace
                | Self::ReportLoss(_)
                | Self::CheckBucket
                | Self::SearchBucket
                | Self::DeleteHelper(Helper::Bucket)
                | Self::CreateBackup { .. }
                | Self::DeleteBackup { .. }
        );
        let is_routine_wait = self
            .as_wait()
            .is_some_and(|wait| wait.reason.ends() == Ends::Later);
        is_routine_action || is_routine_wait
    }

    /// Whether the step changes the member list or the leader.
    pub fn changes_group(&self) -> bool {
        matches!(
            self,
            Self::AddLearner { .. }
                | Self::PromoteLearner(_)
                | Self::RemoveMember(..)
                | Self::SetPeerUrl { .. }
                | Self::MoveLeader(_)
        )
    }

    /// Whether the step creates the pod that fills the claim of a restore in place.
    pub fn is_fill(&self) -> bool {
        matches!(self, Self::InPlace(step) if matches!(**step, InPlaceStep::FillVolume(_)))
    }

    pub fn changes_accounts(&self) -> bool {
        matches!(
            self,
            Self::UpdateAccounts(_)
                | Self::EnableAuth
                | Self::DisableAuth
                | Self::ConfirmAccounts(_)
        )
    }

    /// Whether the step deletes this member's pod.
    pub fn stops(&self, member: Ordinal) -> bool {
        match self {
            Self::DeletePod(ordinal, _) => *ordinal == member,
            Self::Hibernate(ordinals) => ordinals.contains(&member),
            Self::InPlace(step) => **step == InPlaceStep::StopMembers,
            _ => false,
        }
    }

    /// Whether the step changes anything.
    pub fn is_action(&self) -> bool {
        !matches!(self, Self::Idle | Self::Wait(_))
    }

    pub fn as_wait(&self) -> Option<&Wait> {
        match self {
            Self::Wait(wait) => Some(wait),
            _ => None,
        }
    }
}
