//! Names the labels and annotations in which the operator records state on pods and claims.
//!
//! They are stored data: every later release must understand them.

use std::collections::BTreeMap;

use crate::cluster::view::{Transport, VolumeMarks};

/// On the pod of a voter that may serve clients.
pub const SERVING_LABEL: &str = "ballast.dev/serving";
/// On a pod: its `--initial-cluster-state`.
pub const CLUSTER_STATE: &str = "ballast.dev/cluster-state";
/// On a pod or a claim: `PodInputs::hash`.
pub const INPUTS: &str = "ballast.dev/inputs";
/// On a pod: `PodInputs::checked_hash`.
pub const CHECKED_INPUTS: &str = "ballast.dev/checked-inputs";
/// On a pod: `PodMarks::secret`.
pub const SECRET: &str = "ballast.dev/secret";
/// On a pod or a claim.
pub const TRANSPORT: &str = "ballast.dev/transport";
/// On a pod or a claim: a volume size in bytes.
pub const SIZE: &str = "ballast.dev/volume-size";
/// On a learner's claim: `<time>/<applied index>`.
pub const PROGRESS: &str = "ballast.dev/progress";
/// On the retained claim of a former member.
pub const RETIRED: &str = "ballast.dev/retired";
/// On a claim: `VolumeMarks::other_cluster`.
pub const OTHER_CLUSTER: &str = "ballast.dev/other-cluster";
const RESTORED_FROM: &str = "ballast.dev/restored-from";
const CLUSTER_ID: &str = "ballast.dev/cluster-id";
const MEMBER_ID: &str = "ballast.dev/member-id";
const LEARNER: &str = "ballast.dev/learner";
const CLASS: &str = "ballast.dev/storage-class";

pub fn volume_annotations(marks: &VolumeMarks) -> BTreeMap<String, String> {
    let hex = |id: u64| format!("{id:x}");
    present([
        (CLUSTER_ID, marks.cluster_id.map(hex)),
        (MEMBER_ID, marks.member_id.map(hex)),
        (LEARNER, marks.member_id.map(|_| marks.learner.to_string())),
        (
            TRANSPORT,
            marks.transport.map(|transport| transport.name().to_owned()),
        ),
        (INPUTS, marks.inputs.clone()),
        (SIZE, marks.size.map(|bytes| bytes.to_string())),
        (CLASS, marks.class.clone()),
        (RESTORED_FROM, marks.restored_from.clone()),
        (OTHER_CLUSTER, marks.other_cluster.map(hex)),
    ])
}

pub fn volume_marks(annotations: &BTreeMap<String, String>) -> VolumeMarks {
    let hex = |key| u64::from_str_radix(annotations.get(key)?, 16).ok();
    VolumeMarks {
        cluster_id: hex(CLUSTER_ID),
        member_id: hex(MEMBER_ID),
        learner: annotations
            .get(LEARNER)
            .is_some_and(|value| value == "true"),
        transport: annotations
            .get(TRANSPORT)
            .and_then(|name| Transport::parse(name)),
        inputs: annotations.get(INPUTS).cloned(),
        size: annotations.get(SIZE).and_then(|bytes| bytes.parse().ok()),
        class: annotations.get(CLASS).cloned(),
        restored_from: annotations.get(RESTORED_FROM).cloned(),
        other_cluster: hex(OTHER_CLUSTER),
    }
}

/// The entries that have a value.
pub fn present<const N: usize>(entries: [(&str, Option<String>); N]) -> BTreeMap<String, String> {
    entries
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
}
