//! The first finding of `ballast doctor` is the true cause, and a sound store has none.

use std::assert_matches;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::process::READY;
use ballast_testkit::wait::{Retry, TIMEOUT, eventually};
use pb::alarm_request::AlarmAction;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::authority::Authority;
use crate::corrupt::{ALTERED, ONLY_WARN, cluster_with_altered_member};
use crate::harness::{Cluster, Member, SERVES_PEERS, run_tool, tool};
use crate::reminders::{DAY, issue};

const SMALL_QUOTA: &str = "--quota-backend-bytes=4000000";

#[derive(Debug, Deserialize)]
struct Finding {
    severity: String,
    kind: String,
    message: String,
    commands: Vec<String>,
}

fn endpoints(cluster: &Cluster) -> String {
    let urls: Vec<_> = cluster.members.all.iter().map(Member::client_url).collect();
    format!("--endpoints={}", urls.join(","))
}

/// The findings about all members, but for those that a busy machine causes.
fn findings(cluster: &Cluster, flags: &[&str]) -> Vec<Finding> {
    let endpoints = endpoints(cluster);
    let (has_succeeded, printed) = tool(&[&["doctor", "-o", "json", &endpoints], flags].concat());
    let report: Value = serde_json::from_str(&printed).expect(&printed);
    let mut findings = Vec::<Finding>::deserialize(&report["findings"]).unwrap();

    let are_warnings = findings.iter().all(|finding| finding.severity == "warning");
    assert_eq!(has_succeeded, are_warnings, "{printed}");
    findings.retain(|finding| !["Slow", "Timeouts"].contains(&finding.kind.as_str()));
    findings
}

/// Returns the first finding, which must have this severity and kind, and these words.
#[track_caller]
fn assert_first(cluster: &Cluster, expected: &str, words: &str) -> Finding {
    let mut findings = findings(cluster, &[]);
    let is_expected = findings.first().is_some_and(|first| {
        format!("{} {}", first.severity, first.kind) == expected && first.message.contains(words)
    });
    assert!(is_expected, "{expected}, {words}: {findings:#?}");
    findings.remove(0)
}

#[track_caller]
fn assert_sound(cluster: &Cluster, flags: &[&str]) {
    let findings = findings(cluster, flags);
    assert!(findings.is_empty(), "{findings:#?}");
}

/// For the stages of other tests.
impl Cluster {
    /// Waits out what passes, such as a member that has just started and is still behind.
    pub(crate) async fn assert_doctor_finds_nothing(&self) {
        let mut retry = Retry::new("a store without findings", TIMEOUT);
        loop {
            let mut found = findings(self, &[]);
            // These tests write for as long as they take, and never compact.
            found.retain(|finding| finding.kind != "NoCompaction");
            if found.is_empty() {
                return;
            }
            assert!(retry.sleep().await.is_ok(), "{found:#?}");
        }
    }

    #[track_caller]
    pub(crate) fn assert_doctor_finds_only_a_cutover(&self) {
        let found = findings(self, &[]);
        let is_harmless = |only: &Finding| {
            only.kind == "CutOver" && only.commands.is_empty() && !only.message.contains("disarm")
        };
        assert_matches!(&found[..], [only] if is_harmless(only),
            "{found:#?}");
    }
}

/// Makes the calls that etcdctl would make for a finding's commands.
async fn follow(cluster: &Cluster, finding: &Finding) {
    let member = &cluster.members[0];
    for command in &finding.commands {
        let words = shlex::split(command).unwrap();
        assert!(words.contains(&endpoints(cluster)), "{command}");
        match &words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["etcdctl", "compaction", revision, ..] => {
                member.compact(revision.parse().unwrap()).await;
            }
            ["etcdctl", "defrag", ..] => {
                member
                    .maintenance()
                    .defragment(pb::DefragmentRequest {})
                    .await
                    .unwrap();
            }
            ["etcdctl", "alarm", "disarm", ..] => {
                for alarm in [pb::AlarmType::Nospace, pb::AlarmType::Corrupt] {
                    set_alarm(member, AlarmAction::Deactivate, alarm).await;
                }
            }
            _ => panic!("unknown command: {command}"),
        }
    }
}

async fn set_alarm(member: &Member, action: AlarmAction, alarm: pb::AlarmType) {
    let request = pb::AlarmRequest {
        action: action.into(),
        member_id: member.id().await,
        alarm: alarm.into(),
    };
    member.maintenance().alarm(request).await.unwrap();
}

