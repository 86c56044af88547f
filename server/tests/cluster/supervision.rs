//! Tests what a supervisor relies on: exit statuses, Status metadata and readiness.

use std::fs;
use std::path::{Path, PathBuf};

use ballast_api::etcdserverpb as pb;
use ballast_api::supervision::{exit, status};
use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::{READY, listen_flags};
use ballast_testkit::wait::eventually;
use sha2::{Digest as _, Sha256};

use crate::authority::Authority;
use crate::binary::ballast;
use crate::harness::{Cluster, Member};

const DETAILED: &str = "--detailed-exit-status";

/// Starts a member that must fail, and checks its exit status with and without the variable.
#[track_caller]
fn assert_start_fails(dir: &Path, flags: &[&str], detailed: u8, plain: u8) {
    for (value, expected) in [("true", detailed), ("false", plain)] {
        let urls = listen_flags(&local_url(free_port()), &local_url(free_port()));
        let mut command = ballast();
        command.env("ETCD_DETAILED_EXIT_STATUS", value);
        command.args(urls).arg("--data-dir").arg(dir).args(flags);
        let output = command.output().unwrap();
        let log = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(expected.into()), "{log}");
    }
}

async fn assert_exits(member: &mut Member, expected: u8) {
    let code = member.wait_exit().await.code();
    assert_eq!(code, Some(expected.into()), "{}", member.log());
}

fn first_file(dir: &Path, extension: &str) -> PathBuf {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let matches = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    paths.filter(matches).min().unwrap()
}

async fn metadata(member: &Member, name: &str) -> Option<String> {
    let response = member.maintenance().status(pb::StatusRequest {}).await;
    let value = response.unwrap().metadata().get(name).cloned()?;
    Some(value.to_str().unwrap().to_owned())
}

#[test]
fn every_kind_of_invalid_configuration_has_one_exit_status() {
    let dir = tempfile::tempdir().unwrap();
    for (flags, plain) in [
        (&["--no-such-flag"][..], 2),
        (&["--max-txn-ops=many"], 2),
        (&["--heartbeat-interval=5000"], 1),
        (&["--initial-cluster=other=http://127.0.0.1:1"], 1),
        (&["--cert-file=/missing", "--key-file=/missing"], 1),
    ] {
        assert_start_fails(dir.path(), flags, exit::BAD_CONFIG, plain);
    }
    let output = ballast().args(["--no-such-flag", DETAILED]).output();
    assert_eq!(output.unwrap().status.code(), Some(exit::BAD_CONFIG.into()));
}

#[tokio::test]
async fn only_damage_is_reported_as_damage() {
    /// The offsets of the format version in redb's two commit slots.
    const REDB_VERSIONS: [usize; 2] = [64, 192];
    let mut cluster = Cluster::start(1, &[]).await;
    cluster.members[0].put_eventually("k", "v").await;
    let dir = cluster.members[0].data_dir();
    // The running member holds the lock.
    assert_start_fails(&dir, &[], 1, 1);
    cluster.stop(0).await;

    let with_edit = |file: &Path, edit: fn(&mut Vec<u8>), expected| {
        let original = fs::read(file).unwrap();
        let mut edited = original.clone();
        edit(&mut edited);
        fs::write(file, edited).unwrap();
        assert_start_fails(&dir, &[], expected, 1);
        fs::write(file, original).unwrap();
    };
    let database = first_file(&dir.join("member/db"), "redb");
    let newer_format = |bytes: &mut Vec<u8>| {
        for offset in REDB_VERSIONS {
            bytes[offset] = 99;
        }
    };
    with_edit(&database, newer_format, 1);
    with_edit(&database, Vec::clear, exit::DAMAGED);
    with_edit(&database, |bytes| bytes.truncate(8192), exit::DAMAGED);
    with_edit(&database, |bytes| bytes[..4096].fill(7), exit::DAMAGED);
    with_edit(&database, |bytes| bytes[4096..].fill(7), exit::DAMAGED);
    let segment = first_file(&dir.join("member/wal"), "wal");
    with_edit(&segment, |bytes| bytes[200] ^= 1, exit::DAMAGED);

    // A file that cannot be opened may be intact.
    fs::remove_file(&database).unwrap();
    fs::create_dir(&database).unwrap();
    assert_start_fails(&dir, &[], 1, 1);
}

