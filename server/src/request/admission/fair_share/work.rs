//! Finds the key that assigns a request to a share, and estimates the request's cost.

use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::Store;
use pb::request_op::Request;
use prost::Message;

use crate::command::Command;

/// A request that counts against a share.
#[derive(Clone, Copy, Debug)]
pub enum Work<'a> {
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    Txn(&'a pb::TxnRequest),
    /// A grant or a revocation.
    Lease,
}

impl<'a> Work<'a> {
    /// None for administrative commands, which must get through during a flood.
    pub fn of(command: Command<'a>) -> Option<Self> {
        match command {
            Command::Put(put) => Some(Self::Put(put)),
            Command::DeleteRange(delete) => Some(Self::Delete(delete)),
            Command::Txn(txn) => Some(Self::Txn(txn)),
            Command::LeaseGrant(_) | Command::LeaseRevoke(_) => Some(Self::Lease),
            _ => None,
        }
    }

    fn operations(branch: &'a [pb::RequestOp]) -> impl Iterator<Item = Self> {
        branch.iter().filter_map(|op| {
            Some(match op.request.as_ref()? {
                Request::RequestRange(range) => Self::Range(range),
                Request::RequestPut(put) => Self::Put(put),
                Request::RequestDeleteRange(delete) => Self::Delete(delete),
                Request::RequestTxn(txn) => Self::Txn(txn),
            })
        })
    }

    pub(super) fn first_key(self) -> Option<&'a [u8]> {
        match self {
            Self::Range(range) => Some(&range.key),
            Self::Put(put) => Some(&put.key),
            Self::Delete(delete) => Some(&delete.key),
            Self::Txn(txn) => Self::operations(&txn.success)
                .chain(Self::operations(&txn.failure))
                .find_map(Self::first_key)
                .or_else(|| Some(&txn.compare.first()?.key)),
            Self::Lease => None,
        }
    }

    pub(super) fn request_bytes(self) -> usize {
        match self {
            Self::Range(range) => range.encoded_len(),
            Self::Put(put) => put.encoded_len(),
            Self::Delete(delete) => delete.encoded_len(),
            Self::Txn(txn) => txn.encoded_len(),
            Self::Lease => 0,
        }
    }

    /// The current size of the ranges that the request reads or deletes, from the index.
    pub(super) fn stored_bytes(self, store: &Store) -> u64 {
        match self {
            Self::Range(range) if !range.count_only => {
                let all = store.view().usage(&range.key, &range.range_end);
                match u32::try_from(range.limit) {
                    Ok(limit @ 1..) if limit < all.live => {
                        all.live_bytes / u64::from(all.live) * u64::from(limit)
                    }
                    _ => all.live_bytes,
                }
            }
            Self::Delete(delete) => {
                store
                    .view()
                    .usage(&delete.key, &delete.range_end)
                    .live_bytes
            }
            Self::Txn(txn) => {
                let sum = |branch| {
                    Self::operations(branch)
                        .map(|op| op.stored_bytes(store))
                        .sum::<u64>()
                };
                sum(&txn.success).max(sum(&txn.failure))
            }
            Self::Range(_) | Self::Put(_) | Self::Lease => 0,
        }
    }
}
