//! Evaluates and applies transactions, nested ones included.
//!
//!     compare at every depth  ->  path of branches  ->  check  ->  execute
//!
//! Promises: all compares and checks see the state before the entry. Nothing is refused after them,
//! so a transaction is applied whole or not at all.
//!
//! etcd: server/etcdserver/txn/txn.go.

use std::cmp::Ordering;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_storage::mvcc::{RangeOptions, Span, View, WriteTxn};
use ballast_storage::{MvccError, ReadError};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use pb::response_op::Response;

use super::selection::{self, Selection};
use super::waiters::Reads;
use super::{ApplyError, Failure, kv, range};
use crate::state::lease::Lessor;

/// True when the transaction holds only ranges at every depth, so that it needs no log entry.
pub(crate) fn is_read_only(request: &pb::TxnRequest) -> bool {
    ops(request).all(|op| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(txn)) => is_read_only(txn),
        _ => false,
    })
}

/// The number of compares and operations at every depth.
pub(crate) fn operations(request: &pb::TxnRequest) -> usize {
    let inner = ops(request).map(|op| match &op.request {
        Some(Request::RequestTxn(txn)) => 1 + operations(txn),
        _ => 1,
    });
    request.compare.len() + inner.sum::<usize>()
}

/// True when every operation is a serializable range. As in etcd, a nested transaction is not.
pub(crate) fn is_serializable(request: &pb::TxnRequest) -> bool {
    ops(request)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

fn ops(request: &pb::TxnRequest) -> impl Iterator<Item = &pb::RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// A read-only transaction whose compares and checks have passed on one view.
#[derive(Debug)]
pub(crate) struct Read<'a> {
    view: &'a View,
    request: &'a pb::TxnRequest,
    path: Path,
    ranges: Vec<&'a pb::RangeRequest>,
}

impl<'a> Read<'a> {
    pub(crate) fn new(view: &'a View, request: &'a pb::TxnRequest) -> Result<Self, Failure> {
        let path = choose(view, request)?;
        let mut ranges = Vec::new();
        path.collect_ranges(request, &mut ranges);
        for range in &ranges {
            check_range(view, range)?;
        }
        Ok(Self {
            view,
            request,
            path,
            ranges,
        })
    }

    /// The size of the response. None if the ranges other than the largest exceed `others_max`.
    pub(crate) fn bytes(&self, others_max: u64) -> Result<Option<u64>, Failure> {
        let (mut total, mut largest) = (0, 0);
        for range in &self.ranges {
            let bytes = range::bytes(self.view, range)?;
            total += bytes;
            largest = bytes.max(largest);
            if total - largest > others_max {
                return Ok(None);
            }
        }
        Ok(Some(total))
    }

    pub(crate) fn response(&self) -> Result<pb::TxnResponse, Failure> {
        self.response_by(|range| range::range(self.view, range))
    }

    /// See [`selection::held_bytes`].
    pub(crate) fn held_bytes(&self, values_max: u64) -> Result<u64, ReadError> {
        let held = |range: &&_| selection::held_bytes(self.view, range, values_max);
        self.ranges.iter().map(held).sum()
    }

    /// Returns the response without keys, and the keys of each of its ranges.
    pub(crate) fn select(
        &self,
        values_max: u64,
    ) -> Result<(pb::TxnResponse, Vec<Selection>), Failure> {
        let mut selections = Vec::new();
        let response = self.response_by(|range| {
            let (response, selection) = selection::select(self.view, range, values_max)?;
            selections.push(selection);
            Ok(response)
        })?;
        Ok((response, selections))
    }

    fn response_by(
        &self,
        mut answer: impl FnMut(&pb::RangeRequest) -> Result<pb::RangeResponse, ReadError>,
    ) -> Result<pb::TxnResponse, Failure> {
        let mut response = respond(self.request, &self.path, &mut |request| {
            let Request::RequestRange(range) = request else {
                unreachable!("the transaction is read-only");
            };
            Ok(Response::ResponseRange(answer(range)?))
        })?;
        response.header = Some(super::header_at(self.view.revision()));
        // etcd's metrics count each compare as a range.
        let ranges = self.request.compare.len() + self.ranges.len();
        count(ranges, ranges);
        Ok(response)
    }
}