#[tokio::test]
async fn a_wiped_member_and_a_removed_member_have_their_own_exit_statuses() {
    let mut cluster = Cluster::start(3, &[DETAILED, "--strict-reconfig-check=false"]).await;
    cluster.ready().await;
    let id = cluster.members[2].id().await;
    let mut client = cluster.members[0].cluster();
    let request = pb::MemberRemoveRequest { id };
    client.member_remove(request).await.unwrap();
    assert_exits(&mut cluster.members[2], exit::REMOVED).await;
    cluster.run(2, "existing");
    assert_exits(&mut cluster.members[2], exit::REMOVED).await;

    cluster.members[1].kill();
    cluster.members[1].lose_data();
    cluster.run(1, "existing");
    assert_exits(&mut cluster.members[1], exit::DATA_LOST).await;

    let mut alone = Cluster::prepare(1, &[DETAILED]);
    alone.run(0, "existing");
    assert_exits(&mut alone.members[0], exit::DATA_LOST).await;
}

#[tokio::test]
async fn status_reports_the_tls_files_of_the_next_handshake() {
    let (authority, next) = (Authority::new(), Authority::new());
    authority.issue("tls", "member", &["127.0.0.1"]);
    next.issue("tls", "member", &["127.0.0.1"]);
    let mut cluster = Cluster::prepare(1, &[]);
    for (flag, file) in [
        ("cert", "tls.crt"),
        ("key", "tls.key"),
        ("trusted-ca", "ca.crt"),
    ] {
        cluster.add_flag(&format!("--{flag}-file={}", authority.file(file).display()));
    }
    cluster.run(0, "new");
    cluster.ready().await;
    // The client uses plaintext, so there is never a handshake.
    let reported = async || {
        let cert = metadata(&cluster.members[0], status::CERT_SHA256).await;
        let ca = metadata(&cluster.members[0], status::CA_SHA256).await;
        [cert.unwrap(), ca.unwrap()]
    };
    let digest = |file| hex::encode(Sha256::digest(fs::read(authority.file(file)).unwrap()));
    let replace = |file| fs::copy(next.file(file), authority.file(file)).unwrap();
    let first = ["tls.crt", "ca.crt"].map(digest);
    assert_eq!(reported().await, first);
    replace("tls.crt");
    assert_eq!(reported().await, first, "the key does not match yet");
    replace("tls.key");
    replace("ca.crt");
    assert_eq!(reported().await, ["tls.crt", "ca.crt"].map(digest));
}

#[tokio::test]
async fn status_reports_the_release_and_a_running_defragmentation() {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    let release = metadata(member, status::RELEASE).await;
    assert_eq!(release.unwrap(), env!("CARGO_PKG_VERSION"));
    assert_eq!(metadata(member, status::CERT_SHA256).await, None);
    let reports = async |expected: &str| {
        (metadata(member, status::DEFRAGMENTING).await? == expected).then_some(())
    };
    let mut client = member.maintenance();
    let defragmenting =
        tokio::spawn(
            async move { while client.defragment(pb::DefragmentRequest {}).await.is_ok() {} },
        );
    eventually("a running defragmentation", || reports("true")).await;
    defragmenting.abort();
    eventually("its end", || reports("false")).await;
}

#[tokio::test]
async fn status_reports_the_free_space_of_the_disk_and_what_the_log_will_take() {
    let cluster = Cluster::start(1, &[]).await;
    let member = &cluster.members[0];
    // Other programs write to the same disk.
    eventually("the figure of the file system", || async {
        let reported = metadata(member, status::DISK_FREE).await.unwrap();
        let stat = rustix::fs::statvfs(member.data_dir()).unwrap();
        let difference = (stat.f_bavail * stat.f_frsize).abs_diff(reported.parse().unwrap());
        (difference < 1 << 20).then_some(())
    })
    .await;
    // One of the three segments that a small store keeps exists.
    let growth = metadata(member, status::LOG_GROWTH_BYTES).await.unwrap();
    assert_eq!(growth.parse::<u64>().unwrap().div_ceil(1 << 20), 128);
}

