//! Tests `ballast history`: from a running store with each kind of access, and from its archive.

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use ballast_api::ballast::v1::FollowRequest;
use ballast_api::ballast::v1::archive_client::ArchiveClient;
use ballast_api::etcdserverpb as pb;
use ballast_archive::clock;
use ballast_archive::segment::revision_of;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::free_port;
use ballast_testkit::process::READY;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::bucket::Bucket;
use super::sample::{self, LAST, SECOND_BASE};
use super::{Archiver, NO_PROOFS};
use crate::authority::Authority;
use crate::harness::{Cluster, Member, QUICK_ELECTIONS};
use crate::relay::{self, Relay};

/// The lines that `ballast history` prints, and its warnings.
#[track_caller]
fn lines(bucket: &Bucket, flags: &str) -> (Vec<Value>, String) {
    let output = bucket
        .command(&format!("history {flags}"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{flags}: {output:?}");
    assert_eq!(fs::read_dir(bucket.path("scratch")).unwrap().count(), 0);
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let lines = lines.map(Result::unwrap).collect();
    (lines, String::from_utf8(output.stderr).unwrap())
}

/// Each version as `revision:key=value`, or `revision:key` for a deletion.
#[track_caller]
fn history(bucket: &Bucket, flags: &str) -> String {
    let short = |line: &Value| {
        let value = BASE64_STANDARD.decode(line["valueBase64"].as_str().unwrap());
        let value = format!("={}", String::from_utf8(value.unwrap()).unwrap());
        let value = if line["type"] == "DELETE" { "" } else { &value };
        format!(
            "{}:{}{value}",
            line["revision"],
            line["key"].as_str().unwrap()
        )
    };
    let versions: Vec<_> = lines(bucket, flags).0.iter().map(short).collect();
    versions.join(" ")
}

/// Each word is `key=value`, or a key to delete. Returns the last revision.
async fn write(member: &Member, words: &str) -> i64 {
    let mut revision = 0;
    for word in words.split(' ') {
        revision = if let Some((key, value)) = word.split_once('=') {
            member.put(key, value).await.unwrap()
        } else {
            let request = pb::DeleteRangeRequest {
                key: word.to_owned().into(),
                ..Default::default()
            };
            let deleted = member.kv().delete_range(request).await.unwrap();
            deleted.into_inner().header.unwrap().revision
        };
    }
    revision
}

fn endpoints(member: &Member) -> String {
    format!("--endpoints={}", member.client_url())
}

/// Asserts the answers about [`WRITES`], of a source that has all from revision 5 on.
#[track_caller]
fn assert_answers(bucket: &Bucket, source: &str) {
    let since_5 = "2:a/still=1 4:a/x=2 5:b/x=1 6:b/x=2 7:a/still 8:a/new=1 9:a/x=3";
    for (flags, expected) in [
        ("b/ a/ a/x --prefix --since=revision:5", since_5),
        ("a/still a --since=revision:6", "2:a/still=1 7:a/still"),
        (
            "a/ b/ --prefix --at=revision:6",
            "2:a/still=1 4:a/x=2 6:b/x=2",
        ),
        ("a/ --prefix --at=latest", "8:a/new=1 9:a/x=3"),
        (
            "a/ b/ --prefix --at=latest --contains=/x --contains=no",
            "9:a/x=3 6:b/x=2",
        ),
        ("a/none", ""),
    ] {
        assert_eq!(
            history(bucket, &format!("{flags} {source}")),
            expected,
            "{flags} {source}"
        );
    }
}

#[tokio::test]
async fn a_stream_of_one_range_leaves_out_only_the_past_revisions_of_other_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    let others = ["b=1"; 10].join(" ");
    let writes = format!("a/x=1 {others} a/x=2 b=1 a/x {others} a/y=1 {others}");
    let last = write(member, &writes).await;
    let request = FollowRequest {
        revision: 2,
        format: 1,
        key: "a/".into(),
        range_end: "a0".into(),
    };
    let mut client = ArchiveClient::connect(member.client_url()).await.unwrap();
    let mut responses = client.follow(request).await.unwrap().into_inner();

    let mut revisions_until = async |last: i64| {
        let mut revisions = Vec::new();
        loop {
            let response = responses.message().await.unwrap().unwrap();
            let chunk = response.chunk.unwrap_or_default();
            revisions.extend(chunk.events.iter().map(revision_of));
            if chunk.mark.is_some_and(|mark| mark.revision == last) {
                return revisions;
            }
        }
    };
    // A short gap is read too.
    assert_eq!(revisions_until(last).await, [13, 14, 15, 26]);
    let last = write(member, "a/x=4 a/x=5").await;
    assert_eq!(revisions_until(last).await, [37, 38]);
}

/// Revisions 2 to 10.
const WRITES: &str = "a/still=1 a/x=1 a/x=2 b/x=1 b/x=2 a/still a/new=1 a/x=3 other=1";

#[tokio::test]
async fn root_a_reader_and_a_backup_certificate_get_the_same_live_history() {
    let (authority, bucket, port) = (Authority::new(), Bucket::new(), free_port());
    authority.issue("server", "server", &["127.0.0.1"]);
    authority.issue("backup", "backup", &[]);
    let file = |name| authority.file(name).display().to_string();
    let mut cluster = Cluster::prepare(1, &["--bcrypt-cost=4", "--backup-client-cn=backup"]);
    let (plain, secure) = (
        cluster.members[0].client_url(),
        format!("https://127.0.0.1:{port}"),
    );
    let flags = [
        format!("--listen-client-urls={plain},{secure}"),
        format!("--cert-file={}", file("server.crt")),
        format!("--key-file={}", file("server.key")),
        format!("--trusted-ca-file={}", file("ca.crt")),
        "--client-cert-auth".to_owned(),
    ];
    cluster.run_with(0, "new", &flags);
    let member = &mut cluster.members[0];
    member.wait_for_log(READY).await;
    write(member, WRITES).await;
    member.compact(5).await;
    let root = Session::at(&plain).unwrap().enable_auth().await.unwrap();
    let permissions = [["READ", "a", "a0"], ["READ", "b/", "b0"]];
    root.add_user("reader", &permissions).await.unwrap();

    let user = |name| format!("--endpoints={plain} --user={name}:{}", password(name));
    let (ca, cert, key) = (file("ca.crt"), file("backup.crt"), file("backup.key"));
    let backup = format!("--endpoints={secure} --cacert={ca} --cert={cert} --key={key}");
    for (source, has_times) in [
        (user("root"), true),
        (backup, true),
        (user("reader"), false),
    ] {
        assert_answers(&bucket, &source);
        assert_eq!(
            history(&bucket, &format!("a/x {source}")),
            "4:a/x=2 9:a/x=3"
        );
        let (versions, _) = lines(&bucket, &format!("a/x {source}"));
        assert_eq!(versions[1]["time"].is_string(), has_times);
        for point in ["--at=revision:4", "--since=revision:4"] {
            bucket.refuses(
                &format!("history a/x {point} {source}"),
                &["compacted", "--archive"],
            );
        }
        bucket.refuses(
            &format!("history a/x --at=revision:11 {source}"),
            &["at revision 10"],
        );
        let advice = if has_times {
            "--archive URL"
        } else {
            "--at=revision:N"
        };
        bucket.refuses(&format!("history a/x --at=1h-ago {source}"), &[advice]);
    }

    // The plugin hands a certificate to a member's pod in this way.
    let piped = format!("history a/x --endpoints={secure} --cacert={ca} --cert-from-stdin");
    let pem = [cert, key].map(|path| fs::read(path).unwrap()).concat();
    fs::write(file("both.pem"), pem).unwrap();
    let stdin = fs::File::open(file("both.pem")).unwrap();
    let output = bucket.command(&piped).stdin(stdin).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(printed.lines().count(), 2, "{output:?}");
    bucket.refuses(&piped, &["needs a certificate"]);

    bucket.refuses(
        &format!("history other {}", user("reader")),
        &["permission denied"],
    );
}

#[tokio::test]
async fn the_archive_has_what_is_compacted_and_the_store_what_is_not_archived() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    // The base holds the first revisions, and segments the others.
    let (based, logged) = WRITES.split_at(WRITES.find(" a/new").unwrap());
    write(member, based).await;
    let mut archiver = Archiver::start(&bucket, [member], &[NO_PROOFS]).await;
    let began = clock::now();
    let archived = write(member, logged.trim()).await;
    archiver.reaches(archived).await;
    archiver.stop().await;
    let between = clock::now();
    member.compact(archived).await;
    let both = format!("--archive=bucket {}", endpoints(member));
    assert_answers(&bucket, "--archive=bucket");
    assert_answers(&bucket, &both);

    write(member, "a/x=4 a/x").await;
    let all = "3:a/x=1 4:a/x=2 9:a/x=3";
    assert_eq!(history(&bucket, "a/x --archive=bucket"), all);
    let (versions, warnings) = lines(&bucket, &format!("a/x {both}"));
    let time = |at: usize| {
        versions[at]["time"]
            .as_str()
            .unwrap()
            .parse::<Timestamp>()
            .unwrap()
    };
    assert!(
        versions[1]["time"].is_null() && warnings.is_empty(),
        "{warnings}"
    );
    assert!(began <= time(2) && time(2) <= between && between <= time(3));
    let just_before = clock::minus(time(2), Duration::from_millis(1));
    for (flags, expected) in [
        (String::new(), format!("{all} 11:a/x=4 12:a/x").as_str()),
        (format!("--since={between}"), "9:a/x=3 11:a/x=4 12:a/x"),
        (format!("--at={between}"), "9:a/x=3"),
        (format!("--at={}", time(2)), "9:a/x=3"),
        (format!("--at={just_before}"), "4:a/x=2"),
        ("--at=revision:11".to_owned(), "11:a/x=4"),
        ("--at=latest".to_owned(), ""),
    ] {
        assert_eq!(
            history(&bucket, &format!("a/x {flags} {both}")),
            expected,
            "{flags}"
        );
    }

    member.compact(write(member, "a/x=5 a/x=6").await).await;
    assert_eq!(
        history(&bucket, &format!("a/x {both}")),
        format!("{all} 14:a/x=6")
    );
    let (_, warnings) = lines(&bucket, &format!("a/x {both}"));
    assert!(
        warnings.contains("gap: of revisions 11 to 14"),
        "{warnings}"
    );
    bucket.refuses(&format!("history a/x --at=revision:12 {both}"), &["either"]);
    let down = format!("--archive=bucket --endpoints=127.0.0.1:{}", free_port());
    assert_eq!(
        history(&bucket, &format!("a/x --at=revision:9 {down}")),
        "9:a/x=3"
    );
    bucket.refuses(
        &format!("history a/x {down}"),
        &["cannot connect", "archive alone"],
    );
}

