//! Tests a store that goes back although nobody restored it, and each way out.

use std::fs;

use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{Loss, Losses, ReportLossRequest};
use ballast_api::{etcdserverpb as pb, supervision};
use ballast_archive::report::Source;
use ballast_testkit::wait::eventually;

use super::bucket::Bucket;
use super::{Archiver, NO_PROOFS, all_keys, assert_latest_is};
use crate::harness::{Cluster, Member, copy_dir, run_tool, tool};
use crate::restored::{RESTORE, restored};

async fn losses(member: &Member) -> Vec<Loss> {
    let status = || async { member.maintenance().status(pb::StatusRequest {}).await.ok() };
    supervision::losses(eventually("the status", status).await.metadata())
}

pub(super) async fn wait_for_losses(member: &Member, count: usize) {
    let is_known = || async { (losses(member).await.len() == count).then_some(()) };
    eventually("the member knows the losses", is_known).await;
}

pub(super) fn accept(member: &Member, flags: &[&str]) -> (bool, String) {
    tool(&[&["accept-loss", "--endpoints", &member.client_url()], flags].concat())
}

/// Starts an archiver, and waits until the members remember its timeline.
pub(super) async fn archive(bucket: &Bucket, members: &[Member]) -> Archiver {
    let archiver = Archiver::start(bucket, members, &[NO_PROOFS]).await;
    let timeline = archiver.state().await.unwrap().timeline.unwrap();
    for member in members {
        eventually("the member remembers the timeline", || async {
            let file = fs::read(member.data_dir().join("member/losses")).ok()?;
            String::from_utf8_lossy(&file).find(&timeline)
        })
        .await;
    }
    archiver
}

