//! A member explains a link to a peer that does not work: its cause, direction and remedy.

use std::fs;

use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::{Retry, TIMEOUT};

use crate::authority::Authority;
use crate::harness::{Cluster, tool};
use crate::not_ready::{page_with, run_with_metrics};

pub(crate) fn peer_flags(own: &Authority) -> [String; 3] {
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

/// Three members that serve, with one peer certificate of `authority`.
pub(crate) async fn start_with_tls(authority: &Authority) -> Cluster {
    authority.issue("peer", "peer", &["127.0.0.1"]);
    Cluster::start(3, &peer_flags(authority).each_ref().map(String::as_str)).await
}

/// Flags with which a member's connections come from an address that its certificate lacks, as
/// they do on a machine that has got a virtual address.
pub(crate) fn flags_of_another_address(authority: &Authority) -> [String; 2] {
    authority.issue("moved", "peer", &["127.0.0.2"]);
    let [certificate, key] = ["moved.crt", "moved.key"].map(|name| authority.file(name));
    [
        format!("--peer-client-cert-file={}", certificate.display()),
        format!("--peer-client-key-file={}", key.display()),
    ]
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
    let cause = format!("{}: Connection refused", cluster.members[1].peer_url());
    page_with(&closed, &cause).await;
    page_with(&closed, "the firewall before this member's peer port").await;
}

/// Waits until `ballast doctor`, asked about the first two members, reports a problem in all of
/// these words.
async fn doctor_says(cluster: &Cluster, words: &[&str]) -> String {
    let [first, second] = [0, 1].map(|index| cluster.members[index].client_url());
    let endpoints = format!("--endpoints={first},{second}");
    let mut retry = Retry::new("the finding", TIMEOUT);
    loop {
        let (is_sound, printed) = tool(&["doctor", "-o", "json", &endpoints]);
        if !is_sound && words.iter().all(|word| printed.contains(word)) {
            return printed;
        }
        assert!(retry.sleep().await.is_ok(), "{words:?}: {printed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_does_not_take_a_member_behind_a_closed_port_for_one_that_is_down() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.stop(2).await;
    let elsewhere = format!("--listen-peer-urls={}", local_url(free_port()));
    cluster.run_with(2, "existing", &[elsewhere]);

    let url = cluster.members[2].peer_url();
    let words = [
        &format!("m1 runs, but cannot connect to m3: {url}"),
        "let m1 through the firewall before m3's peer port",
    ];
    let printed = doctor_says(&cluster, &words).await;
    assert!(!printed.contains("member remove"), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_from_an_address_that_is_in_no_certificate_are_explained_everywhere() {
    let authority = Authority::new();
    let mut cluster = start_with_tls(&authority).await;
    cluster.stop(2).await;
    let ready = run(&mut cluster, 2, &flags_of_another_address(&authority));

    let cause = "closed the connection from 127.0.0.1 right after the TLS handshake";
    page_with(&ready, cause).await;
    page_with(&ready, "SetMemberLocalAddr=true to this member's").await;

    let remedy = "SetMemberLocalAddr=true to that peer's";
    cluster.members[0].wait_for_log(remedy).await;

    let words = [
        "m3 runs, but cannot connect to m1",
        cause,
        "SetMemberLocalAddr=true to m3's",
    ];
    doctor_says(&cluster, &words).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_cannot_join_logs_the_cause() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.run(0, "existing");
    let cause = format!("{}: Connection refused", cluster.members[1].peer_url());
    cluster.members[0].wait_for_log(&cause).await;
}
