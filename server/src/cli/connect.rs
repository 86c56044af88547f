//! Connects a tool to a running store, by etcdctl's flags and their `ETCDCTL_` variables.
//!
//! Promises: a flag wins over its variable, and an empty variable counts as unset. Passwords and
//! tokens are never printed.
//!
//! etcd: etcdctl/ctlv3/ctl.go, etcdctl/ctlv3/command/global.go.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ballast_text::shell_word;
use ballast_text::{duration, size};
use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args as _};

use crate::client::{ClientError, Connection, Credentials, Endpoints, Options, Secret};
use crate::transport::net::srv;
use crate::transport::net::url::Url;
use crate::transport::tls::Tls;
use crate::transport::tls::options::TlsOptions;

// Not a doc comment, which clap would print as the description of each command that includes it.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection (each flag can also be set as ETCDCTL_<FLAG>)")]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
pub(super) struct ClientArgs {
    /// The client URLs of members, separated by commas.
    #[arg(long, env = if_set("ETCDCTL_ENDPOINTS"), hide_env = true)]
    #[arg(default_value = "127.0.0.1:2379", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// A domain whose SRV records list the endpoints, in place of --endpoints.
    #[arg(short, long, env = discovery_variable(), hide_env = true)]
    discovery_srv: Option<String>,
    /// The suffix of those records' service name.
    #[arg(long, env = if_set("ETCDCTL_DISCOVERY_SRV_NAME"), hide_env = true)]
    discovery_srv_name: Option<String>,
    /// Also accept SRV records for plaintext, and for hosts outside the domain.
    #[arg(long, env = if_set("ETCDCTL_INSECURE_DISCOVERY"), hide_env = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    insecure_discovery: bool,
    /// CA bundle (PEM) to verify the member's certificate. Defaults to the system's CAs.
    #[arg(long, env = if_set("ETCDCTL_CACERT"), hide_env = true)]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM).
    #[arg(long, env = if_set("ETCDCTL_CERT"), hide_env = true, requires = "key")]
    cert: Option<PathBuf>,
    /// Key of the client certificate (PEM).
    #[arg(long, env = if_set("ETCDCTL_KEY"), hide_env = true, requires = "cert")]
    key: Option<PathBuf>,
    /// Use plaintext for an endpoint without a scheme, unless another flag asks for TLS.
    #[arg(long, env = if_set("ETCDCTL_INSECURE_TRANSPORT"), hide_env = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "true")]
    #[arg(value_parser = BoolishValueParser::new())]
    insecure_transport: bool,
    /// Use TLS, but accept any certificate from the member.
    #[arg(long, env = if_set("ETCDCTL_INSECURE_SKIP_TLS_VERIFY"), hide_env = true)]
    #[arg(action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    #[arg(value_parser = BoolishValueParser::new())]
    insecure_skip_tls_verify: bool,
    /// The user to authenticate as: NAME:PASSWORD, or NAME with --password.
    #[arg(long, env = if_set("ETCDCTL_USER"), hide_env = true)]
    user: Option<Secret>,
    /// The user's password.
    #[arg(long, env = if_set("ETCDCTL_PASSWORD"), hide_env = true)]
    password: Option<Secret>,
    /// A token to send instead of authenticating as --user.
    #[arg(long, env = if_set("ETCDCTL_AUTH_JWT_TOKEN"), hide_env = true)]
    auth_jwt_token: Option<Secret>,
    /// How long to wait for a connection to one endpoint; 0 for no limit.
    #[arg(long, env = if_set("ETCDCTL_DIAL_TIMEOUT"), hide_env = true)]
    #[arg(default_value = "5s", value_parser = duration::parse)]
    dial_timeout: Duration,
    /// How long to wait for the answer to a read, or for all of `snapshot save`; 0 for no limit.
    #[arg(long, env = if_set("ETCDCTL_COMMAND_TIMEOUT"), hide_env = true)]
    #[arg(default_value = "0", value_parser = duration::parse)]
    command_timeout: Duration,
    /// The time between pings, at least 10s; 0 for no pings.
    #[arg(long, env = if_set("ETCDCTL_KEEPALIVE_TIME"), hide_env = true)]
    #[arg(default_value = "10s", value_parser = duration::parse)]
    keepalive_time: Duration,
    /// How long to wait for the answer to a ping; 0 for no pings.
    #[arg(long, env = if_set("ETCDCTL_KEEPALIVE_TIMEOUT"), hide_env = true)]
    #[arg(default_value = "30s", value_parser = duration::parse)]
    keepalive_timeout: Duration,
    /// Accepted for compatibility with etcdctl; has no effect.
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    max_request_bytes: Option<u64>,
    /// Accepted for compatibility with etcdctl; has no effect.
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    max_recv_bytes: Option<u64>,
    /// Accepted for compatibility with etcdctl; has no effect.
    #[arg(long, action = ArgAction::Set, num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", default_value = "false")]
    #[arg(value_parser = BoolishValueParser::new())]
    debug: bool,
}

