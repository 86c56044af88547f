//! Tests the commands that read an archive: `restore`, `export`, `list` and `prune`.

use std::fs;
use std::io::Write as _;
use std::time::Duration;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_archive::clock;
use ballast_archive::floor::revision_floor;
use ballast_archive::keys::Keys;
use ballast_archive::pack::Packer;
use ballast_archive::report::Outcome;
use ballast_testkit::client::refused;
use ballast_testkit::ports::free_port;

use super::bucket::Bucket;
use super::sample::{self, FIRST_BASE, LAST, SECOND_BASE};
use super::{Archiver, NO_PROOFS, all_keys, fails, succeeds};
use crate::harness::Cluster;

#[tokio::test]
async fn quick_restores_of_a_restored_store_never_serve_a_revision_twice() {
    let before = revision_floor(clock::now());
    let (first, restored) = sample::copy().start_copy("").await;
    assert!((before..revision_floor(clock::now())).contains(&restored.start_revision));
    let mut served = first.members[0].put("new", "v").await.unwrap();
    assert_eq!(served, restored.start_revision + 1);
    let old = pb::RangeRequest {
        key: "first".into(),
        revision: LAST,
        ..Default::default()
    };
    let compacted = Error::Compacted;
    refused(
        first.members[0].kv().range(old).await,
        compacted.code(),
        compacted.text(),
    );

    let bucket = Bucket::new();
    let mut archiver = Archiver::start(&bucket, &first.members.all, &[]).await;
    archiver.proves().await;
    for _ in 0..2 {
        let (next, restored) = bucket.start_copy("").await;
        next.assert_doctor_finds_nothing().await;
        assert_eq!(
            all_keys(&next.members[0]).await.1,
            all_keys(&first.members[0]).await.1
        );
        assert!(
            restored.start_revision > served && restored.warnings.is_empty(),
            "{restored:?}"
        );
        served = next.members[0].put("newer", "v").await.unwrap();
    }
}

#[tokio::test]
async fn several_members_are_restored_only_with_the_flags_that_the_refusal_prints() {
    let (bucket, mut cluster) = (sample::copy(), Cluster::prepare(3, &[]));
    for flags in ["--at=revision:5", "--revision=1000"] {
        fails(
            &mut bucket.restore_member(&cluster, 0, flags),
            &["on every host"],
        );
    }
    let refusal = fails(&mut bucket.restore_member(&cluster, 0, ""), &["3 members"]);
    assert!(!cluster.members[0].data_dir().exists());
    let (_, flags) = refusal.split_once("on every host: ").unwrap();
    for index in 0..3 {
        succeeds(&mut bucket.restore_member(&cluster, index, flags));
        cluster.run(index, "new");
    }
    cluster.members[2].put_eventually("new", "v").await;
    cluster.wait_for_equal_hashes().await;
    assert_eq!(all_keys(&cluster.members[0]).await.1.len(), LAST as usize);
}

#[tokio::test]
async fn a_restored_store_archives_beside_the_store_that_it_replaces() {
    let bucket = sample::copy();
    let (copy, restored) = bucket.start_copy("--at=revision:6").await;
    copy.assert_doctor_finds_nothing().await;
    let replaces = format!("--replaces={}", restored.cluster_id);
    let mut archiver = Archiver::start(&bucket, &copy.members.all, &[NO_PROOFS, &replaces]).await;
    let revision = copy.members[0].put("new", "v").await.unwrap();
    archiver.reaches(revision).await;

    let latest = bucket.restore("");
    assert_eq!((latest.revision, latest.keys), (revision, 6));
    assert_ne!(latest.cluster_id, restored.cluster_id);
    let regretted = bucket.restore(&format!("--at=revision:{LAST}"));
    assert_eq!(regretted.timeline, restored.timeline);
}

