//! Connects a command to a running store, with etcdctl's flags for endpoints, TLS and users.
//!
//! Promises: an error names the endpoint. A dead connection is detected by pings, so no call waits
//! on one for ever. Passwords and tokens are never printed.
//!
//! etcd: etcdctl/ctlv3/command/global.go, client/v3/client.go.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_api::etcdserverpb::lease_client::LeaseClient;
use ballast_api::etcdserverpb::{AuthenticateRequest, LeaseTimeToLiveRequest};
use ballast_api::leasepb::Lease;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Code, Request, Response, Status};
use tower::service_fn;

use crate::net::url::Url;
use crate::peer::{Dial, channel};
use crate::tls::options::TlsOptions;
use crate::tls::{Tls, TlsError};

/// By default etcd disconnects a client that pings more often than every five seconds.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(30);
const CONCURRENT_CALLS: usize = 64;
/// The refusals after which a new token helps.
const STALE_TOKEN: [EtcdError; 3] = [
    EtcdError::InvalidAuthToken,
    EtcdError::AuthOldRevision,
    EtcdError::UserEmpty,
];

/// What a generated client is built on, as in `KvClient::new(channel)`.
pub(super) type Channel = InterceptedService<transport::Channel, Token>;

// Not a doc comment, which clap would print as the description of each command that includes it.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ClientArgs {
    /// The client URLs of members, separated by commas.
    #[arg(long, default_value = "127.0.0.1:2379", value_delimiter = ',')]
    pub(super) endpoints: Vec<String>,
    /// CA bundle (PEM) to verify the member's certificate. Defaults to the system's CAs.
    #[arg(long)]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM).
    #[arg(long, requires = "key")]
    cert: Option<PathBuf>,
    /// Key of the client certificate (PEM).
    #[arg(long, requires = "cert")]
    key: Option<PathBuf>,
    /// The user to authenticate as: NAME:PASSWORD, or NAME with --password.
    #[arg(long, env = "ETCDCTL_USER", hide_env_values = true)]
    user: Option<Secret>,
    /// The user's password.
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<Secret>,
    /// How long to wait for a connection to one endpoint.
    #[arg(long, default_value = "5s", value_parser = super::duration)]
    dial_timeout: Duration,
}

/// Text that `Debug` does not show.
#[derive(Clone)]
struct Secret(String);

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// Why a connection or a call failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("{0}")]
    BadArgs(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("failed to start the runtime: {0}")]
    Runtime(io::Error),
    #[error("cannot connect to {0}")]
    Unreachable(String),
    #[error("{endpoint}: {}", .status.message())]
    Call { endpoint: String, status: Status },
}

impl ClientError {
    /// Whether the member answered with this error.
    pub(super) fn is(&self, error: EtcdError) -> bool {
        matches!(self, Self::Call { status, .. } if status.message() == error.text())
    }

    /// Whether the connection or the member failed, rather than refused the request.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Call { status, .. } => matches!(
                status.code(),
                Code::Unavailable
                    | Code::Unknown
                    | Code::Internal
                    | Code::Cancelled
                    | Code::DeadlineExceeded
            ),
            Self::BadArgs(_) | Self::Tls(_) | Self::Runtime(_) => false,
        }
    }
}

/// From now on SIGINT and SIGTERM complete the returned future instead of ending the process.
pub(super) fn stop_signal() -> io::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Lets a command that must undo or finish its work outlive its terminal. Tokio never removes the
/// handler.
pub(super) fn survive_hangup() -> io::Result<()> {
    signal(SignalKind::hangup()).map(drop)
}

/// A runtime whose worker drives the connections, so the future given to `block_on` may block.
pub(super) fn runtime() -> Result<Runtime, ClientError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let built = builder.worker_threads(1).enable_all().build();
    built.map_err(ClientError::Runtime)
}

impl ClientArgs {
    /// Connects to the first endpoint that accepts, and authenticates if a user is given.
    pub(super) async fn connect(&self) -> Result<Connection, ClientError> {
        let login = self.login()?;
        let mut failures = Vec::new();
        for url in self.urls()? {
            match self.dial(&url, self.tls(&url)?).await {
                Ok(channel) => {
                    let connection = Connection {
                        endpoint: url.to_string(),
                        channel,
                        login,
                        token: Token::default(),
                    };
                    connection.authenticate().await?;
                    return Ok(connection);
                }
                Err(error) => failures.push(describe(&url, &error)),
            }
        }
        Err(ClientError::Unreachable(failures.join("; ")))
    }

    /// As in etcdctl, an endpoint without a scheme uses TLS if a TLS file is given.
    fn urls(&self) -> Result<Vec<Url>, ClientError> {
        let secure = self.cacert.is_some() || self.cert.is_some();
        let url = |endpoint: &String| {
            let endpoint = endpoint.trim().trim_end_matches('/');
            let scheme = match (endpoint.contains("://"), secure) {
                (true, _) => "",
                (false, true) => "https://",
                (false, false) => "http://",
            };
            Url::parse(&format!("{scheme}{endpoint}")).map_err(ClientError::BadArgs)
        };
        self.endpoints.iter().map(url).collect()
    }

