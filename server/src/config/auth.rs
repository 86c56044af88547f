//! Reads the flags for tokens, passwords and the audit log. `auth/jwt.rs` reads the key files.
//!
//! etcd: NewTokenProvider in server/auth/store.go, server/auth/options.go.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use ballast_text::{duration, path};

use super::{Values, flags};
use crate::runtime::logging::Rotation;

const BCRYPT_COSTS: RangeInclusive<u64> = 4..=31;
const BCRYPT_COST_DEFAULT: u32 = 10;
const JWT_TTL_DEFAULT: Duration = Duration::from_mins(5);

/// The kind of token that `--auth-token` selects. `J` is the options or the keys of JWT.
#[derive(Clone, Debug, Default)]
pub enum Tokens<J> {
    /// No logins: users are known by their certificates only.
    #[default]
    None,
    /// With the TTL.
    Simple(Duration),
    Jwt(J),
}

#[derive(Clone, Debug)]
pub struct JwtOptions {
    pub sign_method: String,
    pub public_key: Option<PathBuf>,
    pub private_key: Option<PathBuf>,
    pub ttl: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct AuthOptions {
    pub tokens: Tokens<JwtOptions>,
    pub bcrypt_cost: u32,
    /// `--client-cert-auth`: the common name of a client certificate is a user name.
    pub certificate_users: bool,
    /// `--unsafe-ignore-auth`: this member serves every client as if authentication were disabled.
    pub ignored: bool,
    /// `--await-role`, or empty.
    pub awaited_role: String,
    pub audit_file: Option<PathBuf>,
    pub audit_rotation: Rotation,
}

pub(super) fn from_values(
    values: &Values,
    warnings: &mut Vec<String>,
) -> Result<AuthOptions, String> {
    let cost = values.u64(flags::BCRYPT_COST);
    let bcrypt_cost = if BCRYPT_COSTS.contains(&cost) {
        cost as u32
    } else {
        warnings.push(format!(
            "use default bcrypt cost instead of the invalid given cost {cost}"
        ));
        BCRYPT_COST_DEFAULT
    };

    let awaited_role = values.text(flags::AWAIT_ROLE).to_owned();
    if !awaited_role.is_empty() && !values.bool(flags::CLIENT_CERT_AUTH) {
        let why = "--await-role needs --client-cert-auth: only root's certificate can add the role";
        return Err(why.to_owned());
    }

    Ok(AuthOptions {
        tokens: tokens(values, warnings).map_err(|why| format!("--auth-token: {why}"))?,
        bcrypt_cost,
        certificate_users: values.bool(flags::CLIENT_CERT_AUTH),
        ignored: values.bool(flags::UNSAFE_IGNORE_AUTH),
        awaited_role,
        audit_file: values.path(flags::AUDIT_LOG_FILE),
        audit_rotation: Rotation::parse(values.text(flags::AUDIT_LOG_ROTATION_CONFIG_JSON))
            .map_err(|why| format!("--audit-log-rotation-config-json: {why}"))?,
    })
}

/// Parses `TYPE,NAME=VALUE,...`.
fn tokens(values: &Values, warnings: &mut Vec<String>) -> Result<Tokens<JwtOptions>, String> {
    let mut parts = values.text(flags::AUTH_TOKEN).split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let Some((name, value)) = part.split_once('=') else {
            return Err(format!("option {part:?} is not NAME=VALUE"));
        };
        if options.insert(name, value).is_some() {
            return Err(format!("option {name:?} is given twice"));
        }
    }
    let mut take = |name| options.remove(name).filter(|value| !value.is_empty());
    let tokens = match kind {
        "" => Tokens::None,
        "simple" => Tokens::Simple(Duration::from_secs(
            values.positive_u64(flags::AUTH_TOKEN_TTL),
        )),
        "jwt" => Tokens::Jwt(JwtOptions {
            sign_method: take("sign-method").unwrap_or_default().to_owned(),
            public_key: take("pub-key").map(path::expand),
            private_key: take("priv-key").map(path::expand),
            ttl: match take("ttl") {
                Some(ttl) => duration::parse(ttl).map_err(|why| format!("ttl {why}"))?,
                None => JWT_TTL_DEFAULT,
            },
        }),
        _ => return Err(format!("type {kind:?} is neither simple nor jwt")),
    };
    for name in options.keys() {
        warnings.push(format!("ignoring unknown option of --auth-token: {name:?}"));
    }
    Ok(tokens)
}