/// Applies a transaction; `view` is the state before it.
pub(crate) fn apply(
    view: &View,
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &pb::TxnRequest,
    reads: &mut Reads<'_>,
) -> Result<pb::TxnResponse, Failure> {
    // A log of release 7e08721 has nested reads. They change nothing, and no caller waits here.
    if is_read_only(request) {
        return Ok(pb::TxnResponse::default());
    }
    let path = choose(view, request)?;
    check(view, lessor, request, &path, &mut Vec::new())?;
    let mut response = respond(request, &path, &mut |op| execute(txn, lessor, op, reads))?;
    response.header = Some(super::header_at(txn.revision()));
    let ranges = path
        .ops(request)
        .iter()
        .filter(|op| matches!(op.request, Some(Request::RequestRange(_))));
    count(
        request.compare.len() + ranges.count(),
        path.ops(request).len(),
    );
    Ok(response)
}

/// Updates the metrics. As in etcd, a single operation does not count as a transaction.
fn count(ranges: usize, ops: usize) {
    crate::telemetry::metrics::RANGES.inc_by(ranges as u64);
    if ops > 1 {
        crate::telemetry::metrics::TXNS.inc();
    }
}

/// The branch taken, and those of the transactions nested in it, in order.
#[derive(Debug)]
struct Path {
    succeeded: bool,
    nested: Vec<Path>,
}

impl Path {
    fn ops<'a>(&self, request: &'a pb::TxnRequest) -> &'a [pb::RequestOp] {
        if self.succeeded {
            &request.success
        } else {
            &request.failure
        }
    }

    fn collect_ranges<'a>(&self, request: &'a pb::TxnRequest, out: &mut Vec<&'a pb::RangeRequest>) {
        let mut nested = self.nested.iter();
        for op in self.ops(request) {
            match &op.request {
                Some(Request::RequestRange(range)) => out.push(range),
                Some(Request::RequestTxn(txn)) => {
                    let path = nested.next().expect("choose made one path per nested txn");
                    path.collect_ranges(txn, out);
                }
                _ => {}
            }
        }
    }
}

fn choose(view: &View, request: &pb::TxnRequest) -> Result<Path, ReadError> {
    let mut path = Path {
        succeeded: true,
        nested: Vec::new(),
    };
    for compare in &request.compare {
        path.succeeded = path.succeeded && holds(view, compare)?;
    }
    for op in path.ops(request) {
        if let Some(Request::RequestTxn(txn)) = &op.request {
            path.nested.push(choose(view, txn)?);
        }
    }
    Ok(path)
}

/// Checks the operations on `path`. `deletes` collects the ranges that earlier operations delete.
fn check<'a>(
    view: &View,
    lessor: &Lessor,
    request: &'a pb::TxnRequest,
    path: &Path,
    deletes: &mut Vec<Span<'a>>,
) -> Result<(), Failure> {
    let mut nested = path.nested.iter();
    for op in path.ops(request) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(view, range)?,
            Some(Request::RequestPut(put)) => {
                kv::check_put(view, lessor, put)?;
                // etcd would fail here in the middle of applying; we refuse before any change.
                let needs_it = put.ignore_value || put.ignore_lease;
                if needs_it && deletes.iter().any(|span| span.contains(&put.key)) {
                    return Err(ApplyError::KeyNotFound.into());
                }
            }
            Some(Request::RequestTxn(txn)) => {
                let path = nested.next().expect("choose made one path per nested txn");
                check(view, lessor, txn, path, deletes)?;
            }
            Some(Request::RequestDeleteRange(delete)) => {
                deletes.push(Span::new(&delete.key, &delete.range_end));
            }
            None => {}
        }
    }
    Ok(())
}