#[tokio::test]
async fn a_restore_that_takes_over_needs_no_flag_and_the_only_history_cannot_be_released() {
    let bucket = sample::copy();
    let (copy, restored) = bucket.start_copy("--at=revision:6 --take-over").await;
    copy.assert_doctor_finds_nothing().await;
    let release = format!("archive release bucket --timeline={}", restored.timeline);
    bucket.refuses(&release, &["the only history"]);
    assert_eq!(bucket.restore("").revision, LAST);
    let flags = [NO_PROOFS, "--keep=6M", "--keep-weekly=8"];
    let mut archiver = Archiver::start(&bucket, &copy.members.all, &flags).await;
    let state = archiver.until("health", |it| it.healthy).await;
    assert!(state.problem.unwrap().contains("months or minutes"));
    assert_eq!(bucket.restore("").cluster_id, restored.new_cluster_id);

    bucket.refuses("archive prune bucket --keep=6M", &["months or minutes"]);
    assert!(
        bucket
            .run("archive prune bucket --keep=1ms")
            .contains("deleted")
    );
    // The recorded policy has spared a weekly base.
    let weekly = bucket.restore(&format!("--at=revision:{FIRST_BASE}"));
    assert_eq!(weekly.timeline, restored.timeline);
}

#[tokio::test]
async fn a_snapshot_in_any_packing_restores_by_the_same_rule() {
    let bucket = sample::copy();
    bucket.run("archive export bucket a.db");
    let (secret, plain) = (
        super::keys::OLD.secret,
        fs::read(bucket.path("a.db")).unwrap(),
    );
    let mut packer =
        Packer::new(Vec::new(), &Keys::parse(secret.as_bytes(), &[]).unwrap()).unwrap();
    packer.write_all(&plain).unwrap();
    fs::write(bucket.path("a.db.zst.age"), packer.finish().unwrap()).unwrap();
    fs::write(bucket.path("cut.db"), &plain[..plain.len() - 32]).unwrap();
    fs::write(bucket.path("key"), secret).unwrap();
    for (flags, advice) in [
        ("a.db.zst.age", "--identity is not given"),
        ("a.db --at=10m-ago", "holds one point"),
        ("cut.db", "has no hash"),
    ] {
        bucket.refuses(&format!("restore --data-dir=new --from={flags}"), &[advice]);
        assert!(!bucket.path("new").exists());
    }
    let (archived, wanted) = bucket.start_copy("").await;
    for flags in [
        "a.db",
        "a.db.zst.age --identity=key",
        "cut.db --skip-hash-check",
    ] {
        let (copy, restored) = bucket.start_copy(&format!("--from={flags}")).await;
        copy.assert_doctor_finds_nothing().await;
        assert_eq!((restored.revision, restored.keys), (LAST, wanted.keys));
        let (revision, keys) = all_keys(&copy.members[0]).await;
        assert!(revision == restored.start_revision && revision > wanted.start_revision);
        assert_eq!(keys, all_keys(&archived.members[0]).await.1);
    }
    let mut cluster = Cluster::prepare(3, &[]);
    let refusal = fails(
        &mut bucket.restore_member(&cluster, 0, "--from=a.db"),
        &["3 members"],
    );
    let flags = format!(
        "--from=a.db {}",
        refusal.split_once("on every host: ").unwrap().1
    );
    for index in 0..3 {
        succeeds(&mut bucket.restore_member(&cluster, index, &flags));
        cluster.run(index, "new");
    }
    cluster.members[2].put_eventually("new", "v").await;
}

#[test]
fn a_restore_says_what_it_brings_back_besides_keys() {
    let printed = sample::copy().run("restore --from=bucket/ --storage-engine=sled");
    for words in [
        "restored revision 9",
        "8 keys",
        "deleted since",
        "password",
        "drill",
    ] {
        assert!(printed.contains(words), "{words}: {printed}");
    }
}

#[test]
fn an_export_is_a_snapshot_with_the_archived_revisions() {
    let bucket = sample::copy();
    bucket.run("archive export bucket a.db --at=revision:6");
    let verified = bucket.run("snapshot verify a.db");
    assert!(
        verified.contains("revision 6, 5 records, 5 keys"),
        "{verified}"
    );
    bucket.refuses("archive export bucket a.db", &["a.db exists already"]);

    let at_base = bucket.verify("");
    bucket.run(&format!(
        "archive export bucket base.db --at=revision:{SECOND_BASE}"
    ));
    let witness = format!("--witness=1:{}:-1", at_base.hash.unwrap());
    bucket.run(&format!("snapshot prove base.db {witness}"));
    bucket.refuses(
        &format!("snapshot prove a.db {witness}"),
        &["FAILED", "differs from member"],
    );
}

