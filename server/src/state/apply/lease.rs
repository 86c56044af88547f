//! Applies lease grants, revocations and checkpoints to the lessor and to the lease table.
//!
//! The minimum TTL is configuration, which apply may not read, so the handler enforces it before
//! proposing.
//!
//! etcd: the lessor's Grant, Revoke and Checkpoint.

use ballast_api::etcdserverpb as pb;
use ballast_api::{LeaseId, leasepb};
use ballast_storage::assert_in_tests;
use ballast_storage::mvcc::WriteTxn;
use ballast_storage::schema::Table;
use prost::Message;

use super::{ApplyError, Failure};
use crate::state::lease::Lessor;

pub(super) fn grant(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Failure> {
    let lease = lessor
        .grant(LeaseId(request.id), request.ttl)
        .map_err(ApplyError::from)?;
    store(txn, &lease);
    crate::telemetry::metrics::LEASES_GRANTED.inc();
    crate::telemetry::metrics::LEASE_TTLS.observe(lease.ttl as f64);
    Ok(pb::LeaseGrantResponse {
        header: None,
        id: lease.id,
        ttl: lease.ttl,
        error: String::new(),
    })
}

/// Deletes the lease and its keys, in key order. That takes one revision, or none without keys.
pub(super) fn revoke(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Failure> {
    let id = LeaseId(request.id);
    let keys = lessor.keys(id).ok_or(ApplyError::LeaseNotFound)?;
    for key in &keys {
        let deleted = txn.delete_range(key, &[])?;
        assert_in_tests!(
            matches!(&deleted[..], [only] if only.old_lease == id.0),
            "the lessor and the index agree on a key's lease: {id:?} has deleted {deleted:?}"
        );
    }
    txn.table_delete(Table::Lease, &request.id.cast_unsigned().to_be_bytes());
    lessor.remove(id);
    crate::telemetry::metrics::LEASES_REVOKED.inc();
    Ok(pb::LeaseRevokeResponse { header: None })
}

pub(super) fn checkpoint(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &pb::LeaseCheckpointRequest,
) {
    for checkpoint in &request.checkpoints {
        if let Some(lease) = lessor.checkpoint(LeaseId(checkpoint.id), checkpoint.remaining_ttl) {
            store(txn, &lease);
        }
    }
}

fn store(txn: &mut WriteTxn<'_>, lease: &leasepb::Lease) {
    txn.table_put(
        Table::Lease,
        &lease.id.cast_unsigned().to_be_bytes(),
        lease.encode_to_vec().into(),
    );
}
