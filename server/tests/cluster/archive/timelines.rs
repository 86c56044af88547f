//! Tests what an archiver outlasts without a gap, and when it begins a timeline or waits.

use std::fs;
use std::path::Path;
use std::process::Command;

use ballast_api::etcdserverpb as pb;
use ballast_archive::layout::Object;
use ballast_archive::report::{Outcome, Role};
use ballast_testkit::wait::eventually;
use rustix::process::Signal;

use super::bucket::Bucket;
use super::{Archiver, NO_PROOFS, all_keys, assert_latest_is, pace, succeeds};
use crate::harness::{Cluster, Member, QUICK_ELECTIONS};

#[track_caller]
fn assert_unbroken(bucket: &Bucket) {
    let summary = bucket.summary();
    let is_unbroken = summary.timelines.len() == 1 && summary.timelines[0].intervals.len() == 1;
    assert!(
        is_unbroken && summary.gaps.is_empty() && summary.problems.is_empty(),
        "{summary:?}"
    );
}

/// Writes a key, also through an election, and waits until it is in the bucket.
async fn write_through(member: &Member, archiver: &mut Archiver, key: &str) {
    member.put_eventually(key, "v").await;
    archiver.reaches(all_keys(member).await.0).await;
}

/// Writes for ever, so that no archiver is at rest.
async fn keep_writing(member: &Member) {
    let mut pace = pace();
    loop {
        pace.tick().await;
        member.put_eventually("busy", "v").await;
    }
}

#[tokio::test]
async fn the_loss_of_the_leader_that_it_follows_and_its_own_death_leave_no_gap() {
    let (mut cluster, bucket) = (Cluster::start(3, &[QUICK_ELECTIONS]).await, Bucket::new());
    let leader = cluster.leader().await;
    let order = [leader, (leader + 1) % 3, (leader + 2) % 3];
    let members = order.map(|index| &cluster.members[index]);
    let mut archiver = Archiver::start(&bucket, members, &[NO_PROOFS]).await;
    cluster.members[leader].put_eventually("before", "v").await;
    cluster.members[leader].kill();
    let survivor = &cluster.members[order[1]];
    write_through(survivor, &mut archiver, "after the election").await;
    assert!(archiver.metric(r#"failures_total{part="store"}"#).await > 0);

    drop(archiver);
    survivor.put_eventually("without an archiver", "v").await;
    let members = order.map(|index| &cluster.members[index]);
    let mut archiver = Archiver::spawn(&bucket, members, &[NO_PROOFS]);
    write_through(survivor, &mut archiver, "after the restart").await;
    assert_unbroken(&bucket);
    assert_latest_is(&bucket, "", survivor).await;
    assert_eq!(bucket.verify("").outcome, Outcome::Passed);
}

#[tokio::test]
async fn compactions_to_the_current_revision_leave_no_gap() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    let mut revision = 0;
    for _ in 0..20 {
        revision = member.put("k", "v").await.unwrap();
        let request = pb::CompactionRequest {
            revision,
            physical: false,
        };
        member.kv().compact(request).await.unwrap();
    }
    archiver.reaches(revision).await;
    archiver.stop().await;
    // The store is compacted to exactly the archive's end.
    let mut archiver = Archiver::spawn(&bucket, [member], &[NO_PROOFS]);
    write_through(member, &mut archiver, "k").await;
    archiver.stop().await;
    assert_unbroken(&bucket);
    assert_eq!(bucket.restore("--at=revision:10").revision, 10);
}

#[tokio::test]
#[ignore = "waits until the archive is seen to be at rest"]
async fn a_compaction_past_a_stopped_archiver_makes_a_gap_which_is_listed_and_heals() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    write_through(member, &mut archiver, "k").await;
    archiver.stop().await;
    let lost = member.put("lost", "v").await.unwrap();
    member.put("lost", "again").await.unwrap();
    member.compact(member.put("k", "v").await.unwrap()).await;
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    write_through(member, &mut archiver, "healed").await;
    let summary = bucket.summary();
    assert_eq!(
        (summary.timelines.len(), summary.gaps.len()),
        (2, 1),
        "{summary:?}"
    );
    let words = [
        "in a gap",
        "compacted past",
        "nearest point before",
        "nearest point after",
    ];
    bucket.refuses(
        &format!("restore --from=bucket --at=revision:{lost}"),
        &words,
    );
    assert_latest_is(&bucket, "", member).await;
}

