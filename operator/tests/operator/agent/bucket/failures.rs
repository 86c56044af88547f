//! Tests which failures of a bucket the agent outlasts.

use std::time::Duration;

use ballast_testkit::s3::{Fault, Quirk, Weather};
use ballast_testkit::seed;

use super::{BACKUP, Bucket, KEY, RESTORE, large_snapshot, snapshot};

#[test]
fn a_backup_outlasts_an_overload_without_adding_to_it() {
    let bucket = Bucket::new();
    bucket.service.state().overloaded = Duration::from_secs(4);
    bucket.run(BACKUP).unwrap();
    assert_eq!(bucket.service.state().objects[KEY], snapshot());
    assert!(bucket.service.state().requests.len() < 12);
}

#[test]
fn with_one_call_in_four_failing_a_backup_is_taken_restored_and_removed() {
    for seed in seed::several(1..3) {
        let (bucket, content) = (Bucket::new(), large_snapshot(9));
        bucket.write("snapshot", &content);
        bucket.service.state().weather = Some(Weather::new(seed, 4));
        bucket.service.state().quirk = Some(Quirk::ListsOnly("bk/"));

        bucket.run("agent bucket").unwrap();
        bucket.run(BACKUP).unwrap();
        bucket.restores(&content);
        bucket.run("agent remove --file=~/b.db").unwrap();
        bucket.fails(RESTORE, "NoSuchKey");
    }
}

#[test]
fn an_upload_repeats_only_the_request_that_failed() {
    let (bucket, content) = (Bucket::new(), large_snapshot(9));
    bucket.write("snapshot", &content);
    bucket.service.state().faults = [
        ("begin", Fault::Error(400, "KMS.ThrottlingException")),
        ("part", Fault::Error(400, "RequestTimeout")),
        ("complete", Fault::Error(200, "InternalError")),
        ("complete", Fault::Error(200, "ServiceUnavailable")),
        ("complete", Fault::Break(1)),
        ("read", Fault::Error(500, "InternalError")),
    ]
    .into();
    bucket.run(BACKUP).unwrap();
    let state = bucket.service.state();
    assert!(state.objects[KEY] == content && state.faults.is_empty());
    assert_eq!(state.requests.iter().filter(|r| r.0 == "part").count(), 3);
}

#[test]
fn a_download_resumes_for_as_long_as_it_makes_progress() {
    let bucket = Bucket::new();
    bucket.upload(&snapshot());
    bucket.service.state().faults = [("read", Fault::Break(70)); 15].into();
    bucket.restores(&snapshot());
    let state = bucket.service.state();
    assert!(state.faults.is_empty());
    assert!(state.requests.last().unwrap().1.contains_key("range"));
}

#[test]
fn a_download_never_joins_the_halves_of_two_objects() {
    let bucket = Bucket::new();
    bucket.upload(&snapshot());
    bucket.service.state().faults = [("read", Fault::Break(70)), ("read", Fault::Replace)].into();
    bucket.fails(RESTORE, "the object was replaced");
}

#[test]
fn a_refusal_is_not_repeated_and_names_the_setting() {
    for (status, code, setting) in [
        (
            403,
            "SignatureDoesNotMatch",
            "AWS_SECRET_ACCESS_KEY in Secret s3",
        ),
        (400, "ExpiredToken", "AWS_SESSION_TOKEN in Secret s3"),
        (400, "AuthorizationHeaderMalformed", "s3.region"),
        (301, "PermanentRedirect", "s3.region"),
        (404, "NoSuchBucket", "s3.bucket"),
        (404, "NoSuchKey", "s3.prefix is not added"),
    ] {
        let bucket = Bucket::new();
        bucket.service.state().faults = [("read", Fault::Error(status, code))].into();
        bucket.fails(RESTORE, setting);
        assert_eq!(bucket.service.state().requests.len(), 1);
    }
}
