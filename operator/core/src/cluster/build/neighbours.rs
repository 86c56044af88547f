//! Sets the labels and annotations that tell other tools how to treat a store's objects.
//!
//! A value that the user has chosen, in `spec.metadata` or on the object, is kept.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::cluster::desired::Desired;
use crate::crd::labels::EVICTABLE_ANNOTATION;

/// Velero sets this label on every object that it restores.
pub const VELERO_LABEL: &str = "velero.io/restore-name";
const ARGO_SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";
const ARGO_COMPARE_OPTIONS: &str = "argocd.argoproj.io/compare-options";
const KEEP_OPTIONS: &str = "Prune=false,Delete=false";
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const DO_NOT_DISRUPT: &str = "karpenter.sh/do-not-disrupt";
const VELERO_EXCLUDE: &str = "velero.io/exclude-from-backup";

/// For an object that holds data and may lose its owner. If Argo CD tracks by label, such an object
/// belongs to the Application with the store's name, which prunes it because it is not in Git.
pub fn keep_from_pruning(meta: &mut ObjectMeta) {
    let annotations = meta.annotations.get_or_insert_default();
    let options = annotations.entry(ARGO_SYNC_OPTIONS.to_owned()).or_default();
    if options.is_empty() {
        KEEP_OPTIONS.clone_into(options);
    } else if !options.contains("Prune=") {
        *options = format!("{options},{KEEP_OPTIONS}");
    }
    // The Application would otherwise stay out of sync.
    set_default(annotations, ARGO_COMPARE_OPTIONS, "IgnoreExtraneous");
}

/// Whether the object has its own rule for pruning.
pub fn is_kept_from_pruning(meta: &ObjectMeta) -> bool {
    let annotations = meta.annotations.as_ref();
    let options = annotations.and_then(|all| all.get(ARGO_SYNC_OPTIONS));
    options.is_some_and(|options| options.contains("Prune="))
}

/// Whether an annotation has the value of `spec.metadata`, which `keep_from_pruning` may extend.
pub fn is_as_specified(key: &str, specified: &str, live: &str) -> bool {
    live.strip_prefix(specified).is_some_and(|added| {
        added.is_empty() || (key == ARGO_SYNC_OPTIONS && added.ends_with(KEEP_OPTIONS))
    })
}

/// The annotations to set on a member's pod, or with None to remove, for cluster-autoscaler. By
/// default it evicts no pod of a custom controller. That suits a single member, and the others have
/// their disruption budget.
pub fn eviction_changes(
    desired: &Desired,
    annotations: &BTreeMap<String, String>,
) -> impl Iterator<Item = (&'static str, Option<&'static str>)> + use<> {
    let is_single = desired.replicas == 1;
    let is_due = if is_single {
        annotations.contains_key(EVICTABLE_ANNOTATION)
    } else {
        !annotations.contains_key(SAFE_TO_EVICT)
    };
    let is_due = is_due && !desired.metadata.annotations.contains_key(SAFE_TO_EVICT);
    [SAFE_TO_EVICT, EVICTABLE_ANNOTATION]
        .into_iter()
        .filter(move |_| is_due)
        .map(move |key| (key, (!is_single).then_some("true")))
}

/// For a pod whose work would start again from the first byte if Karpenter evicted it to save cost.
pub fn keep_undisturbed(meta: &mut ObjectMeta) {
    let annotations = meta.annotations.get_or_insert_default();
    set_default(annotations, DO_NOT_DISRUPT, "true");
}

/// For a pod that loses nothing when it moves. cluster-autoscaler would keep its node.
pub(crate) fn allow_eviction(meta: &mut ObjectMeta) {
    let annotations = meta.annotations.get_or_insert_default();
    set_default(annotations, SAFE_TO_EVICT, "true");
}

/// For a helper pod. Restored by Velero, it would write or remove its file a second time.
pub fn skip_in_velero(meta: &mut ObjectMeta) {
    set_default(meta.labels.get_or_insert_default(), VELERO_EXCLUDE, "true");
}

fn set_default(all: &mut BTreeMap<String, String>, key: &str, value: &str) {
    all.entry(key.to_owned())
        .or_insert_with(|| value.to_owned());
}