/// Keeps clap from taking an empty variable for a value.
pub(super) fn if_set(variable: &'static str) -> Option<&'static str> {
    let value = std::env::var_os(variable)?;
    (!value.is_empty()).then_some(variable)
}

/// A variable must not lead a command to another store than the one on its command line.
fn discovery_variable() -> Option<&'static str> {
    if_set("ETCDCTL_DISCOVERY_SRV").filter(|_| !has_flag("--endpoints"))
}

fn has_flag(name: &str) -> bool {
    std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(name.as_bytes()))
}

impl ClientArgs {
    /// Whether a flag or a variable says where the store is, rather than the default.
    pub(super) fn names_a_store(&self) -> bool {
        has_flag("--endpoints")
            || if_set("ETCDCTL_ENDPOINTS").is_some()
            || self.discovery_srv.as_ref().is_some_and(|it| !it.is_empty())
    }

    /// Connects to the first endpoint that accepts.
    pub(super) async fn connect(&self) -> Result<Connection, ClientError> {
        self.connect_from(0).await
    }

    /// Fails if the flags or the files that they name are unusable, without connecting.
    pub(super) async fn check(&self) -> Result<(), ClientError> {
        self.credentials()?;
        match self.urls().await {
            Err(ClientError::Unreachable(_)) => Ok(()),
            urls => urls?.iter().try_for_each(|url| self.tls(url).map(drop)),
        }
    }

    /// Tries the endpoints from the one at `first`, which wraps around.
    pub(super) async fn connect_from(&self, first: usize) -> Result<Connection, ClientError> {
        self.resolve().await?.connect_from(first).await
    }

    /// Looks up the endpoints, and loads the files of TLS.
    pub(super) async fn resolve(&self) -> Result<Endpoints, ClientError> {
        let (options, urls) = (self.options()?, self.urls().await?);
        let secure = urls.iter().find(|url| url.is_secure());
        let tls = secure.map(|url| self.tls(url)).transpose()?.flatten();
        Ok(Endpoints { urls, tls, options })
    }

    pub(super) fn with_endpoints(self, endpoints: &[String]) -> Self {
        Self {
            endpoints: endpoints.to_vec(),
            discovery_srv: None,
            ..self
        }
    }

    pub(super) fn without_credentials(self) -> Self {
        Self {
            cacert: None,
            cert: None,
            key: None,
            insecure_skip_tls_verify: false,
            user: None,
            password: None,
            auth_jwt_token: None,
            ..self
        }
    }

    /// Takes the client certificate and its key from one file, whatever the flags say.
    pub(super) fn with_certificate(self, file: PathBuf) -> Self {
        Self {
            cert: Some(file.clone()),
            key: Some(file),
            ..self
        }
    }

    /// Takes what the flags leave open from a member's own settings for its client ports.
    pub(super) fn with_files_of_member(self, member: &TlsOptions) -> Self {
        let cert = (member.client_cert_file.clone()).or_else(|| member.cert_file.clone());
        let key = (member.client_key_file.clone()).or_else(|| member.key_file.clone());
        Self {
            cacert: self.cacert.or_else(|| member.trusted_ca_file.clone()),
            cert: self.cert.or(cert),
            key: self.key.or(key),
            ..self
        }
    }

