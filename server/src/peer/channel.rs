//! Connects to a member over HTTP/2, on demand and again after a failure, trying its URLs in order.
//!
//! Promises: host names are resolved at each attempt, so late or changed DNS records are picked up.
//! Pings detect a dead peer even on an idle connection. A member that accepts only peers with
//! certificates connects to no plaintext URL, because a peer receives every key.
//!
//! All peer connections are built here, including their TLS, over the real or a simulated network.
//!
//! etcd: server/etcdserver/api/rafthttp/{peer,urlpick}.go.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::Dial;
use crate::net::stream::{Socket, Stream};
use crate::net::url::{Scheme, Url};
use crate::tls;

/// A connection is pinged after this long without a message. That is longer than between two
/// probes, so the connection that carries those needs no pings.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(1250);
/// The timeout of one attempt at one URL.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The name that a peer on a Unix socket must have in its certificate.
const SOCKET_FILE_HOST: &str = "localhost";
/// HTTP/2 flow-control windows, sized for entries and snapshot chunks in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// `TCP_NOTSENT_LOWAT`. A ping waits behind the kernel's unsent data: by default megabytes, which
/// take seconds on a slow link.
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Opens sockets to peers. The simulation has its own implementation.
pub trait Network: std::fmt::Debug + Send + Sync {
    fn connect<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, io::Result<Socket>>;
}

/// TCP and Unix sockets.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperatingSystem {
    /// The source address of TCP connections; None leaves it to the kernel.
    pub source: Option<IpAddr>,
}

impl Network for OperatingSystem {
    fn connect<'a>(&'a self, url: &'a Url) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(async move {
            match url.scheme {
                Scheme::Http | Scheme::Https => {
                    let stream = match self.source {
                        Some(source) => connect_from(source, &url.address).await?,
                        None => TcpStream::connect(url.address.as_str()).await?,
                    };
                    stream.set_nodelay(true)?;
                    // A kernel without the option only makes pings wait longer.
                    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
                    Ok(Socket::Tcp(stream))
                }
                Scheme::Unix | Scheme::Unixs => {
                    Ok(Socket::Unix(UnixStream::connect(&url.address).await?))
                }
            }
        })
    }
}

/// Connects to the first address of `target` that has the family of `source` and answers.
async fn connect_from(source: IpAddr, target: &str) -> io::Result<TcpStream> {
    let mut last = io::Error::other(format!("no address of the same family as {source}"));
    for address in tokio::net::lookup_host(target).await? {
        let socket = match (source, address.ip()) {
            (IpAddr::V4(_), IpAddr::V4(_)) => TcpSocket::new_v4()?,
            (IpAddr::V6(_), IpAddr::V6(_)) => TcpSocket::new_v6()?,
            _ => continue,
        };
        socket.bind((source, 0).into())?;
        match socket.connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Returns a channel that connects on first use, to the first URL that accepts.
pub fn open(urls: &[Url], dial: &Dial) -> Channel {
    let (urls, dial) = (urls.to_vec(), dial.clone());
    Endpoint::from_static("http://peer")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(dial.ping_timeout)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(service_fn(move |_| {
            let (urls, dial) = (urls.clone(), dial.clone());
            async move { connect_any(&urls, &dial).await.map(TokioIo::new) }
        }))
}

async fn connect_any(urls: &[Url], dial: &Dial) -> io::Result<Stream> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the member has no peer URL");
    for url in urls {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect(url, dial)).await;
        last = match connected {
            Ok(Ok(stream)) => return Ok(stream),
            Ok(Err(error)) => error,
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, format!("{url}: timed out")),
        };
    }
    Err(last)
}

/// Connects to one URL, once. An error names the URL, and uses etcd's text where there is one.
pub async fn connect(url: &Url, dial: &Dial) -> io::Result<Stream> {
    let connected = connect_once(url, dial).await;
    connected.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("{url}: {}", tls::describe_error(&error)),
        )
    })
}

async fn connect_once(url: &Url, dial: &Dial) -> io::Result<Stream> {
    if dial.refuses(url) {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "the URL has no TLS, and this member requires peer certificates",
        ));
    }
    let socket = dial.network.connect(url).await?;
    if !url.is_secure() {
        return Ok(Stream::Plain(socket));
    }
    let tls = dial.tls.as_ref().ok_or(io::ErrorKind::Unsupported)?;
    let host = url.host().unwrap_or(SOCKET_FILE_HOST);
    let stream = tls.connect(host, socket).await?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_peer_is_dialled_from_the_source_address() {
        let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", peer.local_addr().unwrap())).unwrap();
        let source = IpAddr::from([127, 0, 0, 2]);
        let dial = Dial::new(None, CONNECT_TIMEOUT).bound_to(Some(source));
        let _stream = connect(&url, &dial).await.unwrap();
        assert_eq!(peer.accept().await.unwrap().1.ip(), source);
    }
}
