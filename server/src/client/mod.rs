//! Connects to a client port of etcd or Ballast and logs in, for the tools and for discovery.
//!
//! Promises: an error names the endpoint. Passwords and tokens are never printed.
//!
//! Not here: etcdctl's flags (`cli/connect.rs`), and connections between members
//! (`consensus/peer/`).
//!
//! etcd: client/v3/client.go.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{FollowRequest, FollowResponse};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_api::etcdserverpb::kv_client::KvClient;
use ballast_api::etcdserverpb::lease_client::LeaseClient;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{
    AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, LeaseTimeToLiveRequest,
    RangeRequest, RangeResponse, SnapshotRequest, StatusRequest, StatusResponse,
};
use ballast_api::leasepb::Lease;
use ballast_archive::pack::create_private;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::runtime::Runtime;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{self, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::service_fn;

use crate::runtime::progress::Progress;
use crate::transport::dial::{Dial, channel};
use crate::transport::net::url::Url;
use crate::transport::tls::{Tls, TlsError};

/// By default etcd disconnects a client that pings more often than every five seconds.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// kine's answer to LeaseTimeToLive.
const KINE_HAS_NO_TTL: &str = "lease time to live is not supported";
const CONCURRENT_CALLS: usize = 64;
/// The limit with which to begin [`Connection::read_page`], while the size of values is unknown.
pub(crate) const FIRST_PAGE_KEYS: i64 = 16;
const PAGE_KEYS_MAX: i64 = 2048;
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The refusals after which a new token helps.
const STALE_TOKEN: [EtcdError; 3] = [
    EtcdError::InvalidAuthToken,
    EtcdError::AuthOldRevision,
    EtcdError::UserEmpty,
];

/// What a generated client is built on, as in `KvClient::new(channel)`.
pub(crate) type Channel = InterceptedService<transport::Channel, Token>;

/// Why a connection or a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    #[error("{0}")]
    BadArgs(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("failed to start the runtime: {0}")]
    Runtime(io::Error),
    #[error("cannot connect to {0}")]
    Unreachable(String),
    #[error("{0}: --command-timeout has expired")]
    Timeout(String),
    #[error("{endpoint}: {}", reason(.status))]
    Call { endpoint: String, status: Status },
}

/// A port that lacks a service, or does not speak gRPC, refuses a call without a text.
fn reason(status: &Status) -> String {
    match (status.message(), status.code()) {
        ("", Code::Unimplemented) => "this port does not serve the request; it may be a member's \
            peer port instead of its client port, or belong to a release that is too old"
            .to_owned(),
        ("", code) => code.description().to_owned(),
        (message @ "transport error", _) => format!("{message}: {}", root_cause(status)),
        (message, _) => message.to_owned(),
    }
}

fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().unwrap_or(error).to_string()
}

impl ClientError {
    /// Whether the member answered with this error.
    pub(crate) fn is(&self, error: EtcdError) -> bool {
        self.says(error.text())
    }

    pub(crate) fn says(&self, text: &str) -> bool {
        matches!(self, Self::Call { status, .. } if status.message() == text)
    }

    /// Whether the connection or the member failed, rather than refused the request.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable(_) | Self::Timeout(_) => true,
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

/// A runtime whose worker drives the connections, so the future given to `block_on` may block.
pub(crate) fn runtime() -> Result<Runtime, ClientError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let built = builder.worker_threads(1).enable_all().build();
    built.map_err(ClientError::Runtime)
}

/// Text that `Debug` does not show.
#[derive(Clone)]
pub(crate) struct Secret(pub(crate) String);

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

/// How a client says who it is, besides its certificate.
#[derive(Clone, Debug)]
pub(crate) enum Credentials {
    Login { name: String, password: Secret },
    Token(Secret),
}

/// How to connect. A duration of zero means no limit, or no pings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    pub(crate) credentials: Option<Credentials>,
    /// An address to connect to in place of the URL's.
    pub(crate) address: Option<SocketAddr>,
    pub(crate) dial_timeout: Duration,
    pub(crate) call_timeout: Duration,
    pub(crate) ping_interval: Duration,
    pub(crate) ping_timeout: Duration,
}

async fn dial(
    url: &Url,
    tls: Option<Arc<Tls>>,
    options: &Options,
) -> Result<transport::Channel, transport::Error> {
    let dial = Dial {
        patience: match options.dial_timeout {
            Duration::ZERO => Duration::MAX,
            limit => limit,
        },
        ..Dial::new(tls, options.ping_timeout)
    };
    let (url, address) = (url.clone(), options.address);
    let connector = service_fn(move |_| {
        let (url, dial) = (url.clone(), dial.clone());
        async move {
            let stream = match address {
                Some(address) => channel::connect_instead(&url, address, &dial).await,
                None => channel::connect(&url, &dial).await,
            };
            stream.map(TokioIo::new)
        }
    });
    // The URI is a placeholder: the connector has the address.
    let mut endpoint = Endpoint::from_static("http://member");
    if !options.ping_interval.is_zero() && !options.ping_timeout.is_zero() {
        endpoint = endpoint
            .http2_keep_alive_interval(options.ping_interval.max(PING_INTERVAL_MIN))
            .keep_alive_timeout(options.ping_timeout);
    }
    endpoint.connect_with_connector(connector).await
}

