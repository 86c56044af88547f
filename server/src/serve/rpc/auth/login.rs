//! Serves Authenticate.
//!
//! etcd: Authenticate in server/etcdserver/v3_server.go.

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use crate::config::auth::Tokens;
use crate::request::{Context, status};
use crate::runtime::clock;
use crate::state::auth::{Principal, TokenUser, tokens};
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
