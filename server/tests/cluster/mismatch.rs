//! The check that members run on each other without any flag.

use std::path::Path;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision;
use ballast_storage::backend::current;
use ballast_storage::mvcc::{Store, StoreOptions};
use ballast_testkit::process::{READY, read_log};
use ballast_testkit::wait::eventually;
use tonic::Code;

use crate::corrupt::{
    ALTERED, alarmed_members, alter, cluster_with_altered_member, rebuild, stderr,
};
use crate::harness::{Cluster, Member, QUICK_ELECTIONS, SERVES_PEERS, run_tool};

pub(crate) const STOPPED: &str = "data mismatch; this member serves no keys";
pub(crate) const WARNED: &str = "data mismatch between members";
const EQUAL: &str = "compared all records with the peer";

/// Saves a snapshot in the member's folder, and returns its path.
pub(crate) fn save(member: &Member, name: &str) -> String {
    let file = member.folder().join(name).display().to_string();
    run_tool(&[
        "snapshot",
        "save",
        "--endpoints",
        &member.client_url(),
        &file,
    ]);
    file
}

pub(crate) async fn assert_serves_no_keys(member: &Member) {
    let read = member.get_serializable("old").await.unwrap_err();
    let written = member.put("k", "v").await.unwrap_err();
    for refusal in [read, written] {
        assert_eq!(refusal.code(), Code::Unavailable);
        assert!(refusal.message().contains("data mismatch"), "{refusal}");
    }
    crate::stops::assert_sends_streamed_lists_elsewhere(member).await;
    assert_eq!(member.page("/readyz").await.0, 503);
    assert_eq!(member.page("/health").await.0, 503);
    assert_eq!(member.page("/livez").await.0, 200);
}

/// Restarts the first two members with etcd's checks, while the third runs with a higher revision.
pub(crate) async fn assert_checks_leave_out_the_third(cluster: &mut Cluster) {
    cluster.members[2].wait_for_log(SERVES_PEERS).await;
    cluster.stop(0).await;
    cluster.stop(1).await;

    cluster.add_flag("--feature-gates=InitialCorruptCheck=true");
    cluster.add_flag("--corrupt-check-time=200ms");
    for index in [0, 1] {
        cluster.run(index, "new");
        cluster.members[index].wait_for_log(SERVES_PEERS).await;
    }

    let majority = &cluster.members.all[..2];
    let has_checked = |member: &Member| member.log().contains("finished peer corruption check");
    eventually("a periodic check", || async {
        majority.iter().any(has_checked).then_some(())
    })
    .await;
    majority[0].put_eventually("checked", "v").await;
}

