//! Connects to a member over HTTP/2, on demand and again after a failure, trying its URLs in order.
//!
//! Promises: pings keep an idle connection from falling silent, which would close it. A member that
//! accepts only peers with certificates connects to no plaintext URL, because a peer receives every
//! key.
//!
//! All peer connections are built here, including their TLS, over the real or a simulated network.
//!
//! etcd: server/etcdserver/api/rafthttp/{peer,urlpick}.go.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use super::Dial;
use super::addresses::LookUp;
use super::liveness::{Liveness, Watched};
use crate::transport::net::stream::{Socket, Stream};
use crate::transport::net::url::{Scheme, Url};
use crate::transport::tls;

/// A connection is pinged after this long without a message. That is longer than between two
/// probes, so the connection that carries those needs no pings.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(1250);
/// The interval between the pings of a connection's accepting side. It is long enough that they do
/// not hide a connection which passes nothing in the other direction.
pub const ACCEPTED_PING_INTERVAL: Duration = PING_INTERVAL.saturating_mul(4);
/// A connection that is never silent is still closed if a ping takes this many ping timeouts, as
/// when only the replies are lost.
const PING_TIMEOUTS_MAX: u32 = 60;
/// The name that a peer on a Unix socket must have in its certificate.
const SOCKET_FILE_HOST: &str = "localhost";
pub(super) const NEEDS_TLS: &str = "the URL has no TLS, and this member requires peer certificates";
/// HTTP/2 flow-control windows, sized for entries and snapshot chunks in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Looks up names and opens sockets to peers. The simulation has its own implementation.
pub trait Network: std::fmt::Debug + Send + Sync {
    /// The addresses of `host:port`.
    fn look_up(&self, address: &str) -> LookUp;
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Socket>>;
}

/// The system's resolver, and TCP.
#[derive(Clone, Copy, Debug, Default)]
pub struct OperatingSystem {
    /// The source address of TCP connections; None leaves it to the kernel.
    pub source: Option<IpAddr>,
}

impl Network for OperatingSystem {
    fn look_up(&self, address: &str) -> LookUp {
        let address = address.to_owned();
        Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(async move {
            let stream = match self.source {
                Some(source) => connect_from(source, address).await?,
                None => TcpStream::connect(address).await?,
            };
            Socket::tcp(stream)
        })
    }
}

async fn connect_from(source: IpAddr, target: SocketAddr) -> io::Result<TcpStream> {
    let socket = match (source, target.ip()) {
        (IpAddr::V4(_), IpAddr::V4(_)) => TcpSocket::new_v4()?,
        (IpAddr::V6(_), IpAddr::V6(_)) => TcpSocket::new_v6()?,
        _ => {
            let why = format!("no address of the same family as {source}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
    };
    socket.bind((source, 0).into())?;
    socket.connect(target).await
}

/// Returns a channel that connects on first use, to the first URL that accepts.
pub fn open(urls: &[Url], dial: &Dial) -> Channel {
    open_watched(urls, dial, Arc::default())
}

pub(super) fn open_watched(urls: &[Url], dial: &Dial, liveness: Arc<Liveness>) -> Channel {
    let (urls, dial) = (urls.to_vec(), dial.clone());
    Endpoint::from_static("http://peer")
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(dial.ping_timeout * PING_TIMEOUTS_MAX)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(service_fn(move |_| {
            let (urls, dial, liveness) = (urls.clone(), dial.clone(), Arc::clone(&liveness));
            async move {
                let (url, stream) = connect_any(&urls, &dial).await?;
                liveness.record_url(url);
                let silence_max = PING_INTERVAL + dial.ping_timeout;
                io::Result::Ok(TokioIo::new(Watched::new(stream, liveness, silence_max)))
            }
        }))
}

async fn connect_any<'a>(urls: &'a [Url], dial: &Dial) -> io::Result<(&'a Url, Stream)> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the member has no peer URL");
    for url in urls {
        match connect_peer(url, dial).await {
            Ok(stream) => return Ok((url, stream)),
            Err(error) => last = with_url(url, &error),
        }
    }
    Err(last)
}

/// The look-up and the connection each have their own time.
async fn connect_peer(url: &Url, dial: &Dial) -> io::Result<Stream> {
    let look_up = || dial.network.look_up(&url.address);
    let find = || dial.addresses.find(&url.address, dial.patience, look_up);
    let addresses = addresses_of(url, dial, find).await?;
    let connected = tokio::time::timeout(dial.patience, connect_at(url, &addresses, dial)).await;
    connected.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "timed out")))
}