/// Names the URL and the root cause, because tonic's own text is only "transport error".
fn describe(url: &Url, error: &(dyn std::error::Error + 'static)) -> String {
    let (url, cause) = (format!("{url}: "), root_cause(error));
    format!("{url}{}", cause.trim_start_matches(&url))
}

/// The client URLs of a store, of which there is at least one, and how to connect to them.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    pub(crate) urls: Vec<Url>,
    /// For the URLs that ask for TLS.
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) options: Options,
}

impl Endpoints {
    pub(crate) async fn connect_to(&self, url: &Url) -> Result<Connection, ClientError> {
        let tls = self.tls.clone().filter(|_| url.is_secure());
        Connection::open(url, tls, &self.options).await
    }

    /// Connects to the first URL that accepts, from the one at `first`, which wraps around.
    pub(crate) async fn connect_from(&self, first: usize) -> Result<Connection, ClientError> {
        let (before, after) = self.urls.split_at(first % self.urls.len());
        let mut failures = Vec::new();
        for url in after.iter().chain(before) {
            match self.connect_to(url).await {
                Err(ClientError::Unreachable(why)) => failures.push(why),
                // A learner lets nobody log in.
                Err(error) if error.is(EtcdError::NotSupportedForLearner) => {
                    failures.push(error.to_string());
                }
                opened => return opened,
            }
        }
        Err(ClientError::Unreachable(failures.join("; ")))
    }
}

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct Connection {
    endpoint: String,
    channel: transport::Channel,
    login: Option<(String, Secret)>,
    token: Token,
    /// Zero for no limit.
    timeout: Duration,
}

impl Connection {
    /// Connects, and logs in if there is a user.
    pub(crate) async fn open(
        url: &Url,
        tls: Option<Arc<Tls>>,
        options: &Options,
    ) -> Result<Self, ClientError> {
        let dialed = dial(url, tls, options).await;
        let mut connection = Self {
            endpoint: url.to_string(),
            channel: dialed.map_err(|error| ClientError::Unreachable(describe(url, &error)))?,
            login: None,
            token: Token::default(),
            timeout: options.call_timeout,
        };
        match options.credentials.clone() {
            Some(Credentials::Login { name, password }) => {
                connection.login = Some((name, password));
            }
            Some(Credentials::Token(Secret(token))) => connection.set_token(&token)?,
            None => {}
        }
        connection.in_time(connection.authenticate()).await??;
        Ok(connection)
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The token of the last login, which every member of the cluster accepts.
    pub(crate) fn token(&self) -> Option<Secret> {
        let token = self.token.0.lock();
        Some(Secret(token.as_ref()?.to_str().ok()?.to_owned()))
    }

    /// Gives `work` up when the timeout of a call expires.
    pub(crate) async fn in_time<T>(&self, work: impl Future<Output = T>) -> Result<T, ClientError> {
        if self.timeout.is_zero() {
            return Ok(work.await);
        }
        let done = tokio::time::timeout(self.timeout, work).await;
        done.map_err(|_| ClientError::Timeout(self.endpoint.clone()))
    }

    /// Makes a call within the timeout. For a stream, that limits only its opening.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, ClientError> {
        self.in_time(self.call_to_the_end(call)).await?
    }

