//! Proposes a client's write and turns the applied result into its response.
//!
//! etcd: processInternalRaftRequestOnce in server/etcdserver/v3_server.go.

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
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

impl Context {
    /// Replicates a request; gives the revision after it and its answer.
    pub fn propose(
        &self,
        mut request: pb::InternalRaftRequest,
    ) -> impl Future<Output = Result<(i64, Answer), Status>> + Send + '_ {
        request.header = Some(self.ids.header());
        let request_bytes = request.encoded_len();
        self.answer(Arc::new(request), request_bytes)
    }

    async fn answer(
        &self,
        request: Arc<pb::InternalRaftRequest>,
        request_bytes: usize,
    ) -> Result<(i64, Answer), Status> {
        if request_bytes > self.limits.request_bytes_max {
            return Err(Error::RequestTooLarge.into());
        }
        let clock = Clock::default();
        let started = clock.now();
        let _span = call::child(|| spans::proposal(&request));
        PROPOSALS_PENDING.inc();
        let outcome = self.raft.propose(Arc::clone(&request)).await;
        PROPOSALS_PENDING.dec();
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

/// What the log says of a slow proposal: etcd's counts and sizes.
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

/// The log answered another command than was proposed: a bug, told rather than hidden.
pub fn unexpected(answer: &Answer) -> Status {
    tracing::error!(
        answer = answer.kind(),
        "the log gave the answer of another command"
    );
    Status::internal("ballast: the log gave the answer of another command")
}
