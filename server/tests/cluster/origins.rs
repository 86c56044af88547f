//! Members that begin with different data.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use futures::StreamExt;

use crate::corrupt::{ONLY_WARN, rebuild, stderr};
use crate::harness::{Cluster, QUICK_ELECTIONS, SERVES_PEERS};
use crate::mismatch::{
    STOPPED, WARNED, assert_checks_leave_out_the_third, assert_serves_no_keys, save,
    wait_until_none_reports_a_mismatch,
};
use crate::restored::{IMPORT, RESTORE, with_restored};

const OUTVOTED: &str = "differs in its initial data";
const TIE: &str = "neither has a majority";

/// Three backups of one store: the second has one more lease, and the third a later value of `k`.
async fn backups() -> (Cluster, [String; 3]) {
    let source = Cluster::start(1, &[]).await;
    let member = &source.members[0];
    member.put("k", "early").await.unwrap();
    let early = save(member, "early.db");

    let request = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    member.lease().lease_grant(request).await.unwrap();
    let leased = save(member, "leased.db");

    member.put("k", "late").await.unwrap();
    let late = save(member, "late.db");
    (source, [early, leased, late])
}

fn restore_and_run(cluster: &mut Cluster, index: usize, command: &[&str], file: &str) {
    cluster.create_data(index, &[command, &[file]].concat());
    cluster.run(index, "new");
}

