//! Defines the operator's API: its three kinds of objects, their conditions and their labels.
//!
//! Types only: nothing here talks to a cluster. The CRDs in `crds/` and in the chart are generated
//! from these types (`crdgen/`), and a test fails when they are stale.

mod archive_status;
mod auth;
mod backup_spec;
mod bucket_spec;
pub mod conditions;
pub mod labels;
mod lifecycle_spec;
mod mirror;
mod placement;
mod restore_spec;
mod space;
mod store_backup;
mod store_cluster;
mod store_cluster_status;
mod store_restore;
mod tls_spec;

pub use archive_status::{ArchiveGap, ArchiveProof, ArchiveStatus, FormerArchive, RestoredPoint};
pub use auth::{
    Access, AuthMode, AuthSpec, AuthStatus, FormerCertificate, PermissionSpec, UserStatus,
};
pub use backup_spec::{
    ArchiveSpec, BackupSpec, BackupStorage, Compression, EncryptionSpec, PvcTarget, RetentionSpec,
    SecretRef, VerifySpec,
};
pub use bucket_spec::{AzureTarget, BucketStorage, BucketTarget, GcsTarget, ProxySpec, S3Target};
pub use lifecycle_spec::{RepairMode, RepairSpec, UpdateSpec, UpdateStrategy};
pub use mirror::{CutoverSpec, MirrorPhase, MirrorSpec, MirrorStatus};
pub use placement::{PlacementStatus, Spread, ZONE_LABEL};
pub use restore_spec::{ArchiveSource, BackupRef, BootstrapSpec, RestoreSpec};
pub use space::{
    AutoGrowSpec, CompactionStatus, PrefixQuotaSpec, PrefixQuotaStatus, PrefixUsage, UsageStatus,
    owner,
};
pub use store_backup::{
    BackupArtifact, BackupLocation, BackupProof, ClusterRef, ProofOutcome, StoreBackup,
    StoreBackupSpec, StoreBackupStatus,
};
pub use store_cluster::{
    CompactionMode, CompactionSpec, DEFAULT_QUOTA, DefragmentationMode, DefragmentationSpec,
    ExtraMetadata, ImagePullPolicy, PodSecurity, PodUser, Resources, SeLinuxLabel, StorageSpec,
    StoreCluster, StoreClusterSpec, WhenDeleted, WhenScaled, WindowSpec,
};
pub use store_cluster_status::{
    ArchiveSearch, BucketCheck, CertificateStatus, Columns, EarlierArchive, LastBackup,
    LastDefragmentation, LostWrites, MemberStatus, Operation, RestoreStatus, Standing,
    StoreClusterStatus, StoreSizes, role,
};
pub use store_restore::{
    DataSource, Evictions, KEEP_OLD_VOLUMES_SECS, RestorePhase, RestoredData, StoreRestore,
    StoreRestoreSpec, StoreRestoreStatus, SurveyStatus, SurvivorSource, VolumeSource,
};
pub use tls_spec::{ClientSpec, IssuerRef, Plaintext, TlsMode, TlsSecrets, TlsSpec, Trust};

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(n: &i32) -> bool {
    *n == 0
}

/// Matches the unit or the exponent with which a Kubernetes quantity may end.
const QUANTITY_SUFFIX: &str = "([numkMGTPE]|[KMGTPE]i|[eE][-+]?[0-9]+)?";

/// The schema of a map of quantities, without Kubernetes' long description of the type.
pub(crate) fn quantities_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({
        "type": "object",
        "maxProperties": 8,
        "additionalProperties": {
            "x-kubernetes-int-or-string": true,
            "pattern": format!(r"^\+?([0-9]+\.?[0-9]*|\.[0-9]+){QUANTITY_SUFFIX}$"),
        },
    })
}

/// The schema of a size such as `8Gi`. Fields validate it with `size_rule`, because a `pattern`
/// would answer a typo with a regular expression instead of a message.
pub(crate) fn size_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "x-kubernetes-int-or-string": true, "maxLength": 32 })
}

/// Accepts every Kubernetes quantity that compares to zero as `relation` (`>` or `>=`) demands.
pub(crate) fn size_rule(relation: &str) -> kube::core::Rule {
    let sign = "quantity(string(self)).compareTo(quantity('0'))";
    kube::core::Rule::new(format!("isQuantity(string(self)) && {sign} {relation} 0"))
        .message("must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space")
}

/// The schema of a positive size in an item of a list. It accepts what `size_rule(">")` accepts.
///
/// A list cannot afford that rule. Before 1.34, Kubernetes ignores the `maxLength` of an
/// int-or-string when it estimates a rule's cost, assumes 3 MiB for each item, and refuses the CRD.
pub(crate) fn listed_size_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let positive_number = r"\+?0*([1-9][0-9]*\.?|\.0*[1-9])[0-9]*";

    // The minimum applies only to an integer, and the pattern only to a string.
    schemars::json_schema!({
        "x-kubernetes-int-or-string": true,
        "minimum": 1,
        "maxLength": 32,
        "pattern": format!("^{positive_number}{QUANTITY_SUFFIX}$"),
    })
}

/// The schema of a record that only the operator reads.
pub(crate) fn record_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
    schemars::json_schema!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true })
}