#[tokio::test]
async fn two_archivers_that_write_at_once_do_no_harm() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let mut first = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    let mut second = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    for key in ["a", "b"] {
        write_through(member, &mut first, key).await;
        second
            .reaches(member.put(key, "again").await.unwrap())
            .await;
    }
    assert_unbroken(&bucket);
    assert_latest_is(&bucket, "", member).await;
    assert_eq!(bucket.verify("").outcome, Outcome::Passed);
}

#[tokio::test]
#[ignore = "waits for a standby's timers"]
async fn the_younger_archiver_stands_by_and_takes_over_without_a_gap() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let mut elder = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    // Writers are ordered by the second in which they began.
    write_through(member, &mut elder, "first").await;
    write_through(member, &mut elder, "second").await;
    let mut younger = Archiver::spawn(&bucket, [member], &[NO_PROOFS]);
    let takeover = async {
        younger
            .until("a standby", |it| it.role == Role::Standby && it.healthy)
            .await;
        assert_eq!(elder.state().await.unwrap().role, Role::Active);
        drop(elder);
        younger
            .until("a takeover", |it| it.role == Role::Active)
            .await;
    };
    tokio::select! {
        () = takeover => {}
        () = keep_writing(member) => {}
    }
    write_through(member, &mut younger, "last").await;
    assert_unbroken(&bucket);
    assert_latest_is(&bucket, "", member).await;
}

/// Starts a store on a copy of a stopped member's data, so with the same cluster ID.
async fn clone_of(data_dir: &Path) -> Cluster {
    let mut clone = Cluster::prepare(1, &[]);
    succeeds(
        Command::new("cp")
            .arg("-a")
            .args([data_dir, &clone.members[0].data_dir()]),
    );
    clone.run(0, "existing");
    clone.ready().await;
    clone
}

