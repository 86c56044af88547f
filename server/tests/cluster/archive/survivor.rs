//! Tests recovery from a lost quorum: `check --json`, and `restore` from a member's directory.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_api::{ClusterId, MemberId};
use ballast_archive::clock;
use ballast_archive::floor::{AHEAD_BUMP_MIN, revision_floor};
use ballast_archive::layout::Object;
use ballast_archive::report::{Restored, Source};
use ballast_testkit::process::READY;
use ballast_testkit::wait::eventually;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::future::join_all;
use serde_json::{Value, json};

use super::bucket::{Bucket, files};
use super::{Archiver, NO_PROOFS, all_keys, fails, sample, succeeds};
use crate::harness::{Cluster, Member};

const OR_ARCHIVE: &str = "--or-archive=bucket";

fn from(member: &Member) -> String {
    format!("--from={}", member.data_dir().display())
}

/// The exit code of `check --json`, and what it prints.
fn check(bucket: &Bucket, dir: &Path) -> (Option<i32>, Value) {
    let output = bucket.command("check --json").arg(dir).output().unwrap();
    let printed = serde_json::from_slice(&output.stdout);
    (output.status.code(), printed.unwrap())
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, (SystemTime, u32)> {
    let read = |path: PathBuf| {
        let modified = path.metadata().unwrap().modified().unwrap();
        let sum = crc32c::crc32c(&fs::read(&path).unwrap());
        (path, (modified, sum))
    };
    files(dir).into_iter().map(read).collect()
}

/// How many entries of the member's log hold `text`.
fn logged(bucket: &Bucket, member: &Member, text: &[u8]) -> usize {
    let dump = bucket.run(&format!("wal dump {}", member.data_dir().display()));
    let requests = dump.lines().filter_map(|line| {
        let entry: Value = serde_json::from_str(line).unwrap();
        Some(BASE64_STANDARD.decode(entry["request"].as_str()?).unwrap())
    });
    let holds = |request: &Vec<u8>| request.windows(text.len()).any(|it| it == text);
    requests.filter(holds).count()
}

async fn recover(bucket: &Bucket, survivor: &Member, flags: &str) -> (Cluster, Restored) {
    let flags = format!("{} {flags}", from(survivor));
    let (copy, restored) = bucket.start_copy(&flags).await;
    copy.assert_doctor_finds_nothing().await;
    (copy, restored)
}

/// A store of one member that was killed with 20 keys, a lease and a NOSPACE alarm.
struct Killed {
    cluster: Cluster,
    dir: PathBuf,
    /// What the member served last.
    status: pb::StatusResponse,
    revision: i64,
    keys: Vec<KeyValue>,
    /// The files as the kill has left them.
    files: BTreeMap<PathBuf, (SystemTime, u32)>,
}

impl Killed {
    async fn new() -> Self {
        let mut cluster = Cluster::start(1, &[]).await;
        let member = &mut cluster.members[0];
        let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
        member.lease().lease_grant(grant).await.unwrap();
        for n in 0..20 {
            member.put(&format!("k{n}"), "v").await.unwrap();
        }
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: member.id().await,
            alarm: pb::AlarmType::Nospace.into(),
        };
        member.maintenance().alarm(alarm).await.unwrap();

        let status = member.status().await.unwrap();
        let (revision, keys) = all_keys(member).await;
        member.kill();

        let dir = member.data_dir();
        Self {
            files: contents(&dir),
            cluster,
            dir,
            status,
            revision,
            keys,
        }
    }

    #[track_caller]
    fn assert_only_read(&self) {
        assert_eq!(contents(&self.dir), self.files);
    }
}

#[tokio::test]
async fn a_running_member_is_neither_restored_nor_checked() {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    let bucket = Bucket::new();

    bucket.refuses(&format!("restore {}", from(member)), &["is in use"]);

    let (code, in_use) = check(&bucket, &member.data_dir());
    assert_eq!((code, &in_use["clusterId"]), (Some(1), &Value::Null));
    assert!(in_use["problems"][0].as_str().unwrap().contains("in use"));
    assert_eq!(in_use["inUse"], true);
}

#[tokio::test]
async fn a_check_tells_who_a_killed_survivor_is_and_how_far_it_has_got() {
    let survivor = Killed::new().await;
    let status = &survivor.status;
    let header = status.header.unwrap();

    let (code, checked) = check(&Bucket::new(), &survivor.dir);
    assert_eq!((code, &checked["problems"]), (Some(0), &json!([])));
    assert_eq!(
        checked["clusterId"],
        ClusterId(header.cluster_id).to_string()
    );
    assert_eq!(checked["memberId"], MemberId(header.member_id).to_string());
    assert_eq!(checked["term"], status.raft_term);
    assert!(checked["index"].as_u64().unwrap() >= status.raft_index);
    assert!(checked["revision"].as_i64().unwrap() <= survivor.revision);
    survivor.assert_only_read();
}