/// Restores the only member as etcd's tools do, which keeps the cluster ID and the revision.
async fn restore_snapshot(cluster: &mut Cluster, file: &str) {
    cluster.members[0].kill();
    fs::remove_dir_all(cluster.members[0].data_dir()).unwrap();
    cluster.create_data(0, &[RESTORE, &[file]].concat());
    cluster.run(0, "new");
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_is_set_back_is_a_loss_until_accepted_and_a_restore_is_none() {
    let (mut cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let file = bucket.path("backup.db").display().to_string();
    let url = cluster.members[0].client_url();
    cluster.members[0].put("kept", "1").await.unwrap();
    run_tool(&["snapshot", "save", &file, "--endpoints", &url]);

    // The second restore of one backup changes neither the cluster ID nor the origin.
    restore_snapshot(&mut cluster, &file).await;
    cluster.members[0].put("unwanted", "1").await.unwrap();
    archive(&bucket, &cluster.members).await.stop().await;
    let unwanted = bucket.summary().latest.unwrap();
    restore_snapshot(&mut cluster, &file).await;
    let mut archiver = archive(&bucket, &cluster.members).await;
    assert_eq!(losses(&cluster.members[0]).await, []);

    // The disk goes back under a running archiver.
    let member = &mut cluster.members[0];
    member.pause();
    member.copy_data(&bucket.path("disk"));
    member.resume();
    let seen = member.put("lost", "1").await.unwrap();
    let timeline = archiver.reaches(seen).await.timeline.unwrap();
    member.kill();
    copy_dir(&bucket.path("disk"), &member.data_dir());
    cluster.run(0, "new");
    wait_for_losses(&cluster.members[0], 1).await;

    // The member says so by itself, also after a restart.
    drop(archiver);
    cluster.members[0].kill();
    cluster.run(0, "new");
    wait_for_losses(&cluster.members[0], 1).await;
    let problems = cluster.problems(&[0]).unwrap();
    let way_back = format!("--timeline {timeline} --take-over --above {seen}");
    assert!(problems.contains(&way_back), "{problems}");
    let member = &mut cluster.members[0];
    assert!(member.metrics().await.contains("\nballast_writes_lost 1"));
    assert_eq!(member.page("/readyz").await.0, 503);
    member.wait_for_log("the store has lost writes").await;

    // The loss is accepted only if a person insists, because a revision will be served again.
    let (is_accepted, refusal) = accept(member, &[]);
    assert!(!is_accepted && refusal.contains("--above"), "{refusal}");
    bucket.run(&format!("archive release bucket --timeline={unwanted}"));
    let mut archiver = archive(&bucket, &cluster.members).await;
    assert_eq!(bucket.summary().latest, None);

    let member = &cluster.members[0];
    assert!(accept(member, &["--keep-revision"]).0);
    let revision = member.put("new", "1").await.unwrap();
    archiver.reaches(revision).await;
    assert!(member.metrics().await.contains("\nballast_writes_lost 0"));
    eventually("one history", || async { bucket.summary().latest }).await;
    assert_latest_is(&bucket, "", member).await;
    // The acceptance has not used up the cluster's ID for `--replaces`.
    assert_eq!(bucket.restore("").replaces.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_down_learn_of_a_loss_and_of_its_acceptance() {
    let mut cluster = restored(3).await;
    let url = cluster.members[0].client_url();
    let mut client = ArchiveClient::connect(url).await.unwrap();
    let header = cluster.members[0].status().await.unwrap().header.unwrap();
    let loss = Loss {
        seen_revision: 100,
        // A report cannot accept a loss.
        accepted: true,
        ..Loss::default()
    };
    let report = ReportLossRequest {
        cluster_id: header.cluster_id,
        news: Some(Losses {
            losses: vec![loss],
            ..Losses::default()
        }),
    };

    // A member loses its origin if release 0.4.0 installs a snapshot on it.
    cluster.stop(2).await;
    fs::remove_file(cluster.members[2].data_dir().join("member/db/origin")).unwrap();
    cluster.members[0].put_eventually("k", "1").await;
    client.report_loss(report.clone()).await.unwrap();
    cluster.run(2, "existing");
    wait_for_losses(&cluster.members[2], 1).await;
    let problems = cluster.problems(&[0, 1, 2]).unwrap();
    assert_eq!(problems.matches("lost writes:").count(), 1, "{problems}");

    cluster.stop(2).await;
    eventually("a quorum", || async {
        let list = pb::MemberListRequest { linearizable: true };
        cluster.members[1].cluster().member_list(list).await.ok()
    })
    .await;
    assert!(accept(&cluster.members[1], &["--keep-revision"]).0);
    client.report_loss(report).await.unwrap();
    cluster.run(2, "existing");
    for member in cluster.members.iter() {
        wait_for_losses(member, 0).await;
    }
}

/// Three members of which only the last has the key `minority`, and only the others `majority`. The
/// archive has a history for each side.
async fn forked(bucket: &Bucket) -> Cluster {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.members[0].put("common", "1").await.unwrap();
    cluster.wait_for_equal_hashes().await;
    for member in &cluster.members[..2] {
        member.pause();
        member.copy_data(&bucket.path(&member.name));
        member.resume();
    }
    cluster.members[2].put_eventually("minority", "1").await;
    archive(bucket, &cluster.members).await.stop().await;

    cluster.stop(2).await;
    for member in &mut cluster.members[..2] {
        member.kill();
        copy_dir(&bucket.path(&member.name), &member.data_dir());
    }
    cluster.run(0, "existing");
    cluster.run(1, "existing");
    for value in ["1", "2", "3"] {
        cluster.members[0].put_eventually("majority", value).await;
    }
    archive(bucket, &cluster.members[..2]).await.stop().await;

    cluster.run(2, "existing");
    for member in cluster.members.iter() {
        let file = member.data_dir().join("member/mismatches");
        eventually("a stored verdict", || async { file.metadata().ok() }).await;
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chosen_side_of_a_fork_is_recovered_and_becomes_the_archives_latest() {
    let bucket = Bucket::new();
    let mut cluster = forked(&bucket).await;

    let problems = cluster.problems(&[0, 1, 2]).unwrap();
    assert_eq!(problems.matches("data mismatch:").count(), 1, "{problems}");
    assert_eq!(problems.matches("lost writes:").count(), 1, "{problems}");
    assert!(!problems.contains("two stores"), "{problems}");
    cluster.members.iter_mut().for_each(Member::kill);

    let takes_over = "--or-archive=bucket --take-over";
    for (index, flags, key) in [
        (2, takes_over, "minority"),
        (2, "", "minority"),
        (0, takes_over, "majority"),
    ] {
        let bucket = Bucket::with(&bucket.objects());
        let dir = cluster.members[index].data_dir();
        let flags = format!("--from={} {flags}", dir.display());
        let (store, restored) = bucket.start_copy(&flags).await;
        store.assert_doctor_finds_nothing().await;
        let (_, keys) = all_keys(&store.members[0]).await;
        assert_eq!(restored.source, Source::Directory);
        assert_eq!((keys.len(), &keys[1].key[..]), (2, key.as_bytes()));

        let replaces = format!("--replaces={}", restored.replaces.join(","));
        let mut flags = vec![NO_PROOFS];
        flags.extend((!restored.is_confirmed).then_some(replaces.as_str()));
        let _archiver = Archiver::start(&bucket, &store.members[..], &flags).await;
        assert_eq!(bucket.restore("").cluster_id, restored.new_cluster_id);
        assert_eq!(losses(&store.members[0]).await, []);
    }
}

#[tokio::test]
async fn a_rollback_is_accepted_only_in_the_directory_of_a_stopped_member() {
    let (mut cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let dir = cluster.members[0].data_dir();
    let accept = format!("accept-loss --data-dir={}", dir.display());
    fs::write(dir.join("member/rolled-back"), "the finding\nthe rest\n").unwrap();

    bucket.refuses("accept-loss --data-dir=missing", &["holds no member"]);
    bucket.refuses("accept-loss --data-dir=.", &["holds no member"]);
    bucket.refuses(&accept, &["is in use"]);

    cluster.stop(0).await;
    let printed = bucket.run(&accept);
    assert!(printed.starts_with("accepted: the finding\nThe member"));
    assert!(bucket.run(&accept).contains("nothing was changed"));
    cluster.run(0, "new");
    cluster.ready().await;
}
