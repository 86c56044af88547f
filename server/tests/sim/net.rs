//! Gives members and clients turmoil's TCP, and a name server, in place of the operating system's.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ballast_server::serve::connections::{Accept, Listener};
use ballast_server::transport::dial::Dial;
use ballast_server::transport::dial::addresses::LookUp;
use ballast_server::transport::dial::channel::Network;
use ballast_server::transport::net::stream::Socket;
use ballast_server::transport::net::url::Url;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::{TcpListener, TcpStream};

use crate::links;
use crate::member::Site;

pub(crate) const CLIENT_PORT: u16 = 2379;
pub(crate) const PEER_PORT: u16 = 2380;

/// The URL at which a member serves clients.
pub(crate) fn url(host: &str) -> String {
    format!("http://{host}:{CLIENT_PORT}")
}

pub(crate) fn peer_url(host: &str) -> String {
    format!("http://{host}:{PEER_PORT}")
}

/// The name server that members ask.
#[derive(Debug, Default)]
pub(crate) struct Names {
    pub(crate) answer: Mutex<Answer>,
    /// Names that lead to another host than their own.
    pub(crate) wrong: Mutex<BTreeMap<String, String>>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Answer {
    #[default]
    AtOnce,
    After(Duration),
    FailureAfter(Duration),
}

impl Answer {
    pub(crate) const SLOW: Self = Self::After(Duration::from_millis(1200));
    /// glibc gives up after two tries of five seconds.
    pub(crate) const SILENT: Self = Self::FailureAfter(Duration::from_secs(10));
    pub(crate) const FAILING: Self = Self::FailureAfter(Duration::ZERO);
}

#[derive(Debug)]
struct Simulated {
    site: Arc<Site>,
    host: String,
}

impl Network for Simulated {
    fn look_up(&self, address: &str) -> LookUp {
        let (host, port) = address.split_once(':').unwrap();
        let port = port.parse().unwrap();
        let host = turmoil::lookup(
            self.site
                .names
                .wrong
                .lock()
                .get(host)
                .map_or(host, String::as_str),
        );
        let answer = *self.site.names.answer.lock();
        Box::pin(async move {
            match answer {
                Answer::AtOnce => {}
                Answer::After(time) => tokio::time::sleep(time).await,
                Answer::FailureAfter(time) => {
                    tokio::time::sleep(time).await;
                    return Err(io::Error::other("temporary failure in name resolution"));
                }
            }
            Ok(vec![SocketAddr::new(host, port)])
        })
    }

    fn connect(&self, addresses: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async move {
            // A simulated name has one address.
            let stream = TcpStream::connect(addresses[0]).await?;
            Ok(Socket::Other(match self.site.links.clone() {
                Some(links) => Box::new(links::carry(stream, links, self.host.clone())),
                None => Box::new(stream),
            }))
        })
    }
}

pub(crate) fn dial(site: Arc<Site>, host: &str) -> Dial {
    let (election, host) = (site.election(), host.to_owned());
    Dial {
        network: Arc::new(Simulated { site, host }),
        ..Dial::new(None, election)
    }
}

/// A client's channel, which connects on first use.
pub(crate) fn channel(endpoint: &Endpoint) -> Channel {
    let connect = |uri: Uri| async move {
        let address = uri.authority().unwrap().to_string();
        TcpStream::connect(address).await.map(TokioIo::new)
    };
    endpoint.connect_with_connector_lazy(tower::service_fn(connect))
}

/// Listens on the present host, at the port of `url`.
pub(crate) fn listen(url: &Url) -> io::Result<Listener> {
    let (_, port) = url.address.split_once(':').unwrap();
    let binding = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port.parse::<u16>().unwrap()));
    let listener = binding.now_or_never().expect("binding never waits")?;
    Ok(Listener::Other(Box::new(Port(listener))))
}

struct Port(TcpListener);

impl std::fmt::Debug for Port {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Port").finish_non_exhaustive()
    }
}

impl Accept for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async {
            let (stream, _) = self.0.accept().await?;
            Ok(Socket::Other(Box::new(stream)))
        })
    }
}
