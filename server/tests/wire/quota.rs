//! The backend quota and the NOSPACE alarm.

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision::status;
use ballast_testkit::client::refused;
use ballast_testkit::wait::eventually;
use pb::request_op::Request;
use tonic::Code;

use crate::harness::{Server, get, put};
use crate::http::http_get;

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

async fn fill_until_refused(server: &Server) {
    let mut kv = server.kv().await;
    let mut written = 0;
    let refusal = loop {
        let key = format!("fill/{written:04}");
        match kv.put(put(key, vec![b'x'; 200_000])).await {
            Ok(_) => written += 1,
            Err(status) => break status,
        }
        assert!(written < 1000, "the quota was not enforced");
    };
    assert_eq!(
        (refusal.code(), refusal.message()),
        (Code::ResourceExhausted, NO_SPACE)
    );
    assert!(written > 20, "refused after {written} puts");
}

/// Brings the database below the quota, which does not clear the alarm.
async fn compact_and_defragment(server: &Server) {
    let mut kv = server.kv().await;
    let mut maintenance = server.maintenance().await;
    let head = kv
        .range(get("a"))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    kv.compact(pb::CompactionRequest {
        revision: head,
        physical: true,
    })
    .await
    .unwrap();
    maintenance
        .defragment(pb::DefragmentRequest {})
        .await
        .unwrap();
    let response = maintenance
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert!(response.db_size < 16_777_216, "{response:?}");
    assert_eq!(response.errors.len(), 1, "{response:?}");
}

