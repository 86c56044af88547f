//! Binds the URLs that the flags name, picks the TLS of each, and starts serving on them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use tokio_util::sync::DropGuard;

use super::{Host, Node, StartError};
use crate::config::Config;
use crate::consensus::peer::Purpose;
use crate::request::startup::Startup;
use crate::runtime::tasks::Group;
use crate::serve::connections::{ConnectionSettings, Listener, Ports, Routes, Served};
use crate::serve::http::{Endpoints, Http};
use crate::serve::rpc::peer::PeerMux;
use crate::serve::rpc::peer_access::PeerAccess;
use crate::transport::dial::{Dial, channel};
use crate::transport::net::connection_limit::ConnectionLimit;
use crate::transport::net::stream::Security;
use crate::transport::net::url::{Endpoint, Url};
use crate::transport::tls::{Tls, TlsError};

impl Node {
    pub(super) fn serve_peers(
        &self,
        host: &dyn Host,
        security: &TlsSides,
        config: &Config,
        startup: &Arc<Startup>,
    ) -> Result<Arc<Http>, StartError> {
        let http = Arc::new(Http::new(
            Arc::clone(&self.context),
            Arc::clone(startup),
            config.request_timeout(),
            config.http_access.clone(),
        ));
        let access = PeerAccess::new(config, &security.peer, &security.client);
        let mux = PeerMux::new(&self.context, access, Arc::clone(&http));
        let settings = ConnectionSettings {
            concurrent_streams_max: config.concurrent_streams_max,
            keepalive_interval: Some(channel::ACCEPTED_PING_INTERVAL),
            // Any of these connections may carry a snapshot.
            keepalive_timeout: config.election * Purpose::Snapshot.ping_timeout_factor(),
            // Peers ping as often as they need to.
            keepalive_min_time: None,
        };
        let traffic = Traffic::Http(Endpoints::Peer);
        let bind = |url: &Url| host.listen(url, config);

        // One URL, such as that of localhost, may have several sockets.
        let mut logged = BTreeSet::new();
        for bound in Listeners::bind_all(&config.listen_peer_urls, traffic, bind)? {
            let serving = bound.listener.serve(
                Served::Peer(Box::new(mux.clone())),
                security.of(&bound.urls, traffic),
                settings,
                ConnectionLimit::unbounded(),
                self.peering.tasks.clone(),
                self.peering.stop.clone(),
            );
            self.peering.tasks.spawn(serving);
            for url in &bound.urls {
                if logged.insert(url.to_string()) {
                    traffic.log(url, false);
                }
            }
        }
        Ok(http)
    }

    pub(super) fn serve(
        &self,
        listeners: Listeners,
        connection_limit: &ConnectionLimit,
        security: &TlsSides,
        config: &Config,
        http: &Arc<Http>,
    ) {
        let split = !config.listen_client_http_urls.is_empty();
        let routes = Routes::new(&self.context, http, config);
        let settings = client_settings(config);

        // One URL, such as that of localhost, may have several sockets.
        let mut logged = BTreeSet::new();
        for Bound {
            listener,
            urls,
            traffic,
        } in listeners.0
        {
            let served = match traffic {
                Traffic::Grpc => Served::Grpc(Arc::clone(&routes)),
                Traffic::Http(endpoints) => Served::HttpOnly(Arc::clone(&routes), endpoints),
            };
            let serving = listener.serve(
                served,
                security.of(&urls, traffic),
                settings,
                connection_limit.clone(),
                self.serving.tasks.clone(),
                self.serving.stop.clone(),
            );
            self.serving.tasks.spawn(serving);
            for url in urls {
                if logged.insert(url.to_string()) {
                    traffic.log(&url, split);
                }
            }
        }
    }
}

fn client_settings(config: &Config) -> ConnectionSettings {
    ConnectionSettings {
        concurrent_streams_max: config.concurrent_streams_max,
        keepalive_interval: config.keepalive_interval,
        keepalive_timeout: config.keepalive_timeout,
        keepalive_min_time: Some(config.keepalive_min_time),
    }
}

/// The kind of traffic that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Traffic {
    /// gRPC, and HTTP too unless `--listen-client-http-urls` is set.
    Grpc,
    Http(Endpoints),
}

impl Traffic {
    /// Logs what `url` serves. `split` is true when HTTP has listeners of its own.
    fn log(self, url: &Url, split: bool) {
        let traffic = match self {
            Traffic::Grpc if split => "grpc",
            Traffic::Grpc => "grpc+http",
            Traffic::Http(Endpoints::Client) => "http",
            Traffic::Http(Endpoints::Metrics) => {
                tracing::info!(address = %url, "serving metrics");
                return;
            }
            Traffic::Http(Endpoints::Peer) => {
                tracing::info!(address = %url, "serving peer traffic");
                return;
            }
        };
        if url.is_secure() {
            tracing::info!(address = %url, traffic, "serving client traffic securely");
        } else {
            tracing::info!(address = %url, traffic, "serving client traffic insecurely; this is strongly discouraged!");
        }
    }
}

/// The TLS settings for clients and for peers.
pub(super) struct TlsSides {
    pub(super) client: Arc<Tls>,
    pub(super) peer: Arc<Tls>,
}

