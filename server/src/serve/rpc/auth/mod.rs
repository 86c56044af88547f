//! Implements the Auth service: changes go through the log, and queries wait for the read barrier.
//!
//! Promises: a password is hashed before it is proposed, and only for an administrator. A grant
//! that would leave a wider permission on its range is not proposed.
//!
//! etcd: server/etcdserver/api/v3rpc/auth.go.

mod login;

use std::mem::take;
use std::sync::Arc;

use ballast_api::etcdserverpb as pb;
use ballast_storage::bolt::KEY_LEN_MAX;
use pb::auth_server::Auth;
use tonic::{Request, Response, Status};

use crate::command::{AuthCommand, Command};
use crate::request::propose::Proposal;
use crate::request::{Context, status};
use crate::state::auth::{Need, Principal};
use crate::transport::caller::Caller;

/// The Auth service.
#[derive(Clone, Debug)]
pub(crate) struct AuthService {
    pub context: Arc<Context>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl AuthService {
    fn header(&self) -> pb::ResponseHeader {
        self.context
            .headers
            .at(self.context.store.view().revision())
    }

    async fn admit_query<T>(&self, request: &Request<T>, need: Need<'_>) -> Result<(), Status> {
        let barrier = self.context.raft.read_barrier().await;
        barrier.map_err(status::from_propose)?;
        self.context
            .authorize(&Caller::of(request)?, need)
            .await
            .map(drop)
    }

    async fn admit_change<P: Proposal + Clone>(
        &self,
        request: Request<P>,
    ) -> Result<(Caller, Principal, P), Status> {
        let (caller, request) = Caller::split(request)?;
        let description = match Command::of(&request.clone().into_command()) {
            Command::Auth(command) => {
                check_new_name(command)?;
                command.to_string()
            }
            _ => String::new(),
        };
        let user = self.context.administer(&caller, &description).await?;
        Ok((caller, user, request))
    }

    /// Refuses a grant that seems to take access away, but would not. Apply must treat such a grant
    /// as etcd and all releases do, so it is stopped here.
    async fn check_grant(
        &self,
        request: &pb::AuthRoleGrantPermissionRequest,
    ) -> Result<(), Status> {
        // Another member may just have granted or revoked the wider permission.
        let barrier = self.context.raft.read_barrier().await;
        barrier.map_err(status::from_propose)?;

        match self.context.auth.accounts().permission_outlasting(request) {
            None => Ok(()),
            Some(wider) => Err(Status::failed_precondition(format!(
                "ballast: the role would keep its {} permission on this range, so nothing was \
                 changed; revoke that permission, and then grant the new one",
                wider.perm_type().as_str_name()
            ))),
        }
    }

    async fn change<P: Proposal + Clone>(&self, request: Request<P>) -> RpcResult<P::Response> {
        let (caller, user, request) = self.admit_change(request).await?;
        Ok(Response::new(
            self.context.propose_as(&caller, user, request).await?,
        ))
    }
}

/// A name is a key in etcd's snapshot file, so a longer one would make every snapshot fail.
fn check_new_name(command: AuthCommand<'_>) -> Result<(), Status> {
    let bytes = match command {
        AuthCommand::UserAdd(user) => user.name.len(),
        AuthCommand::RoleAdd(role) => role.name.len(),
        _ => return Ok(()),
    };
    if bytes > KEY_LEN_MAX {
        return Err(Status::invalid_argument(format!(
            "ballast: the name has {bytes} bytes, and at most {KEY_LEN_MAX} are allowed"
        )));
    }
    Ok(())
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> RpcResult<pb::AuthEnableResponse> {
        self.change(request).await
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> RpcResult<pb::AuthDisableResponse> {
        self.change(request).await
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> RpcResult<pb::AuthStatusResponse> {
        self.admit_query(&request, Need::Nothing).await?;
        let epoch = self.context.auth.epoch();
        Ok(Response::new(pb::AuthStatusResponse {
            header: Some(self.header()),
            enabled: epoch.is_enabled(),
            auth_revision: epoch.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> RpcResult<pb::AuthenticateResponse> {
        let (caller, request) = Caller::split(request)?;
        let token = login::authenticate(&self.context, &caller, &request).await?;
        let header = Some(self.header());
        Ok(Response::new(pb::AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> RpcResult<pb::AuthUserAddResponse> {
        let (caller, user, mut request) = self.admit_change(request).await?;
        let password = take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.context.auth_settings.passwords.hash(password).await?;
        }
        Ok(Response::new(
            self.context.propose_as(&caller, user, request).await?,
        ))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> RpcResult<pb::AuthUserGetResponse> {
        let name = &request.get_ref().name;
        self.admit_query(&request, Need::AdminOrUser(name)).await?;
        Ok(Response::new(pb::AuthUserGetResponse {
            header: Some(self.header()),
            roles: self.context.auth.accounts().user(name)?.roles,
        }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> RpcResult<pb::AuthUserListResponse> {
        self.admit_query(&request, Need::Admin).await?;
        Ok(Response::new(pb::AuthUserListResponse {
            header: Some(self.header()),
            users: self.context.auth.accounts().user_names(),
        }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> RpcResult<pb::AuthUserDeleteResponse> {
        self.change(request).await
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> RpcResult<pb::AuthUserChangePasswordResponse> {
        let (caller, user, mut request) = self.admit_change(request).await?;
        let password = take(&mut request.password);
        // As in etcd, a client may send the hash instead.
        if !password.is_empty() {
            request.hashed_password = self.context.auth_settings.passwords.hash(password).await?;
        }
        Ok(Response::new(
            self.context.propose_as(&caller, user, request).await?,
        ))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> RpcResult<pb::AuthUserGrantRoleResponse> {
        self.change(request).await
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> RpcResult<pb::AuthUserRevokeRoleResponse> {
        self.change(request).await
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> RpcResult<pb::AuthRoleAddResponse> {
        self.change(request).await
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> RpcResult<pb::AuthRoleGetResponse> {
        let role = &request.get_ref().role;
        self.admit_query(&request, Need::AdminOrRole(role)).await?;
        Ok(Response::new(pb::AuthRoleGetResponse {
            header: Some(self.header()),
            perm: self.context.auth.accounts().permissions(role)?,
        }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> RpcResult<pb::AuthRoleListResponse> {
        self.admit_query(&request, Need::Admin).await?;
        Ok(Response::new(pb::AuthRoleListResponse {
            header: Some(self.header()),
            roles: self.context.auth.accounts().role_names(),
        }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> RpcResult<pb::AuthRoleDeleteResponse> {
        self.change(request).await
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<pb::AuthRoleGrantPermissionResponse> {
        let (caller, user, request) = self.admit_change(request).await?;
        self.check_grant(&request).await?;
        Ok(Response::new(
            self.context.propose_as(&caller, user, request).await?,
        ))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<pb::AuthRoleRevokePermissionResponse> {
        self.change(request).await
    }
}
