//! Simulated clients: each sends one KV request at a time to a random member and records it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::kv_client::KvClient;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::churn;
use crate::findings::Findings;
use crate::history::{History, Reply, Request};
use crate::net;

pub(crate) const KEY_PREFIX: &str = "k";
const KEYS: usize = 3;
/// The longest pause between two requests of a client.
const PAUSE_MILLIS_MAX: u64 = 80;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a client waits for a connection, and for the answer to a ping.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);
const PING_INTERVAL: Duration = Duration::from_millis(1250);

/// The state that all clients of a run share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    pub(crate) history: History,
    pub(crate) churn: Mutex<churn::Tally>,
    /// The host names of the members that take requests.
    pub(crate) members: Mutex<Vec<String>>,
    /// Replaces the usual timeout of a request.
    pub(crate) patience: Mutex<Option<Duration>>,
    /// The next request is a put with a value that is this much longer, unless it is 0.
    pub(crate) padding: AtomicUsize,
    /// No request is sent while this is set.
    pub(crate) rests: AtomicBool,
    pub(crate) stop: AtomicBool,
}

impl Shared {
    pub(crate) fn patience(&self) -> Duration {
        self.patience.lock().unwrap_or(REQUEST_TIMEOUT)
    }
}

pub(crate) async fn run(
    number: usize,
    seed: u64,
    shared: Arc<Shared>,
    findings: Arc<Findings>,
) -> turmoil::Result {
    let mut rng = StdRng::seed_from_u64(seed ^ ((number as u64 + 1) << 40));
    let mut clients: BTreeMap<String, KvClient<Channel>> = BTreeMap::new();
    // The last mod revision that this client saw for each key, for its compare-and-swaps.
    let mut seen = BTreeMap::new();
    let mut written = 0;
    while !shared.stop.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(
            rng.random_range(0..=PAUSE_MILLIS_MAX),
        ))
        .await;
        if shared.rests.load(Ordering::Relaxed) {
            continue;
        }
        let member = {
            let members = shared.members.lock();
            members[rng.random_range(0..members.len())].clone()
        };
        let client = clients
            .entry(member)
            .or_insert_with_key(|member| KvClient::new(connect(member)));
        let key = format!("{KEY_PREFIX}{}", rng.random_range(0..KEYS));
        written += 1;
        let padding = shared.padding.swap(0, Ordering::Relaxed);
        let value = format!("c{number}-{written}") + &".".repeat(padding);
        let request = match rng.random_range(0..100) {
            _ if padding > 0 => Request::Put { key, value },
            0..40 => Request::Put { key, value },
            40..70 => Request::Get { key },
            70..90 => Request::Swap {
                at: seen.get(&key).copied().unwrap_or(0),
                key,
                value,
            },
            _ => Request::Delete { key },
        };
        let op = shared.history.begin(request.clone());
        let answer = tokio::time::timeout(shared.patience(), send(client, &request)).await;
        let reply = match answer {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) | Err(_) => Reply::Unknown,
        };
        match (&request, &reply) {
            (Request::Put { key, .. } | Request::Swap { key, .. }, Reply::Wrote(at))
            | (Request::Get { key } | Request::Swap { key, .. }, Reply::Read(_, Some((at, _)))) => {
                seen.insert(key.clone(), *at);
            }
            (Request::Get { key } | Request::Swap { key, .. }, Reply::Read(_, None))
            | (Request::Delete { key }, Reply::Wrote(_)) => {
                seen.insert(key.clone(), 0);
            }
            _ => {}
        }
        shared.history.end(op, reply, &findings);
    }
    Ok(())
}

/// Pings only during a call. As in etcd, a member disconnects an idle client that pings.
pub(crate) fn connect(member: &str) -> Channel {
    let endpoint = Endpoint::from_shared(net::url(member))
        .unwrap()
        .connect_timeout(CONNECTION_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(CONNECTION_TIMEOUT);
    net::channel(&endpoint)
}

async fn send(client: &mut KvClient<Channel>, request: &Request) -> Result<Reply, Status> {
    let revision = |header: Option<pb::ResponseHeader>| header.map_or(0, |header| header.revision);
    match request {
        Request::Put { key, value } => {
            let response = client.put(put(key, value)).await?.into_inner();
            Ok(Reply::Wrote(revision(response.header)))
        }
        Request::Get { key } => {
            let response = client.range(get(key)).await?.into_inner();
            Ok(Reply::Read(revision(response.header), found(&response.kvs)))
        }
        Request::Delete { key } => {
            let request = pb::DeleteRangeRequest {
                key: key.clone().into(),
                ..Default::default()
            };
            let response = client.delete_range(request).await?.into_inner();
            let revision = revision(response.header);
            Ok(match response.deleted {
                0 => Reply::Read(revision, None),
                _ => Reply::Wrote(revision),
            })
        }
        Request::Swap { key, at, value } => {
            let response = client.txn(swap(key, *at, value)).await?.into_inner();
            let revision = revision(response.header);
            if response.succeeded {
                return Ok(Reply::Wrote(revision));
            }
            let read = response.responses.first();
            let read = match read.and_then(|read| read.response.as_ref()) {
                Some(pb::response_op::Response::ResponseRange(range)) => found(&range.kvs),
                _ => return Err(Status::internal("no range in the answer")),
            };
            Ok(Reply::Read(revision, read))
        }
    }
}

fn found(kvs: &[ballast_api::mvccpb::KeyValue]) -> Option<(i64, String)> {
    let kv = kvs.first()?;
    let value = String::from_utf8_lossy(&kv.value).into_owned();
    Some((kv.mod_revision, value))
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

fn swap(key: &str, at: i64, value: &str) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: pb::compare::CompareResult::Equal as i32,
        target: pb::compare::CompareTarget::Mod as i32,
        key: key.to_owned().into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(at)),
        ..Default::default()
    };
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(pb::request_op::Request::RequestPut(put(key, value)))],
        failure: vec![op(pb::request_op::Request::RequestRange(get(key)))],
    }
}
