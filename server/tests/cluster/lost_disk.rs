//! Members whose data directory is emptied, set back, copied or deleted.
//!
//! `BALLAST_ROUNDS=50` repeats the restarts, each round in the next order.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision::exit;
use ballast_testkit::wait::eventually;

use crate::harness::{Cluster, Member, QUICK_ELECTIONS, copy_dir, run_tool};
use crate::mismatch::{
    STOPPED, assert_checks_leave_out_the_third, assert_serves_no_keys,
    wait_until_none_reports_a_mismatch,
};

const WIPED: usize = 0;
const LAGS: usize = 1;
const COMPLETE: usize = 2;
const ORDERS: [[usize; 3]; 6] = [
    [WIPED, LAGS, COMPLETE],
    [COMPLETE, WIPED, LAGS],
    [LAGS, WIPED, COMPLETE],
    [WIPED, COMPLETE, LAGS],
    [LAGS, COMPLETE, WIPED],
    [COMPLETE, LAGS, WIPED],
];
const BOOTSTRAPPED: (&str, u8) = ("has already been bootstrapped", exit::DATA_LOST);
const ROLLED_BACK: (&str, u8) = ("has lost log entries that it acknowledged", exit::DATA_LOST);
const FOUNDED_AGAIN: (&str, u8) = ("a cluster with the same ID runs", 1);

/// Leaves all members down, with `LAGS` missing writes that the other two acknowledged.
async fn write_while_one_is_down(cluster: &mut Cluster) {
    cluster.members[LAGS].kill();
    for number in 0..20 {
        let member = &cluster.members[COMPLETE];
        member.put_eventually("k", &number.to_string()).await;
    }
    cluster.members[WIPED].kill();
    cluster.members[COMPLETE].kill();
}

/// Three members, each of which knows that the others have run.
async fn bootstrapped_cluster() -> Cluster {
    let cluster = Cluster::start(3, &["--detailed-exit-status", QUICK_ELECTIONS]).await;
    for _ in 0..2 {
        cluster.members[LAGS].put_eventually("k", "first").await;
    }
    cluster
}

async fn assert_fails_with(member: &mut Member, (text, status): (&str, u8)) {
    member.wait_for_log(text).await;
    assert_eq!(member.wait_exit().await.code(), Some(status.into()));
}

/// Waits until all members know that `COMPLETE` differs in this, and then ends it.
async fn assert_is_outvoted(cluster: &mut Cluster, what: &str) {
    for member in &mut cluster.members.all {
        member.wait_for_log(&format!("differs in its {what}")).await;
    }
    assert_serves_no_keys(&cluster.members[COMPLETE]).await;

    for index in [WIPED, LAGS] {
        cluster.members[index].put_eventually("other", "v").await;
        assert!(!cluster.members[index].log().contains(STOPPED));
    }
    cluster.stop(COMPLETE).await;
}

