//! Hands out loopback ports that no other test gets, in this process or in another.
//!
//! A process claims ports in blocks and keeps them until it exits, so a port stays reserved while
//! its server restarts.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// Below the kernel's ephemeral range, so that no outgoing connection takes one of them.
const PORTS: Range<u16> = 2_500..20_000;
const BLOCK_PORTS: u16 = 100;
/// A process that has used this many blocks reuses its oldest ports, so that a long run leaves
/// ports for other processes.
const BLOCKS_MAX: usize = 20;

struct Pool {
    /// A UDP socket on the first port of each block: a lock between processes, which the kernel
    /// releases at exit.
    claims: Vec<UdpSocket>,
    unused: Range<u16>,
    /// Oldest first.
    used: VecDeque<u16>,
}

impl Pool {
    const fn new() -> Self {
        Self {
            claims: Vec::new(),
            unused: 0..0,
            used: VecDeque::new(),
        }
    }

    fn next_free(&mut self) -> Option<u16> {
        PORTS
            .map_while(|_| self.next_candidate())
            .find(|port| is_free(*port))
    }

    fn next_candidate(&mut self) -> Option<u16> {
        if self.unused.is_empty() && self.claims.len() < BLOCKS_MAX {
            let (claim, first) = PORTS.step_by(BLOCK_PORTS.into()).find_map(|first| {
                Some((UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?, first))
            })?;
            self.claims.push(claim);
            self.unused = first..first + BLOCK_PORTS;
        }
        let port = self.unused.next().or_else(|| self.used.pop_front())?;
        self.used.push_back(port);
        Some(port)
    }
}

/// Reserves a TCP port on 127.0.0.1. Panics if the whole range is taken.
pub fn free_port() -> u16 {
    static POOL: Mutex<Pool> = Mutex::new(Pool::new());
    let mut pool = POOL.lock().unwrap_or_else(PoisonError::into_inner);
    pool.next_free()
        .unwrap_or_else(|| panic!("no free loopback port in {PORTS:?}"))
}

/// `http://127.0.0.1:<port>`.
pub fn local_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Binds without listening. A child that another test is just starting holds a copy of this socket
/// until its exec, and a listening socket would keep the server off the port.
fn is_free(port: u16) -> bool {
    let bind = |socket: Socket| {
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
    };
    Socket::new(Domain::IPV4, Type::STREAM, None)
        .and_then(bind)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_long_run_never_gets_a_port_that_is_in_use_or_reserved_elsewhere() {
        let (mut pool, mut other) = (Pool::new(), Pool::new());
        let reserved = other.next_free().unwrap();
        let in_use = pool.next_free().unwrap();
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, in_use)).unwrap();
        for _ in PORTS {
            let port = pool.next_free().unwrap();
            assert!(port != reserved && port != in_use, "{port}");
        }
        assert_eq!(pool.claims.len(), BLOCKS_MAX);
    }
}
