//! Clients that stop reading are reset when memory is short, wherever their bytes wait.
//!
//! Not here: thousands of them under a real memory limit (`e2e/tests/fault/frozen.rs`).

use std::net::SocketAddr;

use ballast_testkit::frozen::{Frozen, Protocol};
use ballast_testkit::wait::eventually;
use futures::future::try_join_all;

use crate::harness::{Server, get, put};

const FLAGS: [&str; 1] = ["--connection-memory-bytes=1048576"];
const CLIENTS: usize = 60;
/// A socket takes such a value at once. Those of all clients exceed the limit.
const VALUE_BYTES: usize = 30_000;

fn address(server: &Server) -> SocketAddr {
    server.url().trim_start_matches("http://").parse().unwrap()
}

async fn wait_for_a_reset(clients: &[Frozen]) {
    eventually("a frozen client is reset", || async {
        clients.iter().any(Frozen::is_reset).then_some(())
    })
    .await;
}

async fn freeze_watchers(protocol: Protocol) {
    let server = Server::start_with(&FLAGS);
    let mut sound = server.kv().await;
    sound.put(put("large", vec![7; 900_000])).await.unwrap();
    let watch = |key| Frozen::watch(address(&server), protocol, key);
    let idle = watch("quiet").await.unwrap();
    let watchers = try_join_all((0..CLIENTS).map(|_| watch("k")))
        .await
        .unwrap();

    sound.put(put("k", vec![7; VALUE_BYTES])).await.unwrap();
    wait_for_a_reset(&watchers).await;
    eventually("a stall is logged", || async {
        server
            .log()
            .contains("closing one that has stalled")
            .then_some(())
    })
    .await;

    sound.range(get("large")).await.unwrap();
    assert!(!idle.is_reset());
}

#[tokio::test]
async fn watchers_with_full_sockets_are_reset_and_a_larger_reader_is_served() {
    freeze_watchers(Protocol::Json).await;
}

#[tokio::test]
async fn watchers_with_closed_windows_are_reset_and_a_larger_reader_is_served() {
    freeze_watchers(Protocol::Grpc { window_bytes: 1000 }).await;
}

#[tokio::test]
async fn a_response_counts_in_its_socket_after_the_connection_has_been_served() {
    let server = Server::start_with(&FLAGS);
    server
        .kv()
        .await
        .put(put("k", vec![7; VALUE_BYTES]))
        .await
        .unwrap();

    let mut readers = Vec::new();
    for _ in 0..CLIENTS {
        readers.push(Frozen::get(address(&server), "k").await.unwrap());
    }
    wait_for_a_reset(&readers).await;
    eventually("an eviction is logged", || async {
        server.log().contains("held-bytes").then_some(())
    })
    .await;
}
