//! The clients that cause trouble: those that stall, read slowly or flood.
//!
//! Their requests may fail, as their member may be broken or stopped. A client returns an error
//! only if it was wronged in a way that the manual rules out.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::ChangesRequest;
use ballast_api::codec::encode_framed;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::http::get;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt, stream};
use h2::{RecvStream, SendStream};
use pb::watch_request::RequestUnion;
use prost::Message;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::plan::Trouble;
use super::world::COLD_KEYS;

/// The pause after a failure, which keeps a client of a stopped member from spinning.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const STEADY_BYTES_PER_SECOND: f64 = 80_000.0;
const RANGE: &str = "etcdserverpb.KV/Range";
const RANGE_STREAM: &str = "etcdserverpb.KV/RangeStream";

type Outcome = Result<(), String>;

/// The member that a client troubles.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) endpoint: String,
    pub(super) tls_port: u16,
    /// Other clients hold the memory of its connections.
    pub(super) is_crowded: bool,
}

/// The clients of a trouble. Some troubles have none.
pub(super) fn of(trouble: Trouble, target: &Target, seed: u64) -> Vec<BoxFuture<'static, Outcome>> {
    let count = match trouble {
        Trouble::ChangeFeed | Trouble::LargeWrites | Trouble::LargeDelete => 1,
        Trouble::Keepalives | Trouble::WatchCreates | Trouble::RejectedConnections => 2,
        Trouble::UnreadSnapshots | Trouble::Lists | Trouble::Scrapes => 10,
        // Some runs have more than a member reads at once.
        Trouble::ClientReads => [8, 40][seed as usize % 5 % 2],
        Trouble::UnreadWatches | Trouble::UnreadLists | Trouble::UnfinishedRequests => 30,
        Trouble::SteadyReaders => 60,
        Trouble::Handshakes => 300,
        _ => 0,
    };
    let client = |number| run(trouble, target.clone(), number).boxed();
    (0..count).map(client).collect()
}

async fn run(trouble: Trouble, target: Target, number: usize) -> Outcome {
    let client = Client::at(&target.endpoint).unwrap();
    let list = [RANGE, RANGE_STREAM][number % 2];
    match trouble {
        Trouble::ChangeFeed => {
            let request = ChangesRequest::default();
            never_read(&target, "ballast.v1.Insight/Changes", &request).await
        }
        Trouble::UnreadWatches => never_read(&target, "etcdserverpb.Watch/Watch", &watch(4)).await,
        Trouble::UnreadLists => never_read(&target, list, &cold_range()).await,
        Trouble::UnreadSnapshots => {
            let request = pb::SnapshotRequest {};
            never_read(&target, "etcdserverpb.Maintenance/Snapshot", &request).await
        }
        Trouble::UnfinishedRequests => never_finish(&target).await,
        Trouble::SteadyReaders => read_steadily(&target, list).await,
        Trouble::ClientReads => repeat(|| read_cold_values(client.clone(), number)).await,
        Trouble::Handshakes => repeat(|| send_to_tls_port(&target, client_hello())).await,
        Trouble::RejectedConnections => repeat(|| send_to_tls_port(&target, vec![0; 64])).await,
        Trouble::Lists => repeat(|| async { client.kv.clone().range(cold_range()).await }).await,
        Trouble::LargeWrites => write_a_burst(client, target.is_crowded).await,
        Trouble::LargeDelete => delete_many_keys(client).await,
        Trouble::Keepalives => repeat(|| flood_with_keepalives(client.clone())).await,
        Trouble::WatchCreates => repeat(|| create_watches(client.clone())).await,
        Trouble::Scrapes => {
            let url = format!("http://{}/metrics", target.endpoint);
            repeat(|| get(&url)).await
        }
        _ => unreachable!("{trouble:?} has no clients"),
    }
}

async fn repeat<T, E, F: Future<Output = Result<T, E>>>(attempt: impl Fn() -> F) -> Outcome {
    loop {
        if attempt().await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn cold_range() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "cold/".into(),
        range_end: "cold0".into(),
        ..Default::default()
    }
}

fn watch(start_revision: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key: "cold/".into(),
        range_end: "cold0".into(),
        start_revision,
        ..Default::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    pb::WatchRequest { request_union }
}

fn large_put(number: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: format!("large/{number}").into(),
        value: vec![number as u8; 1_000_000].into(),
        ..Default::default()
    }
}

/// A call on a connection of its own, whose window opens only as its responses are read.
struct RawCall {
    requests: SendStream<Bytes>,
    response: h2::client::ResponseFuture,
}

impl RawCall {
    async fn begin(target: &Target, method: &str) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(&target.endpoint).await?;
        let (calls, connection) = h2::client::handshake(socket).await?;
        tokio::spawn(connection);

