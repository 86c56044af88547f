//! Writes and deletes the keys that watchers follow, and moves them between leases.

use ballast_api::etcdserverpb as pb;
use bytes::Bytes;
use pb::kv_client::KvClient;
use pb::request_op::Request;
use rand::RngExt;

use super::Client;

pub(super) const BUSY_KEYS: usize = 8;
const QUIET_KEYS: usize = 2;
const VALUE_BYTES_MAX: usize = 100;

/// A stream's mailbox is full at 4 MiB. It counts all values of a revision twice, even those that
/// its watchers do not get. So eight of these transactions fill it.
const FLOOD_VALUE_BYTES: usize = 256 << 10;
const FLOOD_TXNS: usize = 12;
/// The watched value in each of them. The first two fill the window of a stalled stream.
pub(super) const FLOOD_EVENT_BYTES: usize = 1 << 10;

pub(super) async fn write(mut client: Client) {
    while client.pause(0..=80).await {
        let request = any_write(&mut client);
        send(&mut client, request).await;
    }
}

/// Writes so much that a watcher of `w/` which does not read falls behind.
pub(super) async fn flood(client: &mut Client) {
    const KEY: &str = "z/large";
    for _ in 0..FLOOD_TXNS {
        // The large value crosses the network only once.
        let exists = client.findings.expected().model.current(KEY.as_bytes());
        let large = match exists {
            None => put(KEY, FLOOD_VALUE_BYTES),
            Some(_) => pb::PutRequest {
                ignore_value: true,
                ..put(KEY, 0)
            },
        };
        let watched = put(&busy_key(client), FLOOD_EVENT_BYTES);
        send(client, txn([large, watched].map(Request::RequestPut))).await;
    }
    send(client, delete(KEY, "")).await;
}

fn any_write(client: &mut Client) -> Request {
    let key = busy_key(client);
    let quiet_key = format!("q/{}", client.rng.random_range(0..QUIET_KEYS));
    let value_bytes = client.rng.random_range(1..=VALUE_BYTES_MAX);

    match client.rng.random_range(0..100) {
        0..15 => Request::RequestPut(put(&key, value_bytes)),
        15..50 => Request::RequestPut(leased_put(client, &key)),
        50..65 => Request::RequestPut(partial_put(client, &key)),
        65..73 => delete(&key, ""),
        73..77 => {
            // The range may be empty.
            let other = busy_key(client);
            delete(key.as_str().min(&other), key.as_str().max(&other))
        }
        77..85 => {
            let first = client.rng.random_range(0..BUSY_KEYS - 2);
            let keys = (first..first + 3).map(|number| format!("w/{number}"));
            txn(keys.map(|key| Request::RequestPut(leased_put(client, &key))))
        }
        // Only nested transactions can write a key twice in one revision.
        85..90 => {
            let first = txn([Request::RequestPut(put(&key, value_bytes))]);
            txn([first, txn([delete(&key, "")])])
        }
        90..96 => Request::RequestPut(put(&quiet_key, value_bytes)),
        _ => delete(&quiet_key, ""),
    }
}

fn busy_key(client: &mut Client) -> String {
    format!("w/{}", client.rng.random_range(0..BUSY_KEYS))
}

/// A put with any of the leases that exist.
fn leased_put(client: &mut Client, key: &str) -> pb::PutRequest {
    let choice = client.rng.random_range(0..1000);
    let lease = client.findings.expected().model.any_lease(choice);
    pb::PutRequest {
        lease: lease.unwrap_or_default(),
        ..put(key, client.rng.random_range(1..=VALUE_BYTES_MAX))
    }
}

/// A put that keeps the key's value, its lease, or both.
fn partial_put(client: &mut Client, key: &str) -> pb::PutRequest {
    let mut request = leased_put(client, key);
    let keeps_both = client.rng.random_bool(0.4);
    let keeps_value = client.rng.random_bool(0.5);
    if keeps_both || keeps_value {
        (request.ignore_value, request.value) = (true, Bytes::new());
    }
    if keeps_both || !keeps_value {
        (request.ignore_lease, request.lease) = (true, 0);
    }
    request
}

/// The revisions in an event tell it from others, so the value needs only its length.
pub(super) fn put(key: &str, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; value_bytes].into(),
        ..Default::default()
    }
}

pub(super) fn delete(key: &str, end: &str) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        ..Default::default()
    })
}

fn txn(requests: impl IntoIterator<Item = Request>) -> Request {
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    Request::RequestTxn(pb::TxnRequest {
        success: requests.into_iter().map(op).collect(),
        ..Default::default()
    })
}

pub(super) async fn send(client: &mut Client, request: Request) {
    let mut kv = KvClient::new(client.channel());
    match request {
        Request::RequestPut(put) => _ = client.call("put", kv.put(put)).await,
        Request::RequestDeleteRange(range) => {
            _ = client.call("delete", kv.delete_range(range)).await;
        }
        Request::RequestTxn(txn) => _ = client.call("txn", kv.txn(txn)).await,
        Request::RequestRange(_) => unreachable!("a writer does not read"),
    }
}
