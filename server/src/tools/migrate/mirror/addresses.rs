//! Compares the addresses of a new server with those of the source that it is to replace.
//!
//! A rehearsed server listens on loopback ports of its own, so it cannot show whether its real
//! ports will be free, or whether the source's clients will find it.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};

use anyhow::{Result, bail, ensure};
use ballast_api::etcdserverpb::Member;
use tokio::net::lookup_host;

use crate::client::Endpoints;
use crate::config::flags;
use crate::tools::migrate::rehearsal::Settings;
use crate::transport::net::url::Url;

/// The URLs that the members of a source advertise.
pub(super) struct SourceUrls {
    for_clients: Vec<Url>,
    for_peers: Vec<Url>,
}

impl SourceUrls {
    pub(super) fn of(members: &[Member]) -> Self {
        let parse = |url: &String| Url::parse(url).ok();
        let for_clients = members.iter().flat_map(|member| &member.client_ur_ls);
        let for_peers = members.iter().flat_map(|member| &member.peer_ur_ls);
        Self {
            for_clients: for_clients.filter_map(parse).collect(),
            for_peers: for_peers.filter_map(parse).collect(),
        }
    }
}

/// Fails if something other than the source holds a port for clients or peers. A source does not
/// tell its other ports, such as that of its metrics.
pub(super) fn require_free_ports(
    settings: &Settings,
    source: &SourceUrls,
    endpoints: &Endpoints,
) -> Result<()> {
    let source_urls = [&endpoints.urls, &source.for_clients, &source.for_peers];
    let source_ports: Vec<u16> = (source_urls.into_iter().flatten())
        .filter_map(Url::port)
        .collect();

    for flag in [flags::LISTEN_CLIENT_URLS, flags::LISTEN_PEER_URLS] {
        for address in settings.addresses(flag)? {
            ensure!(
                source_ports.contains(&address.port()) || !is_in_use(address),
                "the server's --{} has {address}, which is in use, and is no port of the source",
                flag.name
            );
        }
    }
    Ok(())
}

/// The URLs that `clients`, who reach the source today, will use for the new server.
///
/// A server that takes over endpoints of the source gets their clients. Any other gets them under
/// the names that it advertises, with their old scheme.
pub(super) async fn client_urls(
    settings: &Settings,
    source: &SourceUrls,
    clients: &Endpoints,
) -> Result<Vec<Url>> {
    let listeners = settings.addresses(flags::LISTEN_CLIENT_URLS)?;
    let advertised = settings.urls(flags::ADVERTISE_CLIENT_URLS)?;
    if settings.get(flags::ADVERTISE_CLIENT_URLS.name).is_some() {
        for url in &advertised {
            require_listener(url, &listeners).await?;
        }
    }

    let taken_over = taken_over(&listeners, source, clients).await;
    if !taken_over.is_empty() {
        return Ok(taken_over);
    }

    // A server that takes the source's port on this machine is meant to get its clients.
    for url in &clients.urls {
        let has_port = |bound: &SocketAddr| Some(bound.port()) == url.port();
        if listeners.iter().any(has_port) {
            require_listener(url, &listeners).await?;
        }
    }

    let is_secure = clients.urls.iter().any(Url::is_secure);
    let (fitting, others): (Vec<_>, Vec<_>) = advertised
        .into_iter()
        .partition(|url| url.is_secure() == is_secure);
    match others.first() {
        Some(url) if fitting.is_empty() => bail!(
            "the source's clients speak {}, but the server advertises {url}. If they will change, \
             say how with --client-endpoints and --client-credentials-dir",
            if is_secure { "TLS" } else { "plain text" }
        ),
        _ => Ok(fitting),
    }
}

/// The source's client URLs that will lead to one of the new server's `listeners`.
async fn taken_over(
    listeners: &[SocketAddr],
    source: &SourceUrls,
    clients: &Endpoints,
) -> Vec<Url> {
    let mut urls = Vec::new();
    for url in &clients.urls {
        if is_served(&addresses_of(url).await, listeners) {
            urls.push(url.clone());
        }
    }

    // This command may come through loopback, and the applications by an advertised URL. One that
    // the source itself does not serve with these credentials can have no such clients.
    for url in &source.for_clients {
        if !urls.contains(url)
            && is_served(&addresses_of(url).await, listeners)
            && clients.connect_to(url).await.is_ok()
        {
            urls.push(url.clone());
        }
    }
    urls
}

/// Fails if `url` leads to this machine, but to none of the server's listeners.
async fn require_listener(url: &Url, listeners: &[SocketAddr]) -> Result<()> {
    // Debian resolves a machine's own name to loopback, which other machines do not.
    let host = url.host().unwrap_or_default();
    let is_name = host != "localhost" && host.parse::<IpAddr>().is_err();
    let addresses = addresses_of(url).await;
    let is_here = |address: &SocketAddr| {
        is_of_this_machine(address.ip()) && !(is_name && address.ip().is_loopback())
    };

    ensure!(
        is_served(&addresses, listeners) || !addresses.iter().any(is_here),
        "a client of {url} would be locked out: the server's --listen-client-urls lacks that \
         address. If a proxy stands between them, or the clients will change, name their URLs with \
         --client-endpoints"
    );
    Ok(())
}

/// There are none for a socket, or for a name that does not resolve here.
async fn addresses_of(url: &Url) -> Vec<SocketAddr> {
    if url.host().is_none() {
        return Vec::new();
    }
    lookup_host(&url.address)
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Whether one of `listeners` gets the connections to one of `addresses`.
fn is_served(addresses: &[SocketAddr], listeners: &[SocketAddr]) -> bool {
    addresses.iter().any(|address| {
        listeners.iter().any(|bound| {
            let has_every_ip = bound.ip().is_unspecified() && bound.port() == address.port();
            bound == address || (has_every_ip && is_of_this_machine(address.ip()))
        })
    })
}

fn is_of_this_machine(ip: IpAddr) -> bool {
    TcpListener::bind((ip, 0)).is_ok()
}

fn is_in_use(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