/// Writes large values under the keys that `key_of` gives, until the store refuses one for space.
async fn fill(member: &Member, key_of: fn(u32) -> String) {
    let value = "x".repeat(100_000);
    for round in 0..1000 {
        let put = member.put(&key_of(round), &value).await;
        if put.is_err_and(|status| status.code() == tonic::Code::ResourceExhausted) {
            return;
        }
    }
    panic!("the store takes every write");
}

async fn restart_with(cluster: &mut Cluster, flag: &str) {
    cluster.stop(0).await;
    cluster.add_flag(flag);
    cluster.run(0, "new");
    cluster.ready().await;
}

#[tokio::test]
async fn a_new_store_has_no_finding_and_neither_has_one_with_data_users_and_a_learner() {
    let mut cluster =
        Cluster::start(3, &["--bcrypt-cost=4", "--strict-reconfig-check=false"]).await;
    assert_sound(&cluster, &[]);

    for value in ["1", "2", "3"] {
        cluster.members[0].put("k", value).await.unwrap();
    }
    let learner = cluster.members.add_unstarted(true).await.unwrap();
    cluster.run(learner, "existing");
    cluster.members[learner].wait_for_log(READY).await;
    let session = Session::at(&cluster.members[0].client_url()).unwrap();
    session.enable_auth().await.unwrap();
    assert_sound(&cluster, &[&format!("--user=root:{}", password("root"))]);
    assert_first(&cluster, "problem Unreachable", "--user");
}

#[tokio::test]
async fn a_store_full_of_history_is_named_by_doctor_and_top_and_the_commands_cure_it() {
    let cluster = Cluster::start(1, &[SMALL_QUOTA]).await;
    assert_sound(&cluster, &[]);
    fill(&cluster.members[0], |_| "k".to_owned()).await;

    let top = |format| run_tool(&["top", "--interval=1ms", "-o", format, &endpoints(&cluster)]);
    let text = top("text");
    assert!(
        text.contains("quota of 4.0 MB") && text.contains("Alarm: NOSPACE"),
        "{text}"
    );
    let data: Value = serde_json::from_str(&top("json")).unwrap();
    assert_eq!(data["space"]["alarms"], json!(["NOSPACE"]));

    follow(
        &cluster,
        &assert_first(&cluster, "problem NoSpace", "old versions"),
    )
    .await;
    cluster.members[0].put("k", "v").await.unwrap();
    assert_sound(&cluster, &[]);
}

#[tokio::test]
async fn a_store_full_of_live_data_gets_a_larger_quota() {
    let mut cluster = Cluster::start(1, &[SMALL_QUOTA]).await;
    fill(&cluster.members[0], |round| format!("k{round}")).await;
    let finding = assert_first(&cluster, "problem NoSpace", "live data fills it");

    let mut words = finding.message.split(' ');
    restart_with(
        &mut cluster,
        words.find(|word| word.starts_with("--quota")).unwrap(),
    )
    .await;
    assert_first(&cluster, "problem NoSpace", "there is room now");
    follow(&cluster, &finding).await;
    cluster.members[0].put("k", "v").await.unwrap();
    assert_sound(&cluster, &[]);
}

#[tokio::test]
async fn a_missing_compaction_is_a_warning_until_the_store_compacts_itself() {
    let mut cluster = Cluster::start(1, &[]).await;
    let put = |number: u8| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: vec![b'k', number].into(),
            ..Default::default()
        })),
    };
    let rewrite = pb::TxnRequest {
        success: (0..125).map(put).collect(),
        ..Default::default()
    };
    for _ in 0..42 {
        cluster.members[0].kv().txn(rewrite.clone()).await.unwrap();
    }

    let flag = "--auto-compaction-retention=1h";
    let finding = assert_first(&cluster, "warning NoCompaction", flag);
    restart_with(&mut cluster, flag).await;
    assert_sound(&cluster, &[]);
    follow(&cluster, &finding).await;
}

#[tokio::test]
async fn a_member_that_is_down_comes_first_until_the_quorum_is_lost() {
    let mut cluster = Cluster::start(3, &[]).await;
    let (id, name) = (
        cluster.members[2].id().await,
        cluster.members[2].name.clone(),
    );
    cluster.members[2].kill();
    let down = assert_first(&cluster, "problem MemberDown", &format!("{name} is down"));
    assert!(
        down.message.contains(&format!("member remove {id:x} ")),
        "{down:?}"
    );

    cluster.members[1].kill();
    assert_first(&cluster, "problem NoQuorum", &name);
}

