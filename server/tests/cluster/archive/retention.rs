//! Tests that an archive keeps what it was told to, whoever prunes it and whatever flags they omit.

use std::fs;
use std::time::Duration;

use ballast_archive::retention::Policy;
use serde_json::Value;

use super::bucket::{Bucket, files};
use super::{Archiver, NO_PROOFS};
use crate::harness::{Cluster, Member};

const MONTH: [&str; 3] = ["--keep=30d", "--keep-daily=40", "--keep-weekly=8"];

/// The days, and the daily and weekly bases, of the newest policy in the archive.
fn recorded(bucket: &Bucket) -> (u64, usize, usize) {
    let mut records = files(&bucket.object("records"));
    records.sort();
    let policy = records.iter().rev().find_map(|path| {
        let document: Value = serde_json::from_slice(&fs::read(path).unwrap()).ok()?;
        serde_json::from_value::<Policy>(document["content"]["policy"]["policy"].clone()).ok()
    });

    let policy = policy.unwrap();
    let day = Duration::from_hours(24).as_secs();
    (policy.keep.as_secs() / day, policy.daily, policy.weekly)
}

/// Runs an archiver until it has archived a write.
async fn archive_with(bucket: &Bucket, member: &Member, flags: &[&str]) {
    let mut archiver = Archiver::start(bucket, [member], &[flags, &[NO_PROOFS]].concat()).await;
    archiver.reaches(member.put("k", "v").await.unwrap()).await;
    archiver.stop().await;
}

#[tokio::test]
async fn an_omitted_flag_takes_the_recorded_value_also_after_a_restore() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    for (flags, expected) in [
        (&MONTH[..], (30, 40, 8)),
        (&[], (30, 40, 8)),
        (&["--keep-daily=0"], (30, 0, 8)),
    ] {
        archive_with(&bucket, member, flags).await;
        assert_eq!(recorded(&bucket), expected, "{flags:?}");
    }

    let (copy, _) = bucket.start_copy("--take-over").await;
    archive_with(&bucket, &copy.members[0], &["--keep-weekly=9"]).await;
    assert_eq!(recorded(&bucket), (30, 0, 9));
}

#[tokio::test]
async fn nothing_expires_while_the_record_of_an_omitted_flag_cannot_be_read() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    archive_with(&bucket, member, &MONTH).await;
    for record in files(&bucket.object("records")) {
        fs::write(record, "damaged").unwrap();
    }

    let prune = "archive prune bucket";
    bucket.refuses(
        &format!("{prune} --keep=1s"),
        &["cannot be read", "--keep-daily"],
    );
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    let is_reported = |problem: &String| problem.contains("cannot be pruned");
    archiver
        .until("the report", |state| state.problem.iter().any(is_reported))
        .await;
    archiver.stop().await;

    // An archiver that is given all flags records them anew.
    archive_with(&bucket, member, &MONTH).await;
    assert!(bucket.run(prune).contains("deleted 0 objects"));
}
