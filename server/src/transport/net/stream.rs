//! A connection over TCP or a Unix socket, with or without TLS, and the server's handshake.
//!
//! One type covers all cases, so that the code that serves connections is compiled once.
//!
//! etcd: client/pkg/transport/listener_tls.go.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::TryFutureExt;
use rustix::net::RecvFlags;
use rustls::server::Acceptor;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::{LazyConfigAcceptor, TlsStream};

use crate::runtime::clock;
use crate::runtime::logging::Repeats;
use crate::transport::tls::names::{Names, remedy_for_address};
use crate::transport::tls::options::Side;
use crate::transport::tls::{self, Tls};

/// How long a client may take to start the TLS handshake, and again to complete it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection. No HTTP connection starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;
/// `TCP_NOTSENT_LOWAT`. By default the kernel takes megabytes that it cannot send yet. A ping would
/// wait seconds behind those on a slow link, and a client that reads slowly would seem stalled.
const UNSENT_BYTES_MAX: u32 = 128 << 10;
/// The kind of error for a certificate that does not name the address from which it comes.
const WRONG_ADDRESS: io::ErrorKind = io::ErrorKind::AddrNotAvailable;

/// A peer or a client with the wrong certificate retries many times a second.
static REJECTIONS: Repeats<3> = Repeats::new();

/// Whether a listener's connections use TLS.
#[derive(Clone, Debug)]
pub enum Security {
    Plain,
    Tls(Arc<Tls>),
    /// Two URLs, http and https, have the same address.
    Either(Arc<Tls>),
}

/// A raw connection. `Other` is for simulated networks.
#[derive(Debug)]
pub enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Other(Box<dyn ByteStream>),
}

/// Any bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + std::fmt::Debug + Send + Sync + Unpin> ByteStream for T {}

/// A connection that is ready for HTTP.
#[derive(Debug)]
pub enum Stream {
    Plain(Socket),
    Tls(Box<TlsStream<Socket>>),
}

impl Socket {
    /// Sets a TCP connection up for low latency, whichever side has opened it.
    pub(crate) fn tcp(stream: TcpStream) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        // A kernel without the option only delays pings and signs of progress.
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        Ok(Self::Tcp(stream))
    }

    /// The remote address, which only TCP has.
    pub fn remote(&self) -> Option<SocketAddr> {
        match self {
            Socket::Tcp(stream) => {
                // A socket for both families shows IPv4 clients as ::ffff:a.b.c.d.
                let mut remote = stream.peer_addr().ok()?;
                remote.set_ip(remote.ip().to_canonical());
                Some(remote)
            }
            Socket::Unix(_) | Socket::Other(_) => None,
        }
    }

    /// Replaces the socket by a copy of it that the current runtime waits for.
    fn register_here(&mut self) -> io::Result<()> {
        match self {
            Socket::Tcp(stream) => {
                *stream = TcpStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
            }
            Socket::Unix(stream) => {
                *stream = UnixStream::from_std(stream.as_fd().try_clone_to_owned()?.into())?;
            }
            Socket::Other(_) => {}
        }
        Ok(())
    }

    /// Peeks whether the client starts a TLS handshake.
    async fn begins_with_handshake(&self) -> io::Result<bool> {
        let mut first = [0];
        let peeked = match self {
            Socket::Tcp(stream) => stream.peek(&mut first).await?,
            Socket::Unix(stream) => {
                let peek = || Ok(rustix::net::recv(stream, &mut first, RecvFlags::PEEK)?.0);
                stream.async_io(Interest::READABLE, peek).await?
            }
            // No listener produces this variant.
            Socket::Other(_) => return Ok(false),
        };
        Ok(peeked == 1 && first[0] == HANDSHAKE_RECORD)
    }
}

impl Stream {
    pub fn is_secure(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// The address of this end, which only TCP has.
    pub(crate) fn local_ip(&self) -> Option<IpAddr> {
        let local = SockRef::from(&self.descriptor()?).local_addr().ok()?;
        Some(local.as_socket()?.ip())
    }

    /// A simulated connection has none.
    pub(super) fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        let socket = match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => stream.get_ref().0,
        };
        match socket {
            Socket::Tcp(stream) => Some(stream.as_fd()),
            Socket::Unix(stream) => Some(stream.as_fd()),
            Socket::Other(_) => None,
        }
    }

    /// For a connection whose task has moved: each of its events would otherwise wake the runtime
    /// that it has left. That is also the only cost of a failure.
    pub(crate) fn register_here(&mut self) {
        let socket = match self {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => stream.get_mut().0,
        };
        if let Err(error) = socket.register_here() {
            tracing::debug!(%error, "failed to move a socket to another runtime");
        }
    }

    /// The names in the remote certificate. A listener asks for a certificate only if it verifies
    /// it.
    pub(crate) fn certified_names(&self) -> Option<Names> {
        let Stream::Tls(stream) = self else {
            return None;
        };
        Names::of(stream.get_ref().1.peer_certificates()?.first()?)
    }

    /// Performs the TLS handshake if one is due. On failure, logs the error and returns None.
    pub async fn open(socket: Socket, security: Security) -> Option<Self> {
        let (tls, either) = match security {
            Security::Plain => return Some(Stream::Plain(socket)),
            Security::Tls(tls) => (tls, false),
            Security::Either(tls) => (tls, true),
        };
        let remote = socket.remote();
        let mut server_name = String::new();
        let opened = async {
            if either && !in_time(socket.begins_with_handshake()).await? {
                return Ok(Stream::Plain(socket));
            }
            let secure = handshake(socket, &tls, &mut server_name).await?;
            Ok(Stream::Tls(Box::new(secure)))
        };
        let opened: io::Result<Stream> = opened.await;
        match opened {
            Ok(stream) => Some(stream),
            Err(error) => {
                log_rejection(tls.side(), remote, &server_name, &error);
                None
            }
        }
    }
}

