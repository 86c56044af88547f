//! Checks that large ranges, slow readers and the keys themselves stay within the memory budget.

use ballast_api::etcdserverpb as pb;
use ballast_server::config::memory_plan::{MemoryPlan, Scanned, USUAL_VALUE_BYTES_MAX};
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use tonic::transport::{Channel, Endpoint};

use crate::harness::{Server, WatchStream, compact_all, delete_prefix, fill, prefix, put, txn};
use crate::http::http_get;
use crate::pieces::frozen_list;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 1 << 20;
const VALUES: usize = 24;
const LISTS: usize = 16;
const BUDGET: &str = "--response-memory-bytes=67108864";

/// The peak resident memory of the process, in MiB.
pub(crate) fn peak_mib(server: &Server) -> u64 {
    status_bytes(server, "VmHWM:") / MIB
}

/// The memory that the kernel cannot take back from the process.
fn anonymous_bytes(server: &Server) -> u64 {
    status_bytes(server, "RssAnon:")
}

fn status_bytes(server: &Server, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status.lines().find(|line| line.starts_with(name)).unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib << 10
}

/// A member with the smallest supported limit.
fn smallest_member() -> Server {
    let budget = MemoryPlan::within(128 * MIB).total;
    Server::start_with(&[&format!("--memory-bytes={budget}")])
}

/// A client that takes hardly any bytes of a snapshot until it is asked to.
async fn frozen_maintenance(server: &Server) -> MaintenanceClient<Channel> {
    let endpoint = Endpoint::new(server.url()).unwrap();
    let channel = endpoint.initial_stream_window_size(1 << 16).connect().await;
    MaintenanceClient::new(channel.unwrap())
}

/// Measures what a member holds beside all the parts of its plan, after each kind of work.
async fn measure_reserve() -> u64 {
    let server = smallest_member();
    let mut watch = WatchStream::open(&server).await;
    watch.create(pb::WatchCreateRequest::default()).await;
    fill(&server, 0..100).await;
    server.kv().await.range(prefix("p/")).await.unwrap();
    compact_all(&server).await;

    let mut maintenance = server.maintenance().await;
    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    maintenance
        .hash_kv(pb::HashKvRequest::default())
        .await
        .unwrap();
    let snapshot = maintenance.snapshot(pb::SnapshotRequest {}).await;
    let mut snapshot = snapshot.unwrap().into_inner();
    while snapshot.message().await.unwrap().is_some() {}
    anonymous_bytes(&server)
}

#[tokio::test]
async fn from_128_mib_on_the_maxima_of_the_plan_and_a_measured_reserve_fit_the_limit() {
    let reserve = measure_reserve().await;

    // One snapshot and one hash may run even if their part has no room. The estimate of the index
    // includes their lists of records.
    let largest = Scanned {
        largest_record_bytes: USUAL_VALUE_BYTES_MAX,
        ..Scanned::default()
    };
    for limit in (128..20_000).map(|mib| mib * MIB) {
        let plan = MemoryPlan::within(limit);
        for eighths in 0..=8 {
            let index = plan.index_max_for_updates() / 8 * eighths;
            let shares = plan.shares(index, 0);
            let parts = [
                reserve,
                plan.buffers(),
                index,
                shares.responses,
                shares.connections,
                shares.watch_queues,
                plan.defragmentation(),
                plan.hashes().max(largest.hash_bytes()),
                plan.snapshots(index).max(largest.snapshot_bytes()),
            ];
            assert!(parts.iter().sum::<u64>() <= limit, "{limit}: {parts:?}");
        }
    }
}

#[tokio::test]
async fn slow_snapshots_and_lists_keep_no_old_index() {
    const KEYS: usize = 10_000;
    const READERS: usize = 4;
    /// Long keys make the index large, and so each copy of it.
    const KEY_BYTES: usize = 1_000;
    const INDEX_BYTES: u64 = (KEYS * KEY_BYTES) as u64;

    // The budget is small enough for freed memory to be returned at once.
    let server = Server::start_with(&["--memory-bytes=419430400", "--value-cache-bytes=0"]);
    let mut kv = server.kv().await;
    let mut write_every = async |step: usize| {
        let numbers: Vec<usize> = (0..KEYS).step_by(step).collect();
        let put_of = |number| Request::RequestPut(put(format!("p/{number:0KEY_BYTES$}"), "v"));
        for batch in numbers.chunks(100) {
            kv.txn(txn(batch.iter().map(put_of))).await.unwrap();
        }
    };
    write_every(1).await;
    compact_all(&server).await;
    let before = anonymous_bytes(&server);

    // A leaf of the index has at least eight such keys, so each round of writes replaces them all.
    let (mut snapshots, mut lists) = (Vec::new(), Vec::new());
    for _ in 0..READERS {
        let mut maintenance = frozen_maintenance(&server).await;
        let snapshot = maintenance.snapshot(pb::SnapshotRequest {}).await;
        let mut snapshot = snapshot.unwrap().into_inner();
        snapshot.message().await.unwrap().unwrap();
        snapshots.push(snapshot);
        write_every(8).await;

        lists.push(frozen_list(&server).await);
        write_every(8).await;
    }

    // The readers' buffers and the new writes take some memory, but far less than an index each.
    let grown = anonymous_bytes(&server).saturating_sub(before);
    let old_indexes = 2 * READERS as u64 * INDEX_BYTES;
    assert!(grown < old_indexes / 2, "{} MiB more", grown / MIB);
}

