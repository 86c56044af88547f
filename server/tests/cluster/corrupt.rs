//! etcd's corruption checks, and `ballast rebuild`.
//!
//! One of three members has altered data with valid checksums. Each check must name that member and
//! no other.

use std::process::Output;

use ballast_api::{etcdserverpb as pb, mvccpb};
use ballast_storage::backend::{Batch, current};
use ballast_storage::schema::Table;
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use bytes::Bytes;
use pb::alarm_request::AlarmAction;
use prost::Message as _;
use tonic::Code;

use crate::binary::ballast;
use crate::harness::{Cluster, Member};

const AT_START: &str = "--feature-gates=InitialCorruptCheck=true";
pub(crate) const ALTERED: usize = 2;
/// Keeps the check that always runs from stopping the altered member.
pub(crate) const ONLY_WARN: &str = "--data-mismatch-action=warn";

/// Changes the value of `key` in a stopped member's database. The write goes through the engine, so
/// the checksums stay valid.
pub(crate) fn alter(member: &Member, key: &str) {
    let dir = member.data_dir().join("member/db");
    let (kind, path) = current::find(&dir).unwrap();
    let engine = kind.open(&path, 1 << 20).unwrap();
    let (start, end) = ([Table::Key.prefix()], [Table::Key.prefix() + 1]);
    let records = engine.scan(&start, &end, usize::MAX).unwrap();
    let mut batch = Batch::default();
    for (engine_key, stored) in records {
        let Ok(mut kv) = mvccpb::KeyValue::decode(stored) else {
            continue;
        };
        if kv.key == key {
            kv.value = Bytes::from_static(b"altered");
            batch.put(engine_key, kv.encode_to_vec());
        }
    }
    assert!(!batch.ops.is_empty(), "no record of {key}");
    engine.write(&batch).unwrap();
}

/// Starts three members, then stops the last and alters its data. Returns that member's id.
pub(crate) async fn cluster_with_altered_member(flags: &[&str]) -> (Cluster, u64) {
    let mut cluster = Cluster::start(3, flags).await;
    for i in 0..20 {
        let writer = &cluster.members[0];
        writer.put_eventually(&format!("k{i}"), "right").await;
    }
    cluster.wait_for_equal_hashes().await;
    let id = cluster.members[ALTERED].id().await;
    cluster.stop(ALTERED).await;
    alter(&cluster.members[ALTERED], "k7");
    (cluster, id)
}

fn alarm(action: AlarmAction, member_id: u64) -> pb::AlarmRequest {
    pb::AlarmRequest {
        action: action as i32,
        member_id,
        alarm: pb::AlarmType::Corrupt as i32,
    }
}

pub(crate) async fn alarmed_members(member: &Member) -> Vec<u64> {
    let response = member.maintenance().alarm(alarm(AlarmAction::Get, 0)).await;
    let alarms = response.map(|response| response.into_inner().alarms);
    let alarms = alarms.unwrap_or_default();
    alarms.into_iter().map(|alarm| alarm.member_id).collect()
}

async fn wait_for_alarm(cluster: &Cluster) -> Vec<u64> {
    eventually("an alarm", || async {
        Some(alarmed_members(&cluster.members[0]).await).filter(|ids| !ids.is_empty())
    })
    .await
}

pub(crate) fn rebuild(cluster: &Cluster, index: usize) -> Output {
    let member = &cluster.members[index];
    ballast()
        .arg("rebuild")
        .arg(format!("--name={}", member.name))
        .arg(format!("--data-dir={}", member.data_dir().display()))
        .output()
        .unwrap()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[tokio::test]
async fn altered_data_refuses_the_start_is_found_at_intervals_and_is_rebuilt() {
    let (mut cluster, altered_id) =
        cluster_with_altered_member(&["--corrupt-check-time=1s", AT_START, ONLY_WARN]).await;
    cluster.run(ALTERED, "new");
    let status = cluster.members[ALTERED].wait_exit().await;
    assert_eq!(status.code(), Some(1));
    let refused = format!("{altered_id:x} found data inconsistency with peers");
    cluster.members[ALTERED].wait_for_log(&refused).await;
    // Without the initial check the member starts, and the leader's periodic check finds it.
    cluster.add_flag("--feature-gates=InitialCorruptCheck=false");
    cluster.run(ALTERED, "new");
    assert_eq!(wait_for_alarm(&cluster).await, [altered_id]);
    // The alarm blocks writes but not reads.
    let refusal = cluster.members[0].put("k", "v").await.unwrap_err();
    let expected = (Code::DataLoss, "etcdserver: corrupt cluster");
    assert_eq!((refusal.code(), refusal.message()), expected);
    let read = cluster.members[0].get("k7").await.unwrap();
    assert_eq!(read.as_deref(), Some("right"));
    // A member that agrees with the majority passes the initial check.
    cluster.add_flag(AT_START);
    cluster.stop(1).await;
    cluster.run(1, "new");
    cluster.members[1].wait_for_log(READY).await;
    // A running member cannot be rebuilt.
    let output = rebuild(&cluster, ALTERED);
    assert!(stderr(&output).contains("in use by another process"));
    cluster.stop(ALTERED).await;
    let output = rebuild(&cluster, ALTERED);
    assert!(output.status.success(), "{}", stderr(&output));
    cluster.run(ALTERED, "new");
    cluster.members[ALTERED]
        .wait_for_log("initial corruption checking passed")
        .await;
    assert_eq!(cluster.members[ALTERED].id().await, altered_id);
    let disarming = alarm(AlarmAction::Deactivate, altered_id);
    let mut maintenance = cluster.members[0].maintenance();
    maintenance.alarm(disarming).await.unwrap();
    cluster.members[ALTERED].put_eventually("k", "again").await;
    cluster.wait_for_equal_hashes().await;
    let read = cluster.members[ALTERED]
        .get_serializable("k7")
        .await
        .unwrap();
    assert_eq!(read.as_deref(), Some("right"));
    // Later checks find nothing.
    let leader = cluster.leader().await;
    let before = finished_checks(&cluster.members[leader]);
    eventually("two more checks", || async {
        (finished_checks(&cluster.members[leader]) >= before + 2).then_some(())
    })
    .await;
    assert!(alarmed_members(&cluster.members[0]).await.is_empty());
}

fn finished_checks(member: &Member) -> usize {
    member
        .log()
        .matches("finished peer corruption check")
        .count()
}

#[tokio::test]
async fn altered_data_is_found_at_a_compaction_also_when_the_leader_has_it() {
    let flags = [
        "--feature-gates=CompactHashCheck=true",
        "--compact-hash-check-time=1s",
        ONLY_WARN,
    ];
    let (mut cluster, altered_id) = cluster_with_altered_member(&flags).await;
    cluster.run(ALTERED, "new");
    cluster.members[ALTERED].wait_for_log(READY).await;
    cluster.make_leader(ALTERED).await;
    cluster.members[0].compact(15).await;
    assert_eq!(wait_for_alarm(&cluster).await, [altered_id]);
    // A rebuild is refused if the majority disagrees with the leader.
    cluster.stop(1).await;
    let output = rebuild(&cluster, 1);
    assert_eq!(output.status.code(), Some(1));
    assert!(
        stderr(&output).contains("most members do not agree with the leader"),
        "{}",
        stderr(&output)
    );
}