#[tokio::test]
async fn a_killed_survivor_gives_keys_and_leases_without_alarms() {
    let mut survivor = Killed::new().await;
    let cluster = &mut survivor.cluster;
    let floor = revision_floor(clock::now());

    // The same name, address and token give the new member the ID that the alarm names.
    cluster.members[0].lose_data();
    let token = format!("--initial-cluster-token={}", cluster.token());
    let flags = format!("--from={} --json {token}", survivor.dir.display());
    let json = succeeds(&mut Bucket::new().restore_member(cluster, 0, &flags));
    let restored: Restored = serde_json::from_str(&json).unwrap();
    assert!(json.contains(r#""source": "directory""#), "{json}");
    assert_eq!(
        (restored.revision, restored.keys, restored.leases),
        (survivor.revision, 20, 1)
    );
    assert_eq!(
        (restored.timeline.as_str(), restored.other_revision),
        ("", None)
    );
    assert!(restored.start_revision >= floor && restored.time <= clock::now());
    assert!(restored.warnings[0].contains("NOSPACE"), "{json}");

    cluster.run(0, "new");
    let member = &mut cluster.members[0];
    member.wait_for_log(READY).await;
    assert_eq!(member.id().await, survivor.status.header.unwrap().member_id);
    assert_eq!(
        all_keys(member).await,
        (restored.start_revision, survivor.keys.clone())
    );
    member.put("new", "v").await.unwrap();
    cluster.assert_doctor_finds_nothing().await;
    survivor.assert_only_read();
}

#[tokio::test]
async fn a_restore_that_keeps_the_revision_of_a_survivor_warns_of_lost_writes() {
    let survivor = Killed::new().await;
    let revision = survivor.revision;

    let folder = survivor.dir.join("member");
    let restore = format!("restore --from={} --keep-revision", folder.display());
    let printed = Bucket::new().run(&restore);
    for words in [
        &format!("recovered revision {revision} "),
        &format!("starts at revision {revision}."),
        "may have been acknowledged",
    ] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
    survivor.assert_only_read();
}

#[tokio::test]
async fn the_newer_of_survivor_and_archive_is_restored() {
    let (mut cluster, bucket) = (Cluster::start(3, &[]).await, Bucket::new());
    let leader = cluster.leader().await;
    cluster.members.swap(0, leader);
    let mut archiver = Archiver::start(&bucket, &cluster.members[..1], &[NO_PROOFS]).await;
    let lagging = cluster.members[2].put("early", "v").await.unwrap();
    // A member answers once a majority has the entry, which may be before it has written it.
    eventually("the write in the survivor's log", || async {
        (logged(&bucket, &cluster.members[2], b"early") == 1).then_some(())
    })
    .await;
    cluster.members[2].kill();
    let archived = cluster.members[0].put("archived", "v").await.unwrap();
    archiver.reaches(archived).await;
    archiver.stop().await;
    let last = cluster.members[0].put("late", "v").await.unwrap();
    let keys = all_keys(&cluster.members[0]).await.1;
    cluster.members[..2].iter_mut().for_each(Member::kill);

    let (copy, it) = recover(&bucket, &cluster.members[2], OR_ARCHIVE).await;
    let expected = (Source::Archive, archived, Some(lagging));
    assert_eq!((it.source, it.revision, it.other_revision), expected);
    assert_eq!(all_keys(&copy.members[0]).await.1, keys[..2]);
    let (copy, it) = recover(&bucket, &cluster.members[0], OR_ARCHIVE).await;
    let expected = (Source::Directory, last, Some(archived));
    assert_eq!((it.source, it.revision, it.other_revision), expected);
    assert_eq!(all_keys(&copy.members[0]).await.1, keys);

    let empty = Bucket::new();
    fs::create_dir(empty.path("bucket")).unwrap();
    for other in [empty, sample::copy()] {
        let it = other.restore(&format!("{} {OR_ARCHIVE}", from(&cluster.members[2])));
        let expected = (Source::Directory, lagging, None);
        assert_eq!((it.source, it.revision, it.other_revision), expected);
        assert!(it.warnings[0].contains("no timeline of cluster"), "{it:?}");
    }

    let restore = format!("restore {}", from(&cluster.members[2]));
    let advice = "retry, or leave out --or-archive";
    bucket.refuses(&format!("{restore} --or-archive=missing"), &[advice]);
    for key in bucket.find(|it| matches!(it, Object::BaseData { .. })) {
        fs::remove_file(bucket.object(&key)).unwrap();
    }
    bucket.refuses(&format!("{restore} {OR_ARCHIVE}"), &["is newer", advice]);
}

#[tokio::test]
async fn an_uncommitted_tail_is_restored_unless_the_archive_has_a_later_term() {
    // A leader that has lost its followers appends writes for one more election timeout.
    let flags = ["--election-timeout=30000"];
    let (mut cluster, bucket) = (Cluster::start(3, &flags).await, Bucket::new());
    let leader = cluster.leader().await;
    cluster.members.swap(0, leader);
    let committed = cluster.members[0].put("committed", "v").await.unwrap();
    cluster.members[1..].iter_mut().for_each(Member::kill);
    let deposed = &cluster.members[0];
    tokio::select! {
        answers = join_all((0..20).map(|_| deposed.put("tail", "v"))) => panic!("{answers:?}"),
        () = eventually("the tail in the log", || async {
            (logged(&bucket, deposed, b"tail") == 20).then_some(())
        }) => {}
    }
    cluster.members[0].kill();
    let (copy, it) = recover(&bucket, &cluster.members[0], "").await;
    assert_eq!(it.revision, committed + 20);
    assert!(copy.members[0].get("tail").await.unwrap().is_some());

    cluster.add_flag("--election-timeout=2000");
    (1..3).for_each(|index| cluster.run(index, "existing"));
    cluster.members[1].put_eventually("later", "v").await;
    let mut archiver = Archiver::start(&bucket, &cluster.members[1..], &[NO_PROOFS]).await;
    let write = || async { cluster.members[1].put("last", "v").await.ok() };
    let revision = eventually("the last write", write).await;
    archiver.reaches(revision).await;
    let (copy, it) = recover(&bucket, &cluster.members[0], OR_ARCHIVE).await;
    assert_eq!(
        (it.source, it.other_revision),
        (Source::Archive, Some(committed + 20))
    );
    let keys = all_keys(&cluster.members[1]).await.1;
    assert_eq!(all_keys(&copy.members[0]).await.1, keys);
}

#[tokio::test]
async fn a_wrong_or_damaged_survivor_is_refused_and_creates_nothing() {
    let (outside, bucket) = (tempfile::tempdir().unwrap(), sample::copy());
    let wal = outside.path().join("wal");
    let mut cluster = Cluster::start(1, &[&format!("--wal-dir={}", wal.display())]).await;
    let revision = cluster.members[0]
        .put("k", "a value to damage")
        .await
        .unwrap();
    cluster.stop(0).await;
    let (member, log) = (
        &cluster.members[0],
        format!("--source-wal-dir={}", wal.display()),
    );
    let flags = format!("{} {log}", from(member));
    assert_eq!(bucket.restore(&flags).revision, revision);
    for (flags, advice) in [
        (from(member), "--source-wal-dir"),
        (format!("{flags} --at=10m-ago"), "need an archive as --from"),
        (
            format!("{flags} --revision=2"),
            "above the restored revision",
        ),
        (
            format!("{flags} --revision=9 --above=9"),
            "higher than --above",
        ),
        (format!("--from=bucket {OR_ARCHIVE}"), "no folder `member`"),
    ] {
        bucket.refuses(&format!("restore {flags}"), &[advice]);
    }
    let three = Cluster::prepare(3, &[]);
    fails(
        &mut bucket.restore_member(&three, 0, &flags),
        &["on every host: --revision="],
    );

    for file in files(&member.data_dir().join("member/db")) {
        let bytes = fs::read(&file).unwrap();
        fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    }
    bucket.refuses(
        &format!("restore {flags}"),
        &["fails its check", "another member"],
    );
    let (code, checked) = check(&bucket, &member.data_dir());
    assert!(
        code == Some(1) && checked["problems"][0].is_string(),
        "{checked}"
    );
}

#[test]
fn a_restore_starts_above_a_served_revision_that_is_ahead_of_the_clock() {
    let (bucket, floor) = (sample::copy(), revision_floor(clock::now()));
    let behind = bucket.restore("--above=1000");
    assert!(behind.start_revision >= floor && behind.warnings.is_empty());
    let ahead = bucket.restore(&format!("--above={}", 2 * floor));
    assert_eq!(ahead.start_revision, 2 * floor + AHEAD_BUMP_MIN);
    assert!(
        ahead.warnings[0].contains("ahead of the clock"),
        "{ahead:?}"
    );
}