    /// Makes a call without a timeout: a write that was given up could take effect after the
    /// command has undone it. If the token has expired, authenticates and repeats the call once.
    pub(crate) async fn call_to_the_end<T>(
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

    /// Reads one page of a range, and adapts the request's limit to the size of the values.
    pub(crate) async fn read_page(
        &self,
        request: &mut RangeRequest,
    ) -> Result<RangeResponse, ClientError> {
        loop {
            // A page of one key cannot be made smaller, so it may have any size.
            let bytes_max = if request.limit > 1 {
                PAGE_BYTES_MAX
            } else {
                usize::MAX
            };
            let read = async |channel| {
                let mut client = KvClient::new(channel).max_decoding_message_size(bytes_max);
                client.range(request.clone()).await
            };

            match self.call(read).await {
                Ok(page) => {
                    if page.encoded_len() < PAGE_BYTES_MAX / 4 {
                        request.limit = (request.limit * 2).min(PAGE_KEYS_MAX);
                    }
                    return Ok(page);
                }
                // tonic refuses a response that is too large with the code that etcd uses for a
                // compacted revision.
                Err(ClientError::Call { status, .. })
                    if status.code() == Code::OutOfRange
                        && !EtcdError::Compacted.is(&status)
                        && request.limit > 1 =>
                {
                    request.limit = (request.limit / 8).max(1);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Looks up the TTL that each lease was granted with. It is 0 for a lease that has ended.
    pub(crate) async fn leases(
        &self,
        ids: impl Iterator<Item = i64>,
    ) -> Result<Vec<Lease>, ClientError> {
        let lookups = stream::iter(ids).map(|id| async move {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let call = async |channel| LeaseClient::new(channel).lease_time_to_live(request).await;
            let ttl = match self.call(call).await {
                // In kine, the ID of a lease is its TTL.
                Err(error) if error.says(KINE_HAS_NO_TTL) => id,
                answer => answer?.granted_ttl,
            };
            Ok(Lease {
                id,
                ttl,
                remaining_ttl: 0,
            })
        });
        lookups.buffered(CONCURRENT_CALLS).try_collect().await
    }

    /// Downloads the snapshot to `path` and syncs it. Returns the storage version that the member
    /// reports.
    pub(crate) async fn download_snapshot(&self, path: &Path) -> anyhow::Result<String> {
        let failed = |op| move || format!("{op} {}", path.display());
        let status = |status| self.error(status);
        let request = async |channel| {
            let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
            client.snapshot(SnapshotRequest {}).await
        };
        let mut chunks = self.call(request).await?;
        let mut file = create_private(path).with_context(failed("open"))?;
        let (mut version, mut received) = (String::new(), 0);
        let progress = Progress::bytes("downloading", None);
        while let Some(chunk) = chunks.message().await.map_err(status)? {
            file.write_all(&chunk.blob).with_context(failed("write"))?;
            received += chunk.blob.len() as u64;
            progress.set_total(received.saturating_add(chunk.remaining_bytes));
            progress.advance(chunk.blob.len() as u64);
            version = chunk.version;
        }
        file.sync_all().with_context(failed("sync"))?;
        Ok(version)
    }

    /// Adds the endpoint to an error, such as one from a response stream.
    pub(crate) fn error(&self, status: Status) -> ClientError {
        let endpoint = self.endpoint.clone();
        ClientError::Call { endpoint, status }
    }

    /// As in etcd's client, a user is ignored while the store has authentication disabled.
    async fn authenticate(&self) -> Result<(), ClientError> {
        let Some((name, Secret(password))) = self.login.clone() else {
            return Ok(());
        };
        let mut client = AuthClient::new(self.channel.clone());
        match client
            .authenticate(AuthenticateRequest { name, password })
            .await
        {
            Ok(answer) => self.set_token(&answer.get_ref().token),
            Err(status) if EtcdError::AuthNotEnabled.is(&status) => {
                *self.token.0.lock() = None;
                Ok(())
            }
            Err(status) => Err(self.error(status)),
        }
    }

    fn set_token(&self, token: &str) -> Result<(), ClientError> {
        let invalid = |_| self.error(EtcdError::InvalidAuthToken.into());
        let mut token: AsciiMetadataValue = token.parse().map_err(invalid)?;
        token.set_sensitive(true);
        *self.token.0.lock() = Some(token);
        Ok(())
    }

    /// Asks the member for its status, which it gives without a quorum too.
    pub(crate) async fn status(&self) -> Result<StatusResponse, ClientError> {
        let call = async |channel| {
            MaintenanceClient::new(channel)
                .status(StatusRequest {})
                .await
        };
        self.call(call).await
    }

    pub(crate) async fn auth_status(&self) -> Result<AuthStatusResponse, ClientError> {
        let request = AuthStatusRequest {};
        let call = async |channel| AuthClient::new(channel).auth_status(request).await;
        self.call(call).await
    }

    /// Opens the stream of the revisions after `revision`, where 0 is the current one.
    pub(crate) async fn follow(
        &self,
        revision: i64,
    ) -> Result<Streaming<FollowResponse>, ClientError> {
        self.follow_range(revision, RangeRequest::default()).await
    }

    /// Like [`Self::follow`], but the stream may lack revisions that change no key of `range`.
    pub(crate) async fn follow_range(
        &self,
        revision: i64,
        range: RangeRequest,
    ) -> Result<Streaming<FollowResponse>, ClientError> {
        let request = FollowRequest {
            revision,
            format: ballast_archive::FORMAT,
            key: range.key,
            range_end: range.range_end,
        };
        let call = async |channel| archive_client(channel).follow(request.clone()).await;
        self.call(call).await
    }
}

/// A client of Ballast's Archive service, whose responses may have any size.
pub(crate) fn archive_client(channel: Channel) -> ArchiveClient<Channel> {
    ArchiveClient::new(channel).max_decoding_message_size(usize::MAX)
}

/// A read of all keys with a prefix that is not empty.
pub(crate) fn range_of(prefix: &str) -> RangeRequest {
    let mut end = prefix.as_bytes().to_vec();
    // UTF-8 has no byte 0xff, so this cannot overflow.
    *end.last_mut()
        .expect("the flag's parser refuses an empty prefix") += 1;
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: end.into(),
        ..RangeRequest::default()
    }
}

/// Adds the current auth token to each request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Token(Arc<Mutex<Option<AsciiMetadataValue>>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = self.0.lock().clone() {
            request.metadata_mut().insert("token", token);
        }
        Ok(request)
    }
}
