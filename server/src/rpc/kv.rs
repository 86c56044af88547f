//! Implements the KV service: validates each request, then proposes it or reads from the store.
//!
//! etcd: server/etcdserver/api/v3rpc/key.go, server/etcdserver/v3_server.go.

use std::pin::Pin;
use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use bytes::{BufMut, BytesMut};
use futures::Stream;
use pb::kv_server::Kv;
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status};

use super::range_stream::send_parts;
use super::{check, quota};
use crate::apply::{self, quota as cost};
use crate::context::budget::Share;
use crate::context::{Context, call, status};
use crate::spans;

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
        // Buffer one part, so that the next is read while this one is sent.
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
            let (sender, done) = oneshot::channel();
            // The send fails only if the caller has gone away.
            compaction.on_done(Box::new(move |result| drop(sender.send(result))));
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

/// Copies the key and value into a buffer of their own. As slices they would keep the whole network
/// frame alive for as long as the value is in memory.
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