#[tokio::test]
async fn stalled_snapshots_of_large_values_take_turns_in_a_small_member_and_hold_up_no_hash() {
    let server = smallest_member();
    let mut kv = server.kv().await;
    for number in 0..8 {
        let request = put(format!("large/{number}"), vec![number; 1_500_000]);
        kv.put(request).await.unwrap();
    }

    // Two fit, and a third begins only when one of those has ended.
    let mut running = Vec::new();
    for _ in 0..2 {
        let mut maintenance = frozen_maintenance(&server).await;
        running.push(maintenance.snapshot(pb::SnapshotRequest {}).await.unwrap());
    }
    let (mut maintenance, mut other) = (server.maintenance().await, server.maintenance().await);
    let third = tokio::spawn(async move { other.snapshot(pb::SnapshotRequest {}).await });
    maintenance
        .hash_kv(pb::HashKvRequest::default())
        .await
        .unwrap();
    assert!(!third.is_finished());

    running.pop();
    let mut third = third.await.unwrap().unwrap().into_inner();
    while third.message().await.unwrap().is_some() {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_large_lists_at_once_are_bounded() {
    // Without a cache every list reads its values from the disk into memory of its own.
    let server = Server::start_with(&[BUDGET, "--value-cache-bytes=0"]);
    let mut kv = server.kv().await;
    for n in 0..VALUES {
        let request = put(format!("large/{n:03}"), vec![b'v'; VALUE_BYTES]);
        kv.put(request).await.unwrap();
    }
    let before = peak_mib(&server);
    let mut lists = Vec::new();
    for n in 0..LISTS {
        let mut kv = server.kv().await.max_decoding_message_size(usize::MAX);
        lists.push(tokio::spawn(async move {
            if n % 2 == 0 {
                let response = kv.range(prefix("large/")).await.unwrap().into_inner();
                response.kvs.len()
            } else {
                let range = pb::request_op::Request::RequestRange(prefix("large/"));
                let request = pb::TxnRequest {
                    success: vec![pb::RequestOp {
                        request: Some(range),
                    }],
                    ..Default::default()
                };
                let response = kv.txn(request).await.unwrap().into_inner();
                match response.responses[0].response.as_ref().unwrap() {
                    pb::response_op::Response::ResponseRange(range) => range.kvs.len(),
                    other => panic!("{other:?}"),
                }
            }
        }));
    }
    for list in lists {
        assert_eq!(list.await.unwrap(), VALUES);
    }
    // Unlimited, the lists would take LISTS * 2 * 24 MiB = 768 MiB. The budget allows 64 MiB, and
    // the allocator retains some more.
    let peak = peak_mib(&server);
    assert!(peak < before + 300, "from {before} to {peak} MiB");
}

#[tokio::test]
async fn keys_that_would_not_fit_are_refused_until_some_are_deleted_and_compacted() {
    // A quarter of this is for the index.
    let mut server = Server::start_with(&["--memory-bytes=33554432"]);
    let mut kv = server.kv().await;
    let long = |n: usize| put(format!("long/{n:03}{}", "k".repeat(200_000)), "v");
    let mut count = 0;
    let refusal = loop {
        match kv.put(long(count)).await {
            Ok(_) => count += 1,
            Err(status) => break status,
        }
        assert!(count < 100, "no key was refused");
    };
    assert_eq!(
        (count, refusal.code()),
        (42, tonic::Code::ResourceExhausted)
    );
    for part in ["database space exceeded", "raise the members' memory limit"] {
        assert!(refusal.message().contains(part), "{refusal}");
    }
    let (_, metrics) = http_get(&server, "/metrics").await;
    assert!(metrics.contains("\nballast_index_limit_bytes 8388608\n"));
    assert!(
        server
            .log()
            .contains("the member has less memory than is supported: its budget is 32 MiB")
    );

    server.kill_and_restart();
    let mut kv = server.kv().await;
    kv.put(long(0)).await.unwrap();
    kv.put(put("compact_rev_key", "1")).await.unwrap();
    kv.put(put("new", "v")).await.unwrap_err();
    let lease = pb::LeaseGrantRequest { ttl: 60, id: 0 };
    server.leases().await.lease_grant(lease).await.unwrap_err();
    kv.delete_range(delete_prefix("long/00")).await.unwrap();
    kv.delete_range(delete_prefix("long/010")).await.unwrap();
    compact_all(&server).await;
    kv.put(put("new", "v")).await.unwrap();
}
