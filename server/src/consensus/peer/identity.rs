//! Adds the sender's identity to each peer request, and checks it on the receiving side.
//!
//! - `ballast-cluster`: the cluster id
//! - `ballast-from`: the sender's member id
//! - `ballast-to`: the intended receiver's member id
//! - `ballast-origin`: the digest of the data with which the sender began, if it knows that
//!
//! Promises: a request from another cluster, from a removed member, or meant for another member is
//! rejected, and both sides log it.
//!
//! etcd: checkClusterCompatibilityFromHeader in server/etcdserver/api/rafthttp.

use std::sync::{Arc, OnceLock};

use ballast_api::{ClusterId, MemberId};
use ballast_storage::StorageError;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::{Table, meta};
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::{Code, Request, Status};

use crate::runtime::clock;
use crate::runtime::logging::Repeats;

const CLUSTER: &str = "ballast-cluster";
const FROM: &str = "ballast-from";
const TO: &str = "ballast-to";
const ORIGIN: &str = "ballast-origin";

/// The error text from which a member learns that it was removed.
pub const REMOVED: &str = "the member has been permanently removed from the cluster";
pub(crate) const CLUSTER_ID_MISMATCH: &str = "cluster ID mismatch";
pub(crate) const MEMBER_ID_MISMATCH: &str = "member ID mismatch";

/// A member of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
}

impl MemberIdentity {
    /// Returns `None` for a database that belongs to no member yet.
    pub(crate) fn stored_in(store: &Store) -> Result<Option<Self>, StorageError> {
        let stored = store.table(Table::Meta)?;
        let id = |name: &[u8]| {
            let (_, value) = stored.iter().find(|(key, _)| key == name)?;
            Some(u64::from_be_bytes(value.as_ref().try_into().ok()?))
        };

        let ids = id(meta::CLUSTER_ID).zip(id(meta::MEMBER_ID));
        Ok(ids.map(|(cluster, member)| Self {
            cluster_id: ClusterId(cluster),
            member_id: MemberId(member),
        }))
    }
}

/// An interceptor that adds the cluster, sender and receiver ids to each request.
#[derive(Clone, Debug)]
pub struct IdentityHeader {
    cluster: MetadataValue<Ascii>,
    from: MetadataValue<Ascii>,
    to: MetadataValue<Ascii>,
    origin: AnnouncedOrigin,
}

/// This member's origin, which is known only after the first clients have been made.
#[derive(Clone, Debug, Default)]
pub struct AnnouncedOrigin(Arc<OnceLock<MetadataValue<Ascii>>>);

impl AnnouncedOrigin {
    pub(super) fn set(&self, digest: u64) {
        self.0.get_or_init(|| digest.into());
    }
}

impl IdentityHeader {
    pub fn new(identity: MemberIdentity, to: MemberId, origin: &AnnouncedOrigin) -> Self {
        let value = |id: String| MetadataValue::try_from(id).expect("hexadecimal digits are ASCII");
        Self {
            cluster: value(identity.cluster_id.to_string()),
            from: value(identity.member_id.to_string()),
            to: value(to.to_string()),
            origin: origin.clone(),
        }
    }
}

impl Interceptor for IdentityHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        metadata.insert(CLUSTER, self.cluster.clone());
        metadata.insert(FROM, self.from.clone());
        metadata.insert(TO, self.to.clone());
        if let Some(origin) = self.origin.0.get() {
            metadata.insert(ORIGIN, origin.clone());
        }
        Ok(request)
    }
}

/// The member that a request names as its sender, unchecked.
pub(super) fn claimed_sender(headers: &http::HeaderMap) -> Option<MemberId> {
    let digits = headers.get(FROM)?.to_str().ok()?;
    u64::from_str_radix(digits, 16).ok().map(MemberId)
}

