//! Runs clusters whose members are the real servers of all releases and of the working tree.

mod restores;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::ballastpeerpb::FetchSnapshotRequest;
use ballast_api::ballastpeerpb::peer_client::PeerClient;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::ResponseHeader;
use ballast_e2e::host::command;
use ballast_e2e::load::leases;
use ballast_e2e::servers::archiver::{Archive, output};
use ballast_e2e::servers::released::{self, FIFTH, FIRST, FOURTH, SECOND, SEVENTH, SIXTH, THIRD};
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::client::peer_request;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::process::READY;
use serde_json::{Value, json};
use tonic::metadata::AsciiMetadataValue;

/// A member that misses a round of [`Mixed::write`] needs a snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
/// For a test that follows one leader's log, so that a busy machine must not cause an election.
const STEADY_LEADER: [&str; 3] = [SHORT_LOG[0], SHORT_LOG[1], "--election-timeout=3000"];
const SENT_SNAPSHOT: &str = "sent merged snapshot";
const HANDED_OVER: &str = "leadership transfer finished";
const OLD_MEMBER: &str = "a member's release has no authentication";

/// A cluster on loopback, and root's token once it has authentication.
struct Mixed {
    members: Vec<StoreServer>,
    flags: &'static [&'static str],
    token: Option<String>,
}

/// Protobuf's JSON has 64-bit numbers as text.
fn number(value: &Value) -> Result<u64> {
    Ok(value.as_str().context("a number is missing")?.parse()?)
}

