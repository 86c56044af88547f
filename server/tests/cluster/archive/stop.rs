//! Tests which lost writes stop a store, what such a store still serves, and how it goes on.

use std::time::Duration;

use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::ballast::v1::{Loss, Losses, ReportLossRequest, TimelineEnd};
use ballast_api::etcdserverpb as pb;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::process::READY;
use ballast_testkit::wait::{TIMEOUT, eventually};
use futures::{StreamExt as _, stream};
use jiff::Timestamp;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use serde_json::json;
use tonic::{Code, Status};

use super::bucket::Bucket;
use super::loss::{accept, archive, wait_for_losses};
use super::{Archiver, NO_PROOFS};
use crate::harness::{Cluster, Member, QUICK_ELECTIONS, copy_dir, run_tool};
use crate::mismatch::save;
use crate::restored::RESTORE;

/// Reports a loss as the operator does if `timeline` is empty, and otherwise as an archiver.
async fn report(member: &Member, timeline: &str, seen_revision: i64) {
    let loss = Loss {
        seen_revision,
        timeline: timeline.to_owned(),
        // A report cannot decide this.
        stops: true,
        ..Loss::default()
    };
    let news = Losses {
        losses: vec![loss],
        ..Losses::default()
    };
    tell(member, news).await;
}

/// Reports that a timeline which the members remember went on to revision 100, until `ended`.
async fn report_own(member: &Member, timeline: &str, ended: Option<Timestamp>) {
    let remember = Losses {
        timelines: vec![timeline.to_owned()],
        ..Losses::default()
    };
    tell(member, remember).await;

    let loss = Loss {
        seen_revision: 100,
        timeline: timeline.to_owned(),
        own_end: ended.map(|time| TimelineEnd {
            timeline: timeline.to_owned(),
            revision: 100,
            time_ms: time.as_millisecond(),
        }),
        ..Loss::default()
    };
    let news = Losses {
        losses: vec![loss],
        ..Losses::default()
    };
    tell(member, news).await;
}

async fn tell(member: &Member, news: Losses) {
    let request = ReportLossRequest {
        cluster_id: member.status().await.unwrap().header.unwrap().cluster_id,
        news: Some(news),
    };

    let mut client = ArchiveClient::connect(member.client_url()).await.unwrap();
    client.report_loss(request).await.unwrap();
}

#[track_caller]
fn assert_is_for_lost_writes(refusal: &Status) {
    assert_eq!(refusal.code(), Code::Unavailable, "{refusal}");
    assert!(refusal.message().contains("lost writes"), "{refusal}");
}

async fn assert_serves_no_keys(member: &Member) {
    assert_is_for_lost_writes(&member.put("k", "v").await.unwrap_err());
    assert_is_for_lost_writes(&member.get_serializable("k").await.unwrap_err());
    assert_eq!(member.page("/readyz").await.0, 503);
    assert_eq!(member.page("/health").await.0, 503);
    assert_eq!(member.page("/livez").await.0, 200);
}

async fn assert_serves_keys(member: &Member) {
    member.put("k", "v").await.unwrap();
    assert_eq!(member.page("/readyz").await.0, 200);
}

/// Starts the only member again on the directory `disk`.
async fn restart_on_copy(cluster: &mut Cluster, bucket: &Bucket) {
    cluster.members[0].kill();
    copy_dir(&bucket.path("disk"), &cluster.members[0].data_dir());
    cluster.run(0, "new");
    cluster.ready().await;
}

/// A store with the key `kept`, whose directory is copied to `disk` after it has been archived.
async fn archived_and_copied(bucket: &Bucket) -> Cluster {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    member.put("kept", "v").await.unwrap();
    archive(bucket, &cluster.members).await.stop().await;

    member.pause();
    member.copy_data(&bucket.path("disk"));
    member.resume();
    cluster
}

/// Writes the key `lost` a few times under an archiver. Returns the last revision.
async fn write_and_archive(cluster: &Cluster, bucket: &Bucket) -> i64 {
    let mut archiver = archive(bucket, &cluster.members).await;
    let mut revision = 0;
    for _ in 0..5 {
        revision = cluster.members[0].put("lost", "v").await.unwrap();
    }
    archiver.reaches(revision).await;
    archiver.stop().await;
    revision
}

