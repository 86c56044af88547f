//! Defines `PodInputs`: the parts of a spec whose change replaces the members' pods.
//!
//! Their serialized form is hashed onto pods and stored in the status. A new field must be omitted
//! while it has its old meaning, or an upgrade of the operator would restart every member.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::hash;
use super::pod::STORE_CONTAINER;
use crate::cluster::desired::Desired;
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::view::{View, Volume};
use crate::crd::{CompactionSpec, StoreClusterStatus};
use crate::objects::contains;
use crate::{pod_state, quantity};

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

    /// Whether a pod of release 0.1, which records no inputs, runs with these. Admission may have
    /// added to the pod, or put a mirror in front of its image.
    pub fn describe(&self, pod: &Pod) -> bool {
        let Some(container) = pod_state::container(pod, STORE_CONTAINER) else {
            return false;
        };
        let flag = |name| pod_state::argument(pod, STORE_CONTAINER, name);
        let image = container.image.as_deref().unwrap_or_default();
        let is_image =
            |image: &str| image == self.image || image.ends_with(&format!("/{}", self.image));
        let compaction = self
            .compaction
            .as_ref()
            .map(|c| (c.mode.as_flag(), c.retention.as_str()));
        let wanted = self.pod.resources.clone().unwrap_or_default();
        let live = container.resources.clone().unwrap_or_default();
        (is_image(image)
            || image
                .split_once('@')
                .is_some_and(|(name, _)| is_image(name)))
            && self.options.is_empty()
            && flag("--quota-backend-bytes") == Some(&self.quota_bytes.to_string())
            && flag("--auto-compaction-mode").zip(flag("--auto-compaction-retention")) == compaction
            && has_amounts(live.requests.as_ref(), wanted.requests.as_ref())
            && has_amounts(live.limits.as_ref(), wanted.limits.as_ref())
            && contains(&json!(pod.spec), &json!(self.pod.spec("Always", 30)))
    }
}

/// Compares by value, because the API server rewrites quantities.
fn has_amounts(
    live: Option<&BTreeMap<String, Quantity>>,
    wanted: Option<&BTreeMap<String, Quantity>>,
) -> bool {
    wanted.into_iter().flatten().all(|(name, amount)| {
        live.and_then(|all| all.get(name))
            .and_then(quantity::millis)
            == quantity::millis(amount)
    })
}