impl Mixed {
    fn prepare(programs: &[&Program], flags: &'static [&'static str]) -> Result<Self> {
        let mut cluster = Self {
            members: Vec::new(),
            flags,
            token: None,
        };
        for program in programs {
            cluster.configure(program)?;
        }
        (0..programs.len()).for_each(|index| cluster.list_members(index, false));
        Ok(cluster)
    }

    async fn start(programs: &[&Program], flags: &'static [&'static str]) -> Result<Self> {
        let mut cluster = Self::prepare(programs, flags)?;
        (cluster.members.iter_mut()).try_for_each(StoreServer::spawn)?;
        cluster.wait_until_equal().await?;
        Ok(cluster)
    }

    fn configure(&mut self, program: &Program) -> Result<usize> {
        let index = self.members.len();
        let config = MemberConfig::on_loopback(&format!("m{index}"));
        let server = StoreServer::prepare_at(program, self.flags, config)?;
        self.members.push(server);
        Ok(index)
    }

    fn initial_cluster(&self) -> String {
        let all = self.members.iter().map(|member| member.config().initial());
        all.collect::<Vec<_>>().join(",")
    }

    fn list_members(&mut self, index: usize, joins: bool) {
        let config = MemberConfig {
            initial_cluster: Some(self.initial_cluster()),
            joins,
            ..self.members[index].config().clone()
        };
        self.members[index].set_config(config);
    }

    fn anonymous(&self, index: usize) -> Result<Session> {
        Session::at(&self.members[index].endpoint())
    }

    fn root(&self, index: usize) -> Result<Session> {
        Ok(self.anonymous(index)?.with_token(self.token.as_deref()))
    }

    /// Repeats a call until it succeeds.
    async fn call(&self, index: usize, method: &str, request: Value) -> Result<Value> {
        let session = self.root(index)?;
        let call = || async { Ok(Some(session.call(method, request.clone()).await?)) };
        let called = wait_for(method, TIMEOUT, call).await;
        called.with_context(|| self.members[index].log_tail())
    }

    async fn wait_for_log(&self, index: usize, text: &str, times: usize) -> Result<()> {
        let member = &self.members[index];
        let logged = || async { Ok((member.log().matches(text).count() >= times).then_some(())) };
        let logged = wait_for(text, TIMEOUT, logged).await;
        logged.with_context(|| member.log_tail())
    }

    async fn enable_auth(&mut self) -> Result<()> {
        let session = self.anonymous(0)?;
        let tenant = [["READWRITE", "t/", "t0"]];
        session.add_user("tenant", &tenant).await?;
        self.token = session.enable_auth().await?.token;
        Ok(())
    }

    async fn log_in(&mut self, index: usize) -> Result<()> {
        let session = self.anonymous(index)?;
        let login = || async { Ok(session.login("root").await?.token) };
        self.token = Some(wait_for("a login", TIMEOUT, login).await?);
        Ok(())
    }

    async fn make_leader(&self, index: usize) -> Result<()> {
        wait_for("the chosen leader", TIMEOUT, || async {
            let status = self.call(index, "Maintenance/Status", json!({})).await?;
            let id = &status["header"]["memberId"];
            if status["leader"] == *id {
                return Ok(Some(()));
            }
            for other in 0..self.members.len() {
                let (session, request) = (self.root(other)?, json!({"targetID": id}));
                // Only the leader accepts this.
                let _ = session.call("Maintenance/MoveLeader", request).await;
            }
            Ok(None)
        })
        .await
    }

    /// Asks only once, so that an election cannot hide a transfer that failed.
    async fn transfer_leadership(&self, from: usize, to: usize) -> Result<()> {
        let status = self.call(to, "Maintenance/Status", json!({})).await?;
        let id = &status["header"]["memberId"];
        let (session, request) = (self.root(from)?, json!({"targetID": id}));
        let moved = session.call("Maintenance/MoveLeader", request).await;
        moved.with_context(|| self.members[to].log_tail())?;

        let status = self.call(from, "Maintenance/Status", json!({})).await?;
        ensure!(status["leader"] == *id, "{status}");
        Ok(())
    }

    /// Sends puts, deletes, nested transactions, leases and a compaction to one member.
    async fn write(&self, index: usize) -> Result<()> {
        let all = json!({"key": "k", "range_end": "l"});
        for round in 0..20 {
            let grant = json!({"TTL": 3600});
            let lease = self.call(index, "Lease/LeaseGrant", grant).await?["ID"].take();
            let key = format!("k{round}");
            let put = json!({"key": key, "value": "v", "lease": lease, "prev_kv": true});
            let nested = json!({"success": [{"request_range": all}, {"request_put": put}]});
            let txn = json!({
                "compare": [{"key": key, "target": "VERSION", "version": 0}],
                "success": [{"request_txn": nested}],
                "failure": [{"request_delete_range": {"key": key, "prev_kv": true}}],
            });
            self.call(index, "KV/Txn", txn).await?;
            let put = json!({"key": "t/last", "value": key});
            let written = self.call(index, "KV/Put", put).await?;
            // These two would fail if they were repeated.
            let (method, request) = match round {
                5 => (
                    "KV/Compact",
                    json!({"revision": written["header"]["revision"]}),
                ),
                7 | 15 => ("Lease/LeaseRevoke", json!({"ID": lease})),
                _ => continue,
            };
            self.root(index)?.call(method, request).await?;
        }
        Ok(())
    }

    /// Waits until all members have the same keys, history and leases.
    async fn wait_until_equal(&self) -> Result<()> {
        wait_for("equal members", TIMEOUT, || async {
            let mut states = Vec::new();
            for index in 0..self.members.len() {
                let all = json!({"key": "\0", "range_end": "\0"});
                let mut keys = self.call(index, "KV/Range", all).await?;
                let mut hash = self.call(index, "Maintenance/HashKV", json!({})).await?;
                let leases = self.call(index, "Lease/LeaseLeases", json!({})).await?;
                let leases = leases["leases"].as_array().map(Vec::len);
                let revision = keys["header"]["revision"].take();
                states.push((revision, hash["hash"].take(), keys["kvs"].take(), leases));
            }
            ensure!(states.iter().all(|it| *it == states[0]), "{states:?}");
            Ok(Some(()))
        })
        .await
    }

    /// Kills `late`, writes until it needs a snapshot, and has `leader` send it one.
    async fn catch_up_by_snapshot(&mut self, leader: usize, late: usize) -> Result<()> {
        self.make_leader(leader).await?;
        let sent = self.members[leader].log().matches(SENT_SNAPSHOT).count();
        self.members[late].kill()?;

        // Over all pairs, each follower forwards writes to each leader.
        let mut after_late = (0..self.members.len()).cycle().skip(late + 1);
        let follower = after_late.find(|index| *index != leader);
        for running in [leader, follower.context("there is no follower")?] {
            self.write(running).await?;
        }

        self.members[late].spawn()?;
        self.wait_until_equal().await?;
        self.wait_for_log(leader, SENT_SNAPSHOT, sent + 1).await?;

        // A leader keeps its log for a while after a snapshot, unless it restarts.
        self.members[leader].stop().await?;
        self.members[leader].spawn()?;
        self.wait_until_equal().await
    }

    /// Adds a learner and starts it. Returns its index and its id.
    async fn add_learner(&mut self, program: &Program) -> Result<(usize, u64)> {
        let index = self.configure(program)?;
        let add = json!({"peerURLs": [self.members[index].peer_url()], "isLearner": true});
        let added = self.call(0, "Cluster/MemberAdd", add).await?;
        self.list_members(index, true);
        self.members[index].spawn()?;
        Ok((index, number(&added["member"]["ID"])?))
    }

    fn restart_as(&mut self, index: usize, program: &Program) -> Result<()> {
        self.members[index].kill()?;
        self.members[index].set_program(program);
        self.members[index].spawn()
    }

    async fn assert_enforces_auth(&self, index: usize) -> Result<()> {
        let anonymous = self.anonymous(index)?;
        let tenant = anonymous.login("tenant").await?;
        tenant.call("KV/Range", json!({"key": "t/last"})).await?;
        for (session, error) in [
            (anonymous, Error::UserEmpty),
            (tenant, Error::PermissionDenied),
        ] {
            for method in ["KV/Range", "KV/Put"] {
                let refusal = session.call(method, json!({"key": "k0"})).await.err();
                assert_eq!(refusal.context(method)?.message(), error.text());
            }
        }
        Ok(())
    }

    /// Asserts that a member has not opened its client port to calls.
    fn assert_never_served(&self, index: usize) {
        let log = self.members[index].log();
        assert!(!log.contains(READY), "{log}");
    }
}

