//! Connects to a member over HTTP/2, on demand and again after a failure, trying its URLs in order.
//!
//! Promises: a name's addresses are tried side by side, and an error names them. Pings keep an idle
//! connection from falling silent, which would close it. A member that accepts only peers with
//! certificates connects to no plaintext URL, because a peer receives every key.
//!
//! The connections of members and tools are all built here, including their TLS, over the real or a
//! simulated network.
//!
//! etcd: server/etcdserver/api/rafthttp/{peer,urlpick}.go.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};
use tower::{ServiceExt as _, service_fn};

use super::Dial;
use super::addresses::LookUp;
use super::liveness::{Liveness, Watched};
use crate::runtime::threads::Spawner;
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
pub(crate) const NEEDS_TLS: &str = "the URL has no TLS, and this member requires peer certificates";
/// The cause in an error if connecting takes longer than [`Dial::patience`].
pub(crate) const TIMED_OUT: &str = "timed out";
/// When etcd and Ballast close a connection from an address that is not in its certificate.
pub(crate) const CLOSED_AT_ONCE: &str = "right after the TLS handshake";
/// The head start of one address over the next, as RFC 8305 recommends.
const HEAD_START: Duration = Duration::from_millis(250);
/// The last address of a name is tried no later than this, which is half of the shortest patience.
const LAST_START: Duration = Duration::from_millis(500);
/// HTTP/2 flow-control windows, sized for entries and snapshot chunks in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// Looks up names and opens sockets to peers. The simulation has its own implementation.
pub trait Network: std::fmt::Debug + Send + Sync {
    /// The addresses of `host:port`.
    fn look_up(&self, address: &str) -> LookUp;
    /// Connects to whichever of the addresses accepts first. There is at least one.
    fn connect(&self, addresses: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Socket>>;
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

    fn connect(&self, addresses: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Socket>> {
        Box::pin(connect_side_by_side(self.source, addresses))
    }
}

/// If every address fails, the error is that of the first to fail.
async fn connect_side_by_side(
    source: Option<IpAddr>,
    addresses: Vec<SocketAddr>,
) -> io::Result<Socket> {
    if let Some(source) = source
        && addresses.iter().all(|to| to.is_ipv4() != source.is_ipv4())
    {
        let why = format!("no address of the same family as {source}");
        return Err(io::Error::new(io::ErrorKind::Unsupported, why));
    }

    let later_addresses = u32::try_from(addresses.len().saturating_sub(1)).unwrap_or(u32::MAX);
    let head_start = HEAD_START.min(LAST_START / later_addresses.max(1));
    let resolver =
        service_fn(move |_name| std::future::ready(io::Result::Ok(addresses.clone().into_iter())));
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.set_connection_attempt_delay(Some(head_start));
    connector.set_local_address(source);

    // The URI is a placeholder: the resolver has the addresses and their ports.
    match connector.oneshot(Uri::from_static("http://peer")).await {
        Ok(stream) => Socket::tcp(stream.into_inner()),
        // The library's own text is only "tcp connect error".
        Err(error) => Err(
            match error
                .source()
                .and_then(<dyn Error>::downcast_ref::<io::Error>)
            {
                Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
                None => io::Error::other(error),
            },
        ),
    }
}

/// Returns a channel that connects on first use, to the first URL that accepts.
pub fn open(urls: &[Url], dial: &Dial) -> Channel {
    open_watched(urls, dial, Arc::default(), Spawner::Staying)
}

pub(crate) fn open_watched(
    urls: &[Url],
    dial: &Dial,
    liveness: Arc<Liveness>,
    spawner: Spawner,
) -> Channel {
    let (urls, dial) = (urls.to_vec(), dial.clone());
    Endpoint::from_static("http://peer")
        .executor(spawner)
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
                io::Result::Ok(TokioIo::new(watch(url, stream, liveness, silence_max)))
            }
        }))
}