/// The digest of the origin that a request names.
pub(crate) fn origin_of(metadata: &MetadataMap) -> Option<u64> {
    metadata.get(ORIGIN)?.to_str().ok()?.parse().ok()
}

/// Whether to log a rejection now. A peer repeats its request several times a second.
pub(crate) fn may_log(peer: MemberId, cause: &str) -> bool {
    static LOGGED: Repeats<1> = Repeats::new();
    LOGGED
        .pass(&peer.to_string(), cause, clock::now())
        .is_some()
}

/// Returns the sender's member id, or the status that rejects the request.
pub fn check(
    metadata: &MetadataMap,
    own: MemberIdentity,
    is_removed: impl FnOnce(MemberId) -> bool,
) -> Result<MemberId, Status> {
    let id = |name: &str| {
        let value = metadata.get(name)?.to_str().ok()?;
        u64::from_str_radix(value, 16).ok()
    };
    let (Some(cluster), Some(from), Some(to)) = (id(CLUSTER), id(FROM), id(TO)) else {
        return Err(Status::unauthenticated(
            "the peer request has no valid cluster and member IDs",
        ));
    };
    let (cluster, from, to) = (ClusterId(cluster), MemberId(from), MemberId(to));
    if cluster != own.cluster_id {
        if may_log(from, CLUSTER_ID_MISMATCH) {
            tracing::error!(
                remote_peer_id = %from,
                remote_cluster_id = %cluster,
                local_cluster_id = %own.cluster_id,
                advice = "another cluster lists this member's peer URL; if only some members were \
                    restored, clients now see two stores: save a snapshot of each, or copy the \
                    data directory of a member that does not answer. Then keep one store, and add \
                    the other's members to it with empty directories",
                "request cluster ID mismatch"
            );
        }
        return Err(Status::failed_precondition(CLUSTER_ID_MISMATCH));
    }
    if is_removed(from) {
        tracing::warn!(
            remote_peer_id = %from,
            "rejected a request from a removed member; stop that member"
        );
        return Err(Status::failed_precondition(REMOVED));
    }
    if to != own.member_id {
        if may_log(from, MEMBER_ID_MISMATCH) {
            tracing::error!(
                remote_peer_id = %from,
                requested_member_id = %to,
                local_member_id = %own.member_id,
                "request member ID mismatch; another member's peer URL points to this member, check `member list`"
            );
        }
        return Err(Status::failed_precondition(MEMBER_ID_MISMATCH));
    }
    Ok(from)
}

/// True when the status says that this member was removed.
pub fn is_removed_member(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message() == REMOVED
}

/// True when the status says that the request was meant for another member of the same cluster.
pub(crate) fn is_other_member(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message() == MEMBER_ID_MISMATCH
}

/// True when the peer reports a cluster or member ID mismatch, which a retry cannot fix.
pub fn is_unknown_member(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition
        && matches!(status.message(), CLUSTER_ID_MISMATCH | MEMBER_ID_MISMATCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_with_wrong_ids_or_from_removed_members_are_rejected() {
        let own = MemberIdentity {
            cluster_id: ClusterId(1),
            member_id: MemberId(2),
        };
        let check_request = |cluster_id, member_id, to| {
            let identity = MemberIdentity {
                cluster_id: ClusterId(cluster_id),
                member_id: MemberId(member_id),
            };
            let request = IdentityHeader::new(identity, MemberId(to), &AnnouncedOrigin::default())
                .call(Request::new(()))
                .unwrap();
            check(request.metadata(), own, |id| id == MemberId(9))
        };
        assert_eq!(check_request(1, 7, 2).unwrap(), MemberId(7));
        assert!(is_unknown_member(&check_request(3, 7, 2).unwrap_err()));
        assert!(is_unknown_member(&check_request(1, 7, 4).unwrap_err()));
        assert!(is_removed_member(&check_request(1, 9, 2).unwrap_err()));
        assert!(check(&MetadataMap::new(), own, |_| false).is_err());
    }
}
