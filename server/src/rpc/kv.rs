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
use crate::auth::{Access, Need, Principal};
use crate::caller::Caller;
use crate::context::budget::Share;
use crate::context::fair_share::Work;
use crate::context::{Context, call, status};
use crate::spans;

/// The KV service.
#[derive(Clone, Debug)]
pub struct KvService(pub Arc<Context>);

impl KvService {
    /// Admits a write, with etcd's order of errors: quota, validity, permissions. The quota is not
    /// checked for a caller without permission, which must not be able to raise the alarm.
    async fn admit(
        &self,
        caller: &Caller,
        need: Need<'_>,
        cost: u64,
        valid: Result<(), Error>,
    ) -> Result<Principal, Status> {
        let user = self.0.authorize(caller, need).await;
        if user.is_ok() {
            quota::check(&self.0, cost).await?;
        }
        valid?;
        user
    }
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let (caller, request) = Caller::split(request);
        if !request.serializable && self.0.cluster.is_learner() {
            return Err(Error::NotSupportedForLearner.into());
        }
        check::range(&request)?;
        let need = Need::Range(Access::Read, &request.key, &request.range_end);
        let read = || self.0.range(&request);
        let work = Work::Range(&request);
        let (response, share) = self.0.read_as(&caller, need, work, read).await?;
        Ok(with_share(response, share))
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (caller, request) = Caller::split(request);
        check::range_stream(&request)?;
        let span = call::child(|| spans::range_stream(&request));
        if !request.serializable {
            self.0
                .raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        let need = Need::Range(Access::Read, &request.key, &request.range_end);
        let user = self.0.authorize(&caller, need).await?;
        let context = Arc::clone(&self.0);
        // Buffer one part, so that the next is read while this one is sent.
        let (parts, stream) = mpsc::channel(1);
        tokio::spawn(async move {
            let _span = span;
            send_parts(&context, &caller, &user.name, request, &parts).await;
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(stream),
        )))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let (caller, mut request) = Caller::split(request);
        let (cost, valid) = (cost::put_cost(&request), check::put(&request));
        let user = self
            .admit(&caller, Need::Put(&request), cost, valid)
            .await?;
        detach(&mut request);
        Ok(Response::new(
            self.0.propose_as(&caller, user, request).await?,
        ))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let (caller, request) = Caller::split(request);
        check::delete_range(&request)?;
        let user = self.0.authorize(&caller, Need::Delete(&request)).await?;
        Ok(Response::new(
            self.0.propose_as(&caller, user, request).await?,
        ))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let (caller, mut request) = Caller::split(request);
        let valid = check::txn(&request, self.0.limits.txn_ops_max);
        let need = Need::Txn(&request);
        if apply::txn::is_read_only(&request) {
            valid?;
            let read = || self.0.read_txn(&request);
            let work = Work::Txn(&request);
            let (response, share) = self.0.read_as(&caller, need, work, read).await?;
            return Ok(with_share(response, share));
        }
        let cost = cost::txn_cost(&request);
        let user = self.admit(&caller, need, cost, valid).await?;
        detach_txn(&mut request);
        Ok(Response::new(
            self.0.propose_as(&caller, user, request).await?,
        ))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let (caller, request) = Caller::split(request);
        let physical = request.physical;
        let action = format!("revision:{} physical:{physical}", request.revision);
        self.0.administer(&caller, &action).await?;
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