fn watch(
    url: &Url,
    stream: Stream,
    liveness: Arc<Liveness>,
    silence_max: Duration,
) -> Watched<Stream> {
    let source = stream.local_ip().filter(|_| url.is_secure());
    let early_end = source.map(|source| {
        format!("{url}: the peer closed the connection from {source} {CLOSED_AT_ONCE}")
    });
    Watched::new(stream, liveness, silence_max).with_early_end(early_end)
}

async fn connect_any<'a>(urls: &'a [Url], dial: &Dial) -> io::Result<(&'a Url, Stream)> {
    let mut failures = Vec::new();
    for url in urls {
        match connect_peer(url, dial).await {
            Ok(stream) => return Ok((url, stream)),
            Err(error) => failures.push(error),
        }
    }

    let Some(last) = failures.last() else {
        let why = "the member has no peer URL";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    };
    let texts: Vec<_> = failures.iter().map(ToString::to_string).collect();
    Err(io::Error::new(last.kind(), texts.join("; ")))
}

/// The look-up and the connection each have their own time.
async fn connect_peer(url: &Url, dial: &Dial) -> io::Result<Stream> {
    let look_up = || dial.network.look_up(&url.address);
    let find = || dial.addresses.find(&url.address, dial.patience, look_up);
    let addresses = addresses_of(url, dial, find).await?;
    connect_at(url, &addresses, dial, dial.patience).await
}

/// Connects to one URL, once, for a tool. The look-up and the connection share the patience.
///
/// It uses no remembered address, because only requests between members name their receiver:
/// another store may have that address by now.
pub async fn connect(url: &Url, dial: &Dial) -> io::Result<Stream> {
    let began = Instant::now();
    let look_up = || async {
        let found = timeout(dial.patience, dial.network.look_up(&url.address)).await;
        let why = "the name server has not answered in time";
        found.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, why)))
    };
    let addresses = addresses_of(url, dial, look_up).await?;

    let time_left = dial.patience.saturating_sub(began.elapsed());
    connect_at(url, &addresses, dial, time_left).await
}

/// Like [`connect`], but at another address. The certificate must still have the URL's host.
pub async fn connect_instead(url: &Url, address: SocketAddr, dial: &Dial) -> io::Result<Stream> {
    connect_at(url, &[address], dial, dial.patience).await
}

/// Connects to the peer port of etcd or Ballast as a member would, and waits for a first byte. Only
/// that shows the connection to be accepted.
pub(crate) async fn try_peer_port(url: &Url, dial: &Dial) -> io::Result<()> {
    let stream = connect(url, dial).await?;
    let mut stream = watch(url, stream, Arc::default(), dial.ping_timeout);

    // Not HTTP/2, at whose first bytes etcd 3.5 closes a peer's TLS connection. If the peer has
    // closed the connection already, the read tells why.
    let request = format!("GET /version HTTP/1.1\r\nHost: {}\r\n\r\n", url.address);
    let _ = stream.write_all(request.as_bytes()).await;
    let _ = stream.flush().await;
    stream.read_u8().await.map(drop)
}

/// The text for a call to a member that was given up while it was still connecting.
pub(crate) fn describe_timeout(url: &Url, dial: &Dial) -> String {
    describe(url, &dial.addresses.last_found(&url.address), TIMED_OUT)
}

/// Names the URL, the cause, and the addresses unless the URL shows them.
fn describe(url: &Url, addresses: &[SocketAddr], cause: &str) -> String {
    if addresses.is_empty() || url.address.parse::<SocketAddr>().is_ok() {
        return format!("{url}: {cause}");
    }
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    format!("{url}: {cause} (tried {})", addresses.join(", "))
}

/// The error names the URL and its addresses, and uses etcd's text where there is one.
fn with_url(url: &Url, addresses: &[SocketAddr], error: &io::Error) -> io::Error {
    let text = describe(url, addresses, &tls::describe_error(error));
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
    let found = match url.host() {
        _ if dial.refuses(url) => Err(io::Error::new(io::ErrorKind::PermissionDenied, NEEDS_TLS)),
        Some(_) => find().await,
        None => Ok(Vec::new()),
    };
    found.map_err(|error| with_url(url, &[], &error))
}