        let request = http::Request::post(format!("http://localhost/{method}"));
        let request = request
            .header("content-type", "application/grpc")
            .body(())?;
        let (response, requests) = calls.ready().await?.send_request(request, false)?;
        Ok(Self { requests, response })
    }

    async fn send(
        target: &Target,
        method: &str,
        request: &impl Message,
    ) -> anyhow::Result<RecvStream> {
        let mut call = Self::begin(target, method).await?;
        call.requests.send_data(encode_framed(request)?, true)?;
        Ok(call.response.await?.into_body())
    }
}

async fn never_read(target: &Target, method: &str, request: &impl Message) -> Outcome {
    let _unread = RawCall::send(target, method, request).await;
    pending().await
}

/// Sends half of a large write, and begins no handshake on the TLS port.
async fn never_finish(target: &Target) -> Outcome {
    let mut call = RawCall::begin(target, "etcdserverpb.KV/Put").await;
    if let Ok(call) = &mut call {
        let half = encode_framed(&large_put(0)).unwrap().slice(..500_000);
        let _ = call.requests.send_data(half, false);
    }
    let _silent = TcpStream::connect(("127.0.0.1", target.tls_port)).await;
    pending().await
}

/// The member may make this client wait, or refuse it. It must not take it for stalled.
async fn read_steadily(target: &Target, method: &str) -> Outcome {
    loop {
        if let Ok(mut responses) = RawCall::send(target, method, &cold_range()).await {
            while let Some(data) = responses.data().await {
                let bytes = match data {
                    Ok(data) => data.len(),
                    Err(error) if error.is_reset() => return Err(format!("{method}: {error}")),
                    Err(_) => break,
                };
                sleep(Duration::from_secs_f64(
                    bytes as f64 / STEADY_BYTES_PER_SECOND,
                ))
                .await;
                let _ = responses.flow_control().release_capacity(bytes);
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Reads one key after another, until one is not in memory.
async fn read_cold_values(mut client: Client, number: usize) -> Result<(), tonic::Status> {
    for key in (0..COLD_KEYS).skip(number * 47) {
        let request = pb::RangeRequest {
            key: format!("cold/{key:06}").into(),
            ..Default::default()
        };
        client.kv.range(request).await?;
    }
    Ok(())
}

fn client_hello() -> Vec<u8> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config
        .unwrap()
        .with_root_certificates(RootCertStore::empty());

    let name = "localhost".try_into().unwrap();
    let connection = ClientConnection::new(Arc::new(config.with_no_client_auth()), name);
    let mut hello = Vec::new();
    connection.unwrap().write_tls(&mut hello).unwrap();
    hello
}

/// Leaves once the member has answered, so only the member pays for a handshake.
async fn send_to_tls_port(target: &Target, bytes: Vec<u8>) -> std::io::Result<usize> {
    let mut socket = TcpStream::connect(("127.0.0.1", target.tls_port)).await?;
    socket.write_all(&bytes).await?;
    let answer = socket.read(&mut [0]).await;
    // The machine's ports would run out at full speed.
    sleep(Duration::from_millis(5)).await;
    answer
}

/// The burst is larger than all that the member's connections may hold, and must wait. Only a
/// crowded member may refuse it, because a write that waits needs memory too.
async fn write_a_burst(client: Client, is_crowded: bool) -> Outcome {
    let puts = (0..60).map(|number| {
        let mut kv = client.kv.clone();
        async move { kv.put(large_put(number)).await }
    });
    let mut refusals = join_all(puts).await.into_iter().filter_map(Result::err);
    let is_excused = |status: &Status| is_crowded && status.message().contains("three quarters");
    match refusals.find(|status| status.code() == Code::ResourceExhausted && !is_excused(status)) {
        Some(refusal) => Err(format!("a large write: {refusal}")),
        None => Ok(()),
    }
}

async fn delete_many_keys(mut client: Client) -> Outcome {
    let request = pb::DeleteRangeRequest {
        key: "many/".into(),
        range_end: "many0".into(),
        prev_kv: false,
    };
    let _ = client.kv.delete_range(request).await;
    Ok(())
}

async fn flood_with_keepalives(mut client: Client) -> Result<usize, tonic::Status> {
    let requests = stream::iter(1000..50_000).map(|id| pb::LeaseKeepAliveRequest { id });
    let responses = client.lease.lease_keep_alive(requests).await?;
    Ok(responses.into_inner().count().await)
}

async fn create_watches(mut client: Client) -> Result<usize, tonic::Status> {
    const WATCHES: usize = 5000;
    let responses = client
        .watch
        .watch(stream::repeat(watch(0)).take(WATCHES))
        .await?;
    Ok(responses.into_inner().take(WATCHES).count().await)
}