/// Connects to one URL, once, for a tool. It uses no remembered address, because only requests
/// between members name their receiver: another store may have that address by now.
pub async fn connect(url: &Url, dial: &Dial) -> io::Result<Stream> {
    let connected = async {
        let addresses = addresses_of(url, dial, || dial.network.look_up(&url.address)).await?;
        connect_at(url, &addresses, dial).await
    };
    connected.await.map_err(|error| with_url(url, &error))
}

/// Like [`connect`], but at another address. The certificate must still have the URL's host.
pub async fn connect_instead(url: &Url, address: SocketAddr, dial: &Dial) -> io::Result<Stream> {
    let connected = connect_at(url, &[address], dial).await;
    connected.map_err(|error| with_url(url, &error))
}

/// The error names the URL, and uses etcd's text where there is one.
fn with_url(url: &Url, error: &io::Error) -> io::Error {
    let text = format!("{url}: {}", tls::describe_error(error));
    io::Error::new(error.kind(), text)
}

/// Calls `find` unless the URL is refused, or names a Unix socket.
async fn addresses_of<F>(
    url: &Url,
    dial: &Dial,
    find: impl FnOnce() -> F,
) -> io::Result<Vec<SocketAddr>>
where
    F: Future<Output = io::Result<Vec<SocketAddr>>>,
{
    if dial.refuses(url) {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, NEEDS_TLS));
    }
    match url.host() {
        Some(_) => find().await,
        None => Ok(Vec::new()),
    }
}

/// Connects to the first address that accepts.
async fn connect_tcp(addresses: &[SocketAddr], dial: &Dial) -> io::Result<Socket> {
    let mut last = None;
    for address in addresses {
        match dial.network.connect(*address).await {
            Ok(socket) => return Ok(socket),
            // An address of the other family must not hide why a usable one failed.
            Err(error) if error.kind() == io::ErrorKind::Unsupported && last.is_some() => {}
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| io::Error::other("the name has no address")))
}

async fn connect_at(url: &Url, addresses: &[SocketAddr], dial: &Dial) -> io::Result<Stream> {
    let socket = match url.scheme {
        Scheme::Http | Scheme::Https => connect_tcp(addresses, dial).await?,
        Scheme::Unix | Scheme::Unixs => Socket::Unix(UnixStream::connect(&url.address).await?),
    };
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
    use tower::ServiceExt as _;

    use super::*;
    use crate::transport::tls::Tls;
    use crate::transport::tls::options::TlsOptions;
    use crate::transport::tls::tests::Authority;

    #[tokio::test]
    async fn a_peer_is_dialled_from_the_source_address() {
        let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", peer.local_addr().unwrap())).unwrap();
        let source = IpAddr::from([127, 0, 0, 2]);
        let dial = Dial::new(None, Duration::from_secs(1)).bound_to(Some(source));
        let _stream = connect(&url, &dial).await.unwrap();
        assert_eq!(peer.accept().await.unwrap().1.ip(), source);
    }

    #[test]
    fn a_call_that_is_given_up_while_it_connects_holds_up_no_other_handshake() {
        let authority = Authority::new();
        authority.issue("peer", "peer", &["127.0.0.1"]);
        let options = TlsOptions {
            cert_file: Some(authority.file("peer.crt")),
            key_file: Some(authority.file("peer.key")),
            ..TlsOptions::for_tool(Some(authority.file("ca.crt")), None, None).unwrap()
        };
        let tls = Tls::load(options, &authority.file("data"), &[]).unwrap();

        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.max_blocking_threads(1).enable_all().build();
        runtime.unwrap().block_on(async {
            // One handshake's read of the files waits for the only blocking thread.
            let (release_thread, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());
            let mut earlier_read = std::pin::pin!(tls.server(&[]));
            assert!(futures::poll!(&mut earlier_read).is_pending());

            // A call's handshake queues behind it, and the call is given up.
            let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = Url::parse(&format!("https://{}", peer.local_addr().unwrap())).unwrap();
            let dial = Dial::new(Some(Arc::clone(&tls)), Duration::from_secs(10));
            let channel = open(&[url], &dial);
            let call = tokio::spawn(channel.clone().oneshot(http::Request::default()));
            let _connection = peer.accept().await.unwrap();
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            call.abort();
            assert!(call.await.unwrap_err().is_cancelled());

            drop(release_thread);
            let before_renewal = earlier_read.await.unwrap();
            authority.issue("peer", "renewed", &["127.0.0.1"]);
            let after_renewal = tls.server(&[]).await.unwrap();
            assert!(
                !Arc::ptr_eq(&before_renewal, &after_renewal),
                "the next handshake could not read the files"
            );
        });
    }
}
