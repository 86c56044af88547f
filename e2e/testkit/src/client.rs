//! gRPC clients for a running member, and helpers for their requests and errors.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::{CLUSTER_VERSION, etcdserverpb as pb};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::wait::{TIMEOUT, wait_for};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A range over a large keyspace arrives as one message.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// etcd's services over one connection, which reconnects after a failure.
#[derive(Clone, Debug)]
pub struct Client {
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub watch: WatchClient<Channel>,
    pub maintenance: MaintenanceClient<Channel>,
    pub cluster: ClusterClient<Channel>,
    pub channel: Channel,
}

impl Client {
    /// A client that connects on first use. `address` is `host:port`, with or without `http://`.
    pub fn at(address: &str) -> Result<Self> {
        Ok(Self::over(endpoint(address)?.connect_lazy()))
    }

    /// Like [`Self::at`], with a client-side timeout on each request.
    pub fn with_timeout(address: &str, timeout: Duration) -> Result<Self> {
        Ok(Self::over(
            endpoint(address)?.timeout(timeout).connect_lazy(),
        ))
    }

    /// Connects before it returns.
    pub async fn connect(address: &str) -> Result<Self> {
        let endpoint = endpoint(address)?.connect_timeout(TIMEOUT);
        Ok(Self::over(endpoint.connect().await?))
    }

    pub fn over(channel: Channel) -> Self {
        Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX),
            maintenance: MaintenanceClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            channel,
        }
    }

    pub async fn status(&self) -> Result<pb::StatusResponse, Status> {
        let response = self
            .maintenance
            .clone()
            .status(pb::StatusRequest {})
            .await?;
        Ok(response.into_inner())
    }

    /// The store's revision, from a linearizable read.
    pub async fn current_revision(&self) -> Result<i64> {
        let request = pb::RangeRequest {
            key: "/".into(),
            ..Default::default()
        };
        let response = self.kv.clone().range(request).await?.into_inner();
        Ok(response.header.context("no response header")?.revision)
    }

    /// Sends a linearizable read, as `etcdctl endpoint health` does.
    pub async fn check_health(&self) -> Result<(), Status> {
        let request = pb::RangeRequest {
            key: "health".into(),
            ..Default::default()
        };
        self.kv.clone().range(request).await.map(drop)
    }

    /// Waits until the member reports this release's storage version. For a moment after it becomes
    /// healthy, a new etcd reports an older version and a new Ballast none.
    pub async fn wait_storage_version(&self) -> Result<()> {
        wait_for("the storage version", TIMEOUT, || async {
            Ok((self.status().await?.storage_version == CLUSTER_VERSION).then_some(()))
        })
        .await
    }
}

fn endpoint(address: &str) -> Result<Endpoint> {
    let url = format!("http://{}", address.trim_start_matches("http://"));
    Ok(Endpoint::from_shared(url)?.connect_timeout(CONNECT_TIMEOUT))
}

/// A request of Ballast's peer protocol, from member `from` to the member that sent the header
/// `to`.
pub fn peer_request<T>(message: T, from: u64, to: &pb::ResponseHeader) -> Request<T> {
    let mut request = Request::new(message);
    for (name, id) in [
        ("ballast-cluster", to.cluster_id),
        ("ballast-from", from),
        ("ballast-to", to.member_id),
    ] {
        let value = format!("{id:x}")
            .parse()
            .expect("hex digits are valid metadata");
        request.metadata_mut().insert(name, value);
    }
    request
}

/// Asserts that a request failed with exactly this code and message.
#[track_caller]
pub fn refused<T: Debug>(result: Result<T, Status>, code: Code, message: &str) {
    let status = result.expect_err("the request must fail");
    assert_eq!((status.code(), status.message()), (code, message));
}
