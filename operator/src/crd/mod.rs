//! The API: StoreCluster and StoreBackup, and the words of their conditions.
//!
//! Types only: nothing here talks to a cluster. The CRDs under `crds/` and in the chart are printed
//! from these types (`crdgen.rs`), and a test fails when they differ.

pub mod conditions;
mod store_backup;
mod store_cluster;
mod store_cluster_status;

pub use store_backup::{
    BackupLocation, ClusterRef, StoreBackup, StoreBackupSpec, StoreBackupStatus,
};
pub use store_cluster::{
    BackupRef, BackupSpec, BackupStorage, BootstrapSpec, CompactionMode, CompactionSpec,
    DEFAULT_QUOTA, DefragmentationMode, DefragmentationSpec, ImagePullPolicy, PodSecurity, PodUser,
    PvcTarget, Resources, RestoreSpec, RetentionSpec, StorageSpec, StoreCluster, StoreClusterSpec,
    WhenDeleted,
};
pub use store_cluster_status::{
    Columns, LastBackup, LastDefragmentation, RestoreStatus, StoreClusterStatus, StoreSizes,
};

/// The API group of every kind here.
pub const GROUP: &str = "ballast.dev";

/// The schema of named quantities, in words shorter than Kubernetes' own.
pub(crate) fn quantities_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "type": "object",
        "maxProperties": 8,
        "additionalProperties": {
            "x-kubernetes-int-or-string": true,
            "pattern": r"^\+?([0-9]+\.?[0-9]*|\.[0-9]+)([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?$",
        },
    })
}

/// The schema of a size such as `8Gi`. Its field adds `size_rule`, which answers a typing error
/// with a sentence where a pattern would answer with itself.
pub(crate) fn size_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "x-kubernetes-int-or-string": true, "maxLength": 32 })
}

/// Takes every quantity that Kubernetes takes and that stands in `relation` to zero.
pub(crate) fn size_rule(relation: &str) -> kube::core::Rule {
    let sign = "quantity(string(self)).compareTo(quantity('0'))";
    kube::core::Rule::new(format!("isQuantity(string(self)) && {sign} {relation} 0"))
        .message("must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space")
}

/// The schema of a record that only the operator reads.
pub(crate) fn record_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}