impl TlsSides {
    pub(super) fn load(config: &Config) -> Result<Self, TlsError> {
        let hosts = |lists: &[&[Url]]| -> Vec<String> {
            let urls = lists.iter().flat_map(|list| list.iter());
            urls.filter_map(|url| url.host().map(str::to_owned))
                .collect()
        };
        let clients = hosts(&[&config.listen_client_urls, &config.listen_client_http_urls]);
        let peers = hosts(&[&config.listen_peer_urls]);
        let (client, peer) = (config.client_tls.clone(), config.peer_tls.clone());
        let client = Tls::load(client, &config.data_dir, &clients)?;
        let peer = Tls::load(peer, &config.data_dir, &peers)?;
        if peer.accepts_clients_of(&client) {
            tracing::warn!(
                "the peer port trusts the clients' CA, so every client can read and write all keys as a peer; set --peer-cert-allowed-cn, or give peers a CA of their own"
            );
        }
        Ok(Self { client, peer })
    }

    /// How this member connects to its peers.
    pub(super) fn dial(&self, config: &Config, host: &dyn Host) -> Dial {
        Dial {
            network: host.network(config),
            ..Dial::new(Some(Arc::clone(&self.peer)), config.election)
        }
    }

    /// Chooses plain, TLS or both for a listener, by the schemes of its URLs.
    fn of(&self, urls: &[Url], traffic: Traffic) -> Security {
        let tls = match traffic {
            Traffic::Http(Endpoints::Peer) => &self.peer,
            _ => &self.client,
        };
        let secure = urls.iter().filter(|url| url.is_secure()).count();
        match secure {
            0 => Security::Plain,
            all if all == urls.len() => Security::Tls(Arc::clone(tls)),
            _ => Security::Either(Arc::clone(tls)),
        }
    }
}

/// An open listener and its URLs. There are two if one address is given with and without TLS.
struct Bound {
    listener: Arc<Listener>,
    urls: Vec<Url>,
    traffic: Traffic,
}

impl Bound {
    fn is_for_metrics(&self) -> bool {
        self.traffic == Traffic::Http(Endpoints::Metrics)
    }
}

/// The client and metrics listeners. They are bound first, so that an address in use fails fast.
pub(super) struct Listeners(Vec<Bound>);

impl Listeners {
    pub(super) fn bind(
        config: &Config,
        host: &dyn Host,
        ports: &mut Ports,
    ) -> Result<Self, StartError> {
        let lists = [
            (&config.listen_client_urls, Traffic::Grpc),
            (
                &config.listen_client_http_urls,
                Traffic::Http(Endpoints::Client),
            ),
            (
                &config.listen_metrics_urls,
                Traffic::Http(Endpoints::Metrics),
            ),
        ];
        let urls: Vec<&Url> = lists.iter().flat_map(|(urls, _)| *urls).collect();
        ports.keep_only(&urls);

        Self::check_peer_ports(config, host)?;

        let mut bound: Vec<Bound> = Vec::new();
        for (urls, traffic) in lists {
            bound.extend(Self::bind_all(urls, traffic, |url| {
                ports.listen(url, || host.listen(url, config))
            })?);
        }
        Ok(Self(bound))
    }

    /// Only checks that the peer addresses are free. Until this member can answer, peers should be
    /// refused rather than left waiting.
    pub(super) fn check_peer_ports(config: &Config, host: &dyn Host) -> Result<(), StartError> {
        let traffic = Traffic::Http(Endpoints::Peer);
        let bind = |url: &Url| host.listen(url, config);
        Self::bind_all(&config.listen_peer_urls, traffic, bind).map(drop)
    }

    /// Opens one listener for each address in `urls`.
    fn bind_all(
        urls: &[Url],
        traffic: Traffic,
        mut listen: impl FnMut(&Url) -> io::Result<Listener>,
    ) -> Result<Vec<Bound>, StartError> {
        let mut bound: Vec<Bound> = Vec::new();
        for url in urls {
            match bound
                .iter_mut()
                .find(|other| same_address(&other.urls[0], url))
            {
                Some(same) => same.urls.push(url.clone()),
                None => bound.push(Bound {
                    listener: Arc::new(listen(url).map_err(cannot_listen(url))?),
                    urls: vec![url.clone()],
                    traffic,
                }),
            }
        }
        Ok(bound)
    }

    /// Separates the metrics listeners from the client listeners.
    pub(super) fn split(self) -> (Self, Self) {
        let (metrics, clients) = self.0.into_iter().partition(Bound::is_for_metrics);
        (Self(metrics), Self(clients))
    }

    /// Has the metrics listeners answer for the start, until the returned guard is dropped.
    pub(super) fn serve_while_starting(
        &self,
        startup: &Arc<Startup>,
        connection_limit: &ConnectionLimit,
        security: &TlsSides,
        config: &Config,
    ) -> DropGuard {
        let group = Group::default();
        for bound in self.0.iter().filter(|bound| bound.is_for_metrics()) {
            group.tasks.spawn(Arc::clone(&bound.listener).serve(
                Served::Starting {
                    startup: Arc::clone(startup),
                    limited: config.limited_names.clone(),
                    access: config.http_access.clone(),
                },
                security.of(&bound.urls, bound.traffic),
                client_settings(config),
                connection_limit.clone(),
                group.tasks.clone(),
                group.stop.clone(),
            ));
        }
        group.stop.drop_guard()
    }
}

fn cannot_listen(url: &Url) -> impl FnOnce(io::Error) -> StartError {
    |source| StartError::Listen {
        url: url.clone(),
        source,
    }
}

/// True for one address with and without TLS. The same URL twice is still an address in use.
fn same_address(one: &Url, other: &Url) -> bool {
    // Port 0 picks a different port each time.
    let named = |url: &Url| match url.endpoint() {
        Ok(Endpoint::Tcp { port: 0, .. }) | Err(_) => None,
        Ok(endpoint) => Some(endpoint),
    };
    one.is_secure() != other.is_secure() && named(one).is_some_and(|at| named(other) == Some(at))
}
