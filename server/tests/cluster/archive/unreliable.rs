//! Tests the archive on a service that throttles, fails, cuts off and pages its responses.

use std::fs;
use std::path::Path;
use std::time::Duration;

use ballast_archive::bucket::{Bucket as Client, BucketError};
use ballast_archive::layout::Object;
use ballast_archive::report::{Listing, Outcome, State};
use ballast_archive::{clock, retention};
use ballast_testkit::s3::{self, FakeS3, Fault, PASSING, Quirk, Weather};
use ballast_testkit::seed;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use serde_json::json;

use super::bucket::{Bucket, S3_URL};
use super::{Archiver, NO_PROOFS, assert_latest_is, rounds};
use crate::harness::Cluster;

const PRUNE_FAILURES: &str = r#"failures_total{part="prune"}"#;

/// A client of the folder `prod`, which reads no credentials from the environment.
fn client(service: &FakeS3) -> Client {
    let secrets = tempfile::tempdir().unwrap();
    for (name, value) in s3::variables(&service.endpoint) {
        fs::write(secrets.path().join(name), value).unwrap();
    }
    let section = json!({
        "endpoint": service.endpoint,
        "credentialsSecretRef": { "name": "s3" },
        // This overrides a proxy in the environment.
        "proxy": { "url": service.endpoint, "noProxy": "127.0.0.1" },
    });
    let settings = serde_json::from_value(section).unwrap();
    Client::open(&S3_URL.parse().unwrap(), Some(&settings), secrets.path()).unwrap()
}

/// Creates empty objects, and returns their keys in the client's folder.
fn fill(service: &FakeS3, count: usize) -> Vec<String> {
    let keys: Vec<_> = (0..count).map(|number| format!("{number:04}")).collect();
    let objects = keys.iter().map(|key| (format!("prod/{key}"), Vec::new()));
    service.state().objects.extend(objects);
    keys
}

#[tokio::test]
async fn every_kind_of_call_outlasts_every_kind_of_fault() {
    let (small, large): (Vec<u8>, _) = ((0..=255).collect(), vec![7; (8 << 20) + 1]);
    let meet = async |fault: Fault| -> Result<(), BucketError> {
        let service = FakeS3::start();
        let bucket = client(&service);
        let calls = "write read delete begin part complete read abort";
        service.state().faults = calls.split(' ').map(|call| (call, fault)).collect();

        bucket.put("small", small.clone().into()).await?;
        assert_eq!(bucket.get("small", 256).await?.unwrap(), small, "{fault:?}");
        bucket.delete("small").await?;

        let mut upload = bucket.upload("large", 0);
        upload.write(&large).await?;
        upload.finish().await?;
        assert!(service.state().objects["prod/large"] == large, "{fault:?}");

        let open_uploads = service.state().uploads.len();
        let mut upload = bucket.upload("aborted", 0);
        upload.write(&large).await?;
        upload.abort().await;
        assert_eq!(service.state().uploads.len(), open_uploads, "{fault:?}");

        service.state().faults.push_back(("list", fault));
        let keys = bucket.list("", None, |object| Some(object.key)).await?;
        assert_eq!(keys, ["large"], "{fault:?}");
        assert!(service.state().faults.is_empty(), "{fault:?}");
        Ok(())
    };
    for faults in PASSING.chunks(4) {
        let outcomes = join_all(faults.iter().map(|fault| meet(*fault))).await;
        assert!(
            outcomes.iter().all(Result::is_ok),
            "{faults:?}: {outcomes:?}"
        );
    }
}

/// Neither would ever finish if a failure made it start over.
#[tokio::test]
async fn a_long_listing_and_a_long_prune_repeat_only_what_has_failed() {
    let service = FakeS3::start();
    let (bucket, keys) = (client(&service), fill(&service, 720));
    service.state().weather = Some(Weather::new(seed::one(), 20));

    let listed = bucket.list("", Some(&keys[9]), |object| Some(object.key));
    assert_eq!(listed.await.unwrap(), keys[10..]);

    let groups: Vec<_> = keys.into_iter().map(|key| vec![key]).collect();
    let pruned = retention::delete(&bucket, &groups).await;
    assert!(pruned.failure.is_none(), "{pruned:?}");
    assert!(service.state().objects.is_empty());
}

