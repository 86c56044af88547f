//! Defines `PodInputs`: the parts of a spec whose change replaces the members' pods.
//!
//! Their serialized form is hashed onto pods and stored in the status. A new field must be omitted
//! while it has its old meaning, or an upgrade of the operator would restart every member.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::hash;
use crate::cluster::desired::Desired;
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::view::{View, Volume};
use crate::crd::{CompactionSpec, StoreClusterStatus};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodInputs {
    pub image: String,
    pub pull_policy: String,
    /// Without pull secrets, which matter only when a pod starts.
    pub pod: PodSettings,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
    pub quota_bytes: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<CompactionSpec>,
}

impl PodInputs {
    pub fn of(desired: &Desired) -> Self {
        Self {
            image: desired.image.clone(),
            pull_policy: desired.pull_policy.to_owned(),
            pod: PodSettings {
                image_pull_secrets: Vec::new(),
                ..desired.pod.clone()
            },
            options: desired.options.clone(),
            quota_bytes: desired.quota_bytes,
            compaction: desired.compaction.clone(),
        }
    }

    /// The inputs that all members last ran.
    pub fn stable(status: &StoreClusterStatus) -> Option<Self> {
        Self::deserialize(status.stable_inputs.as_ref()?).ok()
    }

    /// The stable inputs with the spec's placement. None if the placement has not changed.
    pub fn relocated(view: &View) -> Option<Self> {
        let stable = Self::stable(&view.last_status)?;
        let pod = stable.pod.with_placement_of(&view.desired.pod);
        (pod != stable.pod).then_some(Self { pod, ..stable })
    }

    /// The inputs of the member on this volume, as long as an update has not reached it.
    pub fn kept_by(view: &View, volume: &Volume) -> Option<Self> {
        if view.is_relocated(volume) {
            return Self::relocated(view);
        }
        Self::stable(&view.last_status)
    }

    pub fn hash(&self) -> String {
        hash(self)
    }

    /// The hash of the inputs that a check pod must try before a running pod is deleted.
    pub fn checked_hash(&self) -> String {
        hash(&(&self.image, &self.pull_policy, &self.pod, &self.options))
    }
}
