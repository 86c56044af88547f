//! Implements the KV service: validates each request, then proposes it or reads from the store.
//!
//! etcd: server/etcdserver/api/v3rpc/key.go, server/etcdserver/v3_server.go.

mod check;
mod range_stream;

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use http::{Request, Response};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;

use super::wire::direct::{streaming, unary, unary_read};
use super::wire::{RANGE_STREAM_PATH, Requests, ResponseFuture, send_elsewhere, unknown_method};
use crate::consensus::raft::ProposeError;
use crate::request::admission::fair_share::Work;
use crate::request::propose::Checked;
use crate::request::read::{Answer, Answered};
use crate::request::{Context, call, status};
use crate::state::apply;
use crate::state::auth::{Access, Need};
use crate::telemetry::spans;
use crate::transport::caller::Caller;

/// The KV service.
#[derive(Clone, Debug)]
pub struct KvService {
    pub context: Arc<Context>,
}

impl KvService {
    /// Routes a call to its handler.
    pub fn serve(self, call: Request<impl Requests>, caller: Caller) -> ResponseFuture {
        match call.uri().path() {
            "/etcdserverpb.KV/Range" => unary_read(call.into_body(), |it| async move {
                self.range(&caller, it).await
            }),
            "/etcdserverpb.KV/Txn" => {
                unary_read(
                    call.into_body(),
                    |it| async move { self.txn(&caller, it).await },
                )
            }
            "/etcdserverpb.KV/Put" => {
                unary(
                    call.into_body(),
                    |it| async move { self.put(&caller, it).await },
                )
            }
            "/etcdserverpb.KV/DeleteRange" => unary_read(call.into_body(), |it| async move {
                self.delete_range(&caller, it).await
            }),
            "/etcdserverpb.KV/Compact" => unary(call.into_body(), |it| async move {
                self.compact(&caller, it).await
            }),
            RANGE_STREAM_PATH => streaming(call.into_body(), |request| {
                self.range_stream(caller, request)
            }),
            _ => unknown_method(call),
        }
    }

    pub(super) async fn range(
        &self,
        caller: &Caller,
        request: pb::RangeRequest,
    ) -> Answered<pb::RangeResponse> {
        if !request.serializable && self.context.cluster.is_learner() {
            return Err(Error::NotSupportedForLearner.into());
        }
        check::range(&request)?;
        let need = Need::Range(Access::Read, &request.key, &request.range_end);
        let read = || self.context.range(&request, &caller.account);
        let work = Work::Range(&request);
        self.context.read_as(caller, need, work, read).await
    }

    async fn range_stream(
        self,
        caller: Caller,
        request: pb::RangeRequest,
    ) -> Result<Response<Body>, Status> {
        check::range_stream(&request)?;
        let span = call::child(|| spans::range_stream(&request));
        if !request.serializable {
            match self.context.raft.read_barrier().await {
                Err(ProposeError::Stopping) => {
                    return Ok(send_elsewhere(RANGE_STREAM_PATH, Error::Stopped.into()));
                }
                passed => passed.map_err(status::from_propose)?,
            }
        }
        let need = Need::Range(Access::Read, &request.key, &request.range_end);
        let user = self.context.authorize(&caller, need).await?;
        Ok(range_stream::respond(
            self.context,
            caller,
            user,
            request,
            span,
        ))
    }

    async fn put(
        &self,
        caller: &Caller,
        request: pb::PutRequest,
    ) -> Result<pb::PutResponse, Status> {
        let checked = Checked::validity(check::put(&request));
        let (response, _) = self.context.write(caller, request, checked).await?;
        Ok(response)
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        request: pb::DeleteRangeRequest,
    ) -> Answered<pb::DeleteRangeResponse> {
        check::delete_range(&request)?;
        let user = self
            .context
            .authorize(caller, Need::Delete(&request))
            .await?;
        self.context.delete_range(caller, user, request).await
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        request: pb::TxnRequest,
    ) -> Answered<pb::TxnResponse> {
        let valid = check::txn(&request, self.context.limits.txn_ops_max);
        if apply::txn::is_read_only(&request) {
            valid?;
            let read = || self.context.read_txn(&request, &caller.account);
            let (need, work) = (Need::Txn(&request), Work::Txn(&request));
            return self.context.read_as(caller, need, work, read).await;
        }
        let checked = Checked::validity(valid);
        let (response, share) = self.context.write(caller, request, checked).await?;
        Ok(Answer::Whole(response, share))
    }

    async fn compact(
        &self,
        caller: &Caller,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let pb::CompactionRequest { revision, physical } = request;
        let action = format!("revision:{revision} physical:{physical}");
        self.context.administer(caller, &action).await?;
        let (response, compaction) = self.context.propose(request).await?;
        let compactions = &self.context.compactions;
        compactions.note_request(revision, crate::runtime::clock::now());
        if physical {
            let (sender, done) = oneshot::channel();
            // The send fails only if the caller has gone away.
            compaction.on_done(Box::new(move |result| drop(sender.send(result))));
            done.await
                .map_err(|_| Error::Stopped)?
                .map_err(|_| Error::Stopped)?;
        }
        Ok(response)
    }
}
