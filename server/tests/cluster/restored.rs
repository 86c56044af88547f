//! Tests that a member which joins a restored cluster gets the data that no log entry wrote.

pub(crate) use ballast_testkit::data::{IMPORT, RESTORE};
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;

use crate::harness::{Cluster, SERVES_PEERS, run_tool};

/// Prepares `count` members, and restores these from a snapshot that holds the key `old`.
pub(crate) async fn with_restored(
    count: usize,
    restored: &[usize],
    command: &[&str],
    flags: &[&str],
) -> Cluster {
    let source = Cluster::start(1, &[]).await;
    source.members[0].put("old", "v").await.unwrap();
    let file = source.members[0].folder().join("backup.db");
    let (file, endpoint) = (file.to_str().unwrap(), source.members[0].client_url());
    run_tool(&["snapshot", "save", "--endpoints", &endpoint, file]);

    let cluster = Cluster::prepare(count, &[flags, &["--strict-reconfig-check=false"]].concat());
    for index in restored {
        cluster.create_data(*index, &[command, &[file]].concat());
    }
    cluster
}

/// Starts `count` members, all from the snapshot.
pub(crate) async fn restored(count: usize) -> Cluster {
    let all: Vec<usize> = (0..count).collect();
    let mut cluster = with_restored(count, &all, RESTORE, &[]).await;
    for index in all {
        cluster.run(index, "existing");
    }
    cluster.ready().await;
    cluster.assert_doctor_finds_nothing().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_restore_one_snapshot_with_the_defaults_agree_on_a_higher_revision() {
    let mut cluster = with_restored(3, &[0, 1, 2], &["snapshot", "restore"], &[]).await;
    for index in 0..3 {
        cluster.run(index, "new");
    }
    cluster.ready().await;

    cluster.wait_for_equal_hashes().await;
    for member in cluster.members.iter() {
        let header = member.status().await.unwrap().header.unwrap();
        assert_eq!(header.revision, 1_000_000_002);
    }
    cluster.assert_doctor_finds_nothing().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn founders_that_start_empty_get_the_keys_of_the_one_that_was_restored() {
    for (command, state, order) in [
        (RESTORE, "existing", [0, 1, 2]),
        (RESTORE, "new", [1, 0, 2]),
        (IMPORT, "new", [0, 1, 2]),
        (IMPORT, "new", [1, 0, 2]),
    ] {
        let mut cluster = with_restored(3, &[0], command, &[]).await;
        for index in order {
            cluster.run(index, state);
            cluster.members[index].wait_for_log(SERVES_PEERS).await;
        }

        for member in &mut cluster.members.all {
            member.wait_for_log(READY).await;
            let old = member.get_serializable("old").await.unwrap();
            assert_eq!(old.as_deref(), Some("v"), "{command:?}, {state}, {order:?}");
        }
        cluster.assert_doctor_finds_nothing().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_a_member_that_was_restored_as_a_store_of_its_own() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.stop(2).await;
    let old = cluster.members[2].data_dir();
    cluster.members[2].lose_data();
    let own = cluster.members[2].restore_flags();
    let command = ["restore", "--from", old.to_str().unwrap()];
    run_tool(&[&command[..], &own.each_ref().map(String::as_str)].concat());

    cluster.run(2, "existing");
    cluster.members[2].wait_for_log(READY).await;
    cluster.members[2]
        .wait_for_log("clients now see two stores")
        .await;

    let problems = cluster.problems(&[0, 1, 2]).unwrap();
    assert!(problems.contains("in different clusters"), "{problems}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_added_to_a_restored_store_has_the_restored_keys() {
    for restart_first in [false, true] {
        let mut cluster = restored(1).await;
        if restart_first {
            cluster.stop(0).await;
            cluster.run(0, "existing");
            cluster.ready().await;
        }
        let new = cluster.grow().await;
        cluster.members[new].put_eventually("new", "v").await;
        let old = cluster.members[new].get_serializable("old").await.unwrap();
        assert_eq!(old.as_deref(), Some("v"));
        cluster.assert_doctor_finds_nothing().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_also_sends_the_restored_keys() {
    let mut cluster = restored(3).await;
    let new = cluster.members.add_unstarted(true).await.unwrap();
    let leader = cluster.leader().await;
    cluster.members[leader].kill();
    cluster.members[(leader + 1) % 3]
        .put_eventually("new", "v")
        .await;
    cluster.run(new, "existing");
    cluster.members[new]
        .wait_for_log("ready to serve client requests")
        .await;
    let old = cluster.members[new].get_serializable("old").await.unwrap();
    assert_eq!(old.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_whose_address_another_store_has_taken_is_no_side_to_choose() {
    let mut cluster = with_restored(3, &[0], IMPORT, &[]).await;
    let other = with_restored(1, &[0], RESTORE, &[]).await.start_all().await;
    other.members[0].put("new", "v").await.unwrap();
    let file = other.members[0].folder().join("later.db");
    let (file, endpoint) = (file.to_str().unwrap(), other.members[0].client_url());
    run_tool(&["snapshot", "save", "--endpoints", &endpoint, file]);
    cluster.create_data(1, &["import", file]);

    cluster.run(0, "existing");
    cluster.run(1, "existing");
    cluster.members[0]
        .wait_for_log("neither has a majority")
        .await;

    cluster.members[1].kill();
    cluster.members[1].lose_data();
    cluster.set_token("another");
    cluster.run(1, "new");
    eventually("the first member withdraws its advice", || async {
        let (_, page) = cluster.members[0].page("/readyz?verbose").await;
        page.find("another cluster runs at such an address")
    })
    .await;
}
