//! Proposes a client's write and turns the applied result into its response.
//!
//! etcd: processInternalRaftRequestOnce in server/etcdserver/v3_server.go.

use std::mem::DropGuard;
use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_storage::mvcc::Compaction;
use prost::Message;
use tonic::Status;

use crate::command::{Command, describe};
use crate::consensus::raft::ProposeError;
use crate::request::admission::admit::{self, Permits};
use crate::request::admission::budget::Share;
use crate::request::call::{self, Stats};
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::state::apply::waiters::Wanted;
use crate::state::apply::{Answer, Applied, ApplyError};
use crate::state::auth::Principal;
use crate::telemetry::metrics::{self, PROPOSALS_PENDING};
use crate::telemetry::spans;
use crate::transport::caller::Caller;

/// A client request that goes through the log.
pub trait Proposal {
    type Response;

    fn into_command(self) -> pb::InternalRaftRequest;

    /// Builds the response. `None` when `answer` belongs to another kind of command.
    fn response(answer: Answer, header: pb::ResponseHeader) -> Option<Self::Response>;
}

/// Each row: the request, its field in the log, its response, and how to get that from an `Answer`.
macro_rules! proposals {
    ($($request:ident, $field:ident, $response:ident, $answer:pat => $body:expr;)*) => {$(
        impl Proposal for pb::$request {
            type Response = pb::$response;

            fn into_command(self) -> pb::InternalRaftRequest {
                pb::InternalRaftRequest { $field: Some(self.into()), ..Default::default() }
            }

            #[allow(clippy::field_reassign_with_default, reason = "only in some rows")]
            fn response(answer: Answer, header: pb::ResponseHeader) -> Option<Self::Response> {
                let $answer = answer else { return None };
                let mut response: Self::Response = $body;
                response.header = Some(header);
                Some(response)
            }
        }
    )*};
}