    /// The name and the password. With `--password`, a colon in `--user` is part of the name.
    fn login(&self) -> Result<Option<(String, Secret)>, ClientError> {
        let Some(Secret(user)) = self.user.as_ref().filter(|user| !user.0.is_empty()) else {
            return Ok(None);
        };
        match (&self.password, user.split_once(':')) {
            (Some(password), _) => Ok(Some((user.clone(), password.clone()))),
            (None, Some((name, password))) => Ok(Some((name.into(), Secret(password.into())))),
            (None, None) => Err(ClientError::BadArgs(
                "--user needs a password: give NAME:PASSWORD, --password or ETCDCTL_PASSWORD"
                    .into(),
            )),
        }
    }

    /// None for a plaintext URL, even if TLS files are given.
    fn tls(&self, url: &Url) -> Result<Option<Arc<Tls>>, ClientError> {
        if !url.is_secure() {
            return Ok(None);
        }
        let (cacert, cert, key) = (self.cacert.clone(), self.cert.clone(), self.key.clone());
        let options = TlsOptions::for_tool(cacert, cert, key).map_err(ClientError::BadArgs)?;
        Ok(Some(Tls::load(options, Path::new(""), &[])?))
    }

    async fn dial(
        &self,
        url: &Url,
        tls: Option<Arc<Tls>>,
    ) -> Result<transport::Channel, transport::Error> {
        let (url, dial) = (url.clone(), Dial::new(tls, PING_TIMEOUT));
        let connector = service_fn(move |_| {
            let (url, dial) = (url.clone(), dial.clone());
            async move { channel::connect(&url, &dial).await.map(TokioIo::new) }
        });
        // The URI is a placeholder: the connector has the address.
        Endpoint::from_static("http://member")
            .connect_timeout(self.dial_timeout)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .connect_with_connector(connector)
            .await
    }
}

/// Names the URL and the root cause, because tonic's own text is only "transport error".
fn describe(url: &Url, error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let (url, cause) = (
        format!("{url}: "),
        causes.last().unwrap_or(error).to_string(),
    );
    format!("{url}{}", cause.trim_start_matches(&url))
}

/// A connection to one member.
#[derive(Debug)]
pub(super) struct Connection {
    endpoint: String,
    channel: transport::Channel,
    login: Option<(String, Secret)>,
    token: Token,
}

impl Connection {
    /// Makes a call. If the token has expired, authenticates again and repeats the call once.
    pub(super) async fn call<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, ClientError> {
        let attempt = async || {
            let channel = InterceptedService::new(self.channel.clone(), self.token.clone());
            let answer = call(channel).await.map(Response::into_inner);
            answer.map_err(|status| self.error(status))
        };
        match attempt().await {
            Err(error) if self.login.is_some() && STALE_TOKEN.iter().any(|it| error.is(*it)) => {
                self.authenticate().await?;
                attempt().await
            }
            answer => answer,
        }
    }

    /// Looks up the TTL that each lease was granted with. It is 0 for a lease that has ended.
    pub(super) async fn leases(
        &self,
        ids: impl Iterator<Item = i64>,
    ) -> Result<Vec<Lease>, ClientError> {
        let lookups = stream::iter(ids).map(|id| async move {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let call = async |channel| LeaseClient::new(channel).lease_time_to_live(request).await;
            let ttl = self.call(call).await?.granted_ttl;
            Ok(Lease {
                id,
                ttl,
                remaining_ttl: 0,
            })
        });
        lookups.buffered(CONCURRENT_CALLS).try_collect().await
    }

    /// Adds the endpoint to an error, such as one from a response stream.
    pub(super) fn error(&self, status: Status) -> ClientError {
        let endpoint = self.endpoint.clone();
        ClientError::Call { endpoint, status }
    }

    /// As in etcd's client, a user is ignored while the store has authentication disabled.
    async fn authenticate(&self) -> Result<(), ClientError> {
        let Some((name, Secret(password))) = self.login.clone() else {
            return Ok(());
        };
        let mut client = AuthClient::new(self.channel.clone());
        let token = match client
            .authenticate(AuthenticateRequest { name, password })
            .await
        {
            Ok(answer) => {
                let invalid = |_| self.error(EtcdError::InvalidAuthToken.into());
                let mut token: AsciiMetadataValue =
                    answer.get_ref().token.parse().map_err(invalid)?;
                token.set_sensitive(true);
                Some(token)
            }
            Err(status) if status.message() == EtcdError::AuthNotEnabled.text() => None,
            Err(status) => return Err(self.error(status)),
        };
        *self.token.0.lock() = token;
        Ok(())
    }
}

/// Adds the current auth token to each request.
#[derive(Clone, Debug, Default)]
pub(super) struct Token(Arc<Mutex<Option<AsciiMetadataValue>>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0.lock().clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}