pub(crate) async fn wait_until_none_reports_a_mismatch(cluster: &Cluster) {
    for member in &cluster.members.all {
        eventually("the end of the mismatch", || async {
            let status = member.maintenance().status(pb::StatusRequest {}).await;
            let known = supervision::mismatches(status.ok()?.metadata());
            known.mismatches.is_empty().then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_revision_is_outvoted_and_neither_leads_nor_takes_a_snapshot() {
    let flags = [
        "--snapshot-count=30",
        "--snapshot-catchup-entries=2",
        QUICK_ELECTIONS,
    ];
    let mut cluster = Cluster::start(3, &flags).await;
    cluster.members[0].put_eventually("k", "v").await;
    cluster.wait_for_equal_hashes().await;
    for index in [2, 1, 0] {
        cluster.stop(index).await;
    }
    write_past_the_log(&cluster.members[2].data_dir().join("member/db"));

    // One against one, nobody knows which is right.
    cluster.run(0, "new");
    cluster.run(2, "new");
    cluster.members[2].wait_for_log(READY).await;
    for index in [0, 2] {
        cluster.members[index]
            .wait_for_log("neither has a majority")
            .await;
        assert_serves_no_keys(&cluster.members[index]).await;
    }

    cluster.run(1, "new");
    let verdict = "m3 differs in its revisions from m1 and a majority";
    cluster.members[2].wait_for_log(verdict).await;
    cluster.members[0].put_eventually("after", "v").await;
    assert!(alarmed_members(&cluster.members[0]).await.is_empty());
    let metrics = cluster.members[0].metrics().await;
    assert!(
        metrics.contains(r#"wrong="m3",wrong_keys="2""#),
        "{metrics}"
    );
    eventually("a leader of the majority", || async {
        (cluster.leader().await != 2).then_some(())
    })
    .await;

    cluster.stop(2).await;
    for _ in 0..70 {
        cluster.members[0].put_eventually("k", "later").await;
    }
    cluster.run(2, "new");
    let leader = cluster.leader().await;
    cluster.members[leader]
        .wait_for_log("the member keeps its data")
        .await;
    assert_serves_no_keys(&cluster.members[2]).await;

    cluster.stop(2).await;
    assert!(stderr(&rebuild(&cluster, 2)).contains("only copy"));
}

/// Gives a stopped member's database a revision that no log entry has written.
fn write_past_the_log(database: &Path) {
    let store = Store::open(StoreOptions {
        dir: database.to_owned(),
        engine: current::find(database).unwrap().0,
        value_cache_bytes: 0,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::from_secs(1),
        batch_limit: 1,
    })
    .unwrap();

    store.set_log_synced(store.applied().index);
    let mut txn = store.begin(store.applied());
    txn.put("only here".into(), "v".into(), 0).unwrap();
    txn.commit();
    store.close().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_was_changed_with_right_checksums_is_found_after_the_start() {
    for engine in ["--storage-engine=redb", "--storage-engine=sled"] {
        let (mut cluster, _) = cluster_with_altered_member(&[engine]).await;
        cluster.run(ALTERED, "new");
        cluster.members[ALTERED].wait_for_log(STOPPED).await;
        cluster.members[ALTERED].wait_for_log(READY).await;
        assert_serves_no_keys(&cluster.members[ALTERED]).await;
        for index in [0, 1] {
            cluster.members[index]
                .wait_for_log("m3 holds other content")
                .await;
            cluster.members[index].put_eventually("k", "v").await;
        }

        cluster.stop(ALTERED).await;
        cluster.members[0].put_eventually("k", "v").await;
        let output = rebuild(&cluster, ALTERED);
        assert!(output.status.success(), "{}", stderr(&output));
        cluster.run(ALTERED, "new");
        wait_until_none_reports_a_mismatch(&cluster).await;
        let value = cluster.members[ALTERED].get_serializable("k7").await;
        assert_eq!(value.unwrap().as_deref(), Some("right"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_for_any_content_all_members_only_warn() {
    let (mut cluster, _) = cluster_with_altered_member(&[]).await;
    cluster.stop(1).await;
    alter(&cluster.members[1], "k8");
    cluster.run(1, "new");
    cluster.run(ALTERED, "new");

    for member in &mut cluster.members.all {
        member.wait_for_log("neither has a majority").await;
        member.put_eventually("k", "v").await;
        assert!(!member.log().contains(STOPPED));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engines_compactions_and_defragmentations_raise_no_alarm() {
    let mut cluster = Cluster::start(3, &[]).await;
    for (index, engine) in [(0, "sled"), (1, "redb"), (2, "sled"), (0, "redb")] {
        // The member misses a compaction at the newest revision, and replays it.
        cluster.stop(index).await;
        let other = &cluster.members[(index + 1) % 3];
        for number in 0..10 {
            other.put_eventually(&format!("k{}", number % 3), "v").await;
        }
        let revision = other.status().await.unwrap().header.unwrap().revision;
        other.compact(revision).await;
        let request = pb::DefragmentRequest {};
        other.maintenance().defragment(request).await.unwrap();

        cluster.run_with(index, "new", &[format!("--storage-engine={engine}")]);
        cluster.members[index].wait_for_log(EQUAL).await;
    }

    for member in &cluster.members.all {
        let log = read_log(&member.log_path());
        assert!(
            !log.contains("data mismatch") && !log.contains("deleted or replaced"),
            "{log}"
        );
    }
}
