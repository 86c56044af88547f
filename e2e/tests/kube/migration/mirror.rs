//! Interrupts mirrors and their sources, and makes cut-overs fail.

use anyhow::Result;
use ballast_e2e::checks::crash_rounds::hash;
use ballast_e2e::host::command::stdout;
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use bytes::Bytes;
use serde_json::Value;

use super::support::{
    ROOT, ballast, creating, ctl, enable_auth, endpoints, fails, grant, granted_ttl, new_member,
    put_all, start_mirror, start_with_auth,
};

const OFTEN: &str = "--check-interval=200ms";

/// Waits until the mirror has been compared at `revision`, and returns its report.
fn report_at(mirror: &StoreServer, revision: i64) -> Result<Value> {
    wait_for_blocking("a comparison", TIMEOUT, || {
        let report = stdout(ballast("mirror report --json --data-dir").arg(mirror.data_dir()))?;
        let report: Value = serde_json::from_str(&report)?;
        Ok((report["last_check"]["revision"] == revision).then_some(report))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_resumes_after_kills_and_copies_again_after_a_compaction() -> Result<()> {
    let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    let mut ours = new_member()?;
    let mut mirror = start_mirror(&etcd, &ours, OFTEN).await?;
    fails(
        creating(&ours, "mirror cutover").arg(endpoints(&etcd)),
        "in use",
    )?;
    etcd.kill()?;
    etcd.restart().await?;
    ctl(&etcd, "", "put a 1")?;
    report_at(&ours, 2)?;

    mirror.kill()?;
    assert!(ours.restart().await.is_err() && ours.log().contains("contains a mirror"));
    // etcd sends this backlog in fragments that end inside a revision.
    for _ in 0..4 {
        let pairs = (0..9).map(|n| (format!("large/{n}"), Bytes::from(vec![n; 100_000])));
        put_all(&etcd.client()?, pairs, 0).await?;
    }
    grant(&etcd, 7, 700).await?;
    ctl(
        &etcd,
        "",
        "del large --prefix; put b 1 --lease=7; compact 2",
    )?;
    mirror = start_mirror(&etcd, &ours, OFTEN).await?;
    assert_eq!(report_at(&ours, 8)?["snapshots"], 1);

    mirror.kill()?;
    ctl(&etcd, "", "put a 2; put a 3; compact 10")?;
    mirror = start_mirror(&etcd, &ours, OFTEN).await?;
    assert_eq!(report_at(&ours, 10)?["snapshots"], 2);
    grant(&etcd, 8, 800).await?;
    ctl(&etcd, "", "lease revoke 7")?;
    mirror.kill()?;

    stdout(creating(&ours, "mirror cutover").arg(endpoints(&etcd)))?;
    stdout(ballast("check").arg(ours.data_dir()))?;
    ours.restart().await?;
    assert_eq!(
        hash(&ours.client()?, 0).await?,
        hash(&etcd.client()?, 0).await?
    );
    assert_eq!(
        (granted_ttl(&ours, 7).await?, granted_ttl(&ours, 8).await?),
        (0, 800)
    );
    assert_eq!(
        put_all(&ours.client()?, [("next".into(), Bytes::new())], 0).await?,
        12
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_with_other_data_is_reported_and_keeps_accepting_writes() -> Result<()> {
    let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    let ours = new_member()?;
    ctl(&etcd, "", "put a 1")?;
    start_mirror(&etcd, &ours, "").await?.kill()?;
    let other = StoreServer::start(&Program::etcd()?, &[]).await?;
    fails(
        creating(&ours, "mirror cutover").arg(endpoints(&other)),
        "is a mirror of cluster",
    )?;

    etcd.kill()?;
    std::fs::remove_dir_all(etcd.data_dir())?;
    etcd.restart().await?;
    let mut cutover = creating(&ours, "mirror cutover");
    fails(cutover.arg(endpoints(&etcd)), "the source is behind")?;
    fails(
        ballast("mirror report --data-dir").arg(ours.data_dir()),
        "has differed",
    )?;
    ctl(&etcd, "", "put a 2")?;
    fails(&mut cutover, "differs from its source")?;
    ctl(&etcd, "", "put a 3")?;
    assert!(!ours.data_dir().join("member").exists());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_cut_over_one_by_one_and_a_failure_disarms_only_its_own_alarm() -> Result<()> {
    let etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    let configs = ["a", "b", "c"].map(MemberConfig::on_loopback);
    let all = configs.each_ref().map(MemberConfig::initial).join(",");
    let cutover = format!("mirror cutover {}", endpoints(&etcd));
    let mut members = Vec::new();
    for mut config in configs {
        config.initial_cluster = Some(all.clone());
        let member = StoreServer::prepare_at(&Program::under_test()?, &[], config)?;
        fails(&mut creating(&member, &cutover), "holds no mirror")?;
        start_mirror(&etcd, &member, "").await?.kill()?;
        members.push(member);
    }
    // Looking these up makes a cut-over outlast the shortest timeout.
    for id in 1..=100 {
        grant(&etcd, id, 1000).await?;
    }
    for (n, member) in members[..2].iter().enumerate() {
        fails(
            creating(member, &cutover).arg("--timeout=1ns"),
            "the timeout has expired",
        )?;
        assert_eq!(ctl(&etcd, "", "put a 1").is_ok(), n == 0);
        stdout(&mut creating(member, &cutover))?;
    }
    assert!(ctl(&etcd, "", "del a").is_err());
    members[0].spawn()?;
    members[1].restart().await?;
    assert_eq!(
        hash(&members[1].client()?, 0).await?,
        hash(&etcd.client()?, 0).await?
    );

    // A member that got other data must not belong to this cluster.
    ctl(&etcd, "", "alarm disarm; put a 2")?;
    let late = stdout(&mut creating(&members[2], &cutover))?;
    let header = members[1]
        .client()?
        .status()
        .await?
        .header
        .unwrap_or_default();
    assert!(late.contains("cluster ID") && !late.contains(&format!("{:x}", header.cluster_id)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn users_and_passwords_that_change_during_a_mirror_are_in_force_after_it() -> Result<()> {
    let etcd = StoreServer::start(&Program::etcd()?, &["--bcrypt-cost=4"]).await?;
    let mut ours = new_member()?;
    let mut mirror = start_mirror(&etcd, &ours, &format!("{ROOT} {OFTEN}")).await?;
    enable_auth(&etcd)?;
    ctl(&etcd, ROOT, "put app/1 x")?;
    assert_eq!(report_at(&ours, 2)?["auth"]["enabled"], true);
    mirror.kill()?;
    etcdctl(
        &etcd,
        &[ROOT, "user", "passwd", "app", "--interactive=false"],
        "second\n",
    )?
    .ok()?;
    let cutover = format!("mirror cutover {}", endpoints(&etcd));
    fails(
        creating(&ours, &cutover).arg("--user=app:second"),
        "permission denied",
    )?;
    stdout(creating(&ours, &cutover).args(["--user=root", "--password=secret"]))?;
    start_with_auth(&mut ours).await?;
    assert_eq!(ctl(&ours, "--user=app:second", "get app/1")?, "app/1\nx\n");
    assert!(ctl(&ours, "--user=app:first", "get app/1").is_err());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn etcds_stale_hashes_are_not_reported_as_mismatches() -> Result<()> {
    let slow = [
        "--compaction-batch-limit=1",
        "--compaction-sleep-interval=500ms",
    ];
    let mut etcd = StoreServer::start(&Program::etcd()?, &slow).await?;
    let ours = new_member()?;
    start_mirror(&etcd, &ours, "").await?.kill()?;
    ctl(&etcd, "", "compact 0 --physical; put a 1")?;
    let mut cutover = creating(&ours, "mirror cutover");
    fails(cutover.arg(endpoints(&etcd)), "restart that member")?;
    etcd.stop().await?;
    etcd.restart().await?;
    ctl(&etcd, "", "put a 2; put a 3; put a 4; del a; compact 6")?;
    stdout(&mut cutover)?;
    assert_eq!(report_at(&ours, 6)?["mismatches"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_with_an_unknown_bucket_is_refused() -> Result<()> {
    let mut etcd = StoreServer::start(&Program::etcd()?, &[]).await?;
    etcd.stop().await?;
    // Rename an empty bucket. etcd keeps it, and creates the missing one again.
    let (known, unknown) = ("members_removed", "members_retired");
    let path = etcd.data_dir().join("member/snap/db");
    let mut pages = std::fs::read(&path)?;
    for start in 0..pages.len() {
        if pages[start..].starts_with(known.as_bytes()) {
            pages[start..][..known.len()].copy_from_slice(unknown.as_bytes());
        }
    }
    std::fs::write(&path, pages)?;
    etcd.restart().await?;

    let ours = new_member()?;
    let mut mirror = ballast(&format!("mirror run {} --data-dir", endpoints(&etcd)));
    mirror.arg(ours.data_dir());
    for expected in [unknown, "a newer release wrote it"] {
        fails(&mut mirror, expected)?;
        assert!(!ours.data_dir().exists());
    }
    Ok(())
}
