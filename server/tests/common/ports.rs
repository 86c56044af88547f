//! Ports for servers of tests: no two tests get the same, in one process or in several, and no outgoing connection takes one.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use socket2::{Domain, Socket, Type};

/// Below the range from which the kernel takes ports of outgoing connections, and beside that of the suites in `e2e`.
const PORTS: Range<u16> = 2_500..14_500;
const BLOCK_PORTS: u16 = 100;

/// Ports that belong to this process until it ends, also while a server restarts and nothing listens on them.
struct Block {
    /// Bound to the block's first number: a lock between processes, which the kernel releases.
    _claim: UdpSocket,
    unused: Range<u16>,
}

static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());

pub(crate) fn free_port() -> u16 {
    let mut blocks = BLOCKS.lock().unwrap();
    loop {
        match blocks.last_mut().and_then(|block| block.unused.next()) {
            Some(port) if is_free(port) => return port,
            Some(_) => {}
            None => blocks.push(claim_block().expect("a block of ports is free")),
        }
    }
}

fn claim_block() -> Option<Block> {
    PORTS.step_by(BLOCK_PORTS.into()).find_map(|first| {
        Some(Block {
            _claim: UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?,
            unused: first..first + BLOCK_PORTS,
        })
    })
}

/// Binds without listening. A child that another test is just starting holds a copy of this socket until its exec, and a listening
/// one would keep the server off the port.
fn is_free(port: u16) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())
        .is_ok()
}
