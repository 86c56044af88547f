//! Defines the operations that scripts consist of, and the server limits that they assume.

use ballast_api::etcdserverpb as pb;
pub use ballast_testkit::model::{REQUEST_BYTES_MAX, TXN_OPS_MAX};
use bytes::Bytes;
use pb::request_op::Request;

use super::empty_end::EmptyEnd;

/// One operation.
#[derive(Clone, Debug)]
pub enum Op {
    Range(pb::RangeRequest),
    RangeStream(pb::RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(pb::TxnRequest),
    /// A request whose empty `range_end` is on the wire.
    EmptyEnd(EmptyEnd),
    Compact(pb::CompactionRequest),
    Grant(pb::LeaseGrantRequest),
    /// Grants a lease with a short TTL and revokes it at once.
    ShortLease(pb::LeaseGrantRequest),
    Revoke(pb::LeaseRevokeRequest),
    /// Renews these leases on one stream.
    KeepAlive(Vec<i64>),
    TimeToLive(pb::LeaseTimeToLiveRequest),
    Leases,
    HashKv(pb::HashKvRequest),
    Hash,
    Status,
    Alarms(pb::AlarmRequest),
    Snapshot,
    Defragment,
    Members(pb::MemberListRequest),
    /// Validates a downgrade to this version, which changes nothing.
    Downgrade(String),
    /// Runs these steps on one watch stream.
    Watch(Vec<Step>),
    /// Restarts the server after SIGKILL or SIGTERM.
    Restart {
        kill: bool,
    },
}

/// An action while a watch stream is open.
#[derive(Clone, Debug)]
pub enum Step {
    Create(pb::WatchCreateRequest),
    Cancel(i64),
    Progress,
    /// Put, delete, transaction, compaction or revocation.
    Write(Op),
}

pub(super) fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp {
        request: Some(request),
    }
}

/// The end of the interval of all keys that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            return end.into();
        }
    }
    Bytes::from_static(b"\0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_end_increments_the_last_byte_below_0xff() {
        assert_eq!(prefix_end(b"a/1"), "a/2");
        assert_eq!(prefix_end(&[0x61, 0xff]), "b");
        assert_eq!(prefix_end(&[0xff]), "\0");
    }
}
