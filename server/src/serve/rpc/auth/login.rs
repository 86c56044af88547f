//! Serves Authenticate, and keeps auth commands from members that could not apply them.
//!
//! etcd: Authenticate in server/etcdserver/v3_server.go.

use ballast_api::MemberId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use crate::config::auth::Tokens;
use crate::consensus::peer::probe;
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::state::auth::{FIRST_REVISION, Principal, TokenUser, tokens};
use crate::transport::caller::Caller;

const NO_PASSWORD: &str = "auth: authentication failed, password was given for no password user";

/// Verifies a password and returns a token.
pub(super) async fn authenticate(
    context: &Context,
    caller: &Caller,
    login: &pb::AuthenticateRequest,
) -> Result<String, Status> {
    let settings = &context.auth_settings;
    if settings.ignored {
        return Err(Error::AuthNotEnabled.into());
    }
    context
        .raft
        .read_barrier()
        .await
        .map_err(status::from_propose)?;
    let deny = |refusal| {
        context.deny(caller, caller.method, refusal, || {
            format!("user:{:?}", login.name)
        })
    };
    // The request stays in memory while the login waits for a core.
    let _charge = caller.account.charge(login.encoded_len());
    // A token is issued for a revision at which the user had the hash that was verified.
    let mut verified = None;
    let mut deadline = None;
    while deadline.is_none_or(|deadline| clock::now() < deadline) {
        let (hash, revision) = {
            let accounts = context.auth.accounts();
            (accounts.password_hash(&login.name), accounts.revision())
        };
        let hash = match hash {
            Ok(Some(hash)) => hash,
            Ok(None) => return Err(deny(Status::unknown(NO_PASSWORD))),
            Err(Error::AuthNotEnabled) => return Err(Error::AuthNotEnabled.into()),
            Err(error) => return Err(deny(error.into())),
        };
        if verified.as_ref() != Some(&hash) {
            if !settings
                .passwords
                .matches(&login.password, hash.clone())
                .await?
            {
                return Err(deny(Error::AuthFailed.into()));
            }
            verified = Some(hash);
            continue;
        }
        let name = login.name.clone();
        match issue(context, TokenUser { name, revision }).await {
            Err(status) if Error::AuthOldRevision.is(&status) => {
                deadline.get_or_insert(clock::now() + context.limits.request_timeout);
            }
            token => return token,
        }
    }
    Err(Error::AuthOldRevision.into())
}

async fn issue(context: &Context, user: TokenUser) -> Result<String, Status> {
    match &context.auth_settings.tokens {
        Tokens::None => Err(Error::AuthFailed.into()),
        Tokens::Jwt(jwt) => jwt.issue(&user, clock::wall()),
        Tokens::Simple(_) => {
            let token = tokens::generate();
            let digest = tokens::digest(token.as_bytes());
            // An old member must not lock out the administrator who could remove it. The token then
            // stays out of the log, and other members ask this one for it.
            if require_support(context, false).await.is_err() {
                let is_current = context.auth.adopt_token(&digest, &user);
                return Ok(is_current.then_some(token).ok_or(Error::AuthOldRevision)?);
            }
            let request = pb::InternalAuthenticateRequest {
                name: user.name.clone(),
                password: String::new(),
                simple_token: digest,
                issued_unix_millis: tokens::unix_millis(clock::wall()),
            };
            context
                .propose_once(Principal::Token(user), request)
                .await?;
            Ok(token)
        }
    }
}

/// Fails while a member runs a release without auth commands. A member whose release is unknown
/// holds up only the cluster's first auth command and one that `enables` authentication, so that an
/// outage does not stop others. An old member could not apply them, and would keep serving.
pub(super) async fn require_support(context: &Context, enables: bool) -> Result<(), Status> {
    let epoch = context.auth.epoch();
    let strict = epoch.revision() == FIRST_REVISION || (enables && !epoch.is_enabled());
    let check = |member: pb::Member| async move {
        let id = MemberId(member.id);
        let problem = match probe::supports_auth(context.raft.peers(), id, strict).await {
            Some(false) => "runs a release without authentication; upgrade it first",
            // A member has a name once it has started.
            None if strict && !member.name.is_empty() => {
                "is unreachable, and may run a release without authentication; start or remove it first"
            }
            _ => return Ok(()),
        };
        Err(Status::failed_precondition(format!(
            "ballast: member {id} {problem}"
        )))
    };
    let mut others = context.cluster.members();
    others.retain(|member| member.id != context.cluster.member_id.0);
    futures::future::try_join_all(others.into_iter().map(check)).await?;
    Ok(())
}
