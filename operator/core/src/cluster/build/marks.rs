//! Writes and reads the annotations in which the operator records state on a claim.

use std::collections::BTreeMap;

use ballast_api::{ClusterId, MemberId};
use serde_json::{Value, json};

use crate::cluster::view::{Retention, Transport, VolumeMarks};
use crate::crd::labels::{
    AWAITS_ACCOUNTS_ANNOTATION, CLOSED_BY_DEFAULT_ANNOTATION, CLUSTER_ID_ANNOTATION,
    EPOCH_ANNOTATION, INPUTS_ANNOTATION, KNOWN_POLICY_ANNOTATION, LEARNER_ANNOTATION,
    MEMBER_ID_ANNOTATION, OTHER_CLUSTER_ANNOTATION, RESTORED_FROM_ANNOTATION,
    STORAGE_CLASS_ANNOTATION, TRANSPORT_ANNOTATION, VOLUME_SIZE_ANNOTATION,
};

pub fn volume_annotations(marks: &VolumeMarks) -> BTreeMap<String, String> {
    present([
        (
            EPOCH_ANNOTATION,
            (marks.epoch > 0).then(|| marks.epoch.to_string()),
        ),
        (
            CLUSTER_ID_ANNOTATION,
            marks.cluster_id.map(|id| id.to_string()),
        ),
        (
            MEMBER_ID_ANNOTATION,
            marks.member_id.map(|id| id.to_string()),
        ),
        (
            LEARNER_ANNOTATION,
            marks.member_id.map(|_| marks.learner.to_string()),
        ),
        (
            TRANSPORT_ANNOTATION,
            marks.transport.map(|transport| transport.name().to_owned()),
        ),
        (INPUTS_ANNOTATION, marks.inputs.clone()),
        (
            VOLUME_SIZE_ANNOTATION,
            marks.size.map(|bytes| bytes.to_string()),
        ),
        (STORAGE_CLASS_ANNOTATION, marks.class.clone()),
        (RESTORED_FROM_ANNOTATION, marks.restored_from.clone()),
        (
            OTHER_CLUSTER_ANNOTATION,
            marks.other_cluster.map(|id| id.to_string()),
        ),
        (
            AWAITS_ACCOUNTS_ANNOTATION,
            marks.awaits_accounts.then(|| true.to_string()),
        ),
        (
            CLOSED_BY_DEFAULT_ANNOTATION,
            marks.is_closed_by_default.then(|| true.to_string()),
        ),
        (
            KNOWN_POLICY_ANNOTATION,
            marks.has_known_policy.then(|| true.to_string()),
        ),
    ])
}

/// The same as a merge patch. It removes the annotations that no longer hold.
pub fn volume_annotations_patch(marks: &VolumeMarks) -> Value {
    let mut patch = json!({
        AWAITS_ACCOUNTS_ANNOTATION: null,
        CLOSED_BY_DEFAULT_ANNOTATION: null,
        KNOWN_POLICY_ANNOTATION: null,
    });
    for (key, value) in volume_annotations(marks) {
        patch[key] = value.into();
    }
    patch
}

pub fn volume_marks(annotations: &BTreeMap<String, String>) -> VolumeMarks {
    let hex = |key| u64::from_str_radix(annotations.get(key)?, 16).ok();
    let epoch = annotations.get(EPOCH_ANNOTATION);
    VolumeMarks {
        epoch: epoch
            .and_then(|n| n.parse::<u16>().ok())
            .map_or(0, u32::from),
        cluster_id: hex(CLUSTER_ID_ANNOTATION).map(ClusterId),
        member_id: hex(MEMBER_ID_ANNOTATION).map(MemberId),
        learner: annotations
            .get(LEARNER_ANNOTATION)
            .is_some_and(|value| value == "true"),
        transport: annotations
            .get(TRANSPORT_ANNOTATION)
            .and_then(|name| Transport::parse(name)),
        inputs: annotations.get(INPUTS_ANNOTATION).cloned(),
        size: annotations
            .get(VOLUME_SIZE_ANNOTATION)
            .and_then(|bytes| bytes.parse().ok()),
        class: annotations.get(STORAGE_CLASS_ANNOTATION).cloned(),
        restored_from: annotations.get(RESTORED_FROM_ANNOTATION).cloned(),
        other_cluster: hex(OTHER_CLUSTER_ANNOTATION).map(ClusterId),
        awaits_accounts: annotations.contains_key(AWAITS_ACCOUNTS_ANNOTATION),
        is_closed_by_default: annotations.contains_key(CLOSED_BY_DEFAULT_ANNOTATION),
        has_known_policy: annotations.contains_key(KNOWN_POLICY_ANNOTATION),
    }
}

pub fn retention_text(retention: Retention) -> String {
    format!("{}/{}", retention.until, retention.revision)
}

pub fn retention(text: &str) -> Option<Retention> {
    let (until, revision) = text.split_once('/')?;
    let (until, revision) = until.parse().ok().zip(revision.parse().ok())?;
    Some(Retention { until, revision })
}

/// The entries that have a value.
pub fn present<const N: usize>(entries: [(&str, Option<String>); N]) -> BTreeMap<String, String> {
    entries
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
}
