//! Defines every label, annotation and finalizer under `ballast.dev/`.
//!
//! They are stored data: every later release must understand them. A test requires that
//! `docs/reference/operator.md` names each.

// Labels.

/// On every object of a store, and on its StoreBackups: the name of the StoreCluster.
pub const CLUSTER_LABEL: &str = "ballast.dev/cluster";
/// On the objects of a store: the UID of the StoreCluster. Unlike its name, it is never reused.
/// Retained claims and Secrets have no owner, and repeat it as an annotation.
pub const CLUSTER_UID_LABEL: &str = "ballast.dev/cluster-uid";
/// On the pod of a voter that may serve clients.
pub const SERVING_LABEL: &str = "ballast.dev/serving";
/// On a member's pod for which a check pod has run: the member's name.
pub const MEMBER_LABEL: &str = "ballast.dev/member";
/// On the pod that runs a store's archiver.
pub const ARCHIVER_LABEL: &str = "ballast.dev/archiver";
/// On a scheduled StoreBackup. Retention counts these.
pub const SCHEDULED_LABEL: &str = "ballast.dev/scheduled";
/// On no object. `kubectl ballast move` adds it to a Service's selector, so that it selects no pod.
pub const CLOSED_LABEL: &str = "ballast.dev/closed";

// Finalizers.

/// Blocks the deletion of a StoreCluster until its pods are gone and `whenDeleted` is followed.
pub const CLUSTER_FINALIZER: &str = "ballast.dev/cluster";
/// Blocks the deletion of a StoreBackup until its file is removed or kept.
pub const BACKUP_FINALIZER: &str = "ballast.dev/backup";

// Annotations by which a user requests an action. `kubectl ballast` sets those for members, whose
// values are ignored. The operator acts when that is safe for the quorum, and the annotation then
// disappears.

/// On a member's pod: replace the pod.
pub const RESTART_REQUEST: &str = "ballast.dev/restart";
/// On a member's pod: make this member the leader.
pub const LEAD_REQUEST: &str = "ballast.dev/lead";
/// On a member's pod: defragment this member, whatever the thresholds.
pub const DEFRAGMENT_REQUEST: &str = "ballast.dev/defragment";
/// On a member's claim: remove this member, and add a new one with an empty volume.
pub const REPLACE_REQUEST: &str = "ballast.dev/replace";
/// On a StoreBackup, with the value `true`: remove its file when the object is deleted.
pub const DELETE_FILE_REQUEST: &str = "ballast.dev/delete-file";
/// On a StoreBackup that succeeded: prove it now, once for each new value.
pub const VERIFY_REQUEST: &str = "ballast.dev/verify";
/// On a new StoreBackup: read the member that the value names, even if it has no quorum.
pub const WITHOUT_QUORUM_REQUEST: &str = "ballast.dev/without-quorum";
/// On a StoreCluster: give up the `status.lostWrites` whose `<time>/<seenRevision>` is the value.
pub const ACCEPT_LOSS_REQUEST: &str = "ballast.dev/accept-loss";
/// On a StoreCluster, if `true`: its `whenDeleted: Delete` is not just an old default.
pub const CONFIRM_DELETE_REQUEST: &str = "ballast.dev/confirm-delete";
/// On a StoreCluster: a restore test of its archive that the plugin has seen fail, as JSON.
pub const FAILED_PROOF_ANNOTATION: &str = "ballast.dev/failed-proof";

// Annotations of members' pods and claims.

