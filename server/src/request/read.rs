//! Serves ranges and read-only transactions: the read barrier, the memory budget, the read itself.
//!
//! etcd: Range and Txn in server/etcdserver/v3_server.go.

use std::time::Instant;

use ballast_api::etcdserverpb as pb;
use ballast_storage::ReadError;
use ballast_storage::mvcc::View;
use prost::Message;
use tonic::Status;

use crate::command::{Op, describe};
use crate::request::admission::admit;
use crate::request::admission::budget::{SMALL_RESPONSE_BYTES, Share, TINY_RESPONSE_BYTES};
use crate::request::call::{self, Stats};
use crate::request::pieces::{self, Outline, Pieces};
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::runtime::threads::may_block;
use crate::state::apply::demand::{Part, Reach};
use crate::state::apply::txn::Read;
use crate::state::apply::{self, Failure, selection};
use crate::state::watch::key_digest;
use crate::telemetry::metrics::{self, RANGES, timed};
use crate::telemetry::spans;
use crate::transport::net::account::Account;

/// A range that visits more keys runs as blocking work.
const BRIEF_KEYS_MAX: usize = 256;
/// A range that visits more keys waits its turn among the large ones.
const SMALL_KEYS_MAX: usize = 4096;
/// The key that the member's own health checks read.
pub(crate) const HEALTH_KEY: &[u8] = b"\0";

pub(crate) type Answered<T> = Result<Answer<T>, Status>;

/// The response to a read or a write.
#[derive(Debug)]
pub enum Answer<T> {
    /// With its share of the memory budget, if it is large.
    Whole(T, Option<Share>),
    InPieces(Pieces),
}

impl<T: Message + Default> Answer<T> {
    /// For a caller inside the member, whose request reaches few keys.
    pub(crate) async fn into_whole(self) -> Result<T, Status> {
        let mut pieces = match self {
            Self::Whole(response, _) => return Ok(response),
            Self::InPieces(pieces) => pieces,
        };
        let mut encoded = Vec::new();
        while let Some(piece) = pieces.next().await? {
            encoded.extend_from_slice(&piece);
        }
        T::decode(&encoded[..]).map_err(|error| Status::internal(error.to_string()))
    }

    /// The count and the size for the log.
    fn stats(&self, count: impl FnOnce(&T) -> usize) -> (i64, i64) {
        match self {
            Self::Whole(response, _) => (count(response) as i64, response.encoded_len() as i64),
            Self::InPieces(pieces) => (pieces.keys as i64, pieces.bytes.into()),
        }
    }
}

impl Context {
    /// Serves a range, behind the read barrier unless it is serializable.
    pub async fn range(
        &self,
        request: &pb::RangeRequest,
        account: &Account,
    ) -> Answered<pb::RangeResponse> {
        let started = clock::now();
        let _span = call::child(|| spans::range(request));
        let answered = self.range_after_barrier(request, account).await;
        self.record_read(Op::Range, started, answered.is_ok(), || {
            let mut stats = Stats {
                request_count: 0,
                request_bytes: request.encoded_len() as i64,
                content: describe::range(request),
                ..Stats::default()
            };
            if let Ok(answer) = &answered {
                (stats.response_count, stats.response_bytes) = answer.stats(|it| it.kvs.len());
            }
            (stats, "read-only range ")
        });
        answered
    }

    async fn range_after_barrier(
        &self,
        request: &pb::RangeRequest,
        account: &Account,
    ) -> Answered<pb::RangeResponse> {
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
        let mut share = None;
        loop {
            let mut response = match self.in_turn(request, || read(bytes_max)).await {
                Err(ReadError::TooLarge { .. }) => break,
                answer => answer.map_err(status::from_read)?,
            };

            let sizes = response.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
            let bytes = sizes.sum::<usize>() as u64;
            if many && bytes > TINY_RESPONSE_BYTES && share.is_none() {
                share = self.budget.try_take_small(bytes, account);
                if share.is_none() {
                    // The list must hold no memory while it waits, so it is read again afterwards.
                    drop(response);
                    share = Some(Box::pin(self.budget.take_small(bytes, account)).await?);
                    continue;
                }
            }

            self.finish_range(request, &mut response);
            return Ok(Answer::Whole(response, share));
        }

        drop(share);
        // Boxed, so that small ranges do not carry this future.
        Box::pin(self.range_in_pieces(request, account)).await
    }