fn check_range(view: &View, request: &pb::RangeRequest) -> Result<(), Failure> {
    if request.revision > view.revision() {
        let current = view.revision();
        return Err(ApplyError::from(MvccError::FutureRevision { current }).into());
    }
    if request.revision != 0 && request.revision < view.compact_revision() {
        let compact_revision = view.compact_revision();
        return Err(ApplyError::from(MvccError::Compacted { compact_revision }).into());
    }
    Ok(())
}

/// Builds the response along `path`. `run` is called for every operation but nested transactions.
fn respond(
    request: &pb::TxnRequest,
    path: &Path,
    run: &mut impl FnMut(&Request) -> Result<Response, Failure>,
) -> Result<pb::TxnResponse, Failure> {
    let mut nested = path.nested.iter();
    let mut responses = Vec::with_capacity(path.ops(request).len());
    for op in path.ops(request) {
        let response = match &op.request {
            Some(Request::RequestTxn(inner)) => {
                let path = nested.next().expect("choose made one path per nested txn");
                Some(Response::ResponseTxn(respond(inner, path, run)?))
            }
            Some(request) => Some(run(request)?),
            None => None,
        };
        responses.push(pb::ResponseOp { response });
    }
    Ok(pb::TxnResponse {
        header: Some(pb::ResponseHeader::default()),
        succeeded: path.succeeded,
        responses,
    })
}

fn execute(
    txn: &mut WriteTxn<'_>,
    lessor: &Lessor,
    request: &Request,
    reads: &mut Reads<'_>,
) -> Result<Response, Failure> {
    Ok(match request {
        Request::RequestRange(range) if reads.admit(|| range::bytes(txn, range))? => {
            Response::ResponseRange(range::range(txn, range)?)
        }
        Request::RequestRange(_) => Response::ResponseRange(pb::RangeResponse::default()),
        Request::RequestPut(put) => Response::ResponsePut(kv::put(txn, lessor, put, reads)?),
        Request::RequestDeleteRange(delete) => {
            Response::ResponseDeleteRange(kv::delete_range(txn, lessor, delete, reads)?)
        }
        Request::RequestTxn(_) => unreachable!("respond descends into it"),
    })
}

/// A compare over a range holds when it holds for every key. An empty range counts as one key with
/// zero in every field, except that a value compare is then false: an absent value must not pass
/// for an empty one.
///
/// A value that cannot be read is an error, never "false": this replica alone would take the other
/// branch.
fn holds(view: &View, compare: &pb::Compare) -> Result<bool, ReadError> {
    let needs_value = compare.target == CompareTarget::Value as i32;
    let mut is_empty = true;
    // One key at a time, so that the size of the range does not matter for memory.
    for (key, index) in view.live_keys(Span::new(&compare.key, &compare.range_end)) {
        is_empty = false;
        let kv = if needs_value {
            view.range(key, &[], &RangeOptions::default())?.kvs.pop()
        } else {
            Some(KeyValue {
                create_revision: index.head().create,
                mod_revision: index.head().main,
                version: index.head().version,
                lease: index.lease(),
                ..KeyValue::default()
            })
        };
        if !kv.is_some_and(|kv| holds_for(compare, &kv)) {
            return Ok(false);
        }
    }
    Ok(!is_empty || (!needs_value && holds_for(compare, &KeyValue::default())))
}

