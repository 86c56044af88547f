//! Applies puts and deletes within the write transaction of one log entry.
//!
//! etcd: server/etcdserver/txn/{put,delete}.go.

use ballast_api::LeaseId;
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_storage::mvcc::{RangeOptions, View, WriteTxn};

use super::range::{Ranged, current_bytes};
use super::waiters::Reads;
use super::{ApplyError, Failure};
use crate::state::lease::Lessor;

/// Checks that the lease and the key which a put relies on exist in the state before the entry.
pub(super) fn check_put(
    view: &View,
    lessor: &Lessor,
    request: &pb::PutRequest,
) -> Result<(), Failure> {
    if LeaseId::from_wire(request.lease).is_some_and(|id| !lessor.exists(id)) {
        return Err(ApplyError::LeaseNotFound.into());
    }
    if (request.ignore_value || request.ignore_lease) && current(view, &request.key)?.is_none() {
        return Err(ApplyError::KeyNotFound.into());
    }
    Ok(())
}

/// Applies a put that passed [`check_put`].
pub(super) fn put(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &pb::PutRequest,
    reads: &mut Reads<'_>,
) -> Result<pb::PutResponse, Failure> {
    let keeps = request.ignore_value || request.ignore_lease;
    if request.prev_kv || keeps {
        crate::telemetry::metrics::RANGES.inc();
    }
    let prev_kv = request.prev_kv && reads.admit(|| current_bytes(txn, &request.key, &[]))?;
    let before = if prev_kv || keeps {
        current(txn, &request.key)?
    } else {
        None
    };
    let mut value = request.value.clone();
    let mut lease = request.lease;
    if keeps {
        let before = before.as_ref().ok_or(ApplyError::KeyNotFound)?;
        if request.ignore_value {
            value = before.value.clone();
        }
        if request.ignore_lease {
            lease = before.lease;
        }
    }
    let touched = txn.put(request.key.clone(), value, lease)?;
    let old_lease = LeaseId::from_wire(touched.old_lease);
    lessor.move_key(&touched.key, old_lease, LeaseId::from_wire(lease));
    crate::telemetry::metrics::PUTS.inc();
    crate::telemetry::metrics::PUT_BYTES.add((request.key.len() + request.value.len()) as i64);
    Ok(pb::PutResponse {
        header: Some(super::header_at(txn.revision())),
        prev_kv: before.filter(|_| prev_kv),
    })
}

pub(super) fn delete_range(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &pb::DeleteRangeRequest,
    reads: &mut Reads<'_>,
) -> Result<pb::DeleteRangeResponse, Failure> {
    let mut prev_kvs = Vec::new();
    if request.prev_kv {
        crate::telemetry::metrics::RANGES.inc();
        let (key, end) = (&request.key, &request.range_end);
        if reads.admit(|| current_bytes(txn, key, end))? {
            prev_kvs = txn.range(key, end, &RangeOptions::default())?.kvs;
        }
    }
    let touched = txn.delete_range(&request.key, &request.range_end)?;
    for one in &touched {
        lessor.move_key(&one.key, LeaseId::from_wire(one.old_lease), None);
    }
    crate::telemetry::metrics::DELETES.inc();
    Ok(pb::DeleteRangeResponse {
        header: Some(super::header_at(txn.revision())),
        deleted: touched.len() as i64,
        prev_kvs,
    })
}

/// Reads the current version of one key.
fn current(source: &impl Ranged, key: &[u8]) -> Result<Option<KeyValue>, Failure> {
    Ok(source
        .range_raw(key, &[], &RangeOptions::default())?
        .kvs
        .pop())
}
