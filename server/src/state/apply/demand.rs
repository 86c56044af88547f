//! Estimates from the index how much memory and work a request needs, before it is proposed.
//!
//! Every member must apply a committed entry, and applies it again after a crash. So an entry that
//! is too large has to be refused before it enters the log. A transaction counts with its more
//! expensive branch, because its compares may come out differently by then.
//!
//! Not here: the limits (`request/admission/admit.rs`).
//!
//! etcd has no such estimates.

use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::tree::Counts;
use ballast_storage::mvcc::{Span, View};
use pb::compare::CompareTarget;
use pb::request_op::Request;

use super::range;
use crate::command::Command;

/// What a deleted key holds until it is in the database: its tombstone, event and index entry.
const DELETED_KEY_BYTES: u64 = 700;
/// Copies of a written key or value: in the record, the batch, and the engine's pages.
const WRITTEN_COPIES: u64 = 3;
/// Work is counted in bytes read. Visiting a key in the index, or fetching its record, takes about
/// as long as reading this many.
const INDEX_VISIT_BYTES: u64 = 32;
const RECORD_FETCH_BYTES: u64 = 1024;

/// A request, or a part of a transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Part<'a> {
    Compare(&'a pb::Compare),
    Range(&'a pb::RangeRequest),
    Put(&'a pb::PutRequest),
    Delete(&'a pb::DeleteRangeRequest),
    Txn(&'a pb::TxnRequest),
}

/// How much of the store a request can reach, whatever the store holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    NoValue,
    OneValue,
    Many,
}

impl<'a> Part<'a> {
    /// None for a command that names no keys.
    pub(crate) fn of(command: Command<'a>) -> Option<Self> {
        match command {
            Command::Put(put) => Some(Self::Put(put)),
            Command::DeleteRange(delete) => Some(Self::Delete(delete)),
            Command::Txn(txn) => Some(Self::Txn(txn)),
            _ => None,
        }
    }

    /// Adds up `cost` along the most expensive path. `cost` is not called for transactions.
    pub(crate) fn sum(self, cost: &mut impl FnMut(Self) -> u64) -> u64 {
        let Self::Txn(txn) = self else {
            return cost(self);
        };
        let compares: u64 = txn.compare.iter().map(|it| cost(Self::Compare(it))).sum();
        let mut branch = |ops: &'a [pb::RequestOp]| -> u64 {
            let parts = ops.iter().filter_map(|op| op.request.as_ref());
            let parts = parts.map(|request| match request {
                Request::RequestRange(range) => Self::Range(range),
                Request::RequestPut(put) => Self::Put(put),
                Request::RequestDeleteRange(delete) => Self::Delete(delete),
                Request::RequestTxn(txn) => Self::Txn(txn),
            });
            parts.map(|part| part.sum(cost)).sum()
        };
        compares + branch(&txn.success).max(branch(&txn.failure))
    }

    /// The puts of both branches, at every depth.
    pub(crate) fn puts(self) -> Vec<&'a pb::PutRequest> {
        let mut puts = Vec::new();
        self.sum(&mut |part| {
            if let Self::Put(put) = part {
                puts.push(put);
            }
            0
        });
        puts
    }

    pub(crate) fn reach(self) -> Reach {
        match self.sum(&mut |part| match part.span() {
            Some((_, [])) => 1,
            Some(_) => 2,
            None => 0,
        }) {
            0 => Reach::NoValue,
            1 => Reach::OneValue,
            _ => Reach::Many,
        }
    }

    /// Whether either branch, at any depth, deletes a range.
    pub(crate) fn deletes_range(self) -> bool {
        self.sum(&mut |part| matches!(part, Self::Delete(it) if !it.range_end.is_empty()).into())
            > 0
    }

    /// The key and the range end, unless the part only looks up one key in the index.
    fn span(self) -> Option<(&'a [u8], &'a [u8])> {
        let (key, end, reads): (_, &[u8], _) = match self {
            Self::Compare(it) => (&it.key, &it.range_end, is_of_value(it)),
            Self::Range(it) => (&it.key, &it.range_end, true),
            Self::Put(it) => (
                &it.key,
                &[],
                it.prev_kv || it.ignore_value || it.ignore_lease,
            ),
            Self::Delete(it) => (&it.key, &it.range_end, it.prev_kv),
            Self::Txn(_) => return None,
        };
        (reads || !end.is_empty()).then_some((&key[..], end))
    }

    fn counts(self, view: &View) -> Counts {
        let usage = self.span().map(|(key, end)| view.usage(key, end));
        usage.unwrap_or_default()
    }

    /// The size of everything that the request reaches, with its history. Takes O(log n) for each
    /// part, and shows that most requests need none of the estimates below.
    pub(crate) fn reached_bytes(self, view: &View) -> u64 {
        self.sum(&mut |part| {
            let counts = part.counts(view);
            counts.bytes + u64::from(counts.all) * RECORD_FETCH_BYTES
        })
    }

    /// Whether a read needs only the index and the value cache. It may visit all the keys that
    /// the read would.
    pub(crate) fn is_in_memory(self, view: &View) -> bool {
        let lacks_values = |key, end, revision, limit| {
            let (mut visited, mut is_lacking) = (0, false);
            // A revision that cannot be read is refused without the disk.
            if let Ok(at) = view.read_revision(revision) {
                view.visit(Span::new(key, end), at, |_, record, _| {
                    visited += 1;
                    is_lacking = view.cached_bytes(record.revision()).is_none();
                    !is_lacking && visited != limit
                });
            }
            is_lacking
        };

        let mut needs_disk = |part| match part {
            Self::Compare(compare) if is_of_value(compare) => {
                lacks_values(&compare.key, &compare.range_end, 0, 0).into()
            }
            Self::Range(read) if range::reads_values(read) => {
                let limit = range::store_limit(read);
                lacks_values(&read.key, &read.range_end, read.revision, limit).into()
            }
            _ => 0,
        };
        self.sum(&mut needs_disk) == 0
    }

    /// The work that neither the response nor the written records account for, beyond that of
    /// reading the whole store once.
    pub(crate) fn repeated_work(self, view: &View) -> u64 {
        let fetch = |of: Counts| of.live_bytes + u64::from(of.live) * RECORD_FETCH_BYTES;
        let work = self.sum(&mut |part| match part {
            Self::Compare(it) if is_of_value(it) => fetch(part.counts(view)),
            Self::Compare(_) => u64::from(part.counts(view).live) * INDEX_VISIT_BYTES,
            Self::Range(it) if it.revision > 0 => {
                // The lease of a replaced version is read from its record, with the value.
                let counts = part.counts(view);
                let replaced_bytes = counts.bytes.saturating_sub(counts.live_bytes);
                let for_leases = if it.keys_only { replaced_bytes } else { 0 };
                u64::from(counts.all) * INDEX_VISIT_BYTES + for_leases
            }
            Self::Put(_) => fetch(part.counts(view)),
            _ => 0,
        });
        work.saturating_sub(fetch(view.usage(&[], &[0])))
    }

    /// What every member holds until the write is in its database. Stops counting above `limit`.
    pub(crate) fn written_bytes(self, view: &View, limit: u64) -> u64 {
        self.sum_up_to(limit, |part| match part {
            Self::Put(put) if put.ignore_value => part.counts(view).live_bytes * WRITTEN_COPIES,
            Self::Delete(delete) => {
                let keys = view.live_keys(Span::new(&delete.key, &delete.range_end));
                keys.map(|(key, _)| deletion_bytes(1, key.len())).sum()
            }
            _ => 0,
        })
    }

    /// The keys and values of the response. Stops counting above `limit`.
    pub(crate) fn response_bytes(self, view: &View, limit: u64) -> u64 {
        self.sum_up_to(limit, |part| {
            let bytes = match part {
                Self::Range(range) => range::bytes(view, range),
                Self::Put(put) if put.prev_kv => range::current_bytes(view, &put.key, &[]),
                Self::Delete(it) if it.prev_kv => {
                    range::current_bytes(view, &it.key, &it.range_end)
                }
                _ => Ok(0),
            };
            // Apply refuses a revision that cannot be read.
            bytes.unwrap_or(0)
        })
    }

    /// Like [`Self::sum`], for a cost that takes a scan. A transaction must not make the estimate
    /// itself slow: once all its parts together have cost four times `limit`, it counts as above.
    fn sum_up_to(self, limit: u64, cost: impl Fn(Self) -> u64) -> u64 {
        let mut scanned = 0;
        let sum = self.sum(&mut |part| {
            let bytes = if scanned / 4 > limit { 0 } else { cost(part) };
            scanned += bytes;
            bytes
        });
        if scanned / 4 > limit { scanned } else { sum }
    }
}

fn is_of_value(compare: &pb::Compare) -> bool {
    compare.target == CompareTarget::Value as i32
}

/// What every member holds to delete `keys` keys, whose lengths add up to `key_bytes`.
pub(crate) fn deletion_bytes(keys: usize, key_bytes: usize) -> u64 {
    keys as u64 * DELETED_KEY_BYTES + key_bytes as u64 * WRITTEN_COPIES
}
