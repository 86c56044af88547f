//! Tests that a large request or response does not exhaust the members that did not receive it.

use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::{Client, refused};
use pb::request_op::Request;
use tonic::Code;

use crate::harness::{Cluster, Member};

/// The server's timeouts, for a request and for a paused peer, grow with the election timeout.
const LONG_TIMEOUTS: &str = "--election-timeout=30000";

fn peak_mib(member: &Member) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.unwrap().split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() / 1024
}

/// A put, and 120 lists of the keys under `k/`.
fn write_and_list(revision: i64) -> pb::TxnRequest {
    let put = Request::RequestPut(pb::PutRequest {
        key: "written".into(),
        ..Default::default()
    });
    let list = Request::RequestRange(pb::RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        keys_only: true,
        revision,
        ..Default::default()
    });
    let requests = [vec![put], vec![list; 120]].concat().into_iter();
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    pb::TxnRequest {
        success: requests.map(op).collect(),
        ..Default::default()
    }
}

#[tokio::test]
async fn other_members_and_a_replay_check_the_ranges_of_a_write_but_do_not_build_them() {
    // The database lags, so a killed member replays everything.
    let flags = [
        "--backend-batch-interval=10m",
        "--response-memory-bytes=1073741824",
        LONG_TIMEOUTS,
    ];
    let mut cluster = Cluster::start(3, &flags).await;
    let leader = cluster.leader().await;
    let [asked, other] = [1, 2].map(|step| (leader + step) % 3);
    let key = format!("k/{}", "k".repeat(1 << 20));
    cluster.members[asked].put_eventually(&key, "").await;
    cluster.wait_for_equal_hashes().await;
    let before = peak_mib(&cluster.members[leader]);

    let without_timeout = Client::at(&cluster.members[asked].endpoint()).unwrap();
    let mut kv = without_timeout.kv.max_decoding_message_size(1 << 20);
    // The client does not take the 120 MiB.
    let built = kv.txn(write_and_list(0)).await.map(drop).unwrap_err();
    assert_eq!(built.code(), Code::OutOfRange, "{built}");
    let text = "etcdserver: mvcc: required revision is a future revision";
    refused(kv.txn(write_and_list(99)).await, Code::OutOfRange, text);
    cluster.members[asked].kill();
    cluster.run(asked, "existing");
    cluster.ready().await;
    cluster.wait_for_equal_hashes().await;
    for index in [leader, other, asked] {
        let member = &cluster.members[index];
        assert!(member.get("written").await.unwrap().is_some());
        let peak = peak_mib(member);
        assert!(peak < before + 60, "from {before} to {peak} MiB");
    }
}

#[tokio::test]
async fn a_follower_that_lags_refuses_a_delete_of_too_many_keys() {
    let cluster = Cluster::start(3, &["--write-memory-bytes=2097152", LONG_TIMEOUTS]).await;
    let leader = cluster.leader().await;
    let [leader, follower] = [leader, (leader + 1) % 3].map(|index| &cluster.members[index]);
    let count = pb::RangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        count_only: true,
        ..Default::default()
    };
    // Connects before the pause.
    let mut kv = follower.kv();
    kv.range(count.clone()).await.unwrap();
    follower.pause();
    let mut writer = leader.kv();
    for batch in 0..60 {
        let put = |number| pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest {
                key: format!("k/{batch}/{number}").into(),
                ..Default::default()
            })),
        };
        let puts = pb::TxnRequest {
            success: (0..100).map(put).collect(),
            ..Default::default()
        };
        writer.txn(puts).await.unwrap();
    }

    let delete = pb::DeleteRangeRequest {
        key: count.key.clone(),
        range_end: count.range_end.clone(),
        prev_kv: false,
    };
    let (deleted, ()) = tokio::join!(kv.delete_range(delete), async {
        // Lets the request reach the follower's socket. A later one must be refused too.
        tokio::time::sleep(Duration::from_millis(200)).await;
        follower.resume();
    });
    let refusal = deleted.unwrap_err();
    assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
    assert!(
        refusal.message().contains("--write-memory-bytes"),
        "{refusal}"
    );
    assert_eq!(writer.range(count).await.unwrap().into_inner().count, 6000);
}
