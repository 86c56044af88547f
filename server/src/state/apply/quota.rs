//! Estimates a request's cost against the quota, and enforces the NOSPACE and CORRUPT alarms.
//!
//! Database sizes differ between members and must not affect the replicated state, so
//! `admission/quota.rs` checks the size before proposing. Apply looks only at the alarms.
//!
//! etcd: server/storage/quota.go, server/etcdserver/apply/{capped,corrupt}.go.

use ballast_api::etcdserverpb as pb;
use pb::request_op::Request;

use super::{Alarms, ApplyError};
use crate::command::Command;

/// etcd's estimate for a key's metadata.
const KEY_OVERHEAD_BYTES: u64 = 256;
/// etcd's estimate for a lease.
pub(crate) const LEASE_COST_BYTES: u64 = 64;

pub(crate) fn put_cost(request: &pb::PutRequest) -> u64 {
    KEY_OVERHEAD_BYTES + request.key.len() as u64 + request.value.len() as u64
}

/// The cost of the more expensive branch; 0 for a transaction without puts.
pub(crate) fn txn_cost(request: &pb::TxnRequest) -> u64 {
    ops_cost(&request.success).max(ops_cost(&request.failure))
}

fn ops_cost(ops: &[pb::RequestOp]) -> u64 {
    ops.iter()
        .map(|op| match &op.request {
            Some(Request::RequestPut(put)) => put_cost(put),
            Some(Request::RequestTxn(txn)) => txn_cost(txn),
            _ => 0,
        })
        .sum()
}

/// Refuses a command that an active alarm forbids.
pub(crate) fn check_alarms(alarms: &Alarms, command: Command<'_>) -> Result<(), ApplyError> {
    let out_of_space = match command {
        Command::Put(_) | Command::LeaseGrant(_) => alarms.no_space(),
        Command::Txn(txn) => alarms.no_space() && txn_cost(txn) > 0,
        // These free space, so only CORRUPT stops them.
        Command::DeleteRange(_) | Command::Compaction(_) | Command::LeaseRevoke(_) => false,
        // These touch no keys, and an alarm must not prevent its own removal.
        Command::LeaseCheckpoint(_)
        | Command::Alarm(_)
        | Command::MemberAttributes(_)
        | Command::ClusterVersion(_)
        | Command::Downgrade(_)
        | Command::DowngradeVersionTest
        | Command::Auth(_)
        | Command::Unknown => return Ok(()),
    };
    if alarms.corrupt() {
        Err(ApplyError::Corrupt)
    } else if out_of_space {
        Err(ApplyError::NoSpace)
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(bytes: usize) -> pb::RequestOp {
        pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest {
                key: "k".into(),
                value: vec![0; bytes].into(),
                ..Default::default()
            })),
        }
    }

    #[test]
    fn a_txn_costs_its_larger_branch_nested_txns_included() {
        let inner = pb::TxnRequest {
            success: vec![put(1000)],
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            success: vec![put(10)],
            failure: vec![pb::RequestOp {
                request: Some(Request::RequestTxn(inner)),
            }],
            ..Default::default()
        };
        assert_eq!(txn_cost(&txn), 256 + 1 + 1000);
        assert_eq!(txn_cost(&pb::TxnRequest::default()), 0);
    }
}
