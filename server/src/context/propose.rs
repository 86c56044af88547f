//! Proposes a client's write and turns the applied result into its response.
//!
//! etcd: processInternalRaftRequestOnce in server/etcdserver/v3_server.go.

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::Compaction;
use prost::Message;
use tonic::Status;

use crate::apply::{Answer, Applied};
use crate::clock::Clock;
use crate::command::Kind;
use crate::context::call::{self, Stats};
use crate::context::{Context, status};
use crate::metrics::{self, PROPOSALS_PENDING};
use crate::raft::ProposeError;
use crate::{loggable, spans};

/// A client request that goes through the log.
pub trait Proposal {
    type Response;

    fn into_command(self) -> pb::InternalRaftRequest;

    /// Builds the response. `None` when `answer` belongs to another kind of command.
    fn response(answer: Answer, header: pb::ResponseHeader) -> Option<Self::Response>;
}

/// Each row: the request, its field in the log, its `Answer`, its response.
macro_rules! proposals {
    ($($request:ident, $field:ident, $answer:ident, $response:ident;)*) => {$(
        impl Proposal for pb::$request {
            type Response = pb::$response;

            fn into_command(self) -> pb::InternalRaftRequest {
                pb::InternalRaftRequest { $field: Some(self), ..Default::default() }
            }

            fn response(answer: Answer, header: pb::ResponseHeader) -> Option<Self::Response> {
                let Answer::$answer(mut response) = answer else { return None };
                response.header = Some(header);
                Some(response)
            }
        }
    )*};
}

proposals! {
    PutRequest, put, Put, PutResponse;
    DeleteRangeRequest, delete_range, DeleteRange, DeleteRangeResponse;
    TxnRequest, txn, Txn, TxnResponse;
    LeaseGrantRequest, lease_grant, LeaseGrant, LeaseGrantResponse;
    LeaseRevokeRequest, lease_revoke, LeaseRevoke, LeaseRevokeResponse;
    LeaseCheckpointRequest, lease_checkpoint, LeaseCheckpoint, LeaseCheckpointResponse;
    AlarmRequest, alarm, Alarm, AlarmResponse;
}

impl Proposal for pb::CompactionRequest {
    /// The response, and the handle on which a physical compaction is awaited.
    type Response = (pb::CompactionResponse, Compaction);

    fn into_command(self) -> pb::InternalRaftRequest {
        pb::InternalRaftRequest {
            compaction: Some(self),
            ..Default::default()
        }
    }

    fn response(answer: Answer, header: pb::ResponseHeader) -> Option<Self::Response> {
        let Answer::Compaction(compaction) = answer else {
            return None;
        };
        let header = Some(header);
        Some((pb::CompactionResponse { header }, compaction))
    }
}

/// Counts a proposal in `etcd_server_proposals_pending` until it ends or its client disconnects.
struct PendingProposal;

impl PendingProposal {
    fn count() -> Self {
        PROPOSALS_PENDING.inc();
        Self
    }
}

impl Drop for PendingProposal {
    fn drop(&mut self) {
        PROPOSALS_PENDING.dec();
    }
}

impl Context {
    /// Replicates a request, and returns its response once this member has applied it.
    pub async fn propose<P: Proposal>(&self, request: P) -> Result<P::Response, Status> {
        // Built inside the `Arc`: the command is large, and would otherwise be part of this future.
        let command = Arc::new(pb::InternalRaftRequest {
            header: Some(self.ids.header()),
            ..request.into_command()
        });
        let (revision, answer) = self.replicate(command).await?;
        let kind = answer.kind();
        P::response(answer, self.headers.at(revision)).ok_or_else(|| {
            tracing::error!(
                answer = kind,
                "applied result does not match the proposal; this is a bug"
            );
            Status::internal("ballast: applied result does not match the proposal")
        })
    }

    async fn replicate(
        &self,
        request: Arc<pb::InternalRaftRequest>,
    ) -> Result<(i64, Answer), Status> {
        let request_bytes = request.encoded_len();
        if request_bytes > self.limits.request_bytes_max {
            return Err(Error::RequestTooLarge.into());
        }
        let clock = Clock::default();
        let started = clock.now();
        let _span = call::child(|| spans::proposal(&request));
        let pending = PendingProposal::count();
        let outcome = self.raft.propose(Arc::clone(&request)).await;
        drop(pending);
        let now = clock.now();
        metrics::timed::requested(Kind::of(&request).op(), outcome.is_ok(), now - started);
        call::with(|call| {
            call.note(now, || proposal_stats(&request, request_bytes, &outcome));
        });
        let Applied { revision, result } = outcome.map_err(|error| {
            metrics::PROPOSALS_FAILED.inc();
            status::from_propose(error)
        })?;
        match result {
            Ok(answer) => Ok((revision, answer)),
            Err(error) => Err(status::from_apply(&error)),
        }
    }
}

/// The counts and sizes that are logged for a slow proposal, as in etcd.
fn proposal_stats(
    request: &pb::InternalRaftRequest,
    request_bytes: usize,
    outcome: &Result<Applied, ProposeError>,
) -> Stats {
    let answer = outcome
        .as_ref()
        .ok()
        .and_then(|applied| applied.result.as_ref().ok());
    let mut stats = Stats {
        request_bytes: request_bytes as i64,
        content: loggable::proposal(request),
        ..Stats::default()
    };
    (
        stats.request_count,
        stats.response_count,
        stats.response_bytes,
    ) = match answer {
        Some(Answer::Put(response)) => (1, 0, response.encoded_len() as i64),
        Some(Answer::DeleteRange(response)) => (0, response.deleted, response.encoded_len() as i64),
        Some(Answer::Txn(response)) => {
            let count = request.txn.as_ref().map_or(0, |txn| {
                if response.succeeded {
                    txn.success.len()
                } else {
                    txn.failure.len()
                }
            });
            (count as i64, 0, response.encoded_len() as i64)
        }
        _ => (-1, -1, -1),
    };
    stats
}