    /// Takes what the flags leave open from a folder with the keys of a Kubernetes Secret.
    pub(super) fn with_files_of(&self, dir: &Path) -> Result<Self, ClientError> {
        let file = |name| Some(dir.join(name)).filter(|path| path.exists());
        let text = |name| {
            let read = |path: PathBuf| match std::fs::read_to_string(&path) {
                Ok(text) => Ok(Secret(text.trim_end_matches(['\r', '\n']).to_owned())),
                Err(error) => Err(ClientError::BadArgs(format!("{}: {error}", path.display()))),
            };
            file(name).map(read).transpose()
        };
        let names = ["ca.crt", "tls.crt", "tls.key", "user", "password"];
        let [ca, cert, key, user, password] = names.map(|name| file(name).is_some());
        if !(ca || cert || user) || cert != key || user != password {
            return Err(ClientError::BadArgs(format!(
                "{} must hold ca.crt, tls.crt with tls.key, or user with password",
                dir.display()
            )));
        }
        Ok(Self {
            cacert: self.cacert.clone().or_else(|| file("ca.crt")),
            cert: self.cert.clone().or_else(|| file("tls.crt")),
            key: self.key.clone().or_else(|| file("tls.key")),
            user: self.user.clone().or(text("user")?),
            password: self.password.clone().or(text("password")?),
            ..self.clone()
        })
    }

    /// Completes a command of etcdctl or of a tool, so that it reaches `endpoints` as this one
    /// does. A password or a token is left to its variable.
    pub(super) fn command(&self, command: &str, endpoints: &str) -> String {
        let path = |file: &Option<PathBuf>| Some(file.as_ref()?.display().to_string());
        let user = match self.credentials() {
            Ok(Some(Credentials::Login { name, .. })) if has_flag("--user") => Some(name),
            _ => None,
        };
        let is_discovered = if_set("ETCDCTL_DISCOVERY_SRV").is_some();
        let is_unverified = self.insecure_skip_tls_verify;
        let settings = [
            ("endpoints", Some(endpoints.to_owned())),
            ("discovery-srv", is_discovered.then(String::new)),
            ("cacert", path(&self.cacert)),
            ("cert", path(&self.cert)),
            ("key", path(&self.key)),
            (
                "insecure-skip-tls-verify",
                is_unverified.then(|| "true".to_owned()),
            ),
            ("user", user),
        ];

        let mut line = command.to_owned();
        for (flag, value) in settings {
            let Some(value) = value else { continue };
            let variable = format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"));
            // etcdctl refuses a flag whose variable is set too.
            match std::env::var(&variable).unwrap_or_default() {
                set if set == value => {}
                set if set.is_empty() => line += &format!(" --{flag}={}", shell_word(&value)),
                _ => line = format!("{variable}={} {line}", shell_word(&value)),
            }
        }
        line
    }