#[tokio::test]
async fn history_goes_on_through_a_missing_segment_and_a_restore() {
    let bucket = sample::copy();
    let all = history(&bucket, "k --prefix --archive=bucket");
    assert_eq!(all.split(' ').count() as i64, LAST - 2);
    // The second base still has that revision.
    fs::remove_file(bucket.object(&sample::segment(&bucket, SECOND_BASE - 1))).unwrap();
    assert_eq!(history(&bucket, "k --prefix --archive=bucket"), all);

    let (copy, restored) = bucket.start_copy("--at=revision:6").await;
    let replaces = format!("--replaces={}", restored.cluster_id);
    let mut archiver = Archiver::start(&bucket, &copy.members.all, &[NO_PROOFS, &replaces]).await;
    let revision = write(&copy.members[0], "k5").await;
    archiver.reaches(revision).await;
    let flags = "k --prefix --archive=bucket";
    let (found, _) = lines(&bucket, flags);
    let undone = found.iter().filter(|line| line["restored"] == true);
    let undone: Vec<_> = undone
        .map(|it| format!("{} {} {}", it["revision"], it["type"], it["key"]))
        .collect();
    assert_eq!(
        undone,
        ["k7", "k8", "k9"].map(|key| format!(r#"10 "DELETE" "{key}""#))
    );
    let listed = history(&bucket, flags);
    assert!(
        listed.starts_with(&all) && listed.ends_with(&format!("{revision}:k5")),
        "{listed}"
    );
    assert!(
        lines(&bucket, flags)
            .1
            .contains("restored or replaced after revision 9")
    );
    assert_eq!(
        history(&bucket, &format!("{flags} --at=latest")),
        "3:k3=v 4:k4=v 6:k6=v"
    );
    assert_eq!(
        history(&bucket, &format!("{flags} --at=revision:{LAST}")),
        all
    );
}

/// Archives a base before each of `spans`, and a segment for each of its words. Returns their
/// revisions.
async fn archive_spans(member: &Member, bucket: &Bucket, spans: &[&str]) -> Vec<i64> {
    let (mut last_base, mut revisions) = (None, Vec::new());
    // Another note brings another base.
    for (note, words) in spans.iter().enumerate() {
        let flags = [NO_PROOFS, &format!("--note={note}")];
        let mut archiver = Archiver::spawn(bucket, [member], &flags);
        let state = archiver.until("a base", |it| it.last_base > last_base);
        last_base = state.await.last_base;
        for word in words.split(' ') {
            revisions.push(write(member, word).await);
            archiver.reaches(*revisions.last().unwrap()).await;
        }
        archiver.stop().await;
    }
    revisions
}

#[tokio::test]
async fn the_last_changes_are_found_without_the_segments_of_quiet_or_earlier_times() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let spans = ["a=1", "a=2", "b=1 b=2", "a", "d=1"];
    let revisions = archive_spans(&cluster.members[0], &bucket, &spans).await;
    let of = |flags: &str| history(&bucket, &format!("{flags} --archive=bucket"));
    let all = of("a");

    let unread = sample::segment(&bucket, revisions[2]);
    fs::write(bucket.object(&unread), "damaged").unwrap();
    bucket.refuses("history a --archive=bucket", &["is damaged"]);
    assert_eq!(of("d --last=1"), "7:d=1");
    assert_eq!(of("a --last=1"), "3:a=2 6:a");
    assert_eq!(of("a --last=2"), all);
    assert_eq!(of("a --last=50"), all);
}

#[tokio::test]
async fn the_last_changes_include_a_key_that_came_and_went_between_two_bases() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    write(member, "still=1 a=first").await;
    archive_spans(member, &bucket, &["a", "a=second a b=1", "b=2"]).await;

    for keys in ["a", "a still", "a --prefix"] {
        let flags = format!("{keys} --last=1 --archive=bucket");
        let listed = history(&bucket, &flags);
        assert!(listed.ends_with("5:a=second 6:a"), "{keys}: {listed}");
        assert_eq!(lines(&bucket, &flags).1, "");
    }
}

