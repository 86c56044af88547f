//! Finds the user behind a caller, decides whether it may do what it asks, and audits that.
//!
//! Promises: a member that lags refuses nothing that the cluster allows, because it catches up
//! before it refuses. A write is checked again when it is applied, and a read after it was read.
//! A watch or an observer outlives its token's TTL, but not its password, user or permission.
//!
//! etcd: AuthInfoFromCtx and doSerialize in server/etcdserver/v3_server.go.

use std::sync::Arc;

use ballast_api::ballastpeerpb::FindTokenRequest;
use ballast_api::error::Error;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tonic::Status;

use super::admission::fair_share::Work;
use super::gate::Gate;
use super::{Context, call, status};
use crate::config::auth::{AuthOptions, Tokens};
use crate::consensus::peer::Purpose;
use crate::runtime::clock;
use crate::state::auth::jwt::Jwt;
use crate::state::auth::password::Passwords;
use crate::state::auth::{Need, Principal, TokenUser, tokens};
use crate::telemetry::audit::{Action, AuditLog, Event};
use crate::transport::caller::{Caller, Scope, StreamUser};

/// This member's settings for authentication and auditing, with their files opened.
#[derive(Debug)]
pub struct AuthSettings {
    pub tokens: Tokens<Jwt>,
    pub passwords: Passwords,
    pub ignored: bool,
    pub(crate) gate: Gate,
    certificate_users: bool,
    pub audit: Option<Arc<AuditLog>>,
}

impl AuthSettings {
    pub fn load(options: &AuthOptions) -> Result<Self, String> {
        if options.ignored {
            tracing::warn!(
                "--unsafe-ignore-auth is set: this member will serve every client, even if the data has authentication enabled"
            );
        }
        let tokens = match &options.tokens {
            Tokens::None => Tokens::None,
            Tokens::Simple(ttl) => Tokens::Simple(*ttl),
            Tokens::Jwt(jwt) => {
                Tokens::Jwt(Jwt::load(jwt).map_err(|why| format!("--auth-token: {why}"))?)
            }
        };
        let audit = options.audit_file.as_ref().map(|path| {
            AuditLog::open(path, options.audit_rotation)
                .map_err(|error| format!("--audit-log-file {}: {error}", path.display()))
        });
        Ok(Self {
            tokens,
            passwords: Passwords::new(options.bcrypt_cost),
            ignored: options.ignored,
            gate: Gate::new(&options.awaited_role),
            certificate_users: options.certificate_users,
            audit: audit.transpose()?.map(Arc::new),
        })
    }
}

impl Context {
    /// Admits a user with the root role. A limited certificate passes too, because it reaches only
    /// the methods of its scope.
    pub async fn require_admin(&self, caller: &Caller) -> Result<(), Status> {
        self.authorize(caller, Need::Admin).await.map(drop)
    }

    /// Like [`Self::require_admin`], and records the current call in the audit log when it ends.
    pub async fn administer(&self, caller: &Caller, request: &str) -> Result<Principal, Status> {
        let user = self.authorize(caller, Need::Admin).await?;
        if let Some(log) = self.auth_settings.audit.clone() {
            let event = Event::new(caller, user.name(), caller.method, request);
            call::with(|call| call.audit(Action { log, event }));
        }
        Ok(user)
    }

    /// Returns the caller's user if it has what the request needs.
    pub async fn authorize(&self, caller: &Caller, need: Need<'_>) -> Result<Principal, Status> {
        match self.authorize_locally(caller, need) {
            Ok(user) => Ok(user),
            // Boxed, so that the fast path does not carry this large future.
            Err(_) => Box::pin(self.authorize_caught_up(caller, need)).await,
        }
    }

    /// Runs a read for a caller. If users or roles change meanwhile, which includes the wait for
    /// the read barrier, the result is returned only if the caller is still allowed.
    pub async fn read_as<T, F>(
        &self,
        caller: &Caller,
        need: Need<'_>,
        work: Work<'_>,
        read: impl FnOnce() -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let epoch = self.auth.epoch();
        let user = self.authorize(caller, need).await?;
        let _admission = self.wait_for_share(caller, user.name(), work).await?;
        let result = read().await?;
        if self.auth.epoch() != epoch {
            self.authorize(caller, need).await?;
        }
        Ok(result)
    }

    /// Checks a running stream again. This member has applied the change, so a refusal is final.
    pub fn authorize_stream(&self, caller: &mut Caller, need: Need<'_>) -> Result<(), Status> {
        let refusal = match self.authorize_locally(caller, need) {
            Ok(user) => {
                // The stream may have begun while authentication was disabled.
                caller.keep_user(user.name(), user.token_revision());
                return Ok(());
            }
            Err(error) => error.into(),
        };
        Err(self.deny(caller, caller.method, refusal, || need.describe()))
    }