#[tokio::test]
async fn every_release_leads_follows_and_catches_up_from_every_other() -> Result<()> {
    let (first, second) = (released::server(FIRST)?, released::server(SECOND)?);
    let (third, fourth) = (released::server(THIRD)?, released::server(FOURTH)?);
    let (fifth, sixth) = (released::server(FIFTH)?, released::server(SIXTH)?);
    let (seventh, tree) = (released::server(SEVENTH)?, Program::under_test()?);
    let programs = [
        &first, &second, &third, &fourth, &fifth, &sixth, &seventh, &tree,
    ];
    let mut cluster = Mixed::start(&programs, &STEADY_LEADER).await?;
    let size = cluster.members.len();
    let pairs = |distance| (0..size).map(move |leader| (leader, (leader + distance) % size));
    for (leader, late) in (1..size).flat_map(pairs) {
        cluster.catch_up_by_snapshot(leader, late).await?;
    }

    for index in 1..size {
        let session = cluster.anonymous(index)?;
        let refusal = session.add_user("root", &[]).await.err();
        let refusal = refusal.context("a user was added beside release 0.1.0")?;
        assert!(refusal.message().contains("upgrade it first"), "{refusal}");
    }
    cluster.restart_as(0, &tree)?;
    cluster.wait_until_equal().await?;
    cluster.enable_auth().await?;
    for index in 0..size {
        cluster.write(index).await?;
        cluster.assert_enforces_auth(index).await?;
    }
    cluster.wait_until_equal().await
}

#[tokio::test]
async fn the_previous_release_is_upgraded_and_rolled_back_with_its_users() -> Result<()> {
    upgrade_and_roll_back(SEVENTH).await
}

/// Release 0.4.0 knows neither origins nor losses.
#[tokio::test]
async fn the_fifth_release_is_upgraded_and_rolled_back_with_its_users() -> Result<()> {
    upgrade_and_roll_back(FIFTH).await
}

