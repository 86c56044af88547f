//! Tests how committed entries get from the log to the state machine, without a running Raft.

use std::assert_matches;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use ballast_api::etcdserverpb::{InternalRaftRequest, PutRequest};
use ballast_storage::LogPosition;
use ballast_storage::mvcc::{RangeOptions, Store};
use futures::{StreamExt, TryStreamExt, stream};
use openraft::entry::RaftEntry;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{EntryPayload, RaftLogReader};

use crate::consensus::raft::entry::{
    Entry, Nodes, PeerNode, SharedCommand, encode_entry, log_id, position,
};
use crate::consensus::raft::open::{Parts, open_parts, open_storage};
use crate::consensus::raft::options::RaftOptions;
use crate::consensus::raft::state_machine::SETTLE_ENTRIES;
use crate::consensus::raft::testing::{PutApplier, options, store, store_options};

/// Together they exceed the cache of recent entries.
const ENTRIES: u64 = 60;
const VALUE_BYTES: usize = 300 << 10;

fn put(index: u64) -> Entry {
    let put = PutRequest {
        key: index.to_string().into(),
        value: vec![index as u8; VALUE_BYTES].into(),
        ..PutRequest::default()
    };
    let request = InternalRaftRequest {
        put: Some(put),
        ..InternalRaftRequest::default()
    };
    Entry {
        log_id: log_id(LogPosition { term: 1, index }).unwrap(),
        payload: EntryPayload::Normal(SharedCommand::new(request)),
    }
}

/// Commits the entries, and collects them as openraft does before it applies them.
async fn backlog(dir: &Path) -> (Arc<Store>, Parts, Vec<Entry>) {
    let store = store(dir);
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let joining = RaftOptions {
        founders: None,
        ..options(dir)
    };
    let mut parts = open_parts(&joining, &store, apply).await.unwrap();
    let log = &mut parts.log;
    let entries: Vec<Entry> = (1..=ENTRIES).map(put).collect();
    log.blocking_append(entries).await.unwrap();
    log.save_committed(Some(put(ENTRIES).log_id)).await.unwrap();

    let collected = log.entries_stream(0..ENTRIES).await.try_collect().await;
    (store, parts, collected.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backlog_holds_no_values_and_is_applied_whole() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut parts, collected) = backlog(dir.path()).await;
    let bytes = |entry| encode_entry(entry).payload.len();
    assert_eq!(collected.iter().map(bytes).sum::<usize>(), 0);

    // A batch ends in the middle of what was read ahead.
    for batch in collected.chunks(7) {
        let entries = stream::iter(batch.to_vec()).map(|entry| Ok((entry, None)));
        parts.machine.apply(entries).await.unwrap();
    }

    let view = store.view();
    for index in 1..=ENTRIES {
        let key = index.to_string();
        let found = view.range(key.as_bytes(), b"", &RangeOptions::default());
        let value = found.unwrap().kvs.remove(0).value;
        assert!(value == vec![index as u8; VALUE_BYTES], "key {key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_membership_is_collected_whole_and_applied_between_placeholders() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut parts, _) = backlog(dir.path()).await;
    let log = &mut parts.log;
    let voters = Nodes::from([(7, PeerNode::default())]);
    let membership = Entry {
        payload: EntryPayload::Membership(voters.into()),
        ..put(ENTRIES + 1)
    };
    let last = put(ENTRIES + 2);
    log.blocking_append([membership, last.clone()])
        .await
        .unwrap();
    log.save_committed(Some(last.log_id)).await.unwrap();

    let collected = log.entries_stream(..).await.try_collect().await;
    let collected: Vec<Entry> = collected.unwrap();
    let whole = &collected[ENTRIES as usize].payload;
    assert_matches!(whole, EntryPayload::Membership(_));

    let entries = stream::iter(collected).map(|entry| Ok((entry, None)));
    parts.machine.apply(entries).await.unwrap();
    assert_eq!(store.applied().index, ENTRIES + 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_placeholder_whose_entry_is_gone_stops_the_member() {
    let dir = tempfile::tempdir().unwrap();
    let (store, mut parts, collected) = backlog(dir.path()).await;
    parts.log.purge_unchecked(position(&put(1).log_id));

    let entries = stream::iter(collected).map(|entry| Ok((entry, None)));
    parts.machine.apply(entries).await.unwrap_err();

    let why = parts.stop.subscribe().borrow().clone().unwrap().to_string();
    assert!(why.contains("entry 1 has left the log"), "{why}");
    assert_eq!(store.applied().index, 0);
}

#[tokio::test]
async fn a_backlog_of_entries_does_not_keep_the_thread() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(store_options(dir.path())).unwrap();
    let apply = Arc::new(PutApplier(Arc::clone(&store)));
    let opened = open_storage(&options(dir.path()), &store, apply).await;
    let (_log, mut machine) = opened.unwrap();
    let blank = |index| Entry::new_blank(log_id(LogPosition { term: 1, index }).unwrap());
    let entries = futures::stream::iter((1..=1000).map(|index| Ok((blank(index), None))));
    let mut applying = pin!(machine.apply(entries));
    assert!(futures::poll!(&mut applying).is_pending());
    assert!(store.applied().index <= u64::from(SETTLE_ENTRIES));
    applying.await.unwrap();
    assert_eq!(store.applied().index, 1000);
    store.abandon();
}
