//! Plain summaries of a store's Kubernetes objects: all that the planner needs to know of them.

use std::collections::BTreeMap;
use std::str::FromStr;

use ballast_api::supervision::ExitReason;
use ballast_api::{ClusterId, MemberId};

use super::{Retention, Transport};
use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::lost_node::LostNode;
use crate::crd::RestoredPoint;

/// How a live object compares with the one that the operator would build.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Presence {
    #[default]
    Absent,
    /// An object of that name has another owner.
    Foreign,
    Terminating,
    Differs,
    Current,
}

impl Presence {
    /// Whether the object exists, belongs to this store and is not terminating.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::Differs | Self::Current)
    }
}

/// What the operator records on a data claim. These marks make a lost status harmless, and let
/// members be restarted while there is no quorum to ask.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent records")]
pub struct VolumeMarks {
    /// 0 until the first restore in place, and on a claim that is only staged.
    pub epoch: u32,
    pub cluster_id: Option<ClusterId>,
    /// Set before a joining member may write to the volume, and never changed.
    pub member_id: Option<MemberId>,
    pub learner: bool,
    pub transport: Option<Transport>,
    /// Hash of the `PodInputs` that the member runs, or is being restarted to run.
    pub inputs: Option<String>,
    /// The largest `storage.size` that applied to this claim. An autoscaler may have added more.
    pub size: Option<i64>,
    /// `storage.storageClassName` when the claim was first marked; empty if that was not set.
    pub class: Option<String>,
    /// The backup from which the store was restored, as `bootstrap.restore` names it.
    pub restored_from: Option<String>,
    /// The member on this volume reported this cluster ID, which was not the store's.
    pub other_cluster: Option<ClusterId>,
    /// The data is new or restored, and the operator has yet to confirm its accounts.
    pub awaits_accounts: bool,
    /// The store has authentication unless its spec disables it.
    pub is_closed_by_default: bool,
    /// The store's `whenDeleted` was known not to be the default of an earlier release.
    pub has_known_policy: bool,
}

/// A data claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub struct Volume {
    pub name: String,
    pub ordinal: Ordinal,
    pub serial: u32,
    /// `Differs` if labels or annotations of the store are missing.
    pub presence: Presence,
    pub marks: VolumeMarks,
    /// The StoreCluster is among the claim's owners, as operators up to release 0.6.0 made it.
    /// This is stored data: the reference stays until a later operator sees the claim.
    pub owned: bool,
    /// An earlier StoreCluster of this name left the claim, or a user prepared it.
    pub inherited: bool,
    /// The claim of a former member, kept by `whenScaled: Retain`.
    pub retired: bool,
    pub replace_requested: bool,
    /// The UID of the StoreRestore that created the claim.
    pub staged_for: Option<String>,
    /// Since when the store had been closed then, if it was.
    pub staged_after: Option<i64>,
    /// How long that restore keeps the claims that this one has replaced.
    pub old_volumes: Option<Retention>,
    /// How long the claim is kept, after a restore in place has replaced it.
    pub replaced: Option<Retention>,
    /// The revision of the backup that was restored onto the claim for this StoreCluster.
    pub restored_revision: Option<i64>,
    /// The archive's point that this restore put there.
    pub restored_point: Option<Box<RestoredPoint>>,
    /// When a learner was last seen to advance, and its applied index then.
    pub progress: Option<(i64, u64)>,
    pub class: Option<String>,
    pub requested: i64,
    pub capacity: Option<i64>,
    /// When `storage.autoGrow` last expanded the claim, and to which size.
    pub grown: Option<(i64, i64)>,
    /// The claim is not bound yet.
    pub pending: bool,
    /// The claim's PersistentVolume no longer exists.
    pub lost: bool,
    /// Since when the operator has seen that no existing node can reach the volume.
    pub stranded_since: Option<i64>,
    pub resize_message: Option<String>,
    /// Since when the file system's expansion has been waiting for a pod to mount it.
    pub resize_pending_since: Option<i64>,
}

/// What the operator records on a running member's pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodMarks {
    /// The client Service and the disruption budget select the pod.
    pub serving: bool,
    /// Changes with the member's Secret. Any change to a pod makes its kubelet refresh its Secret
    /// volumes at once.
    pub secret: Option<String>,
}

/// The actions that a user has requested by annotating a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    pub restart: bool,
    pub lead: bool,
    pub defragment: bool,
}

/// What a member's container is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PodState {
    /// Starting, or running without being ready. A learner is never ready.
    #[default]
    NotReady,
    Ready,
    Unschedulable(String),
    /// The container crashes or cannot start.
    Failing {
        exit_status: Option<u8>,
        message: String,
    },
    /// The pod has ended and will not restart, for example after a node shutdown.
    Terminated,
}

