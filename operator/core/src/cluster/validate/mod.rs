//! Validates a StoreCluster's spec and turns it into `Desired`, with all defaults applied.
//!
//! The CRD's CEL rules are not repeated. Sizes, schedules and time zones are checked here, section
//! by section. An invalid section becomes a finding in the conditions and the rest of the spec
//! still applies, so a typo never stops the operator from managing a running store.

mod backup;
mod pods;
mod tls;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ResourceRequirements;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{Resource, ResourceExt};

use super::desired::deletion::DeletionPolicy;
use super::desired::{
    Desired, DesiredDefragmentation, DesiredGrowth, DesiredRepair, DesiredUpdate, Settings,
};
use super::wait::Reason;
use crate::crd::labels::{
    ACCEPT_LOSS_REQUEST, ARCHIVE_ANNOTATION, CLUSTER_UID_LABEL, FAILED_PROOF_ANNOTATION,
    FORMER_ARCHIVES_ANNOTATION,
};
use crate::crd::{
    DEFAULT_QUOTA, DefragmentationMode, DefragmentationSpec, ExtraMetadata, PvcTarget, RepairMode,
    Resources, StoreCluster, StoreClusterSpec, UpdateStrategy,
};
use crate::quantity;
use crate::schedule::Schedule;

/// An object without metadata that the API server always sets.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the object has no {0}")]
pub struct Incomplete(&'static str);

/// Validates a StoreCluster. Quota and compaction are checked later, in `effective.rs`, against the
/// volume and the running pod.
pub fn validate(cluster: &StoreCluster, settings: &Settings) -> Result<Desired, Incomplete> {
    let spec = &cluster.spec;
    let name = cluster.meta().name.clone().ok_or(Incomplete("name"))?;
    let image = spec.image.clone().unwrap_or_else(|| {
        format!(
            "{}:{}",
            settings.store_repository,
            spec.version
                .as_deref()
                .unwrap_or("latest")
                .trim_start_matches('v')
        )
    });
    let mut invalid = Vec::new();
    let uid = cluster.uid().ok_or(Incomplete("uid"))?;
    let backup = backup::validate(spec, &name, &uid, &mut invalid);
    let quota_percent = spec.quota.0.strip_suffix('%').and_then(|n| n.parse().ok());
    let metadata = pods::metadata(spec, &mut invalid);
    let claim_annotations = claim_annotations(cluster, &metadata, &uid);
    let conditions = cluster
        .status
        .as_ref()
        .map_or_default(|status| &status.conditions[..]);
    Ok(Desired {
        namespace: cluster.namespace().ok_or(Incomplete("namespace"))?,
        uid,
        generation: cluster.meta().generation,
        created: cluster
            .creation_timestamp()
            .ok_or(Incomplete("creationTimestamp"))?
            .0
            .as_second(),
        owner: cluster.controller_owner_ref(&()).ok_or(Incomplete("uid"))?,
        reference: cluster.object_ref(&()),
        fenced: pods::fenced(spec, &name, &mut invalid),
        name,
        replicas: spec.replicas.unsigned_abs(),
        image,
        pull_policy: spec.image_pull_policy.as_str(),
        storage: spec.storage.clone(),
        storage_bytes: size("storage.size", &spec.storage.size, &mut invalid).unwrap_or(0),
        deletion: DeletionPolicy::of(spec.storage.when_deleted, cluster.meta(), conditions),
        claim_annotations,
        auto_grow: auto_grow(spec, &mut invalid),
        quota_bytes: match quota_percent {
            Some(_) => 0,
            None => size("quota", &spec.quota, &mut invalid).unwrap_or(0),
        },
        quota_is_default: spec.quota.0 == DEFAULT_QUOTA,
        quota_percent,
        pod: pods::settings(spec, settings),
        options: pods::options(spec, &mut invalid),
        metadata,
        tls: tls::validate(spec, &mut invalid),
        auth: tls::auth(spec),
        update: update(spec),
        repair: repair(spec),
        compaction: spec.compaction.clone(),
        backup,
        defragmentation: defragmentation(&spec.defragmentation, &mut invalid),
        restore: spec.bootstrap.as_ref().and_then(|b| b.restore.clone()),
        mirror: spec.bootstrap.as_ref().and_then(|b| b.mirror.clone()),
        cutover: spec.cutover.clone(),
        paused: spec.paused,
        accepted_loss: cluster.annotations().get(ACCEPT_LOSS_REQUEST).cloned(),
        failed_proof: (cluster.annotations().get(FAILED_PROOF_ANNOTATION))
            .and_then(|text| serde_json::from_str(text).ok()),
        settings: settings.clone(),
        findings: invalid
            .into_iter()
            .map(|why| Reason::InvalidSpec.because(why))
            .collect(),
    })
}

fn size(field: &str, size: &Quantity, invalid: &mut Vec<String>) -> Option<i64> {
    quantity::bytes(size)
        .map_err(|error| invalid.push(format!("{field}: {error}")))
        .ok()
}

fn claim_annotations(
    cluster: &StoreCluster,
    metadata: &ExtraMetadata,
    uid: &str,
) -> BTreeMap<String, String> {
    let mut annotations = metadata.annotations.clone();
    annotations.insert(CLUSTER_UID_LABEL.to_owned(), uid.to_owned());

    // A retained claim is all that can lead `kubectl ballast erase` to a deleted store's buckets.
    if let Some(backup) = &cluster.spec.backup
        && backup.archive_bucket().is_some()
    {
        let record = serde_json::json!(backup).to_string();
        annotations.insert(ARCHIVE_ANNOTATION.to_owned(), record);
    }
    let former = cluster
        .status
        .iter()
        .flat_map(|status| &status.former_archives);
    let uris: Vec<&str> = former.map(|archive| archive.uri.as_str()).collect();
    if !uris.is_empty() {
        annotations.insert(FORMER_ARCHIVES_ANNOTATION.to_owned(), uris.join("\n"));
    }
    annotations
}

fn auto_grow(spec: &StoreClusterSpec, invalid: &mut Vec<String>) -> Option<DesiredGrowth> {
    let rule = spec.storage.auto_grow.as_ref()?;
    let max_bytes = size("storage.autoGrow.maxSize", &rule.max_size, invalid)?;
    if max_bytes < quantity::bytes(&spec.storage.size).ok()? {
        let (max, size) = (&rule.max_size.0, &spec.storage.size.0);
        let why = format!("storage.autoGrow.maxSize {max} is below storage.size {size}");
        invalid.push(why);
        return None;
    }
    Some(DesiredGrowth {
        max_bytes,
        step_percent: rule.step_percent.map_or(50, i64::from),
        min_interval_secs: rule.min_interval_seconds.map_or(6 * 3600, i64::from),
    })
}

fn update(spec: &StoreClusterSpec) -> DesiredUpdate {
    let update = spec.update.clone().unwrap_or_default();
    DesiredUpdate {
        surge: update.strategy == Some(UpdateStrategy::Surge),
        soak_secs: update.soak_seconds.map_or(10, i64::from),
        backup_max_age_secs: update.backup_max_age_seconds.map_or(3600, i64::from),
        allow_any_version: update.allow_any_version == Some(true),
    }
}

fn repair(spec: &StoreClusterSpec) -> DesiredRepair {
    let repair = spec.repair.clone().unwrap_or_default();
    DesiredRepair {
        automatic: repair.mode != Some(RepairMode::Manual),
        replacement_delay_secs: repair.replacement_delay_seconds.map_or(300, i64::from),
        learner_deadline_secs: repair.learner_deadline_seconds.map_or(900, i64::from),
    }
}

fn defragmentation(
    spec: &DefragmentationSpec,
    invalid: &mut Vec<String>,
) -> DesiredDefragmentation {
    let window = spec.window.as_ref().and_then(|window| {
        let opens = Schedule::parse(&window.schedule, window.time_zone.as_deref())
            .map_err(|error| invalid.push(format!("defragmentation.window: {error}")));
        Some((opens.ok()?, i64::from(window.duration_seconds)))
    });
    let automatic = spec.mode == DefragmentationMode::Automatic;
    DesiredDefragmentation {
        automatic,
        // An invalid size or window leaves only the runs that end NOSPACE.
        min_bytes: size("defragmentation.minSize", &spec.min_size, invalid)
            .filter(|_| window.is_some() == spec.window.is_some())
            .unwrap_or(i64::MAX),
        min_free_percent: i64::from(spec.min_free_ratio_percent),
        min_interval_secs: i64::from(spec.min_interval_seconds),
        window,
        compact_on_no_space: spec.compact_on_no_space.unwrap_or(automatic),
    }
}

/// Name of a store's backup claim.
pub fn backup_claim(cluster_name: &str, target: &PvcTarget) -> String {
    target
        .claim_name
        .clone()
        .unwrap_or_else(|| format!("{cluster_name}-backup"))
}

fn requirements(resources: &Resources) -> ResourceRequirements {
    let some = |map: &BTreeMap<_, _>| (!map.is_empty()).then(|| map.clone());
    ResourceRequirements {
        requests: some(&resources.requests),
        limits: some(&resources.limits),
        claims: None,
    }
}