#[tokio::test]
async fn the_last_change_is_refused_if_it_may_lie_in_a_gap() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    write(member, "still=1 back=1 changed=1 again=1").await;
    archive_spans(member, &bucket, &["again"]).await;
    let unarchived = "changed=2 changed again=2 again back back=2";
    member.compact(write(member, unarchived).await).await;

    let source = format!("--archive=bucket {}", endpoints(member));
    for key in ["changed", "again"] {
        let last = format!("history {key} --last=1 {source}");
        bucket.refuses(&last, &[key, "revisions 7 to 12", "--since"]);
    }
    let of = |flags: &str| history(&bucket, &format!("{flags} {source}"));
    assert_eq!(of("still back --last=1"), "2:still=1 3:back=1 12:back=2");
    assert_eq!(of("again --since=30d"), "5:again=1 6:again");
}

#[tokio::test]
async fn the_last_change_under_a_prefix_is_refused_unless_one_follows_the_gap() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    write(member, "o/k=first").await;
    archive_spans(member, &bucket, &["o/k"]).await;
    let unarchived = "o/k=second o/k other=1";
    member.compact(write(member, unarchived).await).await;

    let source = format!("--archive=bucket {}", endpoints(member));
    let last = format!("o/ --prefix --last=1 {source}");
    bucket.refuses(&format!("history {last}"), &["revisions 4 to 6", "--since"]);

    write(member, "o/new=1").await;
    let listed = history(&bucket, &last);
    assert!(listed.ends_with("7:o/new=1"), "{listed}");
}

