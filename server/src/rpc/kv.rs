//! KV: check, propose or read, header.
//!
//! etcd: server/etcdserver/api/v3rpc/key.go, server/etcdserver/v3_server.go.

use std::pin::Pin;
use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use bytes::{BufMut, Bytes, BytesMut};
use futures::Stream;
use pb::kv_server::Kv;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status};

use super::{check, quota};
use crate::apply::{self, quota as cost};
use crate::context::budget::Share;
use crate::context::{Context, call, status};
use crate::spans;

/// Keys in the first part of a streamed range; later parts follow the size of what came before.
const STREAM_FIRST_KEYS: i64 = 10;

/// The KV service.
#[derive(Clone, Debug)]
pub struct KvService(pub Arc<Context>);

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let request = request.into_inner();
        if !request.serializable && self.0.cluster.is_learner() {
            return Err(Error::NotSupportedForLearner.into());
        }
        check::range(&request)?;
        let (response, share) = self.0.range(&request).await?;
        Ok(with_share(response, share))
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let request = request.into_inner();
        check::range_stream(&request)?;
        let span = call::child(|| spans::range_stream(&request));
        if !request.serializable {
            self.0
                .raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        let context = Arc::clone(&self.0);
        // Room for one part: the next is read while this one is sent.
        let (parts, stream) = mpsc::channel(1);
        tokio::spawn(async move {
            let _span = span;
            send_parts(&context, request, &parts).await;
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(stream),
        )))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let mut request = request.into_inner();
        quota::check(&self.0, cost::put_cost(&request)).await?;
        check::put(&request)?;
        detach(&mut request);
        self.0.propose(request).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let request = request.into_inner();
        check::delete_range(&request)?;
        self.0.propose(request).await.map(Response::new)
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let mut request = request.into_inner();
        quota::check(&self.0, cost::txn_cost(&request)).await?;
        check::txn(&request, self.0.limits.txn_ops_max)?;
        if apply::txn::is_read_only(&request) {
            let (response, share) = self.0.read_txn(&request).await?;
            return Ok(with_share(response, share));
        }
        detach_txn(&mut request);
        self.0.propose(request).await.map(Response::new)
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let request = request.into_inner();
        let physical = request.physical;
        let (response, compaction) = self.0.propose(request).await?;
        if physical {
            let (told, done) = oneshot::channel();
            // A caller that is gone needs no answer; nothing else waits for it.
            compaction.on_done(Box::new(move |result| drop(told.send(result))));
            done.await
                .map_err(|_| Error::Stopped)?
                .map_err(|_| Error::Stopped)?;
        }
        Ok(Response::new(response))
    }
}

fn with_share<T>(response: T, share: Option<Share>) -> Response<T> {
    let mut response = Response::new(response);
    if let Some(share) = share {
        response.extensions_mut().insert(share);
    }
    response
}

/// Key and value as a buffer of their own: left as slices they would keep the whole network frame alive for as long as the
/// value is in memory.
fn detach(put: &mut pb::PutRequest) {
    let mut buffer = BytesMut::with_capacity(put.key.len() + put.value.len());
    buffer.put_slice(&put.key);
    buffer.put_slice(&put.value);
    let mut both = buffer.freeze();
    put.key = both.split_to(put.key.len());
    put.value = both;
}

fn detach_txn(txn: &mut pb::TxnRequest) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(pb::request_op::Request::RequestPut(put)) => detach(put),
            Some(pb::request_op::Request::RequestTxn(txn)) => detach_txn(txn),
            _ => {}
        }
    }
}

type Part = Result<pb::RangeStreamResponse, Status>;

/// A client that does not read holds a part or two, and no thread.
async fn send_parts(context: &Context, request: pb::RangeRequest, parts: &mpsc::Sender<Part>) {
    let mut reading = Parts::new(request);
    loop {
        let part = match context.wide_reads.turn().await {
            Ok(_turn) => tokio::task::block_in_place(|| reading.next(context)),
            Err(error) => Err(error),
        };
        let Some(part) = part.transpose() else { return };
        let is_error = part.is_err();
        if parts.send(part).await.is_err() || is_error {
            return;
        }
    }
}