/// On a pod or a claim: the hash of the settings whose change replaces the pod.
pub const INPUTS_ANNOTATION: &str = "ballast.dev/inputs";
/// On a pod or a claim: whether the member accepts `plain` text, `tls` or `both`.
pub const TRANSPORT_ANNOTATION: &str = "ballast.dev/transport";
/// In bytes. On a pod: the size of its claim then. On a claim: the largest `storage.size` it had.
pub const VOLUME_SIZE_ANNOTATION: &str = "ballast.dev/volume-size";
/// On a pod: its `--initial-cluster-state`.
pub const CLUSTER_STATE_ANNOTATION: &str = "ballast.dev/cluster-state";
/// On a pod: the hash of the settings whose change a check pod must try first.
pub const CHECKED_INPUTS_ANNOTATION: &str = "ballast.dev/checked-inputs";
/// On a check pod without a claim: the member for whose successor it seeks a node.
pub const SUCCESSOR_OF_ANNOTATION: &str = "ballast.dev/successor-of";
/// On a pod: changes with the member's Secret, which makes the kubelet refresh its files at once.
pub const SECRET_ANNOTATION: &str = "ballast.dev/secret";
/// On a pod: the operator has set cluster-autoscaler's `safe-to-evict`, and so may remove it.
pub const EVICTABLE_ANNOTATION: &str = "ballast.dev/evictable";
/// On a claim: the cluster ID of its data, hexadecimal.
pub const CLUSTER_ID_ANNOTATION: &str = "ballast.dev/cluster-id";
/// On a claim: the ID of its member, hexadecimal. It never changes.
pub const MEMBER_ID_ANNOTATION: &str = "ballast.dev/member-id";
/// On a claim: whether its member is a learner.
pub const LEARNER_ANNOTATION: &str = "ballast.dev/learner";
/// On a claim: its member must refuse clients until the operator has confirmed the accounts.
pub const AWAITS_ACCOUNTS_ANNOTATION: &str = "ballast.dev/awaits-accounts";
/// On a claim: the store has authentication without `spec.auth`, because of its first permissions.
pub const CLOSED_BY_DEFAULT_ANNOTATION: &str = "ballast.dev/closed-by-default";
/// On a claim: the store's `storage.whenDeleted` was not the default of an earlier release.
pub const KNOWN_POLICY_ANNOTATION: &str = "ballast.dev/known-policy";
/// On a claim: `spec.backup` as JSON, if that names a bucket. It outlasts the StoreCluster.
pub const ARCHIVE_ANNOTATION: &str = "ballast.dev/archive";
/// On a claim: the URIs of `status.formerArchives`, one on each line.
pub const FORMER_ARCHIVES_ANNOTATION: &str = "ballast.dev/former-archives";
/// On a claim: `storage.storageClassName` when the claim was first annotated.
pub const STORAGE_CLASS_ANNOTATION: &str = "ballast.dev/storage-class";
/// On a claim: `<time>/<bytes>` of its last expansion by `storage.autoGrow`.
pub const GROWN_ANNOTATION: &str = "ballast.dev/grown";
/// On a learner's claim: `<time>/<applied index>` of when it was last seen to advance.
pub const PROGRESS_ANNOTATION: &str = "ballast.dev/progress";
/// On the retained claim of a former member: since when it is retained.
pub const RETIRED_ANNOTATION: &str = "ballast.dev/retired";
/// On a claim: its member reported this cluster ID, which is not the store's. The user removes it.
pub const OTHER_CLUSTER_ANNOTATION: &str = "ballast.dev/other-cluster";
/// On a claim: the backup from which the store was restored, as `bootstrap.restore` names it.
pub const RESTORED_FROM_ANNOTATION: &str = "ballast.dev/restored-from";
/// On a claim: the UID of the StoreCluster for which it was restored.
pub const RESTORED_FOR_ANNOTATION: &str = "ballast.dev/restored-for";
/// On the restore pod, and then on the claim: the backup's revision.
pub const RESTORED_REVISION_ANNOTATION: &str = "ballast.dev/restored-revision";
/// On a claim: the archive's point that was restored onto it, as JSON; `null` if there was none.
pub const RESTORED_POINT_ANNOTATION: &str = "ballast.dev/restored-point";
/// On a claim: the number of restores in place before its member. The highest one is the store's.
pub const EPOCH_ANNOTATION: &str = "ballast.dev/epoch";
/// On a claim or a helper pod: the UID of the StoreRestore that created it.
pub const STAGED_FOR_ANNOTATION: &str = "ballast.dev/staged-for";
/// On a claim that was staged while the store was closed: since when it had been closed.
pub const STAGED_AFTER_ANNOTATION: &str = "ballast.dev/staged-after";
/// On the claim that a restore in place switched to: the value for `REPLACED_ANNOTATION`.
pub const OLD_VOLUMES_ANNOTATION: &str = "ballast.dev/old-volumes";
/// On a claim that a restore in place replaced: `<time>/<revision>`. It is kept until that time,
/// and until the store has a backup of that revision. Without the annotation it is kept for good.
pub const REPLACED_ANNOTATION: &str = "ballast.dev/replaced";

