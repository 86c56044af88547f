//! Checks what a snapshot restore leaves out: the old cluster's alarms, and a newer release's data.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use ballast_api::etcdserverpb as pb;
use ballast_storage::bolt::{BoltFile, FileWriter, etcd};
use sha2::{Digest as _, Sha256};

use crate::binary::ballast;
use crate::fixture::{Fixture, V0_1, checksums};
use crate::member::{Member, RESTORE, restore, run};

/// Writes the snapshot again, with `bucket` and, if one is given, one more key in that bucket.
fn extend(snapshot: &Path, bucket: &'static str, key: Option<&'static str>) {
    let file = BoltFile::open(snapshot).unwrap();
    let mut buckets = BTreeMap::from(etcd::BUCKETS.map(|name| (name, file.entries(name).unwrap())));
    let entries = buckets.entry(bucket).or_default();
    entries.extend(key.map(|key| (key.into(), "value".into())));
    entries.sort();
    let mut writer = FileWriter::create(snapshot).unwrap();
    for bucket in buckets {
        writer.bucket(bucket).unwrap();
    }
    writer.finish().unwrap();
    let pages = fs::read(snapshot).unwrap();
    fs::write(snapshot, [&pages[..], &Sha256::digest(&pages)].concat()).unwrap();
}

#[tokio::test]
async fn a_newer_snapshot_is_refused_unless_the_user_gives_up_what_is_unknown() {
    for (command, bucket, key, named) in [
        (RESTORE, "tenants", Some("a"), "tenants"),
        (RESTORE, "tenants", None, "tenants"),
        (RESTORE, "cluster", Some("zone"), "cluster/zone"),
        (&["import"], "meta", Some("colour"), "meta/colour"),
    ] {
        let fixture = Fixture::snapshot(V0_1);
        let (snapshot, dir) = (fixture.path("snapshot.db"), fixture.path("m0"));
        extend(&snapshot, bucket, key);
        let before = checksums(&fixture.path(""));
        let args = [command, &["--data-dir", dir.to_str().unwrap()]].concat();

        let refused = ballast().args(&args).arg(&snapshot).output().unwrap();
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success(), "{refused:?}");
        assert!(
            error.contains("a newer release wrote it") && error.contains(named),
            "{error}"
        );
        assert!(!dir.exists());
        assert_eq!(checksums(&fixture.path("")), before);

        let printed = run(&[&args[..], &["--skip-unknown"]].concat(), &snapshot);
        assert!(printed.contains(&format!("unknown: {named}")), "{printed}");
        fixture
            .assert_served_by(&Member::start(&dir, &[]).await)
            .await;
    }
}

#[tokio::test]
async fn a_restore_drops_the_alarms_of_members_that_are_gone() {
    let fixture = Fixture::snapshot(V0_1);
    let snapshot = fixture.path("snapshot.db");
    restore(&snapshot, &fixture.path("old"), &[]);
    let old = Member::start(&fixture.path("old"), &[]).await;
    let own = old.status().await.header.unwrap().member_id;
    for (member_id, alarm) in [
        (own, pb::AlarmType::Nospace),
        (0xabc, pb::AlarmType::Corrupt),
    ] {
        let action = pb::alarm_request::AlarmAction::Activate.into();
        let request = pb::AlarmRequest {
            action,
            member_id,
            alarm: alarm.into(),
        };
        old.maintenance().alarm(request).await.unwrap();
    }
    old.save(&snapshot);

    let printed = restore(
        &snapshot,
        &fixture.path("new"),
        &["--initial-cluster-token=new"],
    );
    assert!(
        printed.contains("dropped the alarm CORRUPT of member abc"),
        "{printed}"
    );
    Member::start(&fixture.path("new"), &[])
        .await
        .put()
        .await
        .unwrap();

    // The same flags give the same member id.
    restore(&snapshot, &fixture.path("same"), &[]);
    let same = Member::start(&fixture.path("same"), &[]).await;
    assert_eq!(
        same.put().await.unwrap_err().message(),
        "etcdserver: mvcc: database space exceeded"
    );
}
