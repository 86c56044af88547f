//! Tests the agent's commands against a bucket, always with a Secret and a loopback endpoint.

mod failures;
mod settings;

use std::fs;

use ballast_testkit::s3::FakeS3;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{BACKUP, RESTORE, SAVE, Sandbox, snapshot};

pub(super) const KEY: &str = "bk/a/b.db";

pub(super) struct Bucket {
    pub sandbox: Sandbox,
    service: FakeS3,
    kind: &'static str,
    target: Value,
    key: &'static str,
}

impl Bucket {
    pub(super) fn new() -> Self {
        let restore = r#"[ "$2" != restore ] || { mkdir "$5"; cp "$3" "$5/db"; }"#;
        let (sandbox, service) = (Sandbox::new(&format!("{SAVE}{restore}")), FakeS3::start());
        let target = json!({
            "bucket": "backups",
            "endpoint": service.endpoint,
            "credentialsSecretRef": { "name": "s3" },
        });
        let me = Self {
            sandbox,
            service,
            kind: "s3",
            target,
            key: KEY,
        };
        me.write("AWS_ACCESS_KEY_ID", "\u{feff}test-id\r\n");
        me.write("AWS_SECRET_ACCESS_KEY", "test-key\n");
        me
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.sandbox.path(file), content).unwrap();
    }

    /// Puts an object into the bucket, as another tool would.
    pub(super) fn upload(&self, content: &[u8]) {
        let objects = &mut self.service.state().objects;
        objects.insert(KEY.to_owned(), content.to_vec());
    }

    #[track_caller]
    pub(super) fn restores(&self, content: &[u8]) {
        self.run(RESTORE).unwrap();
        assert!(fs::read(self.sandbox.path("data/db")).unwrap() == content);
        fs::remove_dir_all(self.sandbox.path("data")).unwrap();
    }

    fn run(&self, line: &str) -> Result<(), String> {
        let (kind, target) = (self.kind, &self.target);
        let output = self
            .sandbox
            .command(&format!("{line} --{kind}={target} --{kind}-secrets=~"))
            .arg(format!("--{kind}-key={}", self.key))
            .env("AWS_METADATA_ENDPOINT", &self.service.endpoint)
            .output()
            .unwrap();
        output
            .status
            .success()
            .then_some(())
            .ok_or(String::from_utf8(output.stderr).unwrap())
    }

    #[track_caller]
    pub(super) fn fails(&self, line: &str, with: &str) {
        let error = self.run(line).unwrap_err();
        assert!(
            error.lines().last().unwrap().contains(with) && !error.contains("test-id"),
            "{error}"
        );
    }
}

/// A snapshot in which every MiB differs.
fn large_snapshot(mebibytes: u8) -> Vec<u8> {
    let mut bytes = (0..mebibytes)
        .map(|n| vec![n; 1 << 20])
        .collect::<Vec<_>>()
        .concat();
    bytes.extend(Sha256::digest(&bytes));
    bytes
}

/// Reported in etcd-backup-restore#81.
#[test]
fn a_large_backup_is_uploaded_in_bounded_parts_and_restored_whole() {
    let (bucket, content) = (Bucket::new(), large_snapshot(33));
    bucket.write("snapshot", &content);
    bucket.run(BACKUP).unwrap();
    assert_eq!(
        bucket.service.state().requests.iter().map(|r| r.2).max(),
        Some(8 << 20)
    );
    bucket.write("snapshot", "left by an interrupted download");
    for _ in 0..2 {
        bucket.write("report", "");
        bucket.run(&format!("{RESTORE} --report=~/report")).unwrap();
        assert_eq!(fs::read(bucket.sandbox.path("report")).unwrap(), b"42");
        bucket.service.state().objects.clear();
    }
    assert!(fs::read(bucket.sandbox.path("data/db")).unwrap() == content);
}

#[test]
fn a_backup_in_google_cloud_storage_is_written_in_parts_restored_and_removed() {
    let (mut bucket, content) = (Bucket::new(), large_snapshot(9));
    bucket.kind = "gcs";
    bucket.service.state().accepts_unsigned = true;
    bucket.fails(BACKUP, "has no GOOGLE_SERVICE_ACCOUNT_KEY");
    let key = json!({
        "private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true,
    });
    bucket.write("GOOGLE_SERVICE_ACCOUNT_KEY", format!("{key:#}"));
    bucket.run("agent bucket").unwrap();
    bucket.write("snapshot", &content);
    bucket.run(BACKUP).unwrap();
    assert!(bucket.service.state().objects[KEY] == content);
    bucket.restores(&content);
    bucket.run("agent remove --file=~/b.db").unwrap();
    bucket.fails(RESTORE, "gs://backups/bk/a/b.db: NoSuchKey");
    bucket.target["bucket"] = json!("other");
    bucket.fails(RESTORE, "check gcs.bucket");
}