#[test]
fn damage_and_points_that_the_archive_lacks_are_named() {
    let bucket = sample::copy();
    for (flags, advice) in [
        ("--at=revision:10", "after the archive's end"),
        (
            "--at=2020-01-01T00:00:00Z",
            "before the archive's oldest base",
        ),
        ("--at=2099-01-01T00:00:00Z", "is in the future"),
        ("--since=2099-01-01T00:00:00Z", "is in the future"),
        ("--at=10m", "10m-ago"),
        ("--since=latest", "--at=latest"),
        ("--since=1h --at=latest", "cannot be used with"),
    ] {
        bucket.refuses(&format!("history k9 --archive=bucket {flags}"), &[advice]);
    }
    let (versions, warnings) = lines(&bucket, "k9 --archive=bucket --since=1w");
    assert!(
        versions.len() == 1 && warnings.contains("oldest base"),
        "{warnings}"
    );

    let segment = sample::segment(&bucket, 7);
    fs::write(bucket.object(&segment), "damaged").unwrap();
    bucket.refuses("history k9 --archive=bucket", &[&segment, "damaged"]);
    fs::remove_file(bucket.object(&segment)).unwrap();
    let (versions, warnings) = lines(&bucket, "k9 --archive=bucket");
    assert!(
        versions.is_empty() && warnings.contains("gap: a segment"),
        "{warnings}"
    );
    bucket.refuses(
        "history k9 --archive=bucket --at=latest",
        &["--at=revision:6"],
    );
    bucket.refuses(
        "history k5 --archive=bucket --last=1",
        &["the last changes cannot be read"],
    );
}

