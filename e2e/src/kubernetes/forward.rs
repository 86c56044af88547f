//! Forwards a loopback port of the host into a cluster's network namespace.
//!
//! A socket belongs to the namespace in which it was created, so one process can listen outside and
//! connect inside. The host's network configuration stays untouched.

use std::net::{SocketAddr, TcpListener as StdListener};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::net::{TcpListener, TcpStream};

use crate::host::netns::{self, NetworkNamespace};
use crate::host::paths;
use crate::host::process::{Process, Program};
use crate::servers::store_server::free_port;

/// Starts a forwarder from a free loopback port to `to`, and returns its process and address.
pub fn start(
    state: &Path,
    name: &str,
    namespace: &NetworkNamespace,
    to: SocketAddr,
) -> Result<(Process, SocketAddr)> {
    // The caller needs the port, so it is chosen here. A forwarder that cannot bind it logs the
    // error and exits.
    let listen = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let process = Program::new(name, paths::harness_binary()?)
        .argument("forward")
        .argument(format!("--namespace={}", namespace.path().display()))
        .argument(format!("--listen={listen}"))
        .argument(format!("--to={to}"))
        .start(state)?;
    crate::wait::wait_for_blocking(&format!("{name} listens"), Duration::from_mins(1), || {
        process.check()?;
        Ok(std::net::TcpStream::connect(listen).is_ok().then_some(()))
    })?;
    Ok((process, listen))
}

/// The forwarder itself: the hidden subcommand `forward`. Returns only with an error.
pub fn run(namespace: &Path, listen: SocketAddr, to: SocketAddr) -> Result<()> {
    let outside = StdListener::bind(listen).with_context(|| format!("listening on {listen}"))?;
    outside.set_nonblocking(true)?;
    // From here on every new socket of this thread belongs to the namespace.
    netns::enter(namespace)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async move {
        let outside = TcpListener::from_std(outside)?;
        loop {
            let (mut client, _) = outside.accept().await?;
            tokio::spawn(async move {
                // If the server is down, the client sees its connection close.
                if let Ok(mut server) = TcpStream::connect(to).await {
                    // Nagle's algorithm would delay small messages.
                    let _ = (client.set_nodelay(true), server.set_nodelay(true));
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                }
            });
        }
    })
}
