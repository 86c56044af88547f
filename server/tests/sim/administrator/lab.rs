//! What the histories run on in the simulation: its members, its network, and the real tools.

use std::ffi::OsString;
use std::future::ready;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_storage::mvcc::Store;
use ballast_testkit::client::Client;
use ballast_testkit::wait::eventually;
use http::Uri;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Endpoint;
use turmoil::net::TcpStream;

pub(super) use super::server::Server;
use crate::{clock, net};

/// sled has threads of its own, with which no run would repeat.
pub(super) const OTHER_ENGINE: &str = "--storage-engine=redb";
/// `doctor` and `rebuild` connect through the operating system.
pub(super) const HAS_ONLINE_TOOLS: bool = false;

pub(super) fn server(name: &str) -> Server {
    Server::new(name)
}

pub(super) fn free_address(server: &Server) -> String {
    server.free_address()
}

pub(super) fn client(server: &Server, timeout: Duration) -> Client {
    let address = server.endpoint();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();

    // turmoil completes a connection only when it is accepted, so only once the member is ready.
    let endpoint = endpoint.timeout(timeout).connect_timeout(timeout);
    Client::over(net::channel(&endpoint))
}

/// Returns the status code and the body.
pub(super) async fn get(url: &str) -> Result<(u16, String)> {
    let url: Uri = url.parse()?;
    // Only a task of a host can use the network.
    let exchange = tokio::spawn(async move {
        let address = url.authority().context("the URL has no host")?.as_str();
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {} HTTP/1.0\r\nHost: {address}\r\n\r\n", url.path());
        stream.write_all(request.as_bytes()).await?;

        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    });

    let response = AbortOnDropHandle::new(exchange).await??;
    let (head, body) = response.split_once("\r\n\r\n").context("no response")?;
    let status = head.split(' ').nth(1).context("no status")?;
    Ok((status.parse()?, body.to_owned()))
}

/// Runs a tool that works on files. It prints to this process's output, so no text is returned.
pub(super) fn tool(arguments: &[&str]) -> (bool, String) {
    let arguments: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    let (seed, wall_clock) = (rand::random(), clock::wall());

    // On this thread, a tool's real waits could change what the members draw later.
    let running = std::thread::spawn(move || {
        ballast_seeded::seed_thread(seed);
        ballast_seeded::set_wall_clock(wall_clock);
        ballast_server::cli::run(arguments)
    });
    (running.join().unwrap() == ExitCode::SUCCESS, String::new())
}

/// Waits until the member has stored all that it has applied. A follower may apply a committed
/// entry before its own disk has it, and a kill here loses all that is not synced.
pub(super) async fn wait_for_disk(server: &Server) {
    let store = store_of(server);
    let applied = store.applied().index;
    let is_stored = || ready((store.durable().index >= applied).then_some(()));
    eventually("a write of the database", is_stored).await;
}

/// Writes what `snapshot save` would get. The member's own sender needs a thread.
pub(super) fn save_snapshot(server: &Server, file: &Path) {
    let store = store_of(server);
    let mut snapshot = store.snapshot(&|| true).unwrap().unwrap();

    let chunks = std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap());
    std::fs::write(file, chunks.collect::<Vec<_>>().concat()).unwrap();
}

fn store_of(server: &Server) -> Arc<Store> {
    let context = server.host.context.borrow();
    Arc::clone(&context.as_ref().expect("the member runs").store)
}

/// Like [`tool`], for a command that must succeed.
#[track_caller]
pub(super) fn run_tool(arguments: &[&str]) {
    assert!(tool(arguments).0, "{arguments:?} has failed");
}
