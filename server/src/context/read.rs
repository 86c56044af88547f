//! Serves ranges and read-only transactions: the read barrier, the memory budget, the read itself.
//!
//! etcd: Range and Txn in server/etcdserver/v3_server.go.

use std::time::Instant;

use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use prost::Message;
use tonic::Status;

use crate::apply;
use crate::apply::demand::{Part, Reach};
use crate::apply::txn::Read;
use crate::command::{Op, describe};
use crate::context::budget::{SMALL_RESPONSE_BYTES, Share};
use crate::context::call::{self, Stats};
use crate::context::{Context, admit, status};
use crate::metrics::{self, RANGES, timed};
use crate::{clock, spans};

/// A range that may return more keys counts as large, and runs as blocking work.
const INLINE_KEYS_MAX: i64 = 256;

/// A response, with its share of the memory budget if it is large.
pub(crate) type Answered<T> = Result<(T, Option<Share>), Status>;

impl Context {
    /// Serves a range, behind the read barrier unless it is serializable.
    pub async fn range(&self, request: &pb::RangeRequest) -> Answered<pb::RangeResponse> {
        let started = clock::now();
        let _span = call::child(|| spans::range(request));
        let answered = self.range_after_barrier(request).await;
        self.record_read(Op::Range, started, answered.is_ok(), || {
            let mut stats = Stats {
                request_count: 0,
                request_bytes: request.encoded_len() as i64,
                content: describe::range(request),
                ..Stats::default()
            };
            if let Ok((response, _)) = &answered {
                stats.response_count = response.kvs.len() as i64;
                stats.response_bytes = response.encoded_len() as i64;
            }
            (stats, "read-only range ")
        });
        answered
    }

    async fn range_after_barrier(&self, request: &pb::RangeRequest) -> Answered<pb::RangeResponse> {
        if !request.serializable {
            self.raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        let read = |bytes_max| {
            let started = clock::now();
            let answer = apply::range::range_within(&*self.store.view(), request, bytes_max);
            if !matches!(answer, Err(ReadError::TooLarge { .. })) {
                timed::ranged(answer.is_ok(), clock::now() - started);
            }
            answer
        };
        // A single value needs no budget: it is no larger than the request that wrote it.
        let many = !request.range_end.is_empty() && !request.count_only;
        let bytes_max = if many { SMALL_RESPONSE_BYTES } else { 0 };
        let mut answer = if is_large(request) {
            let _permit = self.large_ranges.acquire().await?;
            tokio::task::block_in_place(|| read(bytes_max))
        } else {
            read(bytes_max)
        };
        let mut share = None;
        if let Err(ReadError::TooLarge { bytes }) = answer {
            share = Some(self.budget.take(bytes).await?);
            let _permit = self.large_ranges.acquire().await?;
            answer = tokio::task::block_in_place(|| read(0));
        }
        let mut response = answer.map_err(status::from_read)?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        response.header = Some(self.headers.at(revision));
        if !request.serializable && request.revision == 0 {
            self.hub.key_was_read(&request.key, revision);
        }
        RANGES.inc();
        Ok((response, share))
    }

    pub async fn read_txn(&self, request: &pb::TxnRequest) -> Answered<pb::TxnResponse> {
        let started = clock::now();
        let _span = call::child(|| spans::txn(request, true));
        let answered = self.read_txn_after_barrier(request).await;
        self.record_read(Op::ReadonlyTxn, started, answered.is_ok(), || {
            let mut stats = Stats {
                request_count: 0,
                request_bytes: request.encoded_len() as i64,
                content: describe::txn(request),
                ..Stats::default()
            };
            if let Ok((response, _)) = &answered {
                stats.response_count = response.responses.len() as i64;
                stats.response_bytes = response.encoded_len() as i64;
            }
            (stats, "read-only txn ")
        });
        answered
    }

    async fn read_txn_after_barrier(&self, request: &pb::TxnRequest) -> Answered<pb::TxnResponse> {
        if !apply::txn::is_serializable(request) {
            self.raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        let is_large = Part::Txn(request).reach() == Reach::Many
            && Part::Txn(request).reached_bytes(&self.store.view()) > SMALL_RESPONSE_BYTES;
        let (mut share, mut bytes_max) = (None, SMALL_RESPONSE_BYTES);
        loop {
            let mut permit = None;
            if is_large || share.is_some() {
                permit = Some(self.large_ranges.acquire().await?);
            }
            match tokio::task::block_in_place(|| self.try_read_txn(request, is_large, bytes_max))? {
                Ok(response) => return Ok((response, share)),
                Err(bytes) => {
                    drop((permit, share.take()));
                    share = Some(self.budget.take(bytes).await?);
                    // The keys may change during the wait.
                    bytes_max = bytes + bytes / 4;
                }
            }
        }
    }

    /// Returns the response, or its size if that exceeds `bytes_max`.
    fn try_read_txn(
        &self,
        request: &pb::TxnRequest,
        is_large: bool,
        bytes_max: u64,
    ) -> Result<Result<pb::TxnResponse, u64>, Status> {
        let view = self.store.view();
        if is_large {
            admit::check_work(&view, Part::Txn(request))?;
        }
        let read = Read::new(&view, request).map_err(status::from_failure)?;
        // One range may exceed the budget, as it may outside a transaction.
        let limit = self.budget.response_bytes_max();
        let bytes = read.bytes(limit).map_err(status::from_failure)?;
        let bytes = bytes.ok_or_else(|| admit::response_too_large(limit))?;
        if bytes > bytes_max {
            return Ok(Err(bytes));
        }
        let mut response = read.response().map_err(status::from_failure)?;
        response.header = Some(self.headers.at(view.revision()));
        Ok(Ok(response))
    }

    /// Records a read's duration. `describe` is called only if the read was slow enough to be
    /// logged.
    fn record_read(
        &self,
        op: Op,
        started: Instant,
        success: bool,
        describe: impl FnOnce() -> (Stats, &'static str),
    ) {
        let now = clock::now();
        let took = now - started;
        metrics::timed::requested(op, success, took);
        let slow_apply = took > self.limits.slow_apply;
        let slow_request = call::with(|call| call.is_slow(now)).unwrap_or_default();
        if !slow_apply && !slow_request {
            return;
        }
        let (stats, prefix) = describe();
        if slow_apply {
            let response = format!(
                "count:{} size:{}",
                stats.response_count, stats.response_bytes
            );
            metrics::slow_apply(
                now,
                took,
                self.limits.slow_apply,
                prefix,
                &stats.content,
                &response,
            );
        }
        call::with(|call| call.note(now, || stats));
    }
}

fn is_large(request: &pb::RangeRequest) -> bool {
    !request.range_end.is_empty()
        && !request.count_only
        && (request.limit <= 0 || request.limit > INLINE_KEYS_MAX)
}