#[tokio::test]
async fn a_line_has_the_documented_fields_for_any_key() {
    let (cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    let member = &cluster.members[0];
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 77 };
    member.lease().lease_grant(grant).await.unwrap();
    let put = pb::PutRequest {
        key: b"k\xff".to_vec().into(),
        value: vec![0; 300_000].into(),
        lease: 77,
        ..Default::default()
    };
    member.kv().put(put).await.unwrap();
    let revoke = pb::LeaseRevokeRequest { id: 77 };
    member.lease().lease_revoke(revoke).await.unwrap();
    let flags = format!("k --prefix {}", endpoints(member));
    let (versions, _) = lines(&bucket, &format!("{flags} --keys-only --since=1h"));
    let expected = json!([
        {"revision": 2, "time": versions[0]["time"].as_str().unwrap(), "type": "PUT",
         "keyBase64": "a/8=", "createRevision": 2, "version": 1, "lease": 77, "size": 300_000},
        {"revision": 3, "time": versions[1]["time"].as_str().unwrap(), "type": "DELETE",
         "keyBase64": "a/8=", "createRevision": 0, "version": 0, "lease": 0, "size": 0},
    ]);
    assert_eq!(json!(versions), expected);

    let mut command = bucket.command(&format!("history {flags}"));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    assert!(child.wait().unwrap().success(), "a closed pipe is no error");
}

#[tokio::test]
async fn a_restart_leaves_earlier_changes_without_a_time() {
    let (mut cluster, bucket) = (Cluster::start(1, &[]).await, Bucket::new());
    write(&cluster.members[0], "k=before").await;
    let between = clock::now();
    cluster.members[0].kill();
    cluster.run(0, "new");
    cluster.ready().await;
    write(&cluster.members[0], "k=after").await;

    let flags = format!("k -o json {}", endpoints(&cluster.members[0]));
    let (versions, warnings) = lines(&bucket, &format!("{flags} --since={between}"));
    assert!(
        versions[0]["time"].is_null() && versions[1]["time"].is_string(),
        "{versions:?}"
    );
    assert_eq!(versions[1]["value"], "after");
    assert!(
        warnings.contains("whether revision 2 was written"),
        "{warnings}"
    );
    bucket.refuses(
        &format!("history {flags} --at={between}"),
        &["does not know"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_follower_gets_late_has_no_time_there_or_in_its_archive() {
    /// Longer than a probe counts as recent, together with the longest gap between dated marks.
    const OUTAGE: Duration = Duration::from_millis(5100);

    let (cluster, mut relays) = relay::start(Duration::ZERO, &[QUICK_ELECTIONS]).await;
    let (leader, bucket) = (cluster.leader().await, Bucket::new());
    let late = (leader + 1) % 3;
    let follower = &cluster.members[late];
    let mut archiver = Archiver::start(&bucket, [follower], &[NO_PROOFS]).await;

    relays[late].close().await;
    cluster.members[leader].put_eventually("k", "missed").await;
    tokio::time::sleep(OUTAGE).await;
    let during = clock::now();
    relays[late] = Relay::open(follower, relays[late].port, Duration::ZERO).await;
    follower.get_eventually("k").await;
    archiver.reaches(follower.hash().await.unwrap().1).await;

    for source in [endpoints(follower), "--archive=bucket".to_owned()] {
        let (versions, _) = lines(&bucket, &format!("k {source}"));
        assert!(versions[0]["time"].is_null(), "{source}: {versions:?}");
        bucket.refuses(
            &format!("history k {source} --at={during}"),
            &["from revision:1 to"],
        );
        assert_eq!(
            history(&bucket, &format!("other {source} --at={during}")),
            ""
        );
    }
}