#[tokio::test]
async fn a_prune_goes_past_one_lasting_failure_and_gives_up_if_all_deletions_fail() {
    let service = FakeS3::start();
    let (bucket, keys) = (client(&service), fill(&service, 300));
    let groups: Vec<_> = keys.into_iter().map(|key| vec![key]).collect();

    service.state().faults = [("delete", Fault::Error(400, "InvalidRequest"))].into();
    let pruned = retention::delete(&bucket, &groups).await;
    assert_eq!((pruned.deleted, pruned.failure.is_some()), (299, true));

    service.state().faults = [("delete", Fault::Error(400, "InvalidRequest")); 300].into();
    assert_eq!(retention::delete(&bucket, &groups).await.deleted, 0);
    assert!(service.state().faults.len() > 150);
}

#[tokio::test]
async fn a_forbidden_object_is_missing_only_if_a_listing_says_so() {
    let service = FakeS3::start();
    let bucket = client(&service);
    service.state().quirk = Some(Quirk::ListsOnly("prod/"));
    bucket.put("ab", "".into()).await.unwrap();
    assert_eq!(bucket.get("a", 1).await.unwrap(), None);
    assert_eq!(bucket.size("a").await.unwrap(), None);
    bucket.delete("a").await.unwrap();

    service.state().denied = "read";
    assert!(bucket.get("ab", 1).await.unwrap_err().is_refusal());
    service.state().denied = "list";
    assert!(bucket.get("a", 1).await.unwrap_err().is_refusal());
}

#[tokio::test]
async fn a_download_resumes_where_ranges_are_ignored_unless_the_object_has_changed() {
    let service = FakeS3::start();
    let bucket = client(&service);
    service.state().quirk = Some(Quirk::IgnoresRanges);
    bucket.put("a", "content".into()).await.unwrap();

    service.state().faults = [("read", Fault::Break(3)); 3].into();
    assert_eq!(bucket.get("a", 7).await.unwrap().unwrap(), "content");

    service.state().faults = [("read", Fault::Break(3)), ("read", Fault::Replace)].into();
    let error = bucket.get("a", 7).await.unwrap_err();
    assert!(error.to_string().contains("was replaced"), "{error}");
}

#[tokio::test]
async fn with_one_call_in_twenty_failing_an_archive_keeps_its_retention_and_restores() {
    let seeds = seed::several(1..1 + rounds(2, 50) as u64);
    stream::iter(seeds)
        .for_each_concurrent(4, archive_in_bad_weather)
        .await;
}

async fn archive_in_bad_weather(seed: u64) {
    let service = FakeS3::start();
    service.state().weather = Some(Weather::new(seed, 20));
    service.state().quirk = seed.is_multiple_of(2).then_some(Quirk::ListsOnly("prod/"));
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::at(&service.endpoint));
    let member = &cluster.members[0];
    let mut archiver = Archiver::start(&bucket, [member], &["--base-every=2s", "--keep=1s"]).await;

    // The store is written to until the archiver itself has deleted its first base and segments.
    let mut first: Vec<String> = service.state().objects.keys().cloned().collect();
    first.retain(|key| key.contains("/base/") || key.contains("/log/"));
    assert!(!first.is_empty());
    for number in 0.. {
        let revision = member.put(&format!("k{number}"), "v").await.unwrap();
        archiver.reaches(revision).await;
        first.retain(|key| service.state().objects.contains_key(key));
        if first.is_empty() {
            break;
        }
        assert!(number < 120, "seed {seed}: {first:?} are left");
    }
    let proofs = ["failed", "could_not_run"].map(|how| format!("proofs_total{{outcome={how:?}}}"));
    for series in [PRUNE_FAILURES, &proofs[0], &proofs[1]] {
        assert_eq!(archiver.metric(series).await, 0, "seed {seed}: {series}");
    }
    archiver.stop().await;

    // One run of the command deletes the rest of what has expired, and nothing of the window.
    bucket.run(&format!("archive prune {S3_URL}"));
    let left = bucket.run(&format!("archive prune {S3_URL} --dry-run"));
    assert_eq!(left.trim(), "would delete 0 objects", "seed {seed}");
    let listing = bucket.run(&format!("archive list {S3_URL} --json"));
    let listing: Listing = serde_json::from_str(&listing).unwrap();
    let summary = &listing.archives[0];
    let window = clock::between(
        summary.restorable_from.unwrap(),
        summary.restorable_to.unwrap(),
    );
    let is_whole = summary.gaps.is_empty() && summary.problems.is_empty();
    assert!(
        is_whole && window >= Duration::from_secs(1),
        "seed {seed}: {summary:?}"
    );

    assert_latest_is(&bucket, &format!("--from={S3_URL}"), member).await;
}

