//! Reads from a rehearsed server as the store's clients will.
//!
//! Each client connects to the rehearsal's port on loopback, but speaks its real scheme, expects
//! its real server name in the certificate, and brings its real credentials.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ballast_api::authpb::UserAddOptions;
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::auth_client::AuthClient;
use ballast_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::stage::{ClientPort, Stage};
use crate::client::{ClientError, Connection, Credentials, Endpoints, Options, Secret};
use crate::tools::migrate::read_header;
use crate::transport::net::url::Url;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A server that has just opened its port may still drop a connection. After this many, it is
/// taken to turn the client away.
const FAILURES_MAX: usize = 5;
const ROOT: &str = "root";

/// The clients of the store that the server will replace.
#[derive(Clone, Debug)]
pub(crate) struct Clients {
    /// The URLs that they will use, and their credentials.
    pub(crate) endpoints: Endpoints,
    /// Whether the store has authentication enabled.
    pub(crate) has_auth: bool,
}

impl Stage {
    /// Waits for the staged server, and fails unless it serves each of the clients' URLs.
    pub(crate) async fn read_as(&self, clients: &Clients, patience: Duration) -> Result<()> {
        let reads = async {
            let mut last = None;
            for url in &clients.endpoints.urls {
                let port = self.port_for(url)?;
                let served = first_read(port, url, &clients.endpoints).await;
                let refusal = || format!("a client of {url} would be locked out");
                last = Some((served.with_context(refusal)?, port, url));
            }

            if clients.has_auth
                && let Some((connection, port, url)) = last
            {
                let served = read_with_auth(&connection, port, url, &clients.endpoints).await;
                served.context("with the store's users, its clients would be locked out")?;
            }
            Ok(())
        };
        let in_time = timeout(patience, reads).await;
        in_time.map_err(|_| anyhow!("the server has served no client within {patience:?}"))?
    }

    /// The listener that a client of `url` would reach. A Service or a proxy may change the port on
    /// the way, so another port of the same scheme will do.
    fn port_for(&self, url: &Url) -> Result<&ClientPort> {
        let ports = || self.client_ports.iter();
        let has_scheme = |port: &&ClientPort| port.real.is_secure() == url.is_secure();
        let has_number = |port: &&ClientPort| port.real.port() == url.port();

        // If the client's own port speaks the other scheme, no other port helps it.
        let found = if ports().any(|port| has_number(&port)) {
            ports().filter(has_number).find(has_scheme)
        } else {
            ports().find(has_scheme)
        };
        let Some(port) = found else {
            let listeners: Vec<_> = ports().map(|port| port.real.as_str()).collect();
            let language = if url.is_secure() { "TLS" } else { "plain text" };
            bail!(
                "a client of {url} would be locked out: it speaks {language}, and the server \
                 listens on {}",
                listeners.join(", ")
            );
        };
        Ok(port)
    }
}

/// Waits until the server listens and has elected itself, and reads from it.
async fn first_read(port: &ClientPort, url: &Url, clients: &Endpoints) -> Result<Connection> {
    while TcpStream::connect(port.address).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }

    // The empty store has no users, and would refuse a token.
    let anonymous = Options {
        credentials: None,
        ..clients.options.clone()
    };
    let mut failures = 0;
    loop {
        let error = match read(port, url, clients, &anonymous).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };

        let is_starting = [
            EtcdError::NoLeader,
            EtcdError::Timeout,
            EtcdError::LeaderChanged,
        ]
        .into_iter()
        .any(|cause| error.is(cause));
        failures += usize::from(!is_starting);
        if failures == FAILURES_MAX {
            return Err(error.into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn read(
    port: &ClientPort,
    url: &Url,
    clients: &Endpoints,
    options: &Options,
) -> Result<Connection, ClientError> {
    // A busy machine may take long to start the server, and the whole rehearsal has a deadline.
    let options = Options {
        address: Some(port.address),
        dial_timeout: Duration::ZERO,
        call_timeout: Duration::ZERO,
        ..options.clone()
    };
    // The port that stands for a socket is TCP. A client of a socket expects no particular name.
    let scheme = if url.is_secure() { "https" } else { "http" };
    let url = match url.host() {
        Some(_) => url.clone(),
        None => Url::parse(&format!("{scheme}://localhost:0")).map_err(ClientError::BadArgs)?,
    };

    let tls = clients.tls.clone().filter(|_| url.is_secure());
    let connection = Connection::open(&url, tls, &options).await?;
    read_header(&connection, 0).await?;
    Ok(connection)
}

/// Enables authentication on the empty store, and fails unless the server then recognises the
/// client. That depends on the server's settings for tokens and for client certificates. The real
/// users and their rights come with the data, so they need no rehearsal.
async fn read_with_auth(
    admin: &Connection,
    port: &ClientPort,
    url: &Url,
    clients: &Endpoints,
) -> Result<()> {
    let login = match &clients.options.credentials {
        Some(Credentials::Login { name, password }) => Some((name.as_str(), password)),
        // Only the store that has issued a token can judge it.
        Some(Credentials::Token(_)) => return Ok(()),
        None => None,
    };

    let role = AuthRoleAddRequest { name: ROOT.into() };
    let add_role = async |channel| AuthClient::new(channel).role_add(role.clone()).await;
    admin.call(add_role).await?;
    if let Some((name, password)) = login {
        add_admin(admin, name, Some(password)).await?;
    }
    if login.is_none_or(|(name, _)| name != ROOT) {
        add_admin(admin, ROOT, None).await?;
    }
    let enable = async |channel| {
        AuthClient::new(channel)
            .auth_enable(AuthEnableRequest {})
            .await
    };
    admin.call(enable).await?;

    match read(port, url, clients, &clients.options).await {
        // The server has taken a name from the certificate, and this store has no such user.
        Err(error) if error.is(EtcdError::PermissionDenied) => Ok(()),
        Err(error) if error.is(EtcdError::UserEmpty) => Err(error).context(
            "the client has no password, and the server takes no name from a certificate, as it \
             would with --client-cert-auth",
        ),
        served => Ok(served.map(drop)?),
    }
}

async fn add_admin(store: &Connection, name: &str, password: Option<&Secret>) -> Result<()> {
    let user = AuthUserAddRequest {
        name: name.to_owned(),
        password: password.map_or_default(|secret| secret.0.clone()),
        options: Some(UserAddOptions {
            no_password: password.is_none(),
        }),
        ..AuthUserAddRequest::default()
    };
    let add = async |channel| AuthClient::new(channel).user_add(user.clone()).await;
    store.call(add).await?;

    let grant = AuthUserGrantRoleRequest {
        user: name.to_owned(),
        role: ROOT.to_owned(),
    };
    let grant = async |channel| {
        AuthClient::new(channel)
            .user_grant_role(grant.clone())
            .await
    };
    store.call(grant).await?;
    Ok(())
}