    /// Runs the read of a range, where it waits only behind reads of its own size.
    pub(crate) async fn in_turn<T>(
        &self,
        request: &pb::RangeRequest,
        read: impl FnOnce() -> T,
    ) -> T {
        let keys = keys_visited(request, &self.store.view());
        if keys > SMALL_KEYS_MAX {
            return self.large_read(Part::Range(request), read).await;
        }

        // Earlier keys may be read from their records, which can be far larger than the response.
        let lists_earlier_keys = request.keys_only && request.revision > 0;
        let is_brief = keys <= BRIEF_KEYS_MAX && !lists_earlier_keys;
        self.small_read(Part::Range(request), is_brief, read).await
    }

    async fn large_read<T>(&self, request: Part<'_>, read: impl FnOnce() -> T) -> T {
        if let Some(_permit) = self.large_ranges.try_acquire() {
            return may_block(read);
        }

        // The permits may be held by reads that wait for the disk. One that needs none, such as the
        // next page of a list, has a queue that never waits for it.
        let from_memory = self.index_scans.run(|| {
            if request.is_in_memory(&self.store.view()) {
                Ok(read())
            } else {
                Err(read)
            }
        });
        match from_memory.await {
            Ok(answer) => answer,
            Err(read) => self.large_ranges.run(read).await,
        }
    }

    async fn small_read<T>(
        &self,
        request: Part<'_>,
        is_brief: bool,
        read: impl FnOnce() -> T,
    ) -> T {
        let _permit = match self.small_reads.try_acquire() {
            Some(permit) => permit,
            // The permits are held by reads that wait for the disk, and this one needs none.
            None if request.is_in_memory(&self.store.view()) => return read(),
            None => self.small_reads.acquire().await,
        };
        if is_brief { read() } else { may_block(read) }
    }

