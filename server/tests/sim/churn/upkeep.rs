//! Compacts and defragments, and checks what members answer about the history that is left.

use std::collections::BTreeSet;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use rand::RngExt;

use super::{Client, SMALL_KEYS, writer};

/// Compacts a store whose only key is deleted, and checks its hash. That has rules of its own, and
/// the store is never empty again once the other clients have begun.
pub(super) async fn compact_everything_away(mut client: Client) {
    const KEY: &str = "w/0";
    while *client.history().end() == 1 && client.pause(0..=50).await {
        writer::send(&mut client, Request::RequestPut(writer::put(KEY, 1))).await;
    }
    writer::send(&mut client, writer::delete(KEY, "")).await;

    let head = *client.history().end();
    compact(&mut client, head).await;
    check_hash(&mut client, 0).await;
}

pub(super) async fn compact_and_defragment(mut client: Client) {
    while client.pause(200..=1400).await {
        // For this revision, a member gives the hash that its last compaction has computed.
        let compacted = *client.history().start();
        check_hash(&mut client, compacted).await;

        // The deletions at the compacted revision are a case of their own, for watches and hashes.
        let revision = if client.rng.random_bool(0.4) {
            client.findings.expected().model.last_deletion()
        } else {
            let history = client.history();
            client.rng.random_range(history)
        };
        compact(&mut client, revision).await;

        // Members are often still compacting then.
        if client.rng.random_bool(0.3) {
            let mut maintenance = MaintenanceClient::new(client.channel());
            let call = maintenance.defragment(pb::DefragmentRequest {});
            let is_done = client.call("defragment", call).await.is_ok();
            client.count(|tally| tally.defragmentations += usize::from(is_done));
        }
    }
}

async fn compact(client: &mut Client, revision: i64) {
    if revision <= *client.history().start() || writes_a_key_twice(client, revision) {
        return;
    }

    let physical = client.rng.random_bool(0.2);
    let mut kv = KvClient::new(client.channel());
    let call = kv.compact(pb::CompactionRequest { revision, physical });
    let is_done = client
        .call(&format!("compact {revision}"), call)
        .await
        .is_ok();
    client.count(|tally| tally.compactions += usize::from(is_done));
}

/// A compaction at such a revision removes the first of the two events, as in etcd. What a watch
/// from there gets then depends on how far the compaction has come.
fn writes_a_key_twice(client: &Client, revision: i64) -> bool {
    let expected = client.findings.expected();
    let mut keys = BTreeSet::new();
    let mut events = expected.events_at(revision);
    events.any(|event| !keys.insert(&event.kv.key))
}

pub(super) async fn read_history(mut client: Client) {
    while client.pause(100..=500).await {
        let revision = client.past_revision();
        if client.rng.random_bool(0.6) {
            check_range(&mut client, revision).await;
        } else {
            check_hash(&mut client, revision).await;
        }
    }
}

async fn check_range(client: &mut Client, revision: i64) {
    let request = pb::RangeRequest {
        key: SMALL_KEYS.0.into(),
        range_end: SMALL_KEYS.1.into(),
        revision,
        ..Default::default()
    };
    let due = client.findings.expected().model.range(&request);

    let mut kv = KvClient::new(client.channel());
    let what = format!("read at {revision}");
    let answer = client.call(&what, kv.range(request)).await;

    // The read is linearizable. It meets every earlier compaction, and may meet a later one.
    let is_right = match &answer {
        Ok(found) => due.as_ref().is_ok_and(|due| due.kvs == found.kvs),
        Err(status) if status.message() == Error::Compacted.text() => {
            revision < *client.history().start()
        }
        Err(_) => true,
    };
    if !is_right {
        let violation = format!("a {what} gave {answer:?} instead of {due:?}");
        client.findings.violated(violation);
    }
}

async fn check_hash(client: &mut Client, revision: i64) {
    let mut maintenance = MaintenanceClient::new(client.channel());
    let call = maintenance.hash_kv(pb::HashKvRequest { revision });
    let Ok(found) = client.call(&format!("hash at {revision}"), call).await else {
        return;
    };

    // A member that is behind has other revisions, and so another hash.
    let due = client.findings.expected().model.hash_kv(revision);
    if let Ok(due) = due
        && (due.compact_revision, due.hash_revision)
            == (found.compact_revision, found.hash_revision)
        && due.hash != found.hash
    {
        let violation = format!("HashKV gave {found:?} instead of {due:?}");
        client.findings.violated(violation);
    }
}