#[tokio::test]
async fn status_reports_the_age_of_history_and_who_compacted() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.ready().await;
    let number = async |member: &Member, name| -> Option<i64> {
        Some(metadata(member, name).await?.parse().unwrap())
    };
    let [first, second, _] = &cluster.members[..] else {
        unreachable!("there are three members");
    };
    assert_eq!(number(first, status::COMPACT_REVISION).await, Some(0));
    assert_eq!(number(first, status::HISTORY_SECONDS).await, None);
    first.put_eventually("k", "v").await;
    eventually("history that has grown for two seconds", || async {
        first.put_eventually("k", "v").await;
        let oldest = number(second, status::HISTORY_SECONDS).await?;
        (oldest - number(second, status::IDLE_SECONDS).await? >= 2).then_some(())
    })
    .await;
    assert_eq!(number(second, status::COMPACT_KEY_SECONDS).await, None);

    // As kube-apiserver does.
    let revision = first.put("compact_rev_key", "1").await.unwrap() - 1;
    let compact = |revision| pb::CompactionRequest {
        revision,
        physical: false,
    };
    first.kv().compact(compact(revision)).await.unwrap();
    let requested = number(first, status::CLIENT_COMPACT_REVISION).await;
    assert_eq!(requested, Some(revision));
    let age = number(first, status::CLIENT_COMPACT_SECONDS).await;
    assert!(age.is_some());
    assert_eq!(number(second, status::CLIENT_COMPACT_SECONDS).await, None);
    eventually("a key that ages", || async {
        (number(second, status::COMPACT_KEY_SECONDS).await? >= 1).then_some(())
    })
    .await;
    let compacted = number(second, status::COMPACT_REVISION).await;
    assert_eq!(compacted, Some(revision));

    // Once another compaction has passed the key, a member that starts does not take it for new.
    let revision = first.put("k", "v").await.unwrap();
    first.kv().compact(compact(revision)).await.unwrap();
    eventually("the end of the history", || async {
        (number(second, status::HISTORY_SECONDS).await.is_none()).then_some(())
    })
    .await;
    assert!(number(second, status::COMPACT_KEY_SECONDS).await.is_some());
    cluster.stop(1).await;
    cluster.run(1, "existing");
    cluster.ready().await;
    let restarted = &cluster.members[1];
    restarted.put_eventually("k", "v").await;
    eventually("history", || number(restarted, status::HISTORY_SECONDS)).await;
    assert_eq!(number(restarted, status::COMPACT_KEY_SECONDS).await, None);
}

#[tokio::test]
async fn a_learner_is_live_but_not_ready_until_it_is_promoted() {
    let mut cluster = Cluster::start(1, &[]).await;
    let learner = cluster.add_member();
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[learner].peer_url()],
        is_learner: true,
    };
    let client = cluster.members[0].cluster();
    let added = client.clone().member_add(request).await.unwrap();
    let id = added.into_inner().member.unwrap().id;
    let probes = local_url(free_port());
    cluster.add_flag(&format!("--listen-metrics-urls={probes}"));
    cluster.run(learner, "existing");
    cluster.members[learner].wait_for_log(READY).await;
    let probe = async |path: &str| get(&format!("{probes}/{path}")).await.unwrap();
    assert_eq!(probe("livez").await.0, 200);
    let (code, body) = probe("readyz").await;
    assert!(code == 503 && body.contains("[-]non_learner"), "{body}");
    assert!(
        metadata(&cluster.members[learner], status::RELEASE)
            .await
            .is_some()
    );

    let promote = async || {
        client
            .clone()
            .member_promote(pb::MemberPromoteRequest { id })
            .await
    };
    eventually("a promotion", || async { promote().await.ok() }).await;
    eventually("readiness", || async {
        (probe("readyz").await.0 == 200).then_some(())
    })
    .await;
}
