//! `--force-new-cluster`: one member continues alone with its data, and the cluster grows again.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::wait::eventually;

use crate::harness::{Cluster, Member, QUICK_ELECTIONS, SERVES_PEERS};

const FORCE: &str = "--force-new-cluster";
const IGNORED: &str = "ignoring --force-new-cluster";

async fn member_ids(cluster: &Cluster) -> Vec<u64> {
    let request = pb::MemberListRequest { linearizable: true };
    let ask = || async { cluster.members[0].cluster().member_list(request).await.ok() };
    let list = eventually("the list of members", ask).await.into_inner();
    list.members.iter().map(|member| member.id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_member_continues_alone_rejects_the_others_and_grows_again() {
    let mut cluster = Cluster::start(3, &[]).await;
    for n in 0..50 {
        let member = &cluster.members[n % 3];
        member.put_eventually(&format!("k{n}"), "before").await;
    }
    cluster.wait_for_equal_hashes().await;
    let (_, revision) = cluster.members[0].hash().await.unwrap();
    // Force a follower, whose log holds another member's entries.
    let leader = cluster.leader().await;
    cluster.members.swap(0, (leader + 1) % 3);
    let own = cluster.members[0].id().await;
    let lost = [cluster.members[1].id().await, cluster.members[2].id().await];
    for member in &mut cluster.members.all {
        member.kill();
    }
    let mut others = cluster.members.split_off(1);

    cluster.add_flag(QUICK_ELECTIONS);
    cluster.add_flag(FORCE);
    cluster.run(0, "new");
    cluster.ready().await;
    let alone = &cluster.members[0];
    assert_eq!(member_ids(&cluster).await, [own]);
    assert_eq!(alone.id().await, own);
    assert_eq!(alone.get("k49").await.unwrap().as_deref(), Some("before"));
    let put = alone.put("alone", "1").await.unwrap();
    assert_eq!(put, revision + 1);

    // The member stays alone after a restart without the flag.
    cluster.stop(0).await;
    let (code, output) = cluster.members[0].check();
    assert_eq!(code, Some(0), "{output}");
    cluster.drop_flag(FORCE);
    cluster.run(0, "new");
    cluster.ready().await;
    assert_eq!(member_ids(&cluster).await, [own]);

    // The other two, the former majority, return with their data and learn that they were removed.
    cluster.members.append(&mut others);
    for index in [1, 2] {
        cluster.run(index, "new");
    }
    for index in [1, 2] {
        let member = &mut cluster.members[index];
        assert!(member.wait_exit().await.success());
        let text = "the member has been permanently removed from the cluster";
        assert!(member.log().contains(text), "{}", member.log());
    }
    // A removed member cannot join with an empty disk either.
    cluster.members[1].lose_data();
    cluster.run(1, "existing");
    assert!(!cluster.members[1].wait_exit().await.success());
    assert!(cluster.members[1].log().contains("add it with"));
    cluster.members.truncate(1);
    cluster.members[0].put("alone", "2").await.unwrap();

    for _ in 0..2 {
        let index = cluster.grow().await;
        let member = &cluster.members[index];
        eventually("an answer of the new voter", || async {
            member.get("k0").await.ok().flatten()
        })
        .await;
    }
    let members = member_ids(&cluster).await;
    assert_eq!(members.len(), 3);
    assert!(lost.iter().all(|id| !members.contains(id)));
    // With three members again, the cluster tolerates one failure.
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    let other = &cluster.members[(leader + 1) % 3];
    other.put_eventually("three", "1").await;
    cluster.run(leader, "existing");
    cluster.ready().await;
    for member in &cluster.members.all {
        assert_eq!(member.get_eventually("alone").await.as_deref(), Some("2"));
    }
    cluster.wait_for_equal_hashes().await;
}

/// A forced member keeps its uncommitted entries: it cannot know whether they were acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_member_keeps_its_uncommitted_entries() {
    // With this timeout a leader that has just lost its followers still appends a write to its log.
    let mut cluster = Cluster::start(3, &["--election-timeout=5000"]).await;
    cluster.members[0].put_eventually("k", "all").await;
    cluster.wait_for_equal_hashes().await;
    let leader = cluster.leader().await;
    cluster.members.swap(0, leader);
    for index in [1, 2] {
        cluster.members[index].kill();
    }
    // The write reaches only the leader's log and is never acknowledged.
    assert!(cluster.members[0].put("k", "one").await.is_err());
    cluster.members[0].kill();
    cluster.members.truncate(1);
    cluster.add_flag(FORCE);
    cluster.run(0, "new");
    cluster.ready().await;
    let read = cluster.members[0].get("k").await.unwrap();
    assert_eq!(read.as_deref(), Some("one"));
}

/// After installing a snapshot the process re-executes itself with the same arguments. Applying the
/// flag again would remove the other members and lose writes that they acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn installing_a_snapshot_does_not_force_a_new_cluster_again() {
    let flags = [
        FORCE,
        // The leader gives up on a paused member after a few election timeouts.
        QUICK_ELECTIONS,
        "--snapshot-count=100",
        "--snapshot-catchup-entries=10",
        "--log-level=debug",
    ];
    let mut cluster = Cluster::start(1, &flags).await;
    cluster.drop_flag(FORCE);
    for _ in 0..2 {
        cluster.grow().await;
    }
    let behind = cluster.members[0].id().await;
    cluster.make_leader(1).await;
    cluster.members[0].pause();
    // A paused member's socket still takes entries, up to the stream's window of 2 MiB.
    let (writer, large) = (&cluster.members[1], "x".repeat(1 << 20));
    for _ in 0..4 {
        writer.put_eventually("k", &large).await;
    }
    eventually("the purge of entries that the member lacks", || async {
        // The puts share their rounds of replication, each of which logs much at this level.
        futures::future::join_all((0..100).map(|_| writer.put_eventually("k", "small"))).await;
        let mut logs = cluster.members.iter().map(Member::log);
        logs.find(|log| log.contains("no snapshot for a member"))
    })
    .await;
    writer.put_eventually("k", "last").await;
    cluster.members[0].resume();
    cluster.members[0].wait_for_log("restarting to open").await;
    cluster.wait_for_equal_hashes().await;
    cluster.ready().await;
    assert!(member_ids(&cluster).await.contains(&behind));
    for member in &cluster.members.all {
        assert_eq!(member.get_eventually("k").await.as_deref(), Some("last"));
    }

    // Nor does the re-execution count as a start without the flag.
    cluster.members[0].kill();
    cluster.run_with(0, "new", &[FORCE.to_owned()]);
    cluster.ready().await;
    assert_eq!(member_ids(&cluster).await.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forgotten_flag_is_ignored_until_a_start_without_it() {
    let forced = [FORCE.to_owned()];
    let mut cluster = Cluster::start(1, &[QUICK_ELECTIONS]).await;
    cluster.stop(0).await;
    cluster.run_with(0, "new", &forced);
    cluster.ready().await;
    assert!(!cluster.members[0].log().contains(IGNORED));
    for _ in 0..2 {
        cluster.grow().await;
    }

    cluster.stop(0).await;
    cluster.members[1].put_eventually("k", "meanwhile").await;
    cluster.run_with(0, "new", &forced);
    cluster.ready().await;
    assert!(cluster.members[0].log().contains(IGNORED));
    assert_eq!(member_ids(&cluster).await.len(), 3);

    // The majority is lost again, and the administrator follows the warning's advice.
    for member in &mut cluster.members.all {
        member.kill();
    }
    cluster.members.truncate(1);
    cluster.run(0, "new");
    cluster.members[0].wait_for_log(SERVES_PEERS).await;
    cluster.members[0].kill();
    cluster.run_with(0, "new", &forced);
    cluster.ready().await;
    assert_eq!(member_ids(&cluster).await.len(), 1);
    let kept = cluster.members[0].get_eventually("k").await;
    assert_eq!(kept.as_deref(), Some("meanwhile"));
    cluster.assert_doctor_finds_nothing().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_fails_halfway_does_not_use_the_flag_up() {
    let mut cluster = Cluster::start(2, &[QUICK_ELECTIONS]).await;
    cluster.stop(0).await;
    cluster.members[1].kill();
    cluster.members.truncate(1);

    // The member list is changed before the log is found to be missing.
    cluster.add_flag(FORCE);
    let elsewhere = cluster.members[0].folder().join("no-log");
    cluster.run_with(0, "new", &[format!("--wal-dir={}", elsewhere.display())]);
    assert!(!cluster.members[0].wait_exit().await.success());

    cluster.run(0, "new");
    cluster.ready().await;
    assert_eq!(member_ids(&cluster).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_that_began_with_the_flag_stay_together() {
    let mut cluster = Cluster::start(2, &[FORCE, QUICK_ELECTIONS]).await;
    cluster.members[0].kill();
    cluster.run(0, "new");
    cluster.ready().await;
    assert_eq!(member_ids(&cluster).await.len(), 2);
}