async fn handshake(
    socket: Socket,
    tls: &Arc<Tls>,
    server_name: &mut String,
) -> io::Result<TlsStream<Socket>> {
    let remote = socket.remote();
    let hello = in_time(LazyConfigAcceptor::new(Acceptor::default(), socket)).await?;
    if let Some(name) = hello.client_hello().server_name() {
        name.clone_into(server_name);
    }
    let offered = hello.client_hello().named_groups().map(<[_]>::to_vec);
    let config = tls.server(&offered.unwrap_or_default()).await?;

    // The wait for a turn has no timeout. In a crowd, one would end each handshake just after the
    // member had paid for it.
    let answered = tls.handshakes.begin(|| hello.into_stream(config)).await;
    let stream = in_time(tls.handshakes.finish(answered)).await?;

    if let Some(remote) = remote
        && tls.checks_addresses()
        && let Some(presented) = stream.get_ref().1.peer_certificates()
        && let Some(names) = presented.first().and_then(Names::of)
    {
        let checked = tls.confirmed.check(names, remote.ip());
        in_time(checked.map_err(|why| io::Error::new(WRONG_ADDRESS, why))).await?;
    }
    Ok(stream.into())
}

async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed = tokio::time::timeout(HANDSHAKE_TIMEOUT, step).await;
    timed.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "i/o timeout")))
}

fn log_rejection(side: Side, remote: Option<SocketAddr>, server_name: &str, error: &io::Error) {
    let source = format!("{side:?} {:?}", remote.map(|remote| remote.ip()));
    let remote = remote.map_or_else(|| "@".to_owned(), |remote| remote.to_string());
    let error_text = tls::describe_error(error);
    // Health checks of load balancers connect and close at once.
    if error.kind() == io::ErrorKind::UnexpectedEof {
        tracing::debug!(remote_addr = %remote, server_name, side = side.name(), "connection closed before the TLS handshake");
        return;
    }
    let Some(suppressed) = REJECTIONS.pass(&source, &error_text, clock::now()) else {
        return;
    };

    match side {
        Side::Client | Side::Tool | Side::Discovery => tracing::warn!(
            "remote-addr" = %remote, "server-name" = server_name, error = %error_text, suppressed,
            "rejected connection on client endpoint"
        ),
        Side::Peer => tracing::warn!(
            "remote-addr" = %remote, "server-name" = server_name, error = %error_text, suppressed,
            advice = (error.kind() == WRONG_ADDRESS).then(|| remedy_for_address("that peer")),
            "rejected connection on peer endpoint"
        ),
    }
}

/// Calls the same method on whichever stream it is.
macro_rules! either {
    ($self:expr, $enum:ident :: { $($variant:ident),+ }, $stream:ident => $call:expr) => {
        match $self.get_mut() {
            $($enum::$variant($stream) => {
                let $stream = Pin::new($stream);
                $call
            })+
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self, Socket::{Tcp, Unix, Other}, stream => stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self, Socket::{Tcp, Unix, Other}, stream => stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, Socket::{Tcp, Unix, Other}, stream => stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, Socket::{Tcp, Unix, Other}, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, Socket::{Tcp, Unix, Other}, stream => stream.poll_shutdown(cx))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self, Stream::{Plain, Tls}, stream => stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self, Stream::{Plain, Tls}, stream => stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, Stream::{Plain, Tls}, stream => stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, Stream::{Plain, Tls}, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, Stream::{Plain, Tls}, stream => stream.poll_shutdown(cx))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::runtime::Builder;

    use super::*;

    async fn connections() -> io::Result<[[Socket; 2]; 2]> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let near = TcpStream::connect(listener.local_addr()?).await?;
        let tcp = [near, listener.accept().await?.0].map(Socket::Tcp);
        Ok([tcp, <[_; 2]>::from(UnixStream::pair()?).map(Socket::Unix)])
    }

    #[test]
    fn a_moved_connection_keeps_its_bytes_and_needs_nothing_of_its_old_runtime() {
        let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
        let (old, new) = (runtime(), runtime());
        for sockets in old.block_on(connections()).unwrap() {
            let [mut near, mut far] = sockets.map(Stream::Plain);
            old.block_on(near.write_u8(1)).unwrap();
            new.block_on(async {
                near.register_here();
                far.register_here();
                let both = async { tokio::try_join!(far.read_u16(), near.write_u8(2)) };
                let read = tokio::time::timeout(Duration::from_mins(1), both).await;
                assert_eq!(read.unwrap().unwrap().0, 0x0102);
            });
        }
    }
}