    /// The variable that a [`Self::command`] needs, because a flag has given its secret.
    pub(super) fn missing_variable(&self) -> Option<&'static str> {
        let variable = match self.credentials().ok()?? {
            Credentials::Token(_) => "ETCDCTL_AUTH_JWT_TOKEN",
            _ if has_flag("--user") || has_flag("--password") => "ETCDCTL_PASSWORD",
            Credentials::Login { .. } => return None,
        };
        if_set(variable).is_none().then_some(variable)
    }

    /// Connects to one of [`Self::urls`].
    pub(super) async fn connect_to(&self, url: &Url) -> Result<Connection, ClientError> {
        Connection::open(url, self.tls(url)?, &self.options()?).await
    }

    fn options(&self) -> Result<Options, ClientError> {
        Ok(Options {
            credentials: self.credentials()?,
            address: None,
            dial_timeout: self.dial_timeout,
            call_timeout: self.command_timeout,
            ping_interval: self.keepalive_time,
            ping_timeout: self.keepalive_timeout,
        })
    }

    /// The endpoints as they were written or discovered. There is at least one.
    pub(super) async fn endpoints(&self) -> Result<Vec<String>, ClientError> {
        if let Some(domain) = self.discovery_srv.as_deref().filter(|it| !it.is_empty()) {
            let urls = self.discovered_urls(domain).await?;
            return Ok(urls.iter().map(Url::to_string).collect());
        }
        let mut listed: Vec<String> = self.endpoints.iter().map(|it| it.trim().into()).collect();
        listed.retain(|endpoint| !endpoint.is_empty());
        if listed.is_empty() {
            return Err(ClientError::BadArgs("--endpoints is empty".into()));
        }
        Ok(listed)
    }

    /// As in etcdctl, an endpoint without a scheme uses TLS if any flag asks for it.
    pub(super) async fn urls(&self) -> Result<Vec<Url>, ClientError> {
        let secure = self.cacert.is_some()
            || self.cert.is_some()
            || self.insecure_skip_tls_verify
            || !self.insecure_transport;
        let url = |endpoint: &String| {
            let scheme = match (endpoint.contains(":/"), secure) {
                (true, _) => "",
                (false, true) => "https://",
                (false, false) => "http://",
            };
            let url = Url::parse(&format!("{scheme}{}", endpoint.trim_end_matches('/')));
            url.map_err(ClientError::BadArgs)
        };
        self.endpoints().await?.iter().map(url).collect()
    }

    async fn discovered_urls(&self, domain: &str) -> Result<Vec<Url>, ClientError> {
        let suffix = self.discovery_srv_name.as_deref().unwrap_or_default();
        let services = srv::Services::new("etcd-client", suffix, domain);
        let services = services.map_err(ClientError::BadArgs)?;
        let failed = |why| ClientError::Unreachable(format!("the endpoints of {domain}: {why}"));
        let mut urls = Vec::new();
        for text in services.look_up().await.map_err(failed)? {
            let url = Url::parse(&text).map_err(failed)?;
            if self.insecure_discovery || (url.is_secure() && srv::is_within(&url, domain)) {
                urls.push(url);
            }
        }
        if urls.is_empty() {
            let rule = if self.insecure_discovery {
                ""
            } else {
                " with TLS inside the domain, as --insecure-discovery=false demands"
            };
            return Err(failed(format!("{services} list no member{rule}")));
        }
        urls.sort_by_key(|url| !url.is_secure());
        Ok(urls)
    }

    /// A token wins over a user. With `--password`, a colon in `--user` is part of the name.
    fn credentials(&self) -> Result<Option<Credentials>, ClientError> {
        let token = self.auth_jwt_token.as_ref().map(|token| token.0.trim());
        if let Some(token) = token.filter(|token| !token.is_empty()) {
            return Ok(Some(Credentials::Token(Secret(token.into()))));
        }
        let Some(Secret(user)) = self.user.as_ref().filter(|user| !user.0.is_empty()) else {
            return Ok(None);
        };
        let (name, password) = match (&self.password, user.split_once(':')) {
            (Some(Secret(password)), Some(both)) if password.is_empty() => both,
            (Some(Secret(password)), _) => (user.as_str(), password.as_str()),
            (None, Some(both)) => both,
            (None, None) => {
                return Err(ClientError::BadArgs(
                    "--user needs a password: give NAME:PASSWORD, --password or ETCDCTL_PASSWORD"
                        .into(),
                ));
            }
        };
        Ok(Some(Credentials::Login {
            name: name.into(),
            password: Secret(password.into()),
        }))
    }

    /// None for a plaintext URL, even if TLS files are given.
    fn tls(&self, url: &Url) -> Result<Option<Arc<Tls>>, ClientError> {
        if !url.is_secure() {
            return Ok(None);
        }
        let (cacert, cert, key) = (self.cacert.clone(), self.cert.clone(), self.key.clone());
        let options = TlsOptions {
            skip_server_verification: self.insecure_skip_tls_verify,
            ..TlsOptions::for_tool(cacert, cert, key)
        };
        Ok(Some(Tls::load(options, Path::new(""), &[])?))
    }
}

/// etcdctl takes connection flags before its command too. If `args` name a command that connects,
/// this moves such flags behind it.
pub(super) fn flags_behind_command(args: Vec<String>) -> Vec<String> {
    let known = ClientArgs::augment_args(clap::Command::new(""));
    let (mut command, mut flags, mut rest) = (Vec::new(), Vec::new(), args.iter().cloned());
    while let Some(word) = rest.next() {
        let name = word.split('=').next().unwrap_or_default();
        let is_named = |flag: &&clap::Arg| {
            name.strip_prefix("--") == flag.get_long()
                || flag.get_short().is_some_and(|it| name == format!("-{it}"))
        };
        if let Some(flag) = known.get_arguments().find(is_named) {
            let value_follows = name == word && !flag.is_require_equals_set();
            flags.push(word);
            flags.extend(rest.by_ref().take(value_follows.into()));
            continue;
        }
        command.push(word);
        match (command[0].as_str(), command.len()) {
            ("archive" | "snapshot" | "mirror", 1) => {}
            ("archive" | "snapshot" | "mirror" | "top" | "changes" | "history" | "doctor", _) => {
                return command.into_iter().chain(flags).chain(rest).collect();
            }
            _ => break,
        }
    }
    args
}
