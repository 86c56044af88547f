//! The check that members run on each other without any flag.

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision;
use ballast_testkit::client::Client;
use ballast_testkit::process::{READY, read_log};
use ballast_testkit::wait::eventually;
use futures::StreamExt;
use tonic::Code;

use crate::corrupt::{
    ALTERED, ONLY_WARN, alarmed_members, alter, cluster_with_altered_member, rebuild, stderr,
};
use crate::harness::{Cluster, Member, run_tool};
use crate::restored::{IMPORT, RESTORE, with_restored};

const STOPPED: &str = "data mismatch; this member serves no keys";
const WARNED: &str = "data mismatch between members";
const EQUAL: &str = "compared all records with the peers'; they are equal";

/// Two empty founders have taken writes, and have restarted since. The restored one, member 0, has
/// yet to start.
async fn empty_majority(command: &[&str], flags: &[&str], writes: usize) -> Cluster {
    let mut cluster = with_restored(3, &[0], command, flags).await;
    cluster.run(1, "new");
    cluster.run(2, "new");
    for number in 0..writes {
        let writer = &cluster.members[1];
        writer.put_eventually("new", &number.to_string()).await;
    }

    for index in [1, 2] {
        cluster.members[index].wait_for_log(READY).await;
        cluster.stop(index).await;
        cluster.run(index, "new");
        cluster.members[index].wait_for_log(READY).await;
    }
    cluster
}

async fn assert_serves_no_keys(member: &Member) {
    let read = member.get_serializable("old").await.unwrap_err();
    let written = member.put("k", "v").await.unwrap_err();
    for refusal in [read, written] {
        assert_eq!(refusal.code(), Code::Unavailable);
        assert!(refusal.message().contains("data mismatch"), "{refusal}");
    }
    assert_eq!(member.page("/readyz").await.0, 503);
    assert_eq!(member.page("/health").await.0, 503);
    assert_eq!(member.page("/livez").await.0, 200);
}

async fn wait_until_none_reports_a_mismatch(cluster: &Cluster) {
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
async fn a_majority_with_a_lower_revision_stops_serving_keys_until_it_is_rebuilt() {
    let mut cluster = empty_majority(RESTORE, &[], 3).await;
    let mut watch = Client::at(&cluster.members[1].endpoint()).unwrap().watch;
    let requests = futures::stream::pending::<pb::WatchRequest>();
    let mut stream = watch.watch(requests).await.unwrap().into_inner();

    cluster.run(0, "new");
    for index in [1, 2] {
        cluster.members[index].wait_for_log(STOPPED).await;
        assert_serves_no_keys(&cluster.members[index]).await;
    }
    let end = stream.next().await.unwrap().unwrap_err();
    assert!(end.message().contains("data mismatch"), "{end}");

    // The lower side hands over and still votes, so the higher one serves everything.
    eventually("a handover", || async {
        (cluster.leader().await == 0).then_some(())
    })
    .await;
    cluster.members[0].put_eventually("after", "v").await;
    assert_eq!(cluster.members[0].get("new").await.unwrap().unwrap(), "2");
    assert!(alarmed_members(&cluster.members[0]).await.is_empty());

    // Both sides are named wherever an administrator looks.
    let sides = "revisions 4 and 5, and when that was found, 1 and 2 keys";
    let problems = cluster.problems(&[1]).unwrap();
    assert!(
        problems.contains("m2 lacks writes that m1 has"),
        "{problems}"
    );
    assert!(problems.contains(sides), "{problems}");
    cluster.members[0].wait_for_log(WARNED).await;
    let metrics = cluster.members[1].metrics().await;
    let labels = r#"other_revision="5",wrong="m2",wrong_keys="1",wrong_revision="4"} 1"#;
    assert!(metrics.contains(labels), "{metrics}");

    // A restart does not end it, even while the higher side is down.
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.run(1, "new");
    cluster.members[1].wait_for_log(READY).await;
    assert_serves_no_keys(&cluster.members[1]).await;
    let (lower, linearizable) = (&cluster.members[1], true);
    let list = pb::MemberListRequest { linearizable };
    lower.cluster().member_list(list).await.unwrap();
    let file = lower.folder().join("lower.db");
    run_tool(&[
        "snapshot",
        "save",
        "--endpoints",
        &lower.client_url(),
        file.to_str().unwrap(),
    ]);
    assert!(!rebuild(&cluster, 0).status.success());

    cluster.run(0, "new");
    for index in [1, 2] {
        eventually("a handover", || async {
            (cluster.leader().await == 0).then_some(())
        })
        .await;
        cluster.stop(index).await;
        let output = rebuild(&cluster, index);
        assert!(output.status.success(), "{}", stderr(&output));
        cluster.run(index, "new");
        let rebuilt = &cluster.members[index];
        eventually("the restored key", || async {
            rebuilt.get("old").await.ok()?
        })
        .await;
    }
    wait_until_none_reports_a_mismatch(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_snapshot_overwrites_the_higher_side_after_the_lower_has_overtaken_it() {
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=2"];
    let mut cluster = empty_majority(RESTORE, &flags, 60).await;

    cluster.run(0, "new");
    let leader = cluster.leader().await;
    let refusal = "the member keeps its data because of a data mismatch";
    cluster.members[leader].wait_for_log(refusal).await;
    for index in [1, 2] {
        cluster.members[index].wait_for_log(STOPPED).await;
    }

    cluster.stop(0).await;
    let mut saved = Cluster::prepare(1, &[]);
    let kept = cluster.members[0].data_dir();
    saved.create_data(0, &["restore", "--from", kept.to_str().unwrap()]);
    saved.run(0, "new");
    saved.ready().await;
    assert!(saved.members[0].get("old").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_stops_when_its_imported_founder_arrives_under_another_cluster_id() {
    let mut cluster = empty_majority(IMPORT, &[], 1).await;
    cluster.run(0, "new");
    for index in [1, 2] {
        let advice = "stop all members that started empty";
        cluster.members[index].wait_for_log(advice).await;
        assert_serves_no_keys(&cluster.members[index]).await;
    }

    for index in [1, 2] {
        cluster.members[index].kill();
        cluster.members[index].lose_data();
    }
    cluster.run(1, "new");
    cluster.run(2, "existing");
    cluster.ready().await;
    for member in &cluster.members.all {
        assert!(member.get("old").await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn with_the_flag_the_lower_side_only_warns() {
    let mut cluster = empty_majority(RESTORE, &[ONLY_WARN], 1).await;
    cluster.run(0, "new");
    cluster.members[1].wait_for_log(WARNED).await;

    cluster.members[1].put_eventually("k", "v").await;
    assert_eq!(
        cluster.members[1].get_serializable("old").await.unwrap(),
        None
    );
    assert!(!cluster.members[1].log().contains(STOPPED));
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