proposals! {
    PutRequest, put, PutResponse, Answer::Put(it) => it;
    DeleteRangeRequest, delete_range, DeleteRangeResponse, Answer::DeleteRange(it) => it;
    TxnRequest, txn, TxnResponse, Answer::Txn(it) => it;
    LeaseGrantRequest, lease_grant, LeaseGrantResponse, Answer::LeaseGrant(it) => it;
    LeaseRevokeRequest, lease_revoke, LeaseRevokeResponse, Answer::LeaseRevoke(it) => it;
    LeaseCheckpointRequest, lease_checkpoint, LeaseCheckpointResponse,
        Answer::LeaseCheckpoint(it) => it;
    AlarmRequest, alarm, AlarmResponse, Answer::Alarm(it) => it;
    AuthEnableRequest, auth_enable, AuthEnableResponse,
        Answer::Auth => pb::AuthEnableResponse::default();
    AuthDisableRequest, auth_disable, AuthDisableResponse,
        Answer::Auth => pb::AuthDisableResponse::default();
    AuthUserAddRequest, auth_user_add, AuthUserAddResponse,
        Answer::Auth => pb::AuthUserAddResponse::default();
    AuthUserDeleteRequest, auth_user_delete, AuthUserDeleteResponse,
        Answer::Auth => pb::AuthUserDeleteResponse::default();
    AuthUserChangePasswordRequest, auth_user_change_password, AuthUserChangePasswordResponse,
        Answer::Auth => pb::AuthUserChangePasswordResponse::default();
    AuthUserGrantRoleRequest, auth_user_grant_role, AuthUserGrantRoleResponse,
        Answer::Auth => pb::AuthUserGrantRoleResponse::default();
    AuthUserRevokeRoleRequest, auth_user_revoke_role, AuthUserRevokeRoleResponse,
        Answer::Auth => pb::AuthUserRevokeRoleResponse::default();
    AuthRoleAddRequest, auth_role_add, AuthRoleAddResponse,
        Answer::Auth => pb::AuthRoleAddResponse::default();
    AuthRoleDeleteRequest, auth_role_delete, AuthRoleDeleteResponse,
        Answer::Auth => pb::AuthRoleDeleteResponse::default();
    AuthRoleGrantPermissionRequest, auth_role_grant_permission, AuthRoleGrantPermissionResponse,
        Answer::Auth => pb::AuthRoleGrantPermissionResponse::default();
    AuthRoleRevokePermissionRequest, auth_role_revoke_permission, AuthRoleRevokePermissionResponse,
        Answer::Auth => pb::AuthRoleRevokePermissionResponse::default();
    InternalAuthenticateRequest, authenticate, AuthenticateResponse,
        Answer::Auth => pb::AuthenticateResponse::default();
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

/// What a service has found out about a write before it hands the write over.
#[derive(Debug, Default)]
pub(crate) struct Checked {
    /// The user, if the service has authorized the caller.
    pub(crate) user: Option<Principal>,
    /// What is wrong with the request. A full store is reported first, as in etcd.
    pub(crate) invalid: Option<Error>,
    /// Replaces what the request itself would have apply read.
    pub(crate) wanted: Option<Wanted>,
}

impl Checked {
    pub(crate) fn validity(valid: Result<(), Error>) -> Self {
        Self {
            invalid: valid.err(),
            ..Self::default()
        }
    }

    pub(crate) fn user(user: Principal) -> Self {
        Self {
            user: Some(user),
            ..Self::default()
        }
    }
}

impl Context {
    /// Replicates a request of the server's own, without a check of permissions. Returns its
    /// response, without ranges or `prev_kv`, once this member has applied it.
    pub async fn propose<P: Proposal>(&self, request: P) -> Result<P::Response, Status> {
        self.propose_once(Principal::Server, request).await
    }

    /// Replicates a request that apply checks against `user`.
    pub async fn propose_once<P: Proposal>(
        &self,
        user: Principal,
        request: P,
    ) -> Result<P::Response, Status> {
        let mut command = Arc::new(request.into_command());
        self.add_header(Arc::make_mut(&mut command), user)?;
        self.respond::<P>(self.replicate(&command, Permits::default()).await?)
    }

    /// Like [`Self::write`], for a request of leases or accounts, whose response is small.
    pub async fn propose_as<P: Proposal>(
        &self,
        caller: &Caller,
        user: Principal,
        request: P,
    ) -> Result<P::Response, Status> {
        Ok(self.write(caller, request, Checked::user(user)).await?.0)
    }

    /// Admits and replicates a client's write. Returns the response, and the memory that a large
    /// one takes. If a change of users or roles overtakes the write, apply refuses it; it is then
    /// admitted and proposed again, until the request timeout.
    pub(crate) async fn write<P: Proposal>(
        &self,
        caller: &Caller,
        request: P,
        mut checked: Checked,
    ) -> Result<(P::Response, Option<Share>), Status> {
        // The command is large, and is put into an `Arc` to keep it out of futures.
        let mut command = Arc::new(request.into_command());
        let mut first_refused = None;
        loop {
            let admitting = self.admit(caller, &mut command, checked.user.take(), checked.invalid);
            let admitted = admitting.await?;
            let reservation = admitted.reservation;

            let wanted = checked.wanted.clone().or(admitted.wanted);
            let _waiter = wanted.map(|wanted| self.waiters.add(&command, wanted));
            (self.insight).proposed(caller, admit::username(&command), &command);
            let applied = self.replicate(&command, admitted.permits).await?;

            if reservation.as_ref().is_some_and(|room| room.is_exceeded()) {
                return Err(admit::response_dropped(applied.revision));
            }
            if !matches!(applied.result, Err(ApplyError::Denied(_))) {
                let share = reservation.and_then(|room| room.share());
                return Ok((self.respond::<P>(applied)?, share));
            }
            let now = clock::now();
            if now - *first_refused.get_or_insert(now) > self.limits.request_timeout {
                return Ok((self.respond::<P>(applied)?, None));
            }
        }
    }

    fn respond<P: Proposal>(&self, applied: Applied) -> Result<P::Response, Status> {
        let Applied { revision, result } = applied;
        let answer = result.map_err(|error| status::from_apply(&error))?;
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
        request: &Arc<pb::InternalRaftRequest>,
        permits: Permits,
    ) -> Result<Applied, Status> {
        let started = clock::now();
        let _span = call::child(|| spans::proposal(request));

        // The proposal counts as pending until it ends, or until its client disconnects.
        PROPOSALS_PENDING.inc();
        let pending = DropGuard::new((), |()| PROPOSALS_PENDING.dec());
        let outcome = if permits.is_empty() {
            self.raft.propose(Arc::clone(request)).await
        } else {
            // Cancelling does not withdraw a proposal, so it must not free what it holds either.
            let (raft, request) = (Arc::clone(&self.raft), Arc::clone(request));
            let task = tokio::spawn(async move {
                let _held = permits;
                raft.propose(request).await
            });
            task.await.unwrap_or(Err(ProposeError::Stopping))
        };
        drop(pending);
        let now = clock::now();
        metrics::timed::requested(Command::of(request).op(), outcome.is_ok(), now - started);
        call::with(|call| {
            call.note(now, || proposal_stats(request, &outcome));
        });
        outcome.map_err(|error| {
            metrics::PROPOSALS_FAILED.inc();
            status::from_propose(error)
        })
    }
}

/// The counts and sizes that are logged for a slow proposal, as in etcd.
fn proposal_stats(
    request: &pb::InternalRaftRequest,
    outcome: &Result<Applied, ProposeError>,
) -> Stats {
    let answer = outcome
        .as_ref()
        .ok()
        .and_then(|applied| applied.result.as_ref().ok());
    let mut stats = Stats {
        request_bytes: request.encoded_len() as i64,
        content: describe::proposal(request),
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