async fn disarm_the_only_alarm(server: &Server) {
    let mut maintenance = server.maintenance().await;
    let alarm = |action| pb::AlarmRequest {
        action,
        member_id: 0,
        alarm: 0,
    };
    let raised = maintenance
        .alarm(alarm(0))
        .await
        .unwrap()
        .into_inner()
        .alarms;
    assert_eq!(raised.len(), 1);
    let disarmed = maintenance
        .alarm(pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate as i32,
            member_id: raised[0].member_id,
            alarm: raised[0].alarm,
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(disarmed.alarms, raised);
}

/// Reported in etcd-io/etcd#16779, #9992, PR#12880.
#[tokio::test]
async fn a_full_store_reads_deletes_and_compacts_until_disarmed() {
    let server = Server::start_with(&["--quota-backend-bytes", "16777216"]);
    let mut kv = server.kv().await;
    let mut leases = server.leases().await;
    fill_until_refused(&server).await;

    let (status, body) = http_get(&server, "/health").await;
    assert_eq!(
        (status, body.trim()),
        (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#)
    );
    let (status, _) = http_get(&server, "/health?exclude=NOSPACE").await;
    assert_eq!(status, 200);

    kv.range(get("fill/0000")).await.unwrap();
    let delete = pb::DeleteRangeRequest {
        key: "fill/".into(),
        range_end: "fill0".into(),
        prev_kv: false,
    };
    kv.delete_range(pb::DeleteRangeRequest {
        key: "fill/0001".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    let txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp {
            request: Some(request),
        }],
        ..Default::default()
    };
    kv.txn(txn(Request::RequestDeleteRange(delete)))
        .await
        .unwrap();
    refused(
        kv.put(put("a", "v")).await,
        Code::ResourceExhausted,
        NO_SPACE,
    );
    refused(
        kv.txn(txn(Request::RequestPut(put("a", "v")))).await,
        Code::ResourceExhausted,
        NO_SPACE,
    );
    refused(
        leases
            .lease_grant(pb::LeaseGrantRequest { ttl: 10, id: 0 })
            .await,
        Code::ResourceExhausted,
        NO_SPACE,
    );
    compact_and_defragment(&server).await;
    refused(
        kv.put(put("a", "v")).await,
        Code::ResourceExhausted,
        NO_SPACE,
    );

    disarm_the_only_alarm(&server).await;
    kv.put(put("a", "v")).await.unwrap();
    let (status, body) = http_get(&server, "/health").await;
    assert_eq!(
        (status, body.as_str()),
        (200, r#"{"health":"true","reason":""}"#)
    );
}

/// Writes 32 values that do not compress, 6.4 MB in all. Only a timeout is retried.
async fn rewrite_all(server: &Server) {
    let kv = server.kv().await;
    for number in 0..32 {
        let mut value = vec![0_u8; 200_000];
        rand::fill(&mut value[..]);
        let request = put(format!("key/{number}"), value);
        eventually("a put", || async {
            let Err(status) = kv.clone().put(request.clone()).await else {
                return Some(());
            };
            assert!(status.message().contains("timed out"), "{status:?}");
            None
        })
        .await;
    }
}

/// The data of two rounds fits a quota of 24 MB, and that of all rounds does not.
async fn rewrite_and_compact(server: &Server) {
    let mut kv = server.kv().await;
    for _ in 0..4 {
        rewrite_all(server).await;
        let revision = server.client().await.current_revision().await.unwrap();
        let physical = false;
        let compaction = pb::CompactionRequest { revision, physical };
        kv.compact(compaction).await.unwrap();
    }

    let status = server.client().await.status().await.unwrap();
    assert_eq!(status.errors, Vec::<String>::new());
}

#[tokio::test]
async fn a_slow_backup_that_holds_garbage_raises_no_alarm_and_is_complete() {
    let server = Server::start_with(&["--quota-backend-bytes=24000000"]);
    rewrite_all(&server).await;
    let mut maintenance = server.maintenance().await;
    let backup = maintenance.snapshot(pb::SnapshotRequest {}).await;
    let mut backup = backup.unwrap().into_inner();
    let mut last = backup.message().await.unwrap().unwrap();

    rewrite_and_compact(&server).await;

    while let Some(chunk) = backup.message().await.unwrap() {
        last = chunk;
    }
    assert_eq!(last.remaining_bytes, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_that_overlap_without_a_pause_let_writes_go_on_and_raise_no_alarm() {
    let server = Server::start_with(&["--quota-backend-bytes=24000000"]);
    rewrite_all(&server).await;

    let keep_hashing = async || {
        let mut maintenance = server.maintenance().await;
        loop {
            maintenance.hash(pb::HashRequest {}).await.unwrap();
        }
    };
    let hashing = futures::future::join_all(std::iter::repeat_with(&keep_hashing).take(6));
    tokio::select! {
        _ = hashing => {}
        () = rewrite_and_compact(&server) => {}
    }
}

const QUOTA_OF_1_MIB: &str = "--quota-backend-bytes=1048576";

/// Writes values of 1/4 MiB that compress well, until one is refused. Returns how many were taken.
async fn write_compressible(server: &Server, count_max: usize) -> usize {
    let mut kv = server.kv().await;
    let value = "compresses well.".repeat(16 << 10);
    for written in 0..count_max {
        if let Err(status) = kv.put(put("log", value.clone())).await {
            assert_eq!(status.message(), NO_SPACE);
            return written;
        }
    }
    count_max
}

/// The uncompressed data and its limit in MiB, on which Status and the metrics must agree.
async fn data_and_limit_mib(server: &Server) -> [u64; 2] {
    let response = server
        .maintenance()
        .await
        .status(pb::StatusRequest {})
        .await;
    let metadata = response.unwrap().metadata().clone();
    let (_, metrics) = http_get(server, "/metrics").await;
    [status::DATA_BYTES, status::DATA_LIMIT_BYTES].map(|name| {
        let bytes = metadata.get(name).unwrap().to_str().unwrap();
        let line = format!("\n{} {bytes}\n", name.replace('-', "_"));
        assert!(metrics.contains(&line), "{line}");
        bytes.parse::<u64>().unwrap() >> 20
    })
}

#[tokio::test]
async fn data_that_compresses_well_is_bounded_at_ten_times_the_quota() {
    let mut server = Server::start_with(&[QUOTA_OF_1_MIB]);
    server.wait_for_cluster_version().await;
    assert_eq!(write_compressible(&server, 60).await, 39);
    assert_eq!(data_and_limit_mib(&server).await, [9, 10]);

    // Neither a restart nor disarming the alarm moves the limit.
    server.restart();
    disarm_the_only_alarm(&server).await;
    assert_eq!(write_compressible(&server, 1).await, 0);

    compact_and_defragment(&server).await;
    disarm_the_only_alarm(&server).await;
    assert_eq!(write_compressible(&server, 4).await, 4);
}

#[tokio::test]
async fn a_store_that_grew_without_the_bound_takes_writes_and_is_bounded_from_then_on() {
    let mut server = Server::start_with(&["--quota-backend-bytes=-1"]);
    server.wait_for_cluster_version().await;
    assert_eq!(write_compressible(&server, 48).await, 48);
    server.restart_with(&[QUOTA_OF_1_MIB]);
    assert_eq!(write_compressible(&server, 32).await, 32);
    assert_eq!(data_and_limit_mib(&server).await, [20, 22]);
    server.restart();
    assert_eq!(write_compressible(&server, 20).await, 7);

    // Release 7e08721 leaves no baseline.
    disarm_the_only_alarm(&server).await;
    server.stop();
    std::fs::remove_file(server.data_dir().join("member/quota-baseline")).unwrap();
    server.start_again();
    assert_eq!(data_and_limit_mib(&server).await, [21, 31]);
    assert_eq!(write_compressible(&server, 4).await, 4);
}
