//! A member that cannot become ready says what it waits for, and the manual's remedy works.

use ballast_api::etcdserverpb as pb;
use ballast_testkit::http::get;
use ballast_testkit::ports::free_port;
use ballast_testkit::server::MemberConfig;
use ballast_testkit::wait::eventually;
use rustix::fs::{CWD, Mode, mkfifoat};

use crate::harness::Cluster;

/// Starts a member with a metrics port, and returns that port's URL.
pub(crate) fn run_with_metrics(cluster: &mut Cluster, index: usize, state: &str) -> String {
    let url = format!("http://127.0.0.1:{}", free_port());
    cluster.run_with(index, state, &[format!("--listen-metrics-urls={url}")]);
    url
}

pub(crate) async fn page_with(url: &str, text: &str) -> u16 {
    eventually(&format!("{text} at {url}"), || async {
        let (code, body) = get(url).await.ok()?;
        body.contains(text).then_some(code)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_whose_addresses_all_changed_say_so_and_one_restore_brings_them_back() {
    let mut old = Cluster::start(3, &[]).await;
    old.members[0].put_eventually("k", "v").await;
    for index in 0..3 {
        old.members[index].kill();
    }
    let (mut moved, mut urls) = (Cluster::prepare(3, &[]), Vec::new());
    for index in 0..3 {
        moved.members[index].set_data_dir(old.members[index].data_dir());
        urls.push(run_with_metrics(&mut moved, index, "new"));
    }

    let (own, other) = (old.members[0].peer_url(), old.members[1].peer_url());
    let (ready, metrics) = (
        format!("{}/readyz", urls[0]),
        format!("{}/metrics", urls[0]),
    );
    assert_eq!(page_with(&ready, &format!("m2 at {other}")).await, 503);
    page_with(
        &metrics,
        r#"ballast_startup_wait_seconds{waits_for="majority"}"#,
    )
    .await;
    moved.members[0]
        .wait_for_log("this member is not ready")
        .await;
    let log = moved.members[0].log();
    assert!(
        log.contains(&format!("the cluster knows this member as {own}")),
        "{log}"
    );
    assert!(log.contains("ballast restore --from"), "{log}");

    // The steps of "Change all addresses" in docs/setups/machines.md.
    drop(moved);
    let (mut new, survivor) = (Cluster::prepare(1, &[]), old.members[0].data_dir());
    new.create_data(0, &["restore", "--from", survivor.to_str().unwrap()]);
    let url = run_with_metrics(&mut new, 0, "existing");
    new.ready().await;
    for _ in 0..2 {
        let added = new.grow().await;
        let value = new.members[added].get("k").await.unwrap();
        assert_eq!(value.as_deref(), Some("v"));
    }
    let (_, metrics) = get(&format!("{url}/metrics")).await.unwrap();
    assert!(!metrics.contains("ballast_startup_wait_seconds"));
}

#[tokio::test(flavor = "multi_thread")]
async fn all_addresses_change_one_member_at_a_time_while_the_cluster_serves() {
    let mut cluster = Cluster::start(3, &[]).await;
    for index in 0..3 {
        let member = &mut cluster.members[index];
        let (peer, config) = (
            format!("127.0.0.1:{}", free_port()),
            member.config().clone(),
        );
        member.set_config(MemberConfig { peer, ..config });
        let request = pb::MemberUpdateRequest {
            id: member.id().await,
            peer_ur_ls: vec![member.peer_url()],
        };
        member.cluster().member_update(request).await.unwrap();

        cluster.stop(index).await;
        cluster.run(index, "existing");
        cluster.ready().await;
    }
    cluster.members[0].put_eventually("k", "v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metrics_port_answers_while_a_member_looks_for_its_cluster() {
    let mut cluster = Cluster::prepare(2, &[]);
    let url = run_with_metrics(&mut cluster, 0, "existing");

    for path in ["/readyz", "/readyz/serializable_read", "/health"] {
        let waits = "waits for the other members of --initial-cluster";
        assert_eq!(page_with(&format!("{url}{path}"), waits).await, 503);
    }
    page_with(&format!("{url}/metrics"), r#"{waits_for="cluster"}"#).await;
    assert_alive(&url).await;

    cluster.run(1, "new");
    cluster.ready().await;
    assert_alive(&url).await;
}

async fn assert_alive(url: &str) {
    assert_eq!(page_with(&format!("{url}/livez"), "ok").await, 200);
    let health = format!("{url}/health?exclude=NOSPACE&serializable=true");
    assert_eq!(page_with(&health, r#""health":"true""#).await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_is_alive_from_its_first_read_says_what_it_reads_and_heeds_a_signal() {
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.members[0].put_eventually("k", "v").await;
    cluster.stop(0).await;

    // The start reads this file first, and a pipe without a writer never lets that read end.
    let mark = cluster.members[0].data_dir().join("member/wal/synced.mark");
    let kept = std::fs::read(&mark).unwrap();
    std::fs::remove_file(&mark).unwrap();
    mkfifoat(CWD, &mark, Mode::RUSR | Mode::WUSR).unwrap();

    let url = run_with_metrics(&mut cluster, 0, "existing");
    let reading = page_with(&format!("{url}/readyz"), "is reading its write-ahead log").await;
    assert_eq!(reading, 503);
    assert_alive(&url).await;
    cluster.stop(0).await;

    std::fs::remove_file(&mark).unwrap();
    std::fs::write(&mark, kept).unwrap();
    cluster.run(0, "existing");
    let value = cluster.members[0].get_eventually("k").await;
    assert_eq!(value.as_deref(), Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_waits_for_a_quorum_is_alive_and_stops_in_order() {
    let mut cluster = Cluster::prepare(2, &[]);
    let url = run_with_metrics(&mut cluster, 0, "new");
    page_with(&format!("{url}/readyz"), "linearizable_read failed").await;
    assert_alive(&url).await;

    cluster.stop(0).await;
    let log = cluster.members[0].log();
    assert!(log.contains(r#""msg":"stopped""#), "{log}");
}
