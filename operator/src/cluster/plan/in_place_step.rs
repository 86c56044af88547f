//! Lists the steps that only a restore in place takes. Their names are part of the API.

use crate::cluster::build::in_place::Fill;
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{Retention, VolumeMarks};
use crate::crd::StoreRestoreStatus;

/// One action of a restore in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InPlaceStep {
    /// Writes the status of the StoreRestore of this name, unless the object has changed.
    Record {
        restore: String,
        status: Box<StoreRestoreStatus>,
    },
    /// Creates the first member's next claim for the StoreRestore with this UID.
    StageVolume {
        restore: String,
        /// Since when the store is closed, if it is.
        closed: Option<i64>,
        marks: VolumeMarks,
        bytes: i64,
    },
    /// Creates the pod that restores the data onto the staged claim, and checks it.
    FillVolume(Box<Fill>),
    /// Reads a stopped member's claim for the StoreRestore with this UID.
    SurveyVolume { restore: String, ordinal: Ordinal },
    /// Deletes a pod that fills or surveys a claim. With `force` the deletion does not wait for the
    /// node to confirm that the pod has stopped.
    DeleteJob { name: String, force: bool },
    /// Deletes the pods of all members.
    StopMembers,
    /// Commits the restore: one patch gives the staged claim the next epoch.
    Switch {
        claim: String,
        marks: VolumeMarks,
        retention: Retention,
    },
    /// Annotates an old member's claim as replaced, with the time for which it is kept.
    RetireVolume(String, Retention),
    /// Deletes the pod of a replaced member without waiting for its node.
    AbandonPod(Ordinal),
}

impl InPlaceStep {
    /// The name of the step, as events and metrics show it.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Record { .. } => "ReportRestore",
            Self::StageVolume { .. } => "StageVolume",
            Self::FillVolume(_) => "FillVolume",
            Self::SurveyVolume { .. } => "SurveyVolume",
            Self::DeleteJob { .. } => "DeleteHelperPod",
            Self::StopMembers => "StopMembers",
            Self::Switch { .. } => "SwitchVolume",
            Self::RetireVolume(..) => "RetainVolume",
            Self::AbandonPod(_) => "DeletePod",
        }
    }

    /// What the step does, as the status and the step's event say it.
    pub fn message(&self, desired: &Desired) -> String {
        let name = |ordinal: &Ordinal| desired.member_name(*ordinal);
        match self {
            Self::Record { restore, status } => {
                let message = status.message.as_deref().unwrap_or_default();
                format!("StoreRestore {restore}: {message}")
            }
            Self::StageVolume { .. } => "creating a volume for the restored data".into(),
            Self::FillVolume(fill) => format!("starting to fill volume {}", fill.claim),
            Self::SurveyVolume { ordinal, .. } => format!("reading the log of {}", name(ordinal)),
            Self::DeleteJob { name, .. } => format!("deleting pod {name}"),
            Self::StopMembers => "stopping all members for a restore in place".into(),
            Self::Switch { claim, .. } => format!("switching to the restored volume {claim}"),
            Self::RetireVolume(claim, _) => format!("retaining volume {claim} of the old store"),
            Self::AbandonPod(ordinal) => format!("deleting pod {} of the old store", name(ordinal)),
        }
    }
}
