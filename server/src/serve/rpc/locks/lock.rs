//! Implements the Lock service on the queue of `queue.rs`.
//!
//! etcd: server/etcdserver/api/v3lock.

use std::sync::Arc;

use ballast_api::LeaseId;
use ballast_api::v3lockpb as pb;
use bytes::Bytes;
use pb::lock_server::Lock;
use tonic::{Request, Response, Status};

use super::queue::{Queue, delete, etcd_code};
use crate::request::Context;
use crate::serve::rpc::kv::KvService;
use crate::transport::caller::Caller;

/// The Lock service.
#[derive(Clone, Debug)]
pub(crate) struct LockService {
    pub(crate) context: Arc<Context>,
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let queue = Queue::new(&self.context, caller, &request.name);
        let lease = LeaseId::from_wire(request.lease);
        let mut contender = queue.join(lease, Bytes::new()).await?;
        let header = contender.reach_front().await?;
        if header.is_none() {
            return Err(Status::unknown("mutex: session is expired"));
        }
        Ok(Response::new(pb::LockResponse {
            header,
            key: contender.key.clone(),
        }))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let kv = KvService {
            context: Arc::clone(&self.context),
        };
        let deleted = kv.delete_range(&caller, delete(request.key)).await;
        let header = deleted.map_err(etcd_code)?.into_whole().await?.header;
        Ok(Response::new(pb::UnlockResponse { header }))
    }
}