#[test]
fn a_listing_finds_archives_and_snapshot_files_below_a_folder() {
    let bucket = sample::copy();
    bucket.run("archive export bucket old.db");
    let listed = bucket.run("archive list .");
    let interval = format!("revisions {FIRST_BASE} to {LAST}");
    for words in ["/bucket", &interval, "not encrypted", "/old.db"] {
        assert!(listed.contains(words), "{words}: {listed}");
    }
    assert!(
        bucket
            .run("archive list scratch")
            .contains("holds no archive")
    );
    bucket.refuses("restore --from=.", &["holds no archive", "There is one in"]);
}

#[test]
fn pruning_needs_a_proof_and_leaves_the_window_and_the_base_before_it() {
    let (bucket, prune) = (sample::copy(), "archive prune bucket --keep=1ms");
    // As the archiver of release cc67d14 leaves it.
    fs::remove_dir_all(bucket.object("records")).unwrap();
    bucket.refuses(prune, &["has passed a restore test"]);
    assert_eq!(bucket.verify("").outcome, Outcome::Passed);
    let ([first, second], before) = (sample::bases(&bucket), bucket.objects());
    let planned = bucket.run(&format!("{prune} --dry-run"));
    assert!(
        planned.contains(&first) && !planned.contains(&second),
        "{planned}"
    );
    bucket.refuses("archive prune bucket", &["recorded no policy"]);
    assert!(bucket.objects() == before);

    bucket.run(prune);
    let after = bucket.objects();
    for key in before.keys() {
        assert_ne!(after.contains_key(key), planned.contains(key), "{key}");
    }
    let oldest = bucket.summary().restorable_from.unwrap();
    assert_eq!(
        bucket.restore(&format!("--at={oldest}")).revision,
        SECOND_BASE
    );
    assert_eq!(bucket.verify("").outcome, Outcome::Passed);
}

#[test]
fn times_and_places_as_people_type_them_name_the_same_point() {
    let bucket = sample::copy();
    let (end, path) = (
        bucket.summary().restorable_to.unwrap(),
        bucket.path("bucket"),
    );
    let in_berlin = clock::plus(end, Duration::from_hours(1));
    for (place, point) in [
        (
            format!("file://{}", path.display()),
            end.strftime("%F %T UTC").to_string(),
        ),
        (
            format!(" '{}/' ", path.display()),
            in_berlin.strftime("%F %T +0100").to_string(),
        ),
        ("./bucket".to_owned(), "Latest".to_owned()),
    ] {
        let mut export = bucket.command("archive export");
        let printed = succeeds(export.args([&place, "a.db", "--at", &point]));
        assert!(printed.starts_with("exported revision 9 "), "{printed}");
        fs::remove_file(bucket.path("a.db")).unwrap();
    }
}

#[test]
fn a_wrong_command_line_is_refused_with_the_right_form_and_creates_nothing() {
    let bucket = sample::copy();
    let run = format!("archive run --endpoints=127.0.0.1:{}", free_port());
    for (flags, advice) in [
        ("--to=new --interval=0.1s", "from 1s to 60s, or off"),
        ("--to=new --keep=7", "such as 30s, 10m, 1h30m or 7d"),
        ("--to=new --replaces=prod", "hexadecimal cluster ID"),
        ("--to=new --identity=missing.txt", "missing.txt"),
        ("--to=new --recipient=age1abc", "not a whole age public key"),
        ("--to=new --listen=2382", "127.0.0.1:2382"),
        ("--to=s3//backups/prod", "s3://BUCKET/FOLDER"),
    ] {
        bucket.refuses(&format!("{run} {flags}"), &[advice]);
    }
    for (flags, advice) in [
        ("--from=bucket --at=2027-01-05T14:02:00", "has no zone"),
        ("--from=bucket --at=-10m", "10m-ago"),
        ("--from=bucket --at=7", "revision:7"),
        (
            "--from=bucket --revision=5",
            "must be above the restored revision 9",
        ),
        ("--from=bucket --timeline=1", "ballast archive list"),
        ("--from=bucket --data-dir=bucket", "not empty"),
        ("--from=missing", "missing"),
    ] {
        bucket.refuses(&format!("restore {flags}"), &[advice]);
    }
}