async fn connect_at(
    url: &Url,
    addresses: &[SocketAddr],
    dial: &Dial,
    limit: Duration,
) -> io::Result<Stream> {
    timeout(limit, open_stream(url, addresses, dial))
        .await
        .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, TIMED_OUT)))
        .map_err(|error| with_url(url, addresses, &error))
}

async fn open_stream(url: &Url, addresses: &[SocketAddr], dial: &Dial) -> io::Result<Stream> {
    let socket = match url.scheme {
        Scheme::Unix | Scheme::Unixs => Socket::Unix(UnixStream::connect(&url.address).await?),
        _ if addresses.is_empty() => return Err(io::Error::other("the name has no address")),
        Scheme::Http | Scheme::Https => dial.network.connect(addresses.to_vec()).await?,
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
    use tokio::net::{TcpListener, TcpSocket, TcpStream};

    use super::*;
    use crate::transport::tls::Tls;
    use crate::transport::tls::options::TlsOptions;
    use crate::transport::tls::tests::Authority;

    /// The real network, on which every name has these addresses.
    #[derive(Debug)]
    struct Resolving(Vec<SocketAddr>);

    impl Network for Resolving {
        fn look_up(&self, _: &str) -> LookUp {
            Box::pin(std::future::ready(Ok(self.0.clone())))
        }

        fn connect(&self, addresses: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Socket>> {
            Box::pin(connect_side_by_side(None, addresses))
        }
    }

    fn dial_to(addresses: Vec<SocketAddr>, patience: Duration) -> Dial {
        Dial {
            network: Arc::new(Resolving(addresses)),
            ..Dial::new(None, patience)
        }
    }

    /// A port whose queue is full, so that the kernel drops further attempts as a firewall would.
    struct SilentPort {
        address: SocketAddr,
        _listener: TcpListener,
        _queued: TcpStream,
    }

    impl SilentPort {
        async fn open() -> Self {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            let listener = socket.listen(0).unwrap();
            let address = listener.local_addr().unwrap();
            Self {
                address,
                _queued: TcpStream::connect(address).await.unwrap(),
                _listener: listener,
            }
        }
    }

    #[tokio::test]
    async fn members_and_tools_reach_the_last_address_of_a_name_whose_others_are_silent() {
        let silent = SilentPort::open().await;
        let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut addresses = vec![silent.address; 5];
        addresses.push(peer.local_addr().unwrap());
        let dial = dial_to(addresses, Duration::from_secs(60));
        let url = Url::parse("http://peer.test:2380").unwrap();

        for stream in [connect_peer(&url, &dial).await, connect(&url, &dial).await] {
            let Stream::Plain(socket) = stream.unwrap() else {
                panic!("the URL has no TLS");
            };
            assert_eq!(socket.remote(), peer.local_addr().ok());
        }
    }

    #[tokio::test]
    async fn an_error_names_the_addresses_that_were_tried() {
        let (first, second) = (SilentPort::open().await, SilentPort::open().await);
        let dial = dial_to(vec![first.address, second.address], Duration::from_secs(1));
        let url = Url::parse("http://peer.test:2380").unwrap();
        let expected = format!(
            "{url}: timed out (tried {}, {})",
            first.address, second.address
        );

        let (of_member, of_tool) = tokio::join!(connect_peer(&url, &dial), connect(&url, &dial));
        assert_eq!(of_member.unwrap_err().to_string(), expected);
        assert_eq!(of_tool.unwrap_err().to_string(), expected);
        assert_eq!(describe_timeout(&url, &dial), expected);
    }

    #[tokio::test]
    async fn a_peer_is_dialled_from_the_source_address() {
        let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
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
            ..TlsOptions::for_tool(Some(authority.file("ca.crt")), None, None)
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
            let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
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
