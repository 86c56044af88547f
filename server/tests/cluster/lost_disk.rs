//! Founders that come back with an empty or an old disk while the others are down.
//!
//! `BALLAST_ROUNDS=50` repeats the restarts, each round in the next order.

use std::process::Command;

use crate::harness::{Cluster, Member};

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
const BOOTSTRAPPED: &str = "has already been bootstrapped";
const CONFLICT: &str = "conflict with committed entry";

/// All are down, and one lacks writes that the two others acknowledged.
async fn write_past_one(cluster: &mut Cluster) {
    cluster.members[LAGS].kill();
    for number in 0..20 {
        let member = &cluster.members[COMPLETE];
        member.put_eventually("k", &number.to_string()).await;
    }
    cluster.members[WIPED].kill();
    cluster.members[COMPLETE].kill();
}

/// Three members, each of which knows that the others have run.
async fn founded() -> Cluster {
    let cluster = Cluster::start(3, &[]).await;
    for _ in 0..2 {
        cluster.members[LAGS].put_eventually("k", "first").await;
    }
    cluster
}

async fn ends_saying(member: &mut Member, words: &str) {
    member.logged(words).await;
    assert!(!member.ended().await.success());
}

async fn nothing_is_lost(cluster: &Cluster) {
    let member = &cluster.members[LAGS];
    member.put_eventually("after", "v").await;
    assert_eq!(member.get("k").await.unwrap().as_deref(), Some("19"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_with_an_empty_disk_does_not_elect_a_member_that_lags() {
    let mut cluster = founded().await;
    write_past_one(&mut cluster).await;
    cluster.members[WIPED].lose_data();
    cluster.run(WIPED, "new");
    cluster.members[WIPED].logged("serving peer traffic").await;
    cluster.run(LAGS, "new");
    ends_saying(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
    // Its service manager tries again, and now it finds its id on the disk.
    cluster.run(WIPED, "new");
    ends_saying(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
    cluster.run(COMPLETE, "new");
    nothing_is_lost(&cluster).await;
    // Nor does it follow a leader.
    cluster.run(WIPED, "existing");
    ends_saying(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_order_of_restarts_beside_an_empty_disk_loses_a_write() {
    let rounds = std::env::var("BALLAST_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    for order in ORDERS.into_iter().cycle().take(rounds) {
        let mut cluster = founded().await;
        write_past_one(&mut cluster).await;
        cluster.members[WIPED].lose_data();
        for at in order {
            cluster.run(at, "new");
        }
        ends_saying(&mut cluster.members[WIPED], BOOTSTRAPPED).await;
        nothing_is_lost(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_that_starts_late_for_the_first_time_makes_a_majority() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.run(0, "new");
    cluster.run(1, "new");
    cluster.members[0].put_eventually("k", "v").await;
    cluster.members[1].kill();
    cluster.run(2, "new");
    let late = &cluster.members[2];
    late.put_eventually("after", "v").await;
    assert_eq!(late.get("k").await.unwrap().as_deref(), Some("v"));
}

/// No member can tell a disk that was put back from one that was switched off for a while.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_when_an_old_copy_of_a_disk_has_outvoted_its_writes() {
    let mut cluster = founded().await;
    cluster.stop(WIPED).await;
    let dir = cluster.members[WIPED].data_dir().to_owned();
    let copy = dir.with_extension("copy");
    let copied = Command::new("cp").arg("-a").args([&dir, &copy]).status();
    assert!(copied.unwrap().success());
    cluster.run(WIPED, "new");
    write_past_one(&mut cluster).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&copy, &dir).unwrap();
    // Three elections: the two are in a later term than any that the third has seen.
    for _ in 0..3 {
        for at in [WIPED, LAGS] {
            cluster.members[at].kill();
            cluster.run(at, "new");
        }
        cluster.members[LAGS].put_eventually("other", "v").await;
    }
    cluster.run(COMPLETE, "new");
    ends_saying(&mut cluster.members[COMPLETE], CONFLICT).await;
    // Its data is the way back.
    cluster.members[WIPED].kill();
    cluster.members[LAGS].kill();
    cluster.add_flag("--force-new-cluster");
    cluster.run(COMPLETE, "new");
    let kept = &cluster.members[COMPLETE];
    kept.put_eventually("after", "v").await;
    assert_eq!(kept.get("k").await.unwrap().as_deref(), Some("19"));
}
