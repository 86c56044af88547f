//! Implements the Cluster service: lists, adds, updates, promotes and removes members.
//!
//! Not here: which changes are allowed (`members.rs`).
//!
//! etcd: server/etcdserver/api/v3rpc/member.go.

pub(super) mod members;

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::change_members_request::Change as ChangeRequest;
use ballast_api::etcdserverpb as pb;
use pb::cluster_server::Cluster;
use tonic::{Request, Response, Status};

use crate::request::{Context, status};
use crate::state::auth::Need;
use crate::transport::caller::Caller;

/// The Cluster service.
#[derive(Clone, Debug)]
pub(crate) struct ClusterService {
    pub context: Arc<Context>,
}

impl ClusterService {
    /// etcd leaves the revision out here.
    fn header(&self) -> pb::ResponseHeader {
        self.context.headers.at(0)
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!(
            "peer_urls:{:?} learner:{}",
            request.peer_ur_ls, request.is_learner
        );
        self.context.administer(&caller, &action).await?;
        // Reject bad URLs without waiting for a leader.
        members::peer_urls(&request.peer_ur_ls)?;
        let reply = members::change(&self.context, ChangeRequest::Add(request)).await?;
        Ok(Response::new(pb::MemberAddResponse {
            header: Some(self.header()),
            member: reply.member,
            members: reply.members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!("member:{}", MemberId(request.id));
        self.context.administer(&caller, &action).await?;
        let reply = members::change(&self.context, ChangeRequest::Remove(request)).await?;
        Ok(Response::new(pb::MemberRemoveResponse {
            header: Some(self.header()),
            members: reply.members,
        }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!(
            "member:{} peer_urls:{:?}",
            MemberId(request.id),
            request.peer_ur_ls
        );
        self.context.administer(&caller, &action).await?;
        let reply = members::change(&self.context, ChangeRequest::Update(request)).await?;
        Ok(Response::new(pb::MemberUpdateResponse {
            header: Some(self.header()),
            members: reply.members,
        }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        self.context.authorize(&caller, Need::Login).await?;
        if request.linearizable {
            let barrier = self.context.raft.read_barrier().await;
            barrier.map_err(status::from_propose)?;
        }
        Ok(Response::new(pb::MemberListResponse {
            header: Some(self.header()),
            members: self.context.cluster.members(),
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let action = format!("member:{}", MemberId(request.id));
        self.context.administer(&caller, &action).await?;
        let reply = members::change(&self.context, ChangeRequest::Promote(request)).await?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: Some(self.header()),
            members: reply.members,
        }))
    }
}