async fn assert_nothing_is_lost(cluster: &Cluster) {
    let member = &cluster.members[LAGS];
    member.put_eventually("after", "v").await;
    assert_eq!(member.get_eventually("k").await.as_deref(), Some("19"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_member_with_an_empty_disk_does_not_elect_a_member_that_lags() {
    let mut cluster = bootstrapped_cluster().await;
    write_while_one_is_down(&mut cluster).await;
    cluster.members[WIPED].lose_data();
    cluster.run(WIPED, "new");
    cluster.members[WIPED]
        .wait_for_log("serving peer traffic")
        .await;
    cluster.run(LAGS, "new");
    assert_fails_with(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
    // At the next start, as by a service manager, the member finds its id on the disk.
    cluster.run(WIPED, "new");
    assert_fails_with(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
    cluster.run(COMPLETE, "new");
    assert_nothing_is_lost(&cluster).await;
    // The member also refuses to follow an elected leader.
    cluster.run(WIPED, "existing");
    assert_fails_with(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_order_of_restarts_beside_an_empty_disk_loses_a_write() {
    let rounds = std::env::var("BALLAST_ROUNDS");
    let rounds = rounds.map_or(ORDERS.len(), |rounds| rounds.parse().unwrap());
    for order in ORDERS.into_iter().cycle().take(rounds) {
        let mut cluster = bootstrapped_cluster().await;
        write_while_one_is_down(&mut cluster).await;
        cluster.members[WIPED].lose_data();
        for index in order {
            cluster.run(index, "new");
        }
        assert_fails_with(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
        assert_nothing_is_lost(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_member_whose_first_start_is_late_completes_a_quorum() {
    let mut cluster = Cluster::prepare(3, &["--detailed-exit-status"]);
    cluster.run(0, "new");
    cluster.run(1, "new");
    cluster.members[0].put_eventually("k", "v").await;
    cluster.members[1].kill();
    cluster.run(2, "new");
    let late = &cluster.members[2];
    late.put_eventually("after", "v").await;
    assert_eq!(late.get_eventually("k").await.as_deref(), Some("v"));
}

/// A member cannot distinguish a disk restored from an old copy from one that was merely offline.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_when_an_old_copy_of_a_disk_has_outvoted_its_writes() {
    let mut cluster = bootstrapped_cluster().await;
    cluster.stop(WIPED).await;
    let dir = cluster.members[WIPED].data_dir();
    let copy = dir.with_extension("copy");
    cluster.members[WIPED].copy_data(&copy);
    cluster.run(WIPED, "new");
    write_while_one_is_down(&mut cluster).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();
    // After three elections the two are in a later term than any that the third member has seen.
    for _ in 0..3 {
        for index in [WIPED, LAGS] {
            cluster.members[index].kill();
            cluster.run(index, "new");
        }
        cluster.members[LAGS].put_eventually("other", "v").await;
    }
    cluster.run(COMPLETE, "new");
    assert_is_outvoted(&mut cluster, "history").await;
    // The stopped member still has the writes, and the cluster can be recovered from it.
    cluster.members[WIPED].kill();
    cluster.members[LAGS].kill();
    cluster.add_flag("--force-new-cluster");
    cluster.run(COMPLETE, "new");
    let kept = &cluster.members[COMPLETE];
    kept.put_eventually("after", "v").await;
    assert_eq!(kept.get("k").await.unwrap().as_deref(), Some("19"));
}

/// Two members were set back to their folder `copy`, and have outvoted the third, which has a later
/// term and is now stopped. The disks that they had before are in their folder `complete`. The
/// third was the last leader, so its log usually ends in a write that no other member got.
async fn outvoted_by_old_disks() -> Cluster {
    let mut cluster = bootstrapped_cluster().await;
    let copies = [0, 1, 2].map(|index| cluster.members[index].folder().join("copy"));
    cluster.wait_for_equal_hashes().await;
    for member in &mut cluster.members.all {
        member.kill();
    }
    for (index, copy) in copies.iter().enumerate() {
        cluster.members[index].copy_data(copy);
        cluster.run(index, "new");
    }

    cluster.ready().await;
    for leader in [0, 1, 0, 1, COMPLETE] {
        cluster.make_leader(leader).await;
        cluster.members[COMPLETE].put_eventually("k", "lost").await;
    }
    for index in [WIPED, LAGS] {
        cluster.members[index].kill();
    }
    let alone = cluster.members[COMPLETE].put("unacknowledged", "v");
    let _ = tokio::time::timeout(Duration::from_millis(500), alone).await;
    cluster.stop(COMPLETE).await;

    for index in [WIPED, LAGS] {
        let member = &cluster.members[index];
        member.copy_data(&member.folder().join("complete"));
        copy_dir(&copies[index], &member.data_dir());
        cluster.run(index, "new");
    }
    for index in [WIPED, LAGS, WIPED] {
        cluster.members[index].put_eventually("k", "kept").await;
    }

    cluster.run(COMPLETE, "new");
    assert_is_outvoted(&mut cluster, "history").await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outvoted_history_serves_again_when_the_others_have_it_back() {
    let mut cluster = outvoted_by_old_disks().await;
    for index in [WIPED, LAGS] {
        let member = &mut cluster.members[index];
        member.kill();
        copy_dir(&member.folder().join("complete"), &member.data_dir());
    }

    for index in [WIPED, LAGS, COMPLETE] {
        cluster.run(index, "new");
    }
    let value = cluster.members[COMPLETE].get_eventually("k").await;
    assert_eq!(value.as_deref(), Some("lost"));
    wait_until_none_reports_a_mismatch(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outvoted_member_serves_again_on_a_disk_of_the_majoritys_history() {
    let mut cluster = outvoted_by_old_disks().await;
    let member = &cluster.members[COMPLETE];
    put_back_beside_verdicts(&member.folder().join("copy"), member);
    cluster.run(COMPLETE, "new");
    let value = cluster.members[COMPLETE].get_eventually("k").await;
    assert_eq!(value.as_deref(), Some("kept"));
    wait_until_none_reports_a_mismatch(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_checks_of_etcd_leave_out_a_member_with_another_history() {
    let mut cluster = outvoted_by_old_disks().await;
    cluster.run(COMPLETE, "new");
    assert_checks_leave_out_the_third(&mut cluster).await;
}

/// Copies over the member's directory without deleting anything, as `rsync` does.
fn put_back_beside_verdicts(copy: &Path, member: &Member) {
    let mut command = Command::new("cp");
    command.arg("-a").args([copy.join("."), member.data_dir()]);
    assert!(command.status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_was_rolled_back_exits_and_stays_out_under_the_next_leader() {
    // A leader that is elected later does not know what the follower has acknowledged.
    let flags = ["--detailed-exit-status", "--election-timeout=5000"];
    let mut cluster = Cluster::start(3, &flags).await;
    let leader = cluster.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let copy = cluster.members[follower].folder().join("copy");
    cluster.stop(follower).await;
    cluster.members[follower].copy_data(&copy);
    cluster.run(follower, "new");

    // Without the other follower, a write needs this one's acknowledgement.
    cluster.stop(other).await;
    cluster.members[leader].put_eventually("k", "v").await;
    cluster.run(other, "new");
    cluster.ready().await;
    cluster.members[follower].kill();

    // The verdict ends with the complete copy.
    let complete = cluster.members[follower].folder().join("complete");
    cluster.members[follower].copy_data(&complete);
    copy_dir(&copy, &cluster.members[follower].data_dir());
    cluster.run(follower, "new");
    assert_fails_with(&mut cluster.members[follower], ROLLED_BACK).await;
    put_back_beside_verdicts(&complete, &cluster.members[follower]);
    cluster.run(follower, "new");
    cluster.ready().await;

    cluster.members[follower].kill();
    copy_dir(&copy, &cluster.members[follower].data_dir());
    cluster.run(follower, "new");
    assert_fails_with(&mut cluster.members[follower], ROLLED_BACK).await;
    cluster.members[leader].put_eventually("k", "later").await;

    cluster.members[leader].kill();
    cluster.run(follower, "new");
    assert_fails_with(&mut cluster.members[follower], ROLLED_BACK).await;

    // As the last survivor it is still of use.
    cluster.members[other].kill();
    cluster.add_flag("--force-new-cluster");
    cluster.run(follower, "new");
    cluster.members[follower].put_eventually("k", "alone").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_on_a_copy_of_anothers_directory_exits_and_the_original_goes_on() {
    let mut cluster = bootstrapped_cluster().await;
    cluster.stop(0).await;
    cluster.stop(1).await;
    cluster.members[0].copy_data(&cluster.members[1].data_dir());

    cluster.run(1, "existing");
    cluster.run(0, "existing");

    assert_fails_with(&mut cluster.members[1], ("is a copy of that member's", 1)).await;
    cluster.members[0].put_eventually("k", "v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_whose_files_are_deleted_say_so_take_no_writes_and_give_a_snapshot() {
    for engine in ["--storage-engine=redb", "--storage-engine=sled"] {
        let mut cluster = Cluster::start(3, &[engine]).await;
        let leader = cluster.leader().await;
        cluster.members[leader].put_eventually("kept", "v").await;

        // One member alone loses only its log, and hands over.
        let first = &mut cluster.members[leader];
        first.delete_while_running(&first.data_dir().join("member/wal"));
        first
            .wait_for_log("do not stop or restart this member")
            .await;
        let (code, body) = first.page("/readyz").await;
        assert!(code == 503 && body.contains("snapshot save"), "{body}");
        assert_eq!(first.page("/livez").await.0, 200);
        first.put_eventually("also kept", "v").await;
        let successor = eventually("another leader", || async {
            Some(cluster.leader().await).filter(|successor| *successor != leader)
        })
        .await;

        // The new leader has its files, but no majority does.
        let second = &cluster.members[3 - leader - successor];
        second.delete_while_running(&second.data_dir());
        eventually("a refusal that names the files", || async {
            let refusal = cluster.members[0].put("k", "v").await.err()?;
            refusal
                .message()
                .contains("files were deleted")
                .then_some(())
        })
        .await;

        for index in [leader, successor] {
            let member = &cluster.members[index];
            member.delete_while_running(&member.data_dir());
        }
        for member in &mut cluster.members.all {
            member.wait_for_log("files were deleted or replaced").await;
            assert_eq!(member.page("/health").await.0, 503);
        }
        assert!(cluster.problems(&[0]).unwrap().contains("snapshot save"));

        let mut saved = Cluster::prepare(1, &[]);
        let file = saved.members[0].folder().join("saved.db");
        let (file, endpoint) = (file.to_str().unwrap(), cluster.members[0].client_url());
        run_tool(&["snapshot", "save", "--endpoints", &endpoint, file]);
        saved.create_data(0, &["snapshot", "restore", file]);
        saved.run(0, "new");
        saved.ready().await;
        assert!(saved.members[0].get("kept").await.unwrap().is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_snapshot_of_a_restored_majority_overwrites_the_member_that_has_later_writes() {
    let flags = ["--snapshot-count=10", "--snapshot-catchup-entries=2"];
    let mut cluster = Cluster::start(3, &flags).await;
    cluster.members[COMPLETE].put_eventually("k", "saved").await;
    let file = cluster.members[COMPLETE].folder().join("backup.db");
    let (file, endpoint) = (
        file.to_str().unwrap(),
        cluster.members[COMPLETE].client_url(),
    );
    run_tool(&["snapshot", "save", "--endpoints", &endpoint, file]);
    cluster.members[COMPLETE].put_eventually("k", "later").await;
    cluster.stop(COMPLETE).await;

    for index in [WIPED, LAGS] {
        cluster.members[index].kill();
        cluster.members[index].lose_data();
        cluster.create_data(index, &["snapshot", "restore", file]);
    }
    cluster.add_flag(QUICK_ELECTIONS);

    // After the purge and a restart, neither their logs nor their memory show where they began.
    for _ in 0..2 {
        for index in [WIPED, LAGS] {
            cluster.members[index].kill();
            cluster.run(index, "new");
        }
        for _ in 0..40 {
            cluster.members[LAGS].put_eventually("other", "v").await;
        }
    }

    cluster.run(COMPLETE, "new");
    assert_is_outvoted(&mut cluster, "initial data").await;
    cluster.members[WIPED].kill();
    cluster.members[LAGS].kill();
    cluster.add_flag("--force-new-cluster");
    cluster.run(COMPLETE, "new");
    let kept = &cluster.members[COMPLETE];
    kept.put_eventually("after", "v").await;
    assert_eq!(kept.get("k").await.unwrap().as_deref(), Some("later"));
}

/// Three members as kubeadm makes them, of which the first is down. Returns a snapshot too.
async fn grown_from_one() -> (Cluster, String) {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.members[0].put_eventually("k", "saved").await;
    cluster.grow().await;
    cluster.grow().await;

    let file = cluster.members[0].folder().join("backup.db");
    let (file, endpoint) = (file.display().to_string(), cluster.members[0].client_url());
    run_tool(&["snapshot", "save", "--endpoints", &endpoint, &file]);

    cluster.stop(0).await;
    cluster.members[1].put_eventually("k", "later").await;
    (cluster, file)
}

fn lists_only_itself(member: &Member) -> String {
    format!("--initial-cluster={}={}", member.name, member.peer_url())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_founder_that_is_emptied_or_restored_exits_and_the_others_go_on() {
    let (mut cluster, file) = grown_from_one().await;
    let first = &cluster.members[0];
    let alone = [lists_only_itself(first)];
    let restore = [
        format!("--name={}", first.name),
        format!("--data-dir={}", first.data_dir().display()),
        format!("--initial-cluster-token={}", cluster.token()),
        format!("--initial-advertise-peer-urls={}", first.peer_url()),
        lists_only_itself(first),
    ];
    let restore = restore.each_ref().map(String::as_str);

    for is_restored in [false, true] {
        std::fs::remove_dir_all(cluster.members[0].data_dir()).unwrap();
        if is_restored {
            run_tool(&[&["snapshot", "restore", &file], &restore[..]].concat());
        }
        // A supervisor starts it again, and by then its log is not empty.
        for _ in 0..2 {
            cluster.run_with(0, "new", &alone);
            assert_fails_with(&mut cluster.members[0], FOUNDED_AGAIN).await;
        }
    }

    for member in &cluster.members.all[1..] {
        assert_eq!(member.get("k").await.unwrap().as_deref(), Some("later"));
        assert!(!member.log().contains("data mismatch"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_sole_founder_is_found_by_doctor_and_exits_when_its_address_is_added() {
    let (mut cluster, _) = grown_from_one().await;
    let mut client = cluster.members[1].cluster();
    let peer_ur_ls = vec![cluster.members[0].peer_url()];
    let listed = client.member_list(pb::MemberListRequest::default()).await;
    let mut listed = listed.unwrap().into_inner().members.into_iter();
    let id = listed.find(|row| row.peer_ur_ls == peer_ur_ls).unwrap().id;
    eventually("the removal", || async {
        let request = pb::MemberRemoveRequest { id };
        client.clone().member_remove(request).await.ok()
    })
    .await;

    cluster.members[0].lose_data();
    cluster.run_with(0, "new", &[lists_only_itself(&cluster.members[0])]);
    cluster.members[0].put_eventually("k", "apart").await;
    let problems = cluster.problems(&[0, 1, 2]).unwrap();
    assert!(problems.contains("two stores"), "{problems}");

    let request = pb::MemberAddRequest {
        peer_ur_ls,
        is_learner: true,
    };
    eventually("the addition", || async {
        client.clone().member_add(request.clone()).await.ok()
    })
    .await;
    assert_fails_with(&mut cluster.members[0], FOUNDED_AGAIN).await;
}