/// On an object that `kubectl ballast undelete` has brought back: the UID that it had before.
pub const UNDELETED_ANNOTATION: &str = "ballast.dev/undeleted-from";

// Annotations of Secrets. A holder is a member, a client, the operator or the backup pods.

/// On the authority's Secret: the `authorityGeneration` of its key.
pub const AUTHORITY_GENERATION_ANNOTATION: &str = "ballast.dev/authority-generation";
/// On the authority's Secret: the hash of the fields of the spec that its authorities are for.
pub const AUTHORITY_SOURCE_ANNOTATION: &str = "ballast.dev/authority-source";
/// On the authority's Secret: whether members trust the `Issuer` or the `Root`.
pub const TRUST_ANNOTATION: &str = "ballast.dev/trust";
/// On the authority's Secret: the end of the members' certificates of the previous authority.
pub const PREVIOUS_UNTIL_ANNOTATION: &str = "ballast.dev/previous-until";
/// On the authority's Secret: why clients must restart. The user removes it when they have.
pub const RESTART_CLIENTS_ANNOTATION: &str = "ballast.dev/restart-clients";
/// On any Secret of a store: when it got its current authority, in seconds since the epoch.
pub const AUTHORITY_SINCE_ANNOTATION: &str = "ballast.dev/authority-since";
/// On any Secret of a store: the keys of the annotations that it has from the spec, with commas.
pub const FROM_SPEC_ANNOTATION: &str = "ballast.dev/from-spec";
/// On a holder's Secret: the digest of the authority that signed its certificate.
pub const AUTHORITY_ANNOTATION: &str = "ballast.dev/authority";
/// On a holder's Secret: the hash of the names and the lifetime that its certificate was to have.
pub const SUBJECT_ANNOTATION: &str = "ballast.dev/subject";

// Annotations of other objects.

/// On a Service or a helper pod: the hash of the object as built. With another it is out of date.
pub const HASH_ANNOTATION: &str = "ballast.dev/spec-hash";
/// On a backup pod: the member that it reads from.
pub const SOURCE_MEMBER_ANNOTATION: &str = "ballast.dev/source-member";
/// On a StoreBackup: the time for which it was scheduled.
pub const SCHEDULED_AT_ANNOTATION: &str = "ballast.dev/scheduled-at";
/// On a StoreBackup: a copy of its status as JSON, which outlasts a restore by Velero.
pub const RECORD_ANNOTATION: &str = "ballast.dev/record";
/// On a StoreRestore: the flags with which `kubectl ballast` chose its source. An age means another
/// time on each run, so the specs of two runs of one command differ.
pub const REQUEST_ANNOTATION: &str = "ballast.dev/request";
/// On a StoreCluster: the object that `kubectl ballast move` scales down, and its replicas before.
pub const STOPPED_SOURCE_ANNOTATION: &str = "ballast.dev/stopped-source";
/// On an object that `kubectl ballast` creates: a unique value, by which it knows its own object.
pub const CREATION_ANNOTATION: &str = "ballast.dev/creation";
/// On a CRD: the release that generated it.
pub const RELEASE_ANNOTATION: &str = "ballast.dev/release";