/// Each member is killed, and leads as soon as it runs the other program.
async fn upgrade_and_roll_back(commit: &str) -> Result<()> {
    let (earlier, tree) = (released::server(commit)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&earlier, &earlier, &earlier], &SHORT_LOG).await?;
    cluster.write(0).await?;
    cluster.enable_auth().await?;
    for program in [&tree, &earlier] {
        for index in 0..3 {
            cluster.restart_as(index, program)?;
            cluster.make_leader(index).await?;
            cluster.write((index + 1) % 3).await?;
            cluster.wait_until_equal().await?;
            cluster.assert_enforces_auth(index).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn leaders_that_stop_hand_over_to_and_from_the_previous_release() -> Result<()> {
    hand_over_both_ways(SEVENTH).await
}

#[tokio::test]
async fn leaders_that_stop_hand_over_to_and_from_the_fifth_release() -> Result<()> {
    hand_over_both_ways(FIFTH).await
}

/// A rolling upgrade and its rollback, in which each member leads when it is stopped.
async fn hand_over_both_ways(commit: &str) -> Result<()> {
    let (earlier, tree) = (released::server(commit)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&earlier, &earlier, &earlier], &[]).await?;
    for program in [&tree, &earlier] {
        for index in 0..3 {
            cluster.make_leader(index).await?;
            cluster.write(index).await?;

            let handed_over = cluster.members[index].log().matches(HANDED_OVER).count();
            cluster.members[index].stop().await?;
            cluster
                .wait_for_log(index, HANDED_OVER, handed_over + 1)
                .await?;
            cluster.write((index + 1) % 3).await?;

            cluster.members[index].set_program(program);
            cluster.members[index].spawn()?;
            cluster.wait_until_equal().await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn snapshots_and_leadership_pass_to_and_from_the_previous_release() -> Result<()> {
    pass_snapshots_both_ways(SEVENTH).await
}

/// Release 0.4.0 has an older format of snapshots, which carries no origin.
#[tokio::test]
async fn snapshots_and_leadership_pass_to_and_from_the_fifth_release() -> Result<()> {
    pass_snapshots_both_ways(FIFTH).await
}

/// With three members, the release that is alone needs a vote of the other to lead.
async fn pass_snapshots_both_ways(commit: &str) -> Result<()> {
    let (earlier, tree) = (released::server(commit)?, Program::under_test()?);
    for (alone, majority) in [(&tree, &earlier), (&earlier, &tree)] {
        let mut cluster = Mixed::start(&[alone, majority, majority], &SHORT_LOG).await?;
        for (from, to) in [(0, 1), (1, 0)] {
            cluster.catch_up_by_snapshot(from, to).await?;

            // The member that has just installed a snapshot takes over at the first request.
            cluster.make_leader(from).await?;
            cluster.transfer_leadership(from, to).await?;
            cluster.write(from).await?;
            cluster.wait_until_equal().await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn the_archivers_of_six_releases_continue_each_others_timeline() -> Result<()> {
    let (third, fourth) = (released::server(THIRD)?, released::server(FOURTH)?);
    let (fifth, sixth) = (released::server(FIFTH)?, released::server(SIXTH)?);
    let (seventh, tree) = (released::server(SEVENTH)?, Program::under_test()?);
    let (mut cluster, folder) = (Mixed::start(&[&third], &[]).await?, tempfile::tempdir()?);
    let mut archive = Archive::in_directory(folder.path())?;
    for program in [
        &third, &fourth, &fifth, &tree, &fifth, &sixth, &seventh, &tree, &seventh,
    ] {
        cluster.restart_as(0, program)?;
        cluster
            .call(0, "KV/Put", json!({"key": "unwatched"}))
            .await?;
        archive.program.clone_from(&program.path);
        let mut archiver = archive.start(&cluster.members[0].endpoint(), &["--interval=1s"])?;
        archiver.wait_for_proof().await?;
        cluster.write(0).await?;
        let last = cluster.call(0, "KV/Put", json!({"key": "last"})).await?;
        let revision = number(&last["header"]["revision"])?.cast_signed();
        archiver.wait_for_revision(revision).await?;
        archiver.stop().await?;
        let summary = archive.list().await?;
        let count = |field: &str| summary[field].as_array().map(Vec::len);
        ensure!(
            (count("timelines"), count("gaps")) == (Some(1), Some(0)),
            "{summary}"
        );
        output(archive.command(&["archive", "verify"])).await?;
    }
    Ok(())
}

#[tokio::test]
async fn with_authentication_a_member_joins_by_snapshot_only_if_it_can_enforce_it() -> Result<()> {
    let (first, second) = (released::server(FIRST)?, released::server(SECOND)?);
    let tree = Program::under_test()?;
    for (leader, joiner) in [(0, &second), (1, &tree)] {
        let mut cluster = Mixed::start(&[&tree, &second], &STEADY_LEADER).await?;
        cluster.enable_auth().await?;
        cluster.make_leader(leader).await?;
        cluster.write(leader).await?;

        // With so short a log, the other voter may have needed a snapshot too.
        let (index, id) = cluster.add_learner(&first).await?;
        let has_sent_snapshot = |sender: &StoreServer| {
            let (log, learner) = (sender.log(), format!("{id:x}"));
            log.lines()
                .any(|line| line.contains(SENT_SNAPSHOT) && line.contains(&learner))
        };
        let refused = "cannot enforce authentication";
        cluster.wait_for_log(leader, refused, 2).await?;
        cluster.assert_never_served(index);
        assert!(!cluster.members.iter().any(has_sent_snapshot));

        cluster.restart_as(index, joiner)?;
        let sent = || async { Ok(has_sent_snapshot(&cluster.members[leader]).then_some(())) };
        wait_for("a snapshot for the learner", TIMEOUT, sent).await?;
        cluster.wait_for_log(index, READY, 1).await?;
        let promote = json!({"ID": id});
        cluster.call(0, "Cluster/MemberPromote", promote).await?;
        cluster.write(index).await?;
        cluster.wait_until_equal().await?;
        cluster.assert_enforces_auth(index).await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_first_release_gets_past_authentication_neither_by_log_nor_by_rebuild() -> Result<()> {
    let mut cluster = Mixed::start(&[&Program::under_test()?], &[]).await?;
    cluster.write(0).await?;
    cluster.enable_auth().await?;
    let (index, id) = cluster.add_learner(&released::server(FIRST)?).await?;
    cluster
        .wait_for_log(index, "this version cannot read", 2)
        .await?;
    cluster.wait_for_log(0, OLD_MEMBER, 1).await?;
    cluster.assert_never_served(index);

    // The request of `ballast rebuild`, which is the same in all releases.
    let status = cluster.call(0, "Maintenance/Status", json!({})).await?;
    let leader = ResponseHeader {
        cluster_id: number(&status["header"]["clusterId"])?,
        member_id: number(&status["header"]["memberId"])?,
        ..ResponseHeader::default()
    };
    let peer = PeerClient::new(Session::at(&cluster.members[0].peer_url())?.channel);
    let token = cluster.token.clone().context("root has no token")?;
    let token: AsciiMetadataValue = token.parse()?;
    let fetch = || async {
        let mut request = peer_request(FetchSnapshotRequest { format: 1 }, id, &leader);
        request.metadata_mut().insert("token", token.clone());
        peer.clone().fetch_snapshot(request).await.map(drop)
    };
    let refusal = fetch()
        .await
        .err()
        .context("the old member got a snapshot")?;
    assert!(
        refusal.message().contains("without authentication"),
        "{refusal}"
    );
    cluster.restart_as(index, &released::server(SECOND)?)?;
    cluster.wait_for_log(index, READY, 1).await?;
    wait_for("a snapshot", TIMEOUT, || async { Ok(Some(fetch().await?)) }).await
}

/// Release 0.1.0 restores users without enforcing them, and its members must stay in the quorum.
/// They go straight to 0.3.0, as the operator allows, and from there one release at a time.
#[tokio::test]
async fn a_cluster_that_the_first_release_restored_with_users_can_be_upgraded() -> Result<()> {
    let (first, tree) = (released::server(FIRST)?, Program::under_test()?);
    let (fourth, fifth) = (released::server(FOURTH)?, released::server(FIFTH)?);
    let mut source = Mixed::start(&[&tree], &[]).await?;
    source.write(0).await?;
    source.enable_auth().await?;
    let file = source.members[0].folder().join("snapshot.db");
    let mut save = Command::new(&tree.path);
    save.args([
        "snapshot",
        "save",
        "--endpoints",
        &source.members[0].endpoint(),
    ]);
    save.arg(format!("--user=root:{}", password("root")));
    command::stdout(save.env_clear().arg(&file))?;

    let mut cluster = Mixed::prepare(&[&first, &first, &first], &[])?;
    for index in 0..3 {
        cluster.restore(index, &first, &file)?;
    }
    cluster.wait_until_equal().await?;
    for index in 0..3 {
        cluster.restart_as(index, &fourth)?;
        cluster.log_in(index).await?;
        cluster.make_leader(index).await?;
        cluster.write(index).await?;
        cluster.assert_enforces_auth(index).await?;
        cluster.wait_until_equal().await?;
        cluster.wait_for_log(index, OLD_MEMBER, 2 - index).await?;
    }

    let (sixth, seventh) = (released::server(SIXTH)?, released::server(SEVENTH)?);
    for program in [&fifth, &sixth, &seventh, &tree] {
        for index in 0..3 {
            cluster.restart_as(index, program)?;
            cluster.log_in(index).await?;
            cluster.make_leader(index).await?;
            cluster.write(index).await?;
            cluster.assert_enforces_auth(index).await?;
            cluster.wait_until_equal().await?;
        }
    }
    Ok(())
}

/// A leader of release 0.3.0 needs one call for each lease, and later ones renew many in one.
#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_leases_are_kept_through_a_leader_of_an_earlier_release() -> Result<()> {
    let tree = Program::under_test()?;
    for commit in [FOURTH, FIFTH, SEVENTH] {
        let cluster = Mixed::start(&[&released::server(commit)?, &tree, &tree], &[]).await?;
        cluster.make_leader(0).await?;

        let follower = cluster.members[1].client()?;
        leases::grant(&follower).await?;
        let kept = leases::hold(follower, Duration::from_secs(15)).await?;
        ensure!(kept == leases::LEASES, "{commit} has kept {kept} leases");
    }
    Ok(())
}
