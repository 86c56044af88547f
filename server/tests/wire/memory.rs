//! Checks that concurrent large ranges, and the keys themselves, stay within the memory budget.

use ballast_api::etcdserverpb as pb;

use crate::harness::{Server, compact_all, delete_prefix, prefix, put};
use crate::http::http_get;

const VALUE_BYTES: usize = 1 << 20;
const VALUES: usize = 24;
const LISTS: usize = 16;
const BUDGET: &str = "--response-memory-bytes=67108864";

/// The peak resident memory of the process, in MiB.
pub(crate) fn peak_mib(server: &Server) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid())).unwrap();
    let line = status
        .lines()
        .find(|line| line.starts_with("VmHWM:"))
        .unwrap();
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib / 1024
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