    /// Decides from this member's state alone, which may lag. A refusal is not final.
    pub fn authorize_locally(&self, caller: &Caller, need: Need<'_>) -> Result<Principal, Error> {
        let epoch = self.auth.epoch();
        // Apply refuses this user if authentication has been enabled by then.
        let anonymous = Principal::Anonymous {
            revision: epoch.revision(),
        };
        if caller.scope != Scope::Full {
            let allowed = matches!(need, Need::Login | Need::Admin);
            return allowed.then_some(anonymous).ok_or(Error::PermissionDenied);
        }
        if self.auth_settings.ignored {
            return Ok(Principal::Server);
        }
        if !epoch.is_enabled() {
            return Ok(anonymous);
        }
        if let Some(user) = caller.stream_user() {
            return self.authorize_stream_user(user, need);
        }
        let user = self.identify(caller)?.unwrap_or(anonymous);
        self.auth.accounts().check(&user, need, &self.lessor)?;
        Ok(user)
    }

    /// A stream's credentials count as a current token for as long as their user exists, and a
    /// token's password stays the same.
    fn authorize_stream_user(&self, user: &StreamUser, need: Need<'_>) -> Result<Principal, Error> {
        let accounts = self.auth.accounts();
        if !accounts.has_user_since(&user.name, user.token_revision) {
            return Err(Error::PermissionDenied);
        }
        if let Some(revision) = user.token_revision
            && accounts.has_new_password_since(&user.name, revision)
        {
            return Err(Error::InvalidAuthToken);
        }

        let user = Principal::Token(TokenUser {
            name: user.name.clone(),
            revision: accounts.revision(),
        });
        accounts.check(&user, need, &self.lessor)?;
        Ok(user)
    }

    async fn authorize_caught_up(
        &self,
        caller: &Caller,
        need: Need<'_>,
    ) -> Result<Principal, Status> {
        if self.raft.leadership.has_leader_after_succession().await {
            self.raft
                .read_barrier()
                .await
                .map_err(status::from_propose)?;
        }
        if let (Tokens::Simple(_), Some(token)) = (&self.auth_settings.tokens, caller.token())
            && caller.stream_user().is_none()
            && self.identify(caller).is_err()
        {
            self.fetch_token(&tokens::digest(token)).await;
        }
        self.authorize_locally(caller, need)
            .map_err(|error| self.deny(caller, caller.method, error.into(), || need.describe()))
    }

    /// `None` without credentials. A token takes precedence over a certificate.
    fn identify(&self, caller: &Caller) -> Result<Option<Principal>, Error> {
        let settings = &self.auth_settings;
        let Some(token) = caller.token() else {
            let name = caller.common_name.as_deref();
            return Ok(name.filter(|_| settings.certificate_users).map(|name| {
                Principal::Certificate {
                    name: name.to_owned(),
                }
            }));
        };
        let user = match &settings.tokens {
            Tokens::None => None,
            Tokens::Simple(_) => self.auth.use_token(&tokens::digest(token)),
            Tokens::Jwt(jwt) => jwt.verify(token, clock::wall()),
        };
        Ok(Some(Principal::Token(user.ok_or(Error::InvalidAuthToken)?)))
    }

    /// Asks the other members for a simple token. This member lacks a live one if it has restarted
    /// since the login, or if the client has used only other members for the token's TTL.
    async fn fetch_token(&self, digest: &str) {
        let peers = self.raft.peers();
        let ask = |id| async move {
            let mut client = peers.client(id, Purpose::Forward)?;
            let digest = digest.to_owned();
            let reply = client.find_token(FindTokenRequest { digest });
            let reply = tokio::time::timeout(self.watch.election_timeout, reply).await;
            let reply = reply.ok()?.ok()?.into_inner();
            Some(TokenUser {
                name: reply.user,
                revision: reply.auth_revision,
            })
        };
        let mut answers: FuturesUnordered<_> = peers.ids().into_iter().map(ask).collect();
        while let Some(answer) = answers.next().await {
            if answer.is_some_and(|user| self.auth.adopt_token(digest, &user)) {
                return;
            }
        }
    }

    /// Records a refusal in the audit log, and returns it.
    pub fn deny(
        &self,
        caller: &Caller,
        method: &str,
        refusal: Status,
        request: impl FnOnce() -> String,
    ) -> Status {
        if let Some(log) = &self.auth_settings.audit {
            log.denied(&refusal, || {
                let user = self.authorize_locally(caller, Need::Nothing);
                let deleted = || caller.stream_user().map(|user| user.name.as_str());
                let name = user.as_ref().ok().map(Principal::name).or_else(deleted);
                Event::new(caller, name.unwrap_or_default(), method, &request())
            });
        }
        refusal
    }
}
