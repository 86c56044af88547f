//! Opens TCP listeners as Go does: dual-stack on a wildcard address, and with TCP keepalive.
//!
//! etcd: client/pkg/transport/keepalive_listener.go, and Go's net.Listen.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tokio::net::TcpListener;

use crate::config::Config;
use crate::transport::net::url::Endpoint;

/// The kernel lowers this to `net.core.somaxconn`, which is what etcd uses.
const BACKLOG: i32 = i32::MAX;
/// A dead client's connection, with its watches, is closed after 30 + 9 x 15 seconds.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(15))
    .with_retries(9);

/// Listens on `host`, which is an address or "localhost".
pub(super) fn listen(host: &str, port: u16, config: &Config) -> io::Result<TcpListener> {
    let address = resolve(host, port)?;
    let open = |address, dual_stack| open(address, dual_stack, config.reuse_port);
    let socket = if address.ip().is_unspecified() && !other_family_has_url(address, config) {
        open_wildcard(address, open)?
    } else {
        open(address, false)?
    };
    TcpListener::from_std(socket.into())
}

/// Listens on the only address of a process.
pub(crate) fn listen_alone(address: SocketAddr) -> io::Result<TcpListener> {
    let open = |address, dual_stack| open(address, dual_stack, false);
    let socket = if address.ip().is_unspecified() {
        open_wildcard(address, open)?
    } else {
        open(address, false)?
    };
    TcpListener::from_std(socket.into())
}

/// Prefers IPv4, as Go does.
fn resolve(host: &str, port: u16) -> io::Result<SocketAddr> {
    let found = (host, port).to_socket_addrs()?;
    let ip = found
        .map(|at| at.ip().to_canonical())
        .min_by_key(IpAddr::is_ipv6);
    Ok((ip.ok_or(io::ErrorKind::AddrNotAvailable)?, port).into())
}

/// Whether another URL has this port in the other address family, as with `0.0.0.0:2379` and
/// `[::1]:2379`. A dual-stack socket would conflict with it.
fn other_family_has_url(address: SocketAddr, config: &Config) -> bool {
    let lists = [
        &config.listen_client_urls,
        &config.listen_client_http_urls,
        &config.listen_metrics_urls,
        &config.listen_peer_urls,
    ];
    lists.into_iter().flatten().any(|url| match url.endpoint() {
        Ok(Endpoint::Tcp { host, port }) if port != 0 && port == address.port() => {
            resolve(&host, port).is_ok_and(|other| other.is_ipv4() != address.is_ipv4())
        }
        _ => false,
    })
}

/// Opens a dual-stack socket, or an IPv4 socket if IPv6 is unavailable.
fn open_wildcard<S>(
    asked: SocketAddr,
    open: impl Fn(SocketAddr, bool) -> io::Result<S>,
) -> io::Result<S> {
    match open((Ipv6Addr::UNSPECIFIED, asked.port()).into(), true) {
        Err(error) if asked.is_ipv4() || error.kind() != io::ErrorKind::AddrInUse => {
            let socket = open((Ipv4Addr::UNSPECIFIED, asked.port()).into(), false)?;
            tracing::info!(address = %asked, %error, "cannot listen on IPv6; listening on IPv4 only");
            Ok(socket)
        }
        opened => opened,
    }
}

fn open(address: SocketAddr, dual_stack: bool, reuse_port: bool) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    if address.is_ipv6() {
        // Set either way: the default is the host's net.ipv6.bindv6only.
        socket.set_only_v6(!dual_stack)?;
    }
    // Always set, as in Go, so that a restart need not wait for connections in TIME_WAIT.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    // Accepted connections inherit it.
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn a_wildcard_covers_both_families_or_ipv4_on_a_host_without_ipv6() {
        let (both, ipv4) = (Some(("[::]:1", true)), Some(("0.0.0.0:1", false)));
        for (asked, ipv6_fails, expected) in [
            ("0.0.0.0:1", None, both),
            ("[::]:1", None, both),
            ("0.0.0.0:1", Some(Errno::AFNOSUPPORT), ipv4),
            ("[::]:1", Some(Errno::AFNOSUPPORT), ipv4),
            ("[::]:1", Some(Errno::ADDRNOTAVAIL), ipv4),
            ("0.0.0.0:1", Some(Errno::ADDRINUSE), ipv4),
            ("[::]:1", Some(Errno::ADDRINUSE), None),
        ] {
            let opened = open_wildcard(asked.parse().unwrap(), |at, dual_stack| match ipv6_fails {
                Some(errno) if at.is_ipv6() => Err(errno.into()),
                _ => Ok((at, dual_stack)),
            });
            let expected = expected.map(|(at, dual_stack)| (at.parse().unwrap(), dual_stack));
            assert_eq!(opened.ok(), expected, "{asked} {ipv6_fails:?}");
        }
    }

    #[tokio::test]
    async fn accepted_connections_have_a_keepalive_timer() {
        let socket = open(resolve("127.0.0.1", 0).unwrap(), false, false).unwrap();
        let listener = TcpListener::from_std(socket.into()).unwrap();
        let _client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let accepted = socket2::SockRef::from(&accepted);
        assert!(accepted.keepalive().unwrap());
        assert_eq!(accepted.tcp_keepalive_time().unwrap().as_secs(), 30);
        assert_eq!(accepted.tcp_keepalive_interval().unwrap().as_secs(), 15);
    }
}