fn holds_for(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let operand = compare.target_union.as_ref();
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => {
            let value = match operand {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => &[],
            };
            kv.value.as_ref().cmp(value)
        }
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&match operand {
            Some(TargetUnion::CreateRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&match operand {
            Some(TargetUnion::ModRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Version) => kv.version.cmp(&match operand {
            Some(TargetUnion::Version(version)) => *version,
            _ => 0,
        }),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&match operand {
            Some(TargetUnion::Lease(lease)) => *lease,
            _ => 0,
        }),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::time::Duration;

    use ballast_storage::LogPosition;
    use ballast_storage::backend::EngineKind;
    use ballast_storage::mvcc::{Store, StoreOptions};
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::state::apply::waiters::Waiters;

    fn compare(target: CompareTarget, result: CompareResult, operand: TargetUnion) -> pb::Compare {
        pb::Compare {
            target: target as i32,
            result: result as i32,
            key: "k".into(),
            target_union: Some(operand),
            range_end: "".into(),
        }
    }

    #[test]
    fn a_compare_on_a_damaged_value_is_fatal_and_takes_no_branch() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            Store::open(StoreOptions {
                dir: dir.path().join("db"),
                engine: EngineKind::Redb,
                value_cache_bytes: 0,
                engine_cache_bytes: 0,
                compaction_batch_limit: 1000,
                compaction_sleep: Duration::ZERO,
                batch_interval: Duration::ZERO,
                batch_limit: 1000,
            })
            .unwrap()
        };
        // Does not compress, so that it can be found in the file.
        let value: Vec<u8> = (0..16u8).flat_map(|n| Sha256::digest([n])).collect();
        let store = open();
        store.set_log_synced(1);
        let mut txn = store.begin(LogPosition { term: 1, index: 1 });
        txn.put("k".into(), value.clone().into(), 0).unwrap();
        txn.commit();
        store.close().unwrap();
        drop(store);

        let store = open();
        let path = store.database_path();
        let file = File::options().write(true).open(&path).unwrap();
        for (at, bytes) in std::fs::read(&path).unwrap().windows(32).enumerate() {
            if bytes == &value[100..132] {
                file.write_all_at(&[!bytes[0]], at as u64).unwrap();
            }
        }
        let operand = TargetUnion::Value(value.into());
        let mut request = pb::TxnRequest {
            compare: vec![compare(CompareTarget::Value, CompareResult::Equal, operand)],
            ..Default::default()
        };
        let view = store.view();
        let answer = Read::new(&view, &request);
        assert_matches!(answer, Err(Failure::Fatal(_)));

        let (lessor, waiters) = (Lessor::new(None), Waiters::default());
        let mut txn = store.begin(LogPosition { term: 1, index: 2 });
        let reads = &mut Reads::of(&waiters, &pb::InternalRaftRequest::default());
        // An entry that only reads is not evaluated, and so does not meet the damage.
        apply(&view, &mut txn, &lessor, &request, reads).unwrap();
        request.success.push(pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest::default())),
        });
        let applied = apply(&view, &mut txn, &lessor, &request, reads);
        assert_matches!(applied, Err(Failure::Fatal(_)));
    }

    #[test]
    fn every_target_compares_with_its_own_operand() {
        let kv = KeyValue {
            key: "k".into(),
            create_revision: 3,
            mod_revision: 5,
            version: 2,
            value: "v".into(),
            lease: 7,
        };
        for (target, equal, less) in [
            (
                CompareTarget::Version,
                TargetUnion::Version(2),
                TargetUnion::Version(1),
            ),
            (
                CompareTarget::Create,
                TargetUnion::CreateRevision(3),
                TargetUnion::CreateRevision(2),
            ),
            (
                CompareTarget::Mod,
                TargetUnion::ModRevision(5),
                TargetUnion::ModRevision(4),
            ),
            (
                CompareTarget::Value,
                TargetUnion::Value("v".into()),
                TargetUnion::Value("u".into()),
            ),
            (
                CompareTarget::Lease,
                TargetUnion::Lease(7),
                TargetUnion::Lease(6),
            ),
        ] {
            let check = |result, operand: &TargetUnion| {
                holds_for(&compare(target, result, operand.clone()), &kv)
            };
            assert!(check(CompareResult::Equal, &equal), "{target:?}");
            assert!(!check(CompareResult::NotEqual, &equal), "{target:?}");
            assert!(check(CompareResult::Greater, &less), "{target:?}");
            assert!(!check(CompareResult::Less, &less), "{target:?}");
            assert!(check(CompareResult::NotEqual, &less), "{target:?}");
        }
    }

    #[test]
    fn an_operand_of_another_target_counts_as_zero() {
        let kv = KeyValue {
            version: 0,
            ..Default::default()
        };
        let compare = compare(
            CompareTarget::Version,
            CompareResult::Equal,
            TargetUnion::Lease(9),
        );
        assert!(holds_for(&compare, &kv));
    }
}