fn count_part(
    context: &Context,
    request: &pb::RangeRequest,
) -> Result<pb::RangeStreamResponse, Status> {
    let answer = apply::range::range(&*context.store.view(), request).map_err(status::from_read)?;
    let revision = answer.header.map_or(0, |header| header.revision);
    Ok(part(pb::RangeResponse {
        header: Some(context.headers.at(revision)),
        count: answer.count,
        ..Default::default()
    }))
}

/// Parts of growing size at one revision, each read on its own, so that a compaction in between ends the stream.
struct Parts {
    /// What is left to read.
    request: pb::RangeRequest,
    /// Keys that are wanted.
    total: i64,
    /// That of the first part, which all others are of.
    revision: Option<i64>,
    sent: i64,
    done: bool,
}

impl Parts {
    fn new(mut request: pb::RangeRequest) -> Self {
        // Below zero there is no limit and no cut into parts, as in etcd.
        let total = match request.limit {
            0 => i64::MAX,
            limit => limit,
        };
        if !request.count_only {
            request.limit = STREAM_FIRST_KEYS.min(total);
        }
        Self {
            request,
            total,
            revision: None,
            sent: 0,
            done: false,
        }
    }

    /// None after the last.
    fn next(&mut self, context: &Context) -> Result<Option<pb::RangeStreamResponse>, Status> {
        if self.done {
            return Ok(None);
        }
        if self.request.count_only {
            self.done = true;
            return count_part(context, &self.request).map(Some);
        }
        let request = &mut self.request;
        let answer =
            apply::range::range(&*context.store.view(), request).map_err(status::from_read)?;
        let head = answer.header.map_or(0, |header| header.revision);
        let revision = *self.revision.get_or_insert(head);
        if request.revision == 0 {
            request.revision = revision;
        }
        let bytes: usize = answer.kvs.iter().map(Message::encoded_len).sum();
        let next = answer.kvs.last().map(|kv| {
            let mut next = kv.key.to_vec();
            next.push(0);
            next
        });
        self.sent += answer.kvs.len() as i64;
        self.done = !answer.more || self.sent == self.total || next.is_none();
        let mut response = pb::RangeResponse {
            kvs: answer.kvs,
            ..Default::default()
        };
        if self.done {
            response.header = Some(context.headers.at(revision));
            response.more = answer.more;
            // The count is of the whole range: what was sent, and what comes after the last key of it. With a sort target but no
            // order, each part is sorted for itself and that is not the greatest key; etcd counts so.
            response.count = self.sent;
            if let (true, Some(next)) = (answer.more, &next) {
                response.count += count_from(context, request, next)?;
            }
        }
        if let (false, Some(next)) = (self.done, next) {
            request.key = next.into();
            let target = context.limits.request_bytes_max;
            if bytes < target / 2 {
                request.limit *= 2;
            } else if bytes > target * 2 {
                request.limit = (request.limit / 2).max(1);
            }
            request.limit = request.limit.min(self.total - self.sent);
        }
        Ok(Some(part(response)))
    }
}

/// How many keys of a range are left from `next` on.
fn count_from(context: &Context, request: &pb::RangeRequest, next: &[u8]) -> Result<i64, Status> {
    let rest = pb::RangeRequest {
        key: Bytes::copy_from_slice(next),
        range_end: request.range_end.clone(),
        revision: request.revision,
        count_only: true,
        ..Default::default()
    };
    let answer = apply::range::range(&*context.store.view(), &rest).map_err(status::from_read)?;
    Ok(answer.count)
}

fn part(range_response: pb::RangeResponse) -> pb::RangeStreamResponse {
    pb::RangeStreamResponse {
        range_response: Some(range_response),
    }
}
