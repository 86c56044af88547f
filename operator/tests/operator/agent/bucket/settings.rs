//! Tests a bucket's settings and Secrets, as people write them.

use std::fs;

use ballast_testkit::s3::{ENCRYPTION, FakeS3, Quirk};
use serde_json::json;
use tokio::net::TcpSocket;

use super::{BACKUP, Bucket, KEY, large_snapshot, snapshot};

#[test]
fn the_bucket_test_soon_names_a_wrong_endpoint() {
    let mut bucket = Bucket::new();
    // Bound, so that no other test gets the port, but not listening.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let right = bucket.service.endpoint.clone();
    for (endpoint, advice) in [
        (
            format!("http://{}", closed.local_addr().unwrap()),
            "check s3.endpoint",
        ),
        (right.replace("http:", "https:"), "check s3.endpoint"),
        (format!("{right}/backups"), "must not contain the bucket"),
    ] {
        bucket.target["endpoint"] = json!(endpoint);
        bucket.fails("agent bucket", advice);
    }
}

#[test]
fn the_bucket_test_reports_versioning_unless_the_deleted_version_is_gone() {
    let bucket = Bucket::new();
    for (quirk, report) in [
        (None, ""),
        (Some(Quirk::KeepsVersions), "versioned"),
        (
            Some(Quirk::RefusesVersions(403, "AccessDenied")),
            "versioned",
        ),
        (Some(Quirk::RefusesVersions(404, "NoSuchKey")), ""),
        (Some(Quirk::RefusesVersions(501, "NotImplemented")), ""),
    ] {
        bucket.write("report", "");
        bucket.service.state().quirk = quirk;
        bucket.run("agent bucket --report=~/report").unwrap();
        assert_eq!(
            fs::read_to_string(bucket.sandbox.path("report")).unwrap(),
            report
        );
    }
}

#[test]
fn credentials_work_in_quotes_and_in_utf16_and_wrong_ones_are_named() {
    let bucket = Bucket::new();
    let wide = "\u{feff}test-id\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes);
    for saved in [
        b"\"test-id\"\n".to_vec(),
        b"'test-id'".to_vec(),
        wide.collect(),
    ] {
        bucket.write("AWS_ACCESS_KEY_ID", saved);
        bucket.run("agent bucket").unwrap();
    }
    bucket.write("AWS_ACCESS_KEY_ID", "dGVzdC1pZA==");
    bucket.fails("agent bucket", "check AWS_ACCESS_KEY_ID in Secret s3");
    bucket.write("AWS_ACCESS_KEY_ID", b"\xb5\xeb\x2d");
    bucket.fails("agent bucket", "AWS_ACCESS_KEY_ID is not text");
}

#[test]
fn a_key_may_be_the_objects_uri_and_an_impossible_one_is_named() {
    let mut bucket = Bucket::new();
    bucket.upload(&snapshot());
    for key in ["s3://backups/bk/a/b.db", "/bk/a/b.db", "bk/a/b.db\n"] {
        bucket.key = key;
        bucket.restores(&snapshot());
    }
    for key in ["s3://other/bk/a/b.db", "bk/../b.db"] {
        bucket.key = key;
        bucket.fails(BACKUP, "key and s3.prefix must not");
    }
}

#[test]
fn a_bucket_that_demands_encryption_gets_the_headers_with_each_upload() {
    for (field, value, method) in [
        ("serverSideEncryption", "AES256", "AES256"),
        ("kmsKeyID", "alias/backups", "aws:kms"),
    ] {
        let (mut bucket, content) = (Bucket::new(), large_snapshot(9));
        bucket.service.state().encryption = Some(method);
        bucket.fails("agent bucket", "s3.serverSideEncryption");
        bucket.target[field] = json!(value);
        bucket.run("agent bucket").unwrap();
        bucket.write("snapshot", &content);
        bucket.run(BACKUP).unwrap();
        bucket.restores(&content);
        let state = bucket.service.state();
        let begin = state.requests.iter().find(|r| r.0 == "begin").unwrap();
        let key = begin.1.get(format!("{ENCRYPTION}-aws-kms-key-id"));
        assert_eq!(key.is_some_and(|key| key == value), field == "kmsKeyID");
    }
}

#[test]
fn requests_go_through_the_proxy_unless_their_host_is_excluded() {
    let (mut bucket, proxy) = (Bucket::new(), FakeS3::start());
    bucket.target["proxy"] =
        json!({ "url": proxy.endpoint, "credentialsSecretRef": { "name": "proxy" } });
    bucket.write("PROXY_USERNAME", "me\n");
    bucket.fails(
        BACKUP,
        "Secret proxy does not exist or has no PROXY_PASSWORD",
    );
    bucket.write("PROXY_PASSWORD", "p@ss:%41");
    bucket.run(BACKUP).unwrap();
    assert!(bucket.service.state().requests.is_empty());
    assert_eq!(
        proxy.state().requests[0].1["proxy-authorization"],
        "Basic bWU6cEBzczolNDE="
    );

    bucket.target["proxy"]["noProxy"] = json!("*.svc,127.0.0.0/8,");
    bucket.run(BACKUP).unwrap();
    assert!(bucket.service.state().objects.contains_key(KEY));
}