/// Runs an archiver until it has told the only member of a loss.
async fn learn_of_loss(cluster: &Cluster, bucket: &Bucket) {
    let _archiver = Archiver::spawn(bucket, &cluster.members[..], &[NO_PROOFS]);
    wait_for_losses(&cluster.members[0], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_was_copied_back_stops_and_its_advice_leads_back_either_way() {
    let bucket = Bucket::new();
    let mut cluster = archived_and_copied(&bucket).await;
    let seen = write_and_archive(&cluster, &bucket).await;
    restart_on_copy(&mut cluster, &bucket).await;
    learn_of_loss(&cluster, &bucket).await;
    assert_serves_no_keys(&cluster.members[0]).await;

    let problems = cluster.problems(&[0]).unwrap();
    assert_eq!(problems.matches("serves no keys").count(), 1, "{problems}");
    cluster.stop(0).await;

    // The first restore gets the writes back, and the second gives them up.
    let dir = cluster.members[0].data_dir().display().to_string();
    let restores: Vec<_> = problems.split("`ballast restore --from ").skip(1).collect();
    assert_eq!(restores.len(), 2, "{problems}");
    for (restore, lost) in restores.into_iter().zip([Some("v"), None]) {
        let (source, _) = restore.split_once(" --data-dir").unwrap();
        let flags = format!("--from={}", source.replace("DIR", &dir));
        let (restored, _) = bucket.start_copy(&flags).await;

        let member = &restored.members[0];
        assert!(member.get("kept").await.unwrap().is_some());
        assert_eq!(member.get("lost").await.unwrap().as_deref(), lost);
        assert!(member.put("new", "v").await.unwrap() > seen);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_from_before_the_archives_last_timeline_stops_too() {
    let bucket = Bucket::new();
    let mut cluster = archived_and_copied(&bucket).await;
    write_and_archive(&cluster, &bucket).await;

    // A compaction past the archive's end makes the archiver begin another timeline.
    let mut revision = 0;
    for _ in 0..3 {
        revision = cluster.members[0].put("unarchived", "v").await.unwrap();
    }
    cluster.members[0].compact(revision).await;
    write_and_archive(&cluster, &bucket).await;
    assert_eq!(bucket.summary().timelines.len(), 2);

    restart_on_copy(&mut cluster, &bucket).await;
    learn_of_loss(&cluster, &bucket).await;
    assert_serves_no_keys(&cluster.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clones_writes_to_the_stores_own_timeline_do_not_stop_it() {
    let bucket = Bucket::new();
    let original = archived_and_copied(&bucket).await;

    let mut clone = Cluster::prepare(1, &[]);
    copy_dir(&bucket.path("disk"), &clone.members[0].data_dir());
    clone.run(0, "new");
    clone.ready().await;
    write_and_archive(&clone, &bucket).await;
    assert_eq!(bucket.summary().timelines.len(), 1);

    learn_of_loss(&original, &bucket).await;
    assert_serves_keys(&original.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_that_ran_during_a_clones_writes_keeps_the_store_serving() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.members[0].put("k", "v").await.unwrap();
    let ended = Timestamp::now();

    for (restarted, timeline) in [(0, "first"), (1, "second"), (2, "third")] {
        cluster.stop(restarted).await;
        cluster.run(restarted, "existing");
        cluster.ready().await;

        report_own(&cluster.members[0], timeline, Some(ended)).await;
        if restarted < 2 {
            assert_serves_keys(&cluster.members[0]).await;
        }
    }

    // Now every disk may have been set back.
    assert_serves_no_keys(&cluster.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_cut_off_does_not_make_lost_writes_a_clones() {
    let mut cluster = Cluster::start(3, &[QUICK_ELECTIONS]).await;
    cluster.members[0].put_eventually("k", "v").await;

    // The third member runs on while the others may have written, and been set back.
    let ended = Timestamp::now();
    for index in [0, 1] {
        cluster.members[index].kill();
    }
    tokio::time::sleep(Duration::from_secs(7)).await;
    for index in [0, 1] {
        cluster.run(index, "existing");
    }
    cluster.ready().await;

    report_own(&cluster.members[2], "own", Some(ended)).await;
    assert_serves_no_keys(&cluster.members[2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_report_of_an_archiver_that_names_no_end_stops_no_store() {
    let cluster = Cluster::start(1, &[]).await;
    report_own(&cluster.members[0], "own", None).await;
    wait_for_losses(&cluster.members[0], 1).await;
    assert_serves_keys(&cluster.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_is_copied_back_again_after_the_acceptance_stops_again() {
    let bucket = Bucket::new();
    let mut cluster = archived_and_copied(&bucket).await;
    write_and_archive(&cluster, &bucket).await;
    restart_on_copy(&mut cluster, &bucket).await;
    learn_of_loss(&cluster, &bucket).await;

    assert!(accept(&cluster.members[0], &["--keep-revision"]).0);
    let archiver = archive(&bucket, &cluster.members).await;
    eventually("one history", || async { bucket.summary().latest }).await;
    archiver.stop().await;
    write_and_archive(&cluster, &bucket).await;

    restart_on_copy(&mut cluster, &bucket).await;
    learn_of_loss(&cluster, &bucket).await;
    assert_serves_no_keys(&cluster.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_restore_nor_another_stores_archive_stops_a_store() {
    let bucket = Bucket::new();
    let mut cluster = archived_and_copied(&bucket).await;
    let file = save(&cluster.members[0], "backup.db");
    write_and_archive(&cluster, &bucket).await;

    // The same flags give an empty store, and a restored one, the archived store's cluster ID.
    cluster.members[0].kill();
    std::fs::remove_dir_all(cluster.members[0].data_dir()).unwrap();
    cluster.run(0, "new");
    cluster.ready().await;
    learn_of_loss(&cluster, &bucket).await;
    assert_serves_keys(&cluster.members[0]).await;

    cluster.members[0].kill();
    std::fs::remove_dir_all(cluster.members[0].data_dir()).unwrap();
    cluster.create_data(0, &[RESTORE, &[&file]].concat());
    cluster.run(0, "new");
    cluster.ready().await;
    let _archiver = archive(&bucket, &cluster.members).await;
    assert_serves_keys(&cluster.members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_stops_no_store_that_has_reached_its_revision_or_has_accepted_it() {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    let revision = member.put("k", "v").await.unwrap();
    report(member, "", revision).await;
    assert_serves_keys(member).await;
    assert!(accept(member, &[]).0);

    // The operator's report of what a person has accepted from the archiver is no news.
    report(member, "unknown", 100).await;
    assert_serves_keys(member).await;
    assert!(accept(member, &["--keep-revision"]).0);
    report(member, "", 100).await;
    assert_serves_keys(member).await;

    // A new loss stops the store, and no number of later reports ends that.
    report(member, "", 200).await;
    for seen_revision in 300..305 {
        report(member, "unknown", seen_revision).await;
    }
    assert_serves_no_keys(member).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_store_elects_and_stays_stopped_on_every_member_until_a_person_chooses() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.make_leader(0).await;
    cluster.stop(2).await;
    report(&cluster.members[1], "", 100).await;
    for member in &cluster.members[..2] {
        assert_serves_no_keys(member).await;
    }

    // A member that has missed the report refuses its very first client.
    cluster.run(2, "existing");
    wait_for_losses(&cluster.members[2], 1).await;
    assert_serves_no_keys(&cluster.members[2]).await;
    let log = cluster.members[2].latest_log();
    let (before_ready, _) = log.split_once(READY).unwrap();
    assert!(before_ready.contains("serves no keys"), "{log}");

    cluster.members[0].kill();
    eventually("a new leader", || async {
        let list = pb::MemberListRequest { linearizable: true };
        cluster.members[1].cluster().member_list(list).await.ok()
    })
    .await;
    assert_serves_no_keys(&cluster.members[1]).await;

    assert!(accept(&cluster.members[1], &["--keep-revision"]).0);
    cluster.run(0, "existing");
    cluster.ready().await;
    for member in cluster.members.iter() {
        assert_serves_keys(member).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_ends_the_watches_and_lets_no_lease_expire() {
    const TTL: Duration = Duration::from_secs(3);
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];

    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: "k".into(),
            ..Default::default()
        })),
    };
    let mut client = WatchClient::connect(member.client_url()).await.unwrap();
    let requests = stream::iter([create]).chain(stream::pending());
    let mut watch = client.watch(requests).await.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);

    let grant = pb::LeaseGrantRequest {
        id: 7,
        ttl: TTL.as_secs().cast_signed(),
    };
    member.lease().lease_grant(grant).await.unwrap();
    report(member, "", 100).await;
    let ended = tokio::time::timeout(TIMEOUT, watch.message()).await;
    assert_is_for_lost_writes(&ended.unwrap().unwrap_err());

    // Only time can show that nothing happens. The lease's holder cannot renew it meanwhile.
    tokio::time::sleep(TTL + Duration::from_secs(1)).await;
    assert!(accept(member, &["--keep-revision"]).0);
    let leases = member.lease().lease_leases(pb::LeaseLeasesRequest {}).await;
    assert_eq!(leases.unwrap().get_ref().leases.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_store_logs_users_in_and_serves_status_snapshots_and_the_acceptance() {
    let cluster = Cluster::start(1, &["--bcrypt-cost=4"]).await;
    let member = &cluster.members[0];
    report(member, "", 100).await;

    let session = Session::at(&member.endpoint()).unwrap();
    let root = session.enable_auth().await.unwrap();
    let status = root.call("Maintenance/Status", json!({})).await.unwrap();
    assert!(
        status["errors"].to_string().contains("lost writes"),
        "{status}"
    );

    let file = member.folder().join("saved.db").display().to_string();
    let user = format!("--user=root:{}", password("root"));
    run_tool(&[
        "snapshot",
        "save",
        &file,
        &user,
        "--endpoints",
        &member.client_url(),
    ]);
    run_tool(&["snapshot", "verify", &file]);

    let put = || root.call("KV/Put", json!({"key": "k"}));
    assert_is_for_lost_writes(&put().await.unwrap_err());
    assert!(accept(member, &[&user, "--keep-revision"]).0);
    put().await.unwrap();
}