#[test]
fn a_failed_upload_leaves_neither_an_object_nor_parts() {
    let bucket = Bucket::new();
    bucket.write("snapshot", large_snapshot(9));
    bucket.service.state().denied = "complete";
    bucket.fails(BACKUP, "AccessDenied");
    let state = bucket.service.state();
    assert!(state.objects.is_empty() && state.uploads.is_empty());
}

/// Reported in etcd#18340.
#[test]
fn a_snapshot_with_a_wrong_or_missing_hash_is_neither_uploaded_nor_restored() {
    for (content, error) in [
        (vec![7; 1056], "is corrupt"),
        (vec![7; 1024], "is not a snapshot"),
    ] {
        let bucket = Bucket::new();
        bucket.write("snapshot", &content);
        bucket.fails(BACKUP, error);
        assert!(bucket.service.state().requests.is_empty());
        bucket.write("snapshot", snapshot());
        bucket.upload(&content);
        bucket.fails(RESTORE, &format!("s3://backups/{KEY} {error}"));
        assert!(!bucket.sandbox.path("data").exists());
    }
}

#[test]
fn uploads_are_signed_and_have_a_checksum_header_only_on_request() {
    for checksums in [None, Some(true)] {
        let mut bucket = Bucket::new();
        bucket.target["checksums"] = json!(checksums);
        bucket.run(BACKUP).unwrap();
        let headers = &bucket.service.state().requests[0].1;
        assert!(
            headers["authorization"]
                .to_str()
                .unwrap()
                .contains("Credential=test-id/")
        );
        assert_eq!(
            headers
                .keys()
                .any(|name| name.as_str().contains("checksum")),
            checksums.is_some()
        );
        assert!(!headers.contains_key("x-amz-trailer"));
    }
}

#[test]
fn the_bucket_test_names_each_missing_permission_and_cleans_up() {
    let bucket = Bucket::new();
    bucket.run("agent bucket").unwrap();
    for denied in ["write", "read", "list", "delete"] {
        assert!(bucket.service.state().objects.is_empty());
        bucket.service.state().denied = denied;
        bucket.fails(
            "agent bucket",
            &format!("cannot {denied} s3://backups/{KEY}: AccessDenied"),
        );
    }
}

#[test]
fn an_unusable_secret_is_named_before_any_request() {
    let mut bucket = Bucket::new();
    bucket.target["caSecretRef"] = json!({ "name": "ca" });
    bucket.fails(BACKUP, "Secret ca does not exist or has no ca.crt");
    bucket.write("ca.crt", "hello");
    bucket.fails(BACKUP, "is not a PEM certificate");
    bucket.write("AWS_SECRET_ACCESS_KEY", "two\nlines");
    bucket.fails(BACKUP, "must be one line");
    bucket.write("AWS_SECRET_ACCESS_KEY", "");
    bucket.fails(BACKUP, "has no AWS_SECRET_ACCESS_KEY");
    assert!(bucket.service.state().requests.is_empty() && bucket.sandbox.calls().is_empty());
}

/// Reported in k3s#8182 and rke2#6115.
#[test]
fn removal_deletes_exactly_one_key_and_may_be_repeated() {
    let bucket = Bucket::new();
    let keys = [KEY, "bk/a/b.db.copy", "bk/ab/b.db"];
    bucket.service.state().objects = keys.map(|key| (key.to_owned(), Vec::new())).into();
    for _ in 0..2 {
        bucket.run("agent remove --file=~/b.db").unwrap();
        assert!(bucket.service.state().objects.keys().eq(&keys[1..]));
    }
}

#[test]
fn a_restore_accepts_relative_paths() {
    let bucket = Bucket::new();
    bucket.run(BACKUP).unwrap();
    bucket
        .run("agent restore --ballast=./ballast --snapshot=copy --data-dir=data --mark=m")
        .unwrap();
    assert_eq!(
        fs::read(bucket.sandbox.path("data/db")).unwrap(),
        snapshot()
    );
}

#[test]
fn a_search_tells_a_missing_object_from_a_refusal() {
    const FIND: &str = "agent find --file=~/copy --report=~/report";
    let bucket = Bucket::new();
    let report = || {
        bucket.run(FIND).unwrap();
        fs::read_to_string(bucket.sandbox.path("report")).unwrap()
    };
    assert_eq!(report(), "missing");
    bucket.run(BACKUP).unwrap();
    assert_eq!(report(), "1056");
    bucket.service.state().denied = "read";
    bucket.fails(FIND, "cannot read");
}