    fn finish_range(&self, request: &pb::RangeRequest, response: &mut pb::RangeResponse) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        response.header = Some(self.headers.at(revision));
        if !request.serializable && request.revision == 0 {
            self.hub.key_was_read(&request.key, revision);

            // No watch cache waits after the most common reads: of one object, or for a probe.
            let is_plain_get =
                request.range_end.is_empty() && (response.count > 0 || request.key == HEALTH_KEY);
            if !is_plain_get {
                let peers = self.raft.peers();
                peers.hint_at_read(|| key_digest(&request.key), revision);
            }
        }
        RANGES.inc();
    }

    async fn range_in_pieces(
        &self,
        request: &pb::RangeRequest,
        account: &Account,
    ) -> Answered<pb::RangeResponse> {
        let values_max = self.budget.response_bytes_max();
        let failed = |error: ReadError| select_failed(error.into(), values_max);
        let held = |view: &View| selection::held_bytes(view, request, values_max).map_err(failed);
        let select = |view: &View| {
            let started = clock::now();
            let selected = selection::select(view, request, values_max);
            timed::ranged(selected.is_ok(), clock::now() - started);
            let (mut response, selection) = selected.map_err(failed)?;
            self.finish_range(request, &mut response);
            Ok(Outline::of_range(&response, selection))
        };
        self.in_pieces(account, held, select).await
    }

    /// Waits for the memory that `held` estimates, and then outlines the response on a newer view.
    async fn in_pieces<T>(
        &self,
        account: &Account,
        held: impl FnOnce(&View) -> Result<u64, Status>,
        outline: impl FnOnce(&View) -> Result<Outline, Status>,
    ) -> Answered<T> {
        let held = self.large_ranges.run(|| held(&self.store.view())).await?;
        let share = self.budget.take(pieces::HELD_BYTES + held, account).await?;
        self.divide_memory();

        // The pieces have a cursor of their own. Until then, this one delays a compaction.
        let _cursor = self.store.cursor(self.store.view().revision() + 1);
        let outline = self
            .large_ranges
            .run(|| outline(&self.store.view()))
            .await?;
        share.shrink_to(outline.buffer_bytes() + held);
        let pieces = self.read_in_pieces(outline, share, account, status::cut_off())?;
        Ok(Answer::InPieces(pieces))
    }

    pub async fn read_txn(
        &self,
        request: &pb::TxnRequest,
        account: &Account,
    ) -> Answered<pb::TxnResponse> {
        let started = clock::now();
        let _span = call::child(|| spans::txn(request, true));
        let answered = self.read_txn_after_barrier(request, account).await;
        self.record_read(Op::ReadonlyTxn, started, answered.is_ok(), || {
            let mut stats = Stats {
                request_count: 0,
                request_bytes: request.encoded_len() as i64,
                content: describe::txn(request),
                ..Stats::default()
            };
            if let Ok(answer) = &answered {
                (stats.response_count, stats.response_bytes) =
                    answer.stats(|it| it.responses.len());
            }
            (stats, "read-only txn ")
        });
        answered
    }

    async fn read_txn_after_barrier(
        &self,
        request: &pb::TxnRequest,
        account: &Account,
    ) -> Answered<pb::TxnResponse> {
        if !apply::txn::is_serializable(request) {
            self.raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        let is_large = Part::Txn(request).reach() == Reach::Many
            && Part::Txn(request).reached_bytes(&self.store.view()) > SMALL_RESPONSE_BYTES;
        let read = || self.small_txn(request, is_large);
        let whole = if is_large {
            self.large_read(Part::Txn(request), read).await
        } else {
            let is_brief = Part::Txn(request).reach() != Reach::Many;
            self.small_read(Part::Txn(request), is_brief, read).await
        };
        if let Some(response) = whole? {
            return Ok(Answer::Whole(response, None));
        }

        let values_max = self.budget.response_bytes_max();
        let failed = |error| select_failed(error, values_max);
        let held = |view: &View| {
            let held = self.check_txn(view, request)?.0.held_bytes(values_max);
            held.map_err(|error| failed(error.into()))
        };
        let select = |view: &View| {
            let selected = self.check_txn(view, request)?.0.select(values_max);
            let (mut response, selections) = selected.map_err(failed)?;
            response.header = Some(self.headers.at(view.revision()));
            Ok(Outline::of_txn(&response, &mut selections.into_iter()))
        };
        Box::pin(self.in_pieces(account, held, select)).await
    }

    /// None if the response is large.
    fn small_txn(
        &self,
        request: &pb::TxnRequest,
        is_large: bool,
    ) -> Result<Option<pb::TxnResponse>, Status> {
        let view = self.store.view();
        if is_large {
            admit::check_work(&view, Part::Txn(request))?;
        }
        let (read, bytes) = self.check_txn(&view, request)?;
        if bytes > SMALL_RESPONSE_BYTES {
            return Ok(None);
        }
        let mut response = read.response().map_err(status::from_failure)?;
        response.header = Some(self.headers.at(view.revision()));
        Ok(Some(response))
    }

    /// Also returns the size of the response.
    fn check_txn<'a>(
        &self,
        view: &'a View,
        request: &'a pb::TxnRequest,
    ) -> Result<(Read<'a>, u64), Status> {
        let read = Read::new(view, request).map_err(status::from_failure)?;
        // One range may exceed the budget, as it may outside a transaction.
        let limit = self.budget.response_bytes_max();
        let bytes = read.bytes(limit).map_err(status::from_failure)?;
        Ok((read, bytes.ok_or_else(|| admit::response_too_large(limit))?))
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

fn select_failed(failure: Failure, values_max: u64) -> Status {
    match failure {
        Failure::TooLarge { .. } => Status::resource_exhausted(format!(
            "ballast: a sort by value would hold over {values_max} bytes (half of --response-memory-bytes); sort in the client, or narrow the range"
        )),
        other => status::from_failure(other),
    }
}

/// How many keys of the index a range visits.
fn keys_visited(request: &pb::RangeRequest, view: &View) -> usize {
    if request.range_end.is_empty() {
        return 1;
    }

    // The index has the counts of the current revision. For an old one, each key may be visited.
    let all = || view.usage(&request.key, &request.range_end).all as usize;
    match apply::range::store_limit(request) {
        _ if request.revision > 0 => all(),
        _ if request.count_only => 0,
        0 => all(),
        limit @ ..=BRIEF_KEYS_MAX => limit,
        limit => limit.min(all()),
    }
}