#[tokio::test]
async fn a_prune_or_a_survey_that_keeps_failing_is_reported_until_it_succeeds() {
    let service = FakeS3::start();
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::at(&service.endpoint));
    let flags = ["--base-every=1s", "--keep=1s", NO_PROOFS];
    let mut archiver = Archiver::start(&bucket, &cluster.members.all, &flags).await;

    for call in ["list", "delete"] {
        service.state().denied = call;
        let words = format!("the bucket keeps growing: cannot {call} {S3_URL}");
        let says_so = |state: &State| state.problem.iter().any(|text| text.contains(&words));
        archiver.until(&words, says_so).await;
        assert_eq!(archiver.metric("prune_failing").await, 1);
    }
    assert!(archiver.metric(PRUNE_FAILURES).await >= 2);

    service.state().denied = "";
    archiver
        .until("a prune", |state| state.problem.is_none())
        .await;
    assert_eq!(archiver.metric("prune_failing").await, 0);
}

#[tokio::test]
async fn a_throttled_snapshot_is_not_taken_for_a_folder() {
    let service = FakeS3::start();
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::at(&service.endpoint));
    let member = &cluster.members[0];
    let revision = member.put("k", "v").await.unwrap();
    bucket.run(&format!(
        "snapshot save b.db --endpoints={}",
        member.client_url()
    ));
    let snapshot = fs::read(bucket.path("b.db")).unwrap();
    service
        .state()
        .objects
        .insert("prod/b.db".to_owned(), snapshot);

    service.state().faults = [("read", Fault::Error(503, "SlowDown"))].into();
    let restored = bucket.restore(&format!("--from={S3_URL}/b.db"));
    assert_eq!(restored.revision, revision);
}

#[tokio::test]
async fn what_an_unfinished_prune_leaves_fails_no_proof() {
    let service = FakeS3::start();
    service.state().denied = "delete";
    let (cluster, remote) = (Cluster::start(1, &[]).await, Bucket::at(&service.endpoint));
    let member = &cluster.members[0];
    let flags = ["--base-every=4s", "--keep=1s", NO_PROOFS];
    let mut archiver = Archiver::start(&remote, [member], &flags).await;

    // The archiver goes on until the first base has expired, and with it the log up to the second.
    for number in 0.. {
        archiver.reaches(member.put("k", "v").await.unwrap()).await;
        let expired = remote.run(&format!("archive prune {S3_URL} --dry-run"));
        if expired.contains("/base/") {
            break;
        }
        assert!(number < 120, "{expired}");
    }
    archiver.stop().await;

    // In a copy, the segment with the first write is deleted, but not the base before it.
    let objects = service.state().objects.clone().into_iter();
    let objects = objects.map(|(key, content)| (key["prod/".len()..].to_owned(), content));
    let copy = Bucket::with(&objects.collect());
    let changes = copy.find(|object| {
        matches!(object, Object::Segment(segment) if segment.from.revision < segment.to.revision)
    });
    let expired = copy.run("archive prune bucket --dry-run");
    // On a stalled machine, that write may have come after the second base.
    if expired.contains(&changes[0]) {
        fs::remove_file(copy.object(&changes[0])).unwrap();
    }

    let bases = copy.find(|object| matches!(object, Object::Base(_)));
    let second = Path::new(&bases[1]).file_stem().unwrap().display();
    let proof = copy.verify(&format!("--base={second}"));
    assert_eq!(proof.outcome, Outcome::Passed, "{proof:?}");
}