#[tokio::test]
async fn a_survivor_that_has_restarted_points_to_the_quorum_with_and_without_tls() {
    let mut cluster = Cluster::start(2, &[]).await;
    cluster.members[0].kill();
    cluster.members[1].kill();
    cluster.run(0, "new");

    // The member answers nothing, so it need not have a certificate.
    let plain = cluster.members[0].client_url();
    for url in [plain.replace("http:", "https:"), plain] {
        let flags = "doctor --insecure-skip-tls-verify --dial-timeout=1s --command-timeout=1s";
        let words: Vec<_> = flags.split(' ').chain(["--endpoints", &url]).collect();
        eventually("the finding", || async {
            let (_, printed) = tool(&words);
            let first = printed.lines().find(|line| line.starts_with("  - "))?;
            first.contains("until it has a quorum").then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn a_member_with_other_data_is_named() {
    let (mut cluster, _) =
        cluster_with_altered_member(&["--corrupt-check-time=1s", ONLY_WARN]).await;
    cluster.run(ALTERED, "new");
    cluster.members[ALTERED].wait_for_log(READY).await;
    eventually("the alarm", || async {
        let status = cluster.members[0].status().await.ok()?;
        status.errors.concat().contains("CORRUPT").then_some(())
    })
    .await;

    // The members' own comparison finds the difference too, and needs a moment for a majority.
    let first = eventually("a decision", || async {
        let first = findings(&cluster, &[]).remove(0);
        (!first.message.contains("neither has a majority")).then_some(first)
    })
    .await;
    let stop = format!("stop {}", cluster.members[ALTERED].name);
    assert!(
        ["Corrupt", "DataMismatch"].contains(&first.kind.as_str()),
        "{first:?}"
    );
    assert!(
        first.message.contains(&stop) && first.message.contains("rebuild"),
        "{first:?}"
    );
}

#[tokio::test]
async fn an_expiring_certificate_comes_first_until_something_worse_happens() {
    let authority = Authority::new();
    let [cert, key] = issue(&authority, "peer-", 362 * DAY);
    let cluster = Cluster::start(1, &[&cert, &key]).await;
    assert_first(
        &cluster,
        "problem CertificateExpires",
        "renew --peer-cert-file",
    );

    set_alarm(
        &cluster.members[0],
        AlarmAction::Activate,
        pb::AlarmType::Corrupt,
    )
    .await;
    assert_first(&cluster, "problem Corrupt", "ballast check");
}

#[tokio::test]
async fn a_prefix_over_its_quota_is_named() {
    let cluster = Cluster::start(1, &["--prefix-quota=/a/=200KiB"]).await;
    fill(&cluster.members[0], |_| "/a/k".to_owned()).await;

    follow(
        &cluster,
        &assert_first(&cluster, "problem PrefixQuota", "under /a/"),
    )
    .await;
    cluster.members[0].put("/a/other", "v").await.unwrap();
    assert_sound(&cluster, &[]);
}

#[tokio::test]
async fn a_prefix_full_of_keys_is_a_problem_also_beside_a_directory_that_cannot_be_measured() {
    let cluster = Cluster::start(1, &["--prefix-quota=/a/=201000"]).await;
    fill(&cluster.members[0], |round| format!("/a/{round}")).await;

    assert_first(&cluster, "problem PrefixQuota", "the keys under /a/");
    let found = findings(&cluster, &["/dev/null"]);
    assert!(found[1].message.contains("cannot measure"), "{found:?}");
}

#[test]
fn an_expired_certificate_of_the_client_comes_first() {
    let authority = Authority::new();
    let mut params = rcgen::CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.signed_by(&key, &authority.issuer).unwrap();
    let [cert, key] =
        [("cert", certificate.pem()), ("key", key.serialize_pem())].map(|(flag, pem)| {
            std::fs::write(authority.file(flag), pem).unwrap();
            format!("--{flag}={}", authority.file(flag).display())
        });

    // This stands for a member that closes the connection without saying why.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = format!("--endpoints=https://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || drop(listener.accept()));

    let (_, printed) = tool(&[
        "doctor",
        &endpoints,
        &cert,
        &key,
        "--insecure-skip-tls-verify",
    ]);
    let first = printed
        .lines()
        .find(|line| line.starts_with("  - "))
        .expect(&printed);
    assert!(
        first.contains("expired at 2020") && first.contains("renew --cert "),
        "{printed}"
    );
}

#[tokio::test]
async fn the_tools_recognize_a_peer_port() {
    let cluster = Cluster::start(1, &[]).await;
    for name in ["top", "doctor", "changes"] {
        let (has_succeeded, printed) = tool(&[name, "--endpoints", &cluster.members[0].peer_url()]);
        assert!(!has_succeeded && printed.contains("peer port"), "{printed}");
    }
}

#[tokio::test]
async fn machines_that_each_ran_alone_first_are_separate_stores_until_they_start_empty() {
    let mut cluster = Cluster::prepare(2, &[]);
    let url = local_url(free_port());
    let alone = [
        "--name=default".to_owned(),
        format!("--initial-cluster=default={url}"),
        format!("--initial-advertise-peer-urls={url}"),
    ];
    for index in 0..2 {
        cluster.run_with(index, "new", &alone);
        cluster.members[index].wait_for_log(READY).await;
        cluster.stop(index).await;

        cluster.run(index, "new");
        cluster.members[index].wait_for_log(READY).await;
        cluster.members[index]
            .wait_for_log("serves a separate store")
            .await;
    }
    assert_first(&cluster, "problem TwoStores", "directories aside");

    for member in &mut cluster.members.all {
        member.kill();
        member.lose_data();
    }
    cluster
        .start_all()
        .await
        .assert_doctor_finds_nothing()
        .await;
}

#[tokio::test]
async fn a_mistyped_peer_url_is_named_by_both_ends_with_the_command_that_corrects_it() {
    let cluster = Cluster::start(2, &[]).await;
    let (id, right) = (cluster.members[1].id().await, cluster.members[1].peer_url());
    let update = async |url: String| {
        let request = pb::MemberUpdateRequest {
            id,
            peer_ur_ls: vec![url],
        };
        cluster.members[0]
            .cluster()
            .member_update(request)
            .await
            .unwrap();
    };

    update(local_url(free_port())).await;
    let command = format!("`etcdctl member update {id:x} --peer-urls={right}`");
    eventually("a warning from each member", || async {
        let mut found = findings(&cluster, &[]);
        found.retain(|finding| finding.kind == "PeerUrl" && finding.message.contains(&command));
        (found.len() == 2).then_some(())
    })
    .await;

    update(right).await;
    cluster.assert_doctor_finds_nothing().await;
}

#[tokio::test]
async fn a_founder_with_another_token_is_not_said_to_be_down() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.run_with(2, "new", &["--initial-cluster-token=typo".to_owned()]);
    cluster.members[2].wait_for_log(SERVES_PEERS).await;
    (0..2).for_each(|index| cluster.run(index, "new"));
    cluster.members[0].wait_for_log(READY).await;
    eventually("the finding", || async {
        cluster
            .problems(&[0])?
            .find("another --initial-cluster-token")
    })
    .await;

    cluster.members[2].kill();
    cluster.members[2].lose_data();
    cluster.run(2, "new");
    cluster.ready().await;
}

#[tokio::test]
async fn a_member_that_skips_its_syncs_is_a_warning_and_one_store_under_two_names() {
    let cluster = Cluster::start(1, &["--unsafe-no-fsync"]).await;
    assert_first(&cluster, "warning Settings", "--unsafe-no-fsync");

    let url = cluster.members[0].client_url();
    let both = format!("{url},{}", url.replace("127.0.0.1", "localhost"));
    let (_, printed) = tool(&["doctor", "--endpoints", &both]);
    assert_eq!(printed.matches("\nMember ").count(), 1, "{printed}");
}

#[tokio::test]
async fn a_member_that_turns_clients_away_gets_the_remedy_for_its_reason() {
    let mut cluster = Cluster::prepare(1, &[]);
    let authority = Authority::new();
    let (plain, port) = (cluster.members[0].client_url(), free_port());
    let flags = [
        format!("--listen-client-urls={plain},https://127.0.0.1:{port}"),
        format!("--trusted-ca-file={}", authority.file("ca.crt").display()),
        "--auto-tls".to_owned(),
        "--client-cert-auth".to_owned(),
        "--await-role=confirmed".to_owned(),
    ];
    cluster.run_with(0, "new", &flags);
    cluster.members[0].wait_for_log(READY).await;
    assert_first(&cluster, "problem Unreachable", "without --await-role");

    cluster.stop(0).await;
    cluster.run_with(0, "new", &["--max-client-connections=1".to_owned()]);
    cluster.members[0].wait_for_log(READY).await;
    let mut holder = cluster.members[0].maintenance();
    holder.status(pb::StatusRequest {}).await.unwrap();
    assert_first(
        &cluster,
        "problem Unreachable",
        "raise --max-client-connections",
    );

    drop(holder);
    cluster.assert_doctor_finds_nothing().await;
}
