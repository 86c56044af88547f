//! Gives a member with little memory many watchers whose events it must convert for each of them.
//!
//! Watchers that stop reading may lose their connections. The member must keep to its limit, and
//! must serve the writer.

use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::checks::small_members::{self, watch_memory};
use ballast_e2e::load::requests::{key, put, random_bytes, watch_prefix};
use ballast_e2e::servers::store_server::StoreServer;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tonic::Streaming;
use tonic::codec::CompressionEncoding::Gzip;

const WATCHERS: usize = 200;
const WRITES: usize = 30;
const KEYS_PER_WRITE: u64 = 20;
const VALUE_BYTES: usize = 50_000;
const PREFIX: &str = "/t";
const WATCH_PREFIX: &str = r#"{"create_request":{"key":"L3Q=","range_end":"L3U="}}"#;
const REQUEST_HEAD: &str = "/v3/watch HTTP/1.1\r\nHost: localhost\r\n";

#[tokio::test]
async fn watchers_over_http_fit_the_memory() -> Result<()> {
    let length = WATCH_PREFIX.len();
    let request = format!("POST {REQUEST_HEAD}Content-Length: {length}\r\n\r\n{WATCH_PREFIX}");
    write_beside(async |member| watch_as_json(member, request.as_bytes()).await).await
}

#[tokio::test]
async fn watchers_over_websockets_fit_the_memory() -> Result<()> {
    let handshake = format!(
        "GET {REQUEST_HEAD}Connection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    // A whole text message, whose mask of zeros changes nothing.
    let header = [0x81, 0x80 | WATCH_PREFIX.len() as u8, 0, 0, 0, 0];
    let request = [handshake.as_bytes(), &header, WATCH_PREFIX.as_bytes()].concat();
    write_beside(async |member| watch_as_json(member, &request).await).await
}

#[tokio::test]
async fn watchers_with_gzip_fit_the_memory() -> Result<()> {
    write_beside(watch_with_gzip).await
}

#[tokio::test]
async fn no_watcher_is_disconnected_while_it_waits_for_its_turn() -> Result<()> {
    let members = small_members::start().await?;
    let watchers = try_join_all((0..WATCHERS).map(|_| watch_with_gzip(&members.all[0]))).await?;

    // Once it is compressed, this value takes next to no memory.
    let write = pb::PutRequest {
        key: PREFIX.into(),
        value: vec![0; 1_000_000].into(),
        ..Default::default()
    };
    members.all[0].client()?.kv.put(write).await?;
    for mut watcher in watchers {
        ensure!(
            watcher
                .message()
                .await?
                .is_some_and(|response| response.events.len() == 1)
        );
    }
    Ok(())
}

async fn watch_with_gzip(member: &StoreServer) -> Result<Streaming<pb::WatchResponse>> {
    let mut client = member
        .client()?
        .watch
        .send_compressed(Gzip)
        .accept_compressed(Gzip);
    let requests = stream::iter([watch_prefix(PREFIX)]).chain(stream::pending());
    let mut responses = client.watch(requests).await?.into_inner();
    ensure!(
        responses
            .message()
            .await?
            .is_some_and(|first| first.created)
    );
    Ok(responses)
}

/// Sends the request, and reads until the watch has been created.
async fn watch_as_json(member: &StoreServer, request: &[u8]) -> Result<TcpStream> {
    let mut socket = TcpStream::connect(member.endpoint().trim_start_matches("http://")).await?;
    socket.write_all(request).await?;

    let (mut reader, mut response) = (BufReader::new(socket), Vec::new());
    while !response.ends_with(br#""created":true}"#) {
        let read = reader.read_until(b'}', &mut response).await?;
        ensure!(read > 0, "no watch: {}", response.escape_ascii());
    }
    Ok(reader.into_inner())
}

async fn write_beside<W>(watch: impl AsyncFn(&StoreServer) -> Result<W>) -> Result<()> {
    let members = small_members::start().await?;
    let mut watchers = Vec::new();
    for _ in 0..WATCHERS {
        watchers.push(watch(&members.all[0]).await?);
    }

    let mut client = members.all[0].client()?;
    let writes = async {
        for _ in 0..WRITES {
            let write = |number| put(key(PREFIX, number), random_bytes(VALUE_BYTES));
            let txn = pb::TxnRequest {
                success: (0..KEYS_PER_WRITE).map(write).collect(),
                ..Default::default()
            };
            client.kv.txn(txn).await?;
        }
        Ok(())
    };
    tokio::select! {
        written = writes => written,
        failed = watch_memory(&members, Duration::MAX) => failed.map(drop),
    }
}