/// A member's pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberPod {
    /// `Differs` if labels or annotations of the store are missing.
    pub presence: Presence,
    pub marks: PodMarks,
    pub requests: Requests,
    pub state: PodState,
    /// The reason that the member gave for its last exit.
    pub exit_reason: Option<ExitReason>,
    pub created: i64,
    /// When the pod last became ready or not ready.
    pub since: i64,
    /// When the member started, once it has opened its data. It may still answer no call: a member
    /// is silent from its start until it has caught up with a leader.
    pub started_at: Option<i64>,
    /// When the grace period of a terminating pod ends.
    pub deadline: Option<i64>,
    pub node: Option<String>,
    /// Set if that node has stopped reporting.
    pub lost_node: Option<LostNode>,
    /// When the member was last killed for its memory, if that was its last exit.
    pub oom_killed_at: Option<i64>,
    pub claim: String,
    /// Size of the claim when the pod was created.
    pub volume_bytes: Option<i64>,
    pub image: String,
    pub transport: Transport,
    /// The pod's `--await-role`.
    pub awaited_role: Option<String>,
    /// Hash of the pod's `PodInputs`.
    pub inputs: String,
    /// The spec differs from the pod in more than quota and compaction.
    pub needs_check: bool,
    /// The image pull fails, and the spec has a pull secret that the pod lacks.
    pub lacks_pull_secret: bool,
}

/// The pod that tries a changed spec before a member is stopped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Check {
    pub ordinal: Ordinal,
    /// `Differs` if it tries an earlier spec, or has ended without a result.
    pub presence: Presence,
    pub state: CheckState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckState {
    Running,
    Unschedulable(String),
    Failed(String),
    Passed { release: Option<String> },
}

/// The Secrets of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// None for a store in plain text.
    pub authority: Option<Authority>,
    pub leaves: BTreeMap<Holder, Leaf>,
    /// Secrets of former members and clients, and those that cert-manager no longer has to renew.
    pub surplus: Vec<String>,
    /// Secrets with certificates that an older operator has given the StoreCluster as an owner.
    pub owned: Vec<String>,
    pub expiry: Option<Expiry>,
}

/// A certificate from another issuer that is near its end, or that outlives an authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The Secret in which it is supplied.
    pub secret: String,
    /// The earliest end in its chain.
    pub not_after: i64,
    /// The name of the authority that ends then. None if the certificate itself does.
    pub authority: Option<String>,
    pub is_near: bool,
}

/// Why another authority should sign.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cause {
    #[default]
    Spec,
    /// A person or a program has changed or deleted a Secret.
    Secret,
    /// The authority has grown old.
    Renewal,
}

/// Why clients must restart. It is recorded on the authority's Secret, until the rotation ends or
/// the user removes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// They have `overlapSeconds` to do so.
    WithinOverlap,
    /// They have most of the remaining life of the members' certificates.
    BeforeExpiry,
    /// Members already have certificates of the new authority. Only the user removes this.
    LockedOut,
}

impl Clients {
    pub fn name(self) -> &'static str {
        match self {
            Self::WithinOverlap => "within-overlap",
            Self::BeforeExpiry => "before-expiry",
            Self::LockedOut => "locked-out",
        }
    }
}

impl FromStr for Clients {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        let all = [Self::WithinOverlap, Self::BeforeExpiry, Self::LockedOut];
        all.into_iter().find(|it| it.name() == name).ok_or(())
    }
}

/// The Secret with the trusted authorities.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
pub struct Authority {
    /// `Differs` if the authority that should sign is missing, too old or not yet trusted.
    pub presence: Presence,
    /// The issuer has supplied no certificate yet, so its authority is unknown.
    pub unknown: bool,
    /// Its labels, annotations or owner are out of date.
    pub unlabelled: bool,
    /// Digest of the trusted authorities.
    pub trust: String,
    /// When an authority was last added.
    pub extended_at: i64,
    /// An earlier authority is still trusted.
    pub overlapping: bool,
    pub not_after: Option<i64>,
    /// The authority that should sign has not been given to clients yet.
    pub is_new: bool,
    pub cause: Cause,
    pub clients: Option<Clients>,
    /// The end of the certificates that members had when an authority was last added.
    pub previous_until: Option<i64>,
    /// Every earlier authority that is still trusted has expired.
    pub previous_has_ended: bool,
    /// Members trust the root above their intermediate, and the spec does not ask for that.
    pub trusts_whole_root: bool,
}

/// The Secret of one holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leaf {
    /// `Differs` if anything but the certificate is out of date.
    pub presence: Presence,
    /// Digest of the certificate, if there is a usable one.
    pub certificate: Option<String>,
    /// The earliest end in its chain.
    pub not_after: Option<i64>,
    /// The certificate is missing, old, or not the one that the spec or the issuer calls for.
    pub due: bool,
    /// The certificate was issued for other names than the spec now calls for.
    pub is_renamed: bool,
    /// Since when the certificates have come from the current authority.
    pub switched_at: Option<i64>,
    pub supply: Supply,
}

/// Whether a new certificate is available.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Supply {
    #[default]
    Ready,
    /// The Secret needs no certificate.
    NotNeeded,
    /// The cert-manager Certificate must be created or updated.
    NotRequested,
    Pending(String),
    Invalid(String),
}