#[tokio::test]
async fn beside_the_live_original_a_drill_waits_and_a_clone_gets_a_history_of_its_own() {
    let (mut original, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    original.stop(0).await;
    let clone = clone_of(&original.members[0].data_dir()).await;
    original.run(0, "existing");
    original.ready().await;
    let member = &original.members[0];
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    write_through(member, &mut archiver, "original").await;
    let (drill, _) = bucket.start_copy("").await;

    let mut intruder = Archiver::spawn(&bucket, &drill.members.all, &[NO_PROOFS]);
    let state = intruder
        .until("a role", |it| it.role != Role::Starting)
        .await;
    assert_eq!(state.role, Role::Waiting);
    let (code, why) = intruder.get("/health").await.unwrap();
    assert!(code == 503 && why.contains("another folder"), "{why}");
    drop(intruder);
    assert_unbroken(&bucket);

    for key in ["copy", "ahead", "of the original"] {
        clone.members[0].put(key, "v").await.unwrap();
    }
    let mut copys = Archiver::start(&bucket, &clone.members.all, &[NO_PROOFS]).await;
    let state = copys.until("the other history", |it| it.held == 1).await;
    assert!(state.healthy && state.problem.unwrap().contains("archive release"));
    copys.stop().await;
    archiver.stop().await;
    let mut archiver = Archiver::spawn(&bucket, [member], &[NO_PROOFS]);
    write_through(member, &mut archiver, "still the original").await;
    let choice = format!("--timeline={}", state.timeline.unwrap());
    let words = [
        "needs a choice",
        "2 keys at its end",
        "3 keys at its end",
        &choice,
    ];
    bucket.refuses("restore --from=bucket", &words);
    bucket.run(&format!("archive release bucket {choice}"));
    assert_latest_is(&bucket, "", member).await;
}

#[tokio::test]
async fn a_fork_is_refused_until_a_writer_is_named_and_each_writer_restores_its_own_store() {
    let (mut original, common) = (Cluster::start(1, &[]).await, Bucket::new());
    let mut archiver = Archiver::start(&common, &original.members.all, &[NO_PROOFS]).await;
    write_through(&original.members[0], &mut archiver, "common").await;
    archiver.stop().await;
    original.stop(0).await;
    let clone = clone_of(&original.members[0].data_dir()).await;
    original.run(0, "existing");
    original.ready().await;

    // Each store continues a replica of the bucket, and the replicas are then merged.
    let (mut merged, mut branches) = (common.objects(), Vec::new());
    for (member, key) in [(&original.members[0], "a"), (&clone.members[0], "b")] {
        let replica = Bucket::with(&common.objects());
        let mut archiver = Archiver::start(&replica, [member], &[NO_PROOFS]).await;
        write_through(member, &mut archiver, key).await;
        archiver.stop().await;
        merged.extend(replica.objects());
        branches.push(all_keys(member).await);
    }
    let bucket = Bucket::with(&merged);
    let printed = bucket.refuses("restore --from=bucket --data-dir=data", &["forks"]);
    let mut restored = Vec::new();
    for flag in (printed.split_whitespace()).filter(|word| word.starts_with("--writer=")) {
        let (copy, _) = bucket.start_copy(&format!("--keep-revision {flag}")).await;
        restored.push(all_keys(&copy.members[0]).await);
    }
    restored.sort_by_key(|(_, keys)| keys[0].key.clone());
    assert_eq!(restored, branches, "{printed}");
}

/// The messages that the member has sent to archivers.
async fn marks_sent(member: &Member) -> u64 {
    let metrics = member.metrics().await;
    let mut lines = metrics
        .lines()
        .filter(|it| it.starts_with("grpc_server_msg_sent_total{"));
    let line = lines
        .find(|it| it.contains(r#"grpc_method="Follow""#))
        .unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn an_archiver_that_is_stopped_uploads_what_it_has_read() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let archiver = Archiver::start(&bucket, [member], &[NO_PROOFS, "--interval=60s"]).await;
    let revision = member.put("k", "v").await.unwrap();
    // One mark may be under way, the next has the write, and the third gives it time to arrive.
    let enough = marks_sent(member).await + 3;
    eventually("marks", || async {
        (marks_sent(member).await >= enough).then_some(())
    })
    .await;
    archiver.stop().await;
    assert_eq!(bucket.restore("").revision, revision);
}

#[tokio::test]
async fn writes_go_on_while_the_bucket_is_away_and_leave_no_gap() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    let timeline = archiver.state().await.unwrap().timeline.unwrap();
    // A file in place of the folder fails every upload.
    let (log, away) = (
        bucket.object(&format!("{timeline}/log")),
        bucket.path("away"),
    );
    archiver.process.pause().unwrap();
    fs::rename(&log, &away).unwrap();
    fs::write(&log, "").unwrap();
    archiver.process.signal(Signal::CONT).unwrap();
    member.put("a", "v").await.unwrap();
    let state = archiver.until("a problem", |it| it.problem.is_some()).await;
    assert!(state.problem.unwrap().contains(&timeline));
    member.compact(member.put("b", "v").await.unwrap()).await;

    archiver.process.pause().unwrap();
    fs::remove_file(&log).unwrap();
    fs::rename(&away, &log).unwrap();
    archiver.process.signal(Signal::CONT).unwrap();
    write_through(member, &mut archiver, "c").await;
    assert_unbroken(&bucket);
    assert_latest_is(&bucket, "", member).await;
}

#[tokio::test]
async fn without_an_interval_only_bases_are_taken_and_proved() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let flags = ["--interval=off", "--base-every=1s"];
    let mut archiver = Archiver::start(&bucket, [member], &flags).await;
    let revision = member.put("k", "v").await.unwrap();
    archiver
        .until("a proof", |it| {
            it.last_proof
                .as_ref()
                .is_some_and(|it| it.revision == revision)
        })
        .await;
    archiver.stop().await;
    assert_eq!(bucket.find(|it| matches!(it, Object::Segment(_))), [""; 0]);
    let summary = bucket.summary();
    assert_eq!(
        (summary.last_proof.unwrap().outcome, summary.gaps),
        (Outcome::Passed, vec![])
    );
    assert_latest_is(&bucket, "", member).await;
    assert_eq!(bucket.restore("--at=revision:1").keys, 0);
}
