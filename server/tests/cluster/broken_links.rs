//! A member explains a link to a peer that has never worked: its cause, direction and remedy.

use std::fs;

use ballast_testkit::ports::{free_port, local_url};

use crate::authority::Authority;
use crate::harness::Cluster;
use crate::not_ready::{page_with, run_with_metrics};

fn peer_flags(own: &Authority) -> [String; 3] {
    [
        format!("--peer-cert-file={}", own.file("peer.crt").display()),
        format!("--peer-key-file={}", own.file("peer.key").display()),
        format!("--peer-trusted-ca-file={}", own.file("ca.crt").display()),
    ]
}

/// Two members that have not started. Their flags name the files of `authority`.
fn prepare_with_tls(authority: &Authority) -> Cluster {
    authority.issue("peer", "peer", &["127.0.0.1"]);
    Cluster::prepare(2, &peer_flags(authority).each_ref().map(String::as_str))
}

/// Starts a member with these further flags, and returns the URL of its readiness.
fn run(cluster: &mut Cluster, index: usize, flags: &[String]) -> String {
    for flag in flags {
        cluster.add_flag(flag);
    }
    run_with_metrics(cluster, index, "new") + "/readyz"
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_of_another_machine_is_named_in_few_lines() {
    let authority = Authority::new();
    let mut cluster = prepare_with_tls(&authority);
    authority.issue("peer", "peer", &["other.test"]);
    let ready = run(&mut cluster, 0, &[]);
    run(&mut cluster, 1, &[]);

    page_with(&ready, "valid for other.test, not 127.0.0.1").await;
    let remedy = "a --peer-cert-file that names the host";
    cluster.members[0].wait_for_log(remedy).await;
    let log = cluster.members[1].log();
    assert!(log.matches("rejected connection").count() < 10, "{log}");

    authority.issue("peer", "peer", &["127.0.0.1"]);
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_members_say_whose_certificate_has_the_wrong_authority() {
    let (right, wrong) = (Authority::new(), Authority::new());
    let mut cluster = prepare_with_tls(&right);
    wrong.issue("peer", "peer", &["127.0.0.1"]);
    fs::copy(right.file("ca.crt"), wrong.file("ca.crt")).unwrap();
    let rejecting = run(&mut cluster, 0, &[]);
    let rejected = run(&mut cluster, 1, &peer_flags(&wrong));

    page_with(&rejecting, "this member rejects that peer's certificate").await;
    page_with(&rejected, "that peer rejects this member's").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn both_members_name_the_direction_that_is_closed() {
    // Two of five elect no leader, so both go on waiting.
    let mut cluster = Cluster::prepare(5, &[]);
    let open = run(&mut cluster, 0, &[]);
    let elsewhere = format!("--listen-peer-urls={}", local_url(free_port()));
    let closed = run(&mut cluster, 1, &[elsewhere]);

    page_with(&open, "but not the other way round").await;
    page_with(&closed, "cannot connect to this member").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_cannot_join_logs_the_cause() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.run(0, "existing");
    let cause = format!("{}: Connection refused", cluster.members[1].peer_url());
    cluster.members[0].wait_for_log(&cause).await;
}