fn kill_and_empty(cluster: &mut Cluster, index: usize) {
    cluster.members[index].kill();
    std::fs::remove_dir_all(cluster.members[index].data_dir()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_from_another_backup_stops_only_itself_and_keeps_its_data() {
    let (_source, [early, leased, late]) = backups().await;
    for (command, other, value) in [(RESTORE, &leased, "early"), (IMPORT, &late, "late")] {
        let flags = ["--snapshot-count=5", "--snapshot-catchup-entries=2"];
        let mut cluster = Cluster::prepare(3, &flags);
        restore_and_run(&mut cluster, 0, command, &early);
        restore_and_run(
            &mut cluster,
            1,
            &[command, &["--storage-engine=sled"]].concat(),
            &early,
        );
        for _ in 0..15 {
            cluster.members[0].put_eventually("k", "newest").await;
        }

        restore_and_run(&mut cluster, 2, command, other);
        for member in &mut cluster.members.all {
            member.wait_for_log(OUTVOTED).await;
        }
        assert_serves_no_keys(&cluster.members[2]).await;
        for member in &cluster.members.all[..2] {
            assert_eq!(member.get_eventually("k").await.as_deref(), Some("newest"));
            assert!(!member.log().contains(STOPPED));
        }
        let problems = cluster.problems(&[0]).unwrap();
        assert!(
            problems.contains("To keep the majority's data"),
            "{problems}"
        );

        // It says why, and can be saved, also after a restart while the others are down.
        cluster.stop(2).await;
        assert!(!rebuild(&cluster, 2).status.success());
        cluster.members[0].kill();
        cluster.members[1].kill();
        cluster.run(2, "new");
        cluster.members[2].wait_for_log(OUTVOTED).await;
        let mut saved = Cluster::prepare(1, &[]);
        restore_and_run(
            &mut saved,
            0,
            RESTORE,
            &save(&cluster.members[2], "kept.db"),
        );
        assert_eq!(
            saved.members[0].get_eventually("k").await.as_deref(),
            Some(value)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_backups_serve_nothing_and_the_one_that_is_restored_most_often_wins() {
    let (_source, files) = backups().await;
    let mut cluster = Cluster::prepare(3, &[]);
    for (index, file) in files.iter().enumerate() {
        restore_and_run(&mut cluster, index, RESTORE, file);
    }
    for member in &mut cluster.members.all {
        member.wait_for_log(TIE).await;
        assert_serves_no_keys(member).await;
    }

    // The second restore overturns the verdicts that the first has brought.
    for (winner, loser, value) in [(0, 2, "early"), (2, 0, "late")] {
        kill_and_empty(&mut cluster, 1);
        restore_and_run(&mut cluster, 1, RESTORE, &files[winner]);
        let served = cluster.members[winner].get_eventually("k").await;
        assert_eq!(served.as_deref(), Some(value));

        let loser = &cluster.members[loser];
        eventually("a verdict", || async {
            let refusal = loser.get_serializable("k").await.err()?;
            refusal.message().contains(OUTVOTED).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_served_stops_for_a_tie_that_no_election_ends() {
    let (_source, [early, ..]) = backups().await;
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    cluster.members[0].put_eventually("k", "newest").await;

    cluster.members[1].kill();
    kill_and_empty(&mut cluster, 2);
    // A member that still names a leader would count as a majority.
    eventually("the loss of the leader", || async {
        let status = cluster.members[0].status().await.ok()?;
        (status.leader == 0).then_some(())
    })
    .await;
    restore_and_run(&mut cluster, 2, IMPORT, &early);

    cluster.members[0].wait_for_log(STOPPED).await;
    assert_serves_no_keys(&cluster.members[0]).await;

    // A read would wait for a leader for longer than a probe waits for this page.
    let (_, page) = cluster.members[0].page("/readyz").await;
    assert!(page.contains(TIE), "{page}");
    assert!(
        page.contains("linearizable_read failed: not tried"),
        "{page}"
    );
}

/// The advice for a tie would have the user empty the third machine, whose store is founded with
/// `flags`.
async fn assert_no_choice_beside_a_store(command: &[&str], flags: &[&str]) {
    let (_source, [early, _, late]) = backups().await;
    let mut cluster = Cluster::prepare(3, &[]);
    restore_and_run(&mut cluster, 0, command, &early);
    restore_and_run(&mut cluster, 1, command, &late);
    cluster.members[0].wait_for_log(TIE).await;

    let third = &cluster.members[2];
    let alone = format!("--initial-cluster={}={}", third.name, third.peer_url());
    let flags = flags.iter().map(|flag| (*flag).to_owned()).chain([alone]);
    cluster.run_with(2, "new", &flags.collect::<Vec<_>>());
    cluster.members[2].put_eventually("k", "newest").await;

    eventually("the end of the tie", || async {
        let problems = cluster.problems(&[0])?;
        (!problems.contains(TIE) && problems.contains("cluster ID mismatch")).then_some(())
    })
    .await;
    assert!(cluster.members[0].get_serializable("k").await.is_err());
}

const OTHER_TOKEN: &str = "--initial-cluster-token=other";

#[tokio::test(flavor = "multi_thread")]
async fn two_backups_offer_no_choice_between_them_beside_a_store_that_serves() {
    assert_no_choice_beside_a_store(IMPORT, &[OTHER_TOKEN]).await;
}

/// Under the same token, the third member has the ID that the two expect, but does not list theirs.
#[tokio::test(flavor = "multi_thread")]
async fn two_backups_offer_no_choice_beside_a_store_that_has_gone_on_without_them() {
    assert_no_choice_beside_a_store(IMPORT, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_backups_with_one_cluster_id_offer_no_choice_beside_a_store_that_serves() {
    assert_no_choice_beside_a_store(RESTORE, &[OTHER_TOKEN]).await;
}

/// Without its file, a member is as one that has run before release 0.5.0.
#[tokio::test(flavor = "multi_thread")]
async fn a_restored_member_compares_its_data_with_members_that_know_no_origin() {
    let (_source, [early, _, late]) = backups().await;
    let mut cluster = Cluster::prepare(3, &[]);
    restore_and_run(&mut cluster, 0, RESTORE, &early);
    restore_and_run(&mut cluster, 1, RESTORE, &early);
    cluster.members[0].put_eventually("k", "newest").await;
    cluster.members[1].wait_for_log(READY).await;
    cluster.members[1].get_eventually("k").await;
    for index in [0, 1] {
        cluster.stop(index).await;
        std::fs::remove_file(cluster.members[index].data_dir().join("member/db/origin")).unwrap();
        cluster.run(index, "new");
        cluster.members[index].wait_for_log(SERVES_PEERS).await;
    }

    restore_and_run(&mut cluster, 2, RESTORE, &late);
    cluster.members[2].wait_for_log(OUTVOTED).await;
    assert_serves_no_keys(&cluster.members[2]).await;
    cluster.members[0].put_eventually("other", "v").await;

    kill_and_empty(&mut cluster, 2);
    restore_and_run(&mut cluster, 2, RESTORE, &early);
    assert_eq!(
        cluster.members[2].get_eventually("k").await.as_deref(),
        Some("newest")
    );
    wait_until_none_reports_a_mismatch(&cluster).await;
}

/// Two empty founders have taken a write, and have restarted since. The restored one, member 0, has
/// yet to start.
async fn empty_majority(command: &[&str], flags: &[&str]) -> Cluster {
    let mut cluster = with_restored(3, &[0], command, flags).await;
    cluster.run(1, "new");
    cluster.run(2, "new");
    cluster.members[1].put_eventually("new", "v").await;

    for index in [1, 2] {
        cluster.members[index].wait_for_log(READY).await;
        cluster.stop(index).await;
        cluster.run(index, "new");
        cluster.members[index].wait_for_log(READY).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_majority_stops_for_a_founder_with_data_until_that_is_removed() {
    let mut cluster = empty_majority(RESTORE, &[]).await;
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

    // A restart does not end it, even while the founder is down.
    let id = cluster.members[0].id().await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    let output = rebuild(&cluster, 1);
    assert!(!output.status.success(), "{}", stderr(&output));
    cluster.run(1, "new");
    cluster.members[1].wait_for_log(READY).await;
    assert_serves_no_keys(&cluster.members[1]).await;

    let stopped = &cluster.members[1];
    assert!(
        stopped
            .log()
            .contains(&format!("`etcdctl member remove {id:x}`"))
    );
    eventually("the removal", || async {
        stopped
            .cluster()
            .member_remove(pb::MemberRemoveRequest { id })
            .await
            .ok()
    })
    .await;
    for member in &cluster.members.all[1..] {
        assert_eq!(member.get_eventually("new").await.as_deref(), Some("v"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_stops_when_its_imported_founder_arrives_under_another_cluster_id() {
    let mut cluster = empty_majority(IMPORT, &[]).await;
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
async fn with_the_flag_an_empty_majority_only_warns() {
    let mut cluster = empty_majority(RESTORE, &[ONLY_WARN]).await;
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
async fn the_checks_of_etcd_leave_out_a_founder_from_another_backup() {
    let source = Cluster::start(1, &[]).await;
    source.members[0].put("k", "early").await.unwrap();
    let early = save(&source.members[0], "early.db");
    for _ in 0..20 {
        source.members[0].put("k", "late").await.unwrap();
    }
    let late = save(&source.members[0], "late.db");

    let mut cluster = Cluster::prepare(3, &[]);
    restore_and_run(&mut cluster, 0, RESTORE, &early);
    restore_and_run(&mut cluster, 1, RESTORE, &early);
    cluster.members[0].put_eventually("k", "newest").await;
    restore_and_run(&mut cluster, 2, RESTORE, &late);
    assert_checks_leave_out_the_third(&mut cluster).await;
}
