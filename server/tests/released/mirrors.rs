//! Checks that the mirrors of a release resume without a new copy, and can then be cut over.
//!
//! Both mirrors of the fixture are some revisions behind their source, the member `m0`.

use std::path::Path;

use ballast_testkit::process::ServerProcess;
use ballast_testkit::wait::{TIMEOUT, eventually};
use rustix::process::Signal;
use serde_json::Value;

use crate::binary::ballast;
use crate::fixture::{Fixture, V0_3, all_keys};
use crate::member::{Member, run};

/// The member for which the way back was made. With other flags it would get a new base.
const NEW_MEMBER: [&str; 3] = [
    "--name=m1",
    "--initial-cluster=m1=http://127.0.0.1:24480",
    "--initial-advertise-peer-urls=http://127.0.0.1:24480",
];

/// Fails unless the mirror has been compared, and was always equal.
fn report(dir: &Path) -> Value {
    serde_json::from_str(&run(&["mirror", "report", "--json", "--data-dir"], dir)).unwrap()
}

/// Runs a mirror until it is current, and checks that it has only added the missing revisions.
async fn resume(command: &[&str], dir: &Path, source: &Member) {
    let before = report(dir);
    let newest = all_keys(source, 0).await.header.unwrap().revision;
    let missing = newest - before["revision"].as_i64().unwrap();
    assert!(missing > 0, "{before}");

    let mut mirror = ballast();
    mirror.args(command).arg("--data-dir").arg(dir);
    let mut mirror = ServerProcess::spawn(mirror.args(["--endpoints", &source.url()])).unwrap();
    eventually("the mirror is current", || {
        assert_eq!(mirror.try_wait().unwrap(), None, "{}", mirror.log());
        std::future::ready((report(dir)["revision"] == newest).then_some(()))
    })
    .await;
    mirror.signal(Signal::TERM).unwrap();
    let status = mirror.wait_exit(TIMEOUT).await.unwrap();
    assert!(status.success(), "{}", mirror.log());

    let after = report(dir);
    for field in ["mirror_id", "source_cluster_id", "started", "snapshots"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    let followed = |report: &Value| report["revisions"].as_i64().unwrap();
    assert_eq!(followed(&after), followed(&before) + missing);
}

async fn cut_over(command: &[&str], dir: &Path, source: Member) {
    let rest = ["--endpoints", &source.url(), "--data-dir"];
    run(&[command, &NEW_MEMBER, &rest].concat(), dir);
    let refusal = source.put().await.unwrap_err();
    assert_eq!(refusal.message(), "etcdserver: corrupt cluster");
}

#[tokio::test]
async fn a_mirror_resumes_and_is_cut_over() {
    let fixture = Fixture::unpack(V0_3, "mirrors");
    let (dir, source) = (fixture.path("inward"), fixture.path("m0"));
    let source = Member::start(&source, &[]).await;
    resume(&["mirror", "run"], &dir, &source).await;
    cut_over(&["mirror", "cutover"], &dir, source).await;

    let member = Member::start(&dir, &[]).await;
    fixture.assert_served_by(&member).await;
    member.put().await.unwrap();
}

/// An import stands in for etcd. It reads the base, and the entries that both releases have logged.
#[tokio::test]
async fn a_way_back_resumes_and_is_cut_over() {
    let fixture = Fixture::unpack(V0_3, "mirrors");
    let (dir, source) = (fixture.path("back"), fixture.path("m0"));
    let source = Member::start(&source, &[]).await;
    let follow = [&["mirror", "back"][..], &NEW_MEMBER].concat();
    resume(&follow, &dir, &source).await;
    cut_over(&["mirror", "back", "--cutover"], &dir, source).await;
    assert_eq!(report(&dir)["snapshots"], 1);

    let imported = fixture.path("imported");
    run(&["import", "--data-dir", imported.to_str().unwrap()], &dir);
    let member = Member::start(&imported, &[]).await;
    fixture.assert_served_by(&member).await;
}
