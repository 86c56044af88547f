//! Runs clusters whose members are the real servers of the previous release and of the working
//! tree. `older.rs` has the releases below the floor.

mod older;
mod restores;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::error::Error;
use ballast_e2e::load::leases;
use ballast_e2e::servers::archiver::{Archive, output};
use ballast_e2e::servers::released::{self, PREVIOUS};
use ballast_e2e::servers::store_server::{MemberConfig, Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::dynamic::Session;
use ballast_testkit::process::READY;
use serde_json::{Value, json};

/// A member that misses a round of [`Mixed::write`] needs a snapshot.
const SHORT_LOG: [&str; 2] = ["--snapshot-count=5", "--snapshot-catchup-entries=1"];
const SENT_SNAPSHOT: &str = "sent merged snapshot";
const HANDED_OVER: &str = "leadership transfer finished";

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

/// Each member is killed, and leads as soon as it runs the other program.
#[tokio::test]
async fn the_previous_release_is_upgraded_and_rolled_back_with_its_users() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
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

/// A rolling upgrade and its rollback, in which each member leads when it is stopped.
#[tokio::test]
async fn leaders_that_stop_hand_over_to_and_from_the_previous_release() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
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

/// With three members, the release that is alone needs a vote of the other to lead.
#[tokio::test]
async fn snapshots_and_leadership_pass_to_and_from_the_previous_release() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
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
async fn the_archivers_of_both_releases_continue_each_others_timeline() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
    let (mut cluster, folder) = (Mixed::start(&[&earlier], &[]).await?, tempfile::tempdir()?);
    let mut archive = Archive::in_directory(folder.path())?;
    for program in [&earlier, &tree, &earlier] {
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

/// The previous release sends users, and snapshots with users, only to a member that says it can
/// enforce them.
#[tokio::test]
async fn users_reach_a_member_that_joins_under_a_leader_of_the_previous_release() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
    let mut cluster = Mixed::start(&[&earlier, &tree], &SHORT_LOG).await?;
    cluster.make_leader(0).await?;
    cluster.enable_auth().await?;
    cluster.write(0).await?;

    let (index, id) = cluster.add_learner(&tree).await?;
    cluster.wait_for_log(index, READY, 1).await?;
    let promote = json!({"ID": id});
    cluster.call(0, "Cluster/MemberPromote", promote).await?;
    cluster.wait_until_equal().await?;
    cluster.assert_enforces_auth(index).await
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_leases_are_kept_through_a_leader_of_either_release() -> Result<()> {
    let (earlier, tree) = (released::server(PREVIOUS)?, Program::under_test()?);
    for (leader, follower) in [(&earlier, &tree), (&tree, &earlier)] {
        let cluster = Mixed::start(&[leader, follower, follower], &[]).await?;
        cluster.make_leader(0).await?;

        let follower = cluster.members[1].client()?;
        leases::grant(&follower).await?;
        let kept = leases::hold(follower, Duration::from_secs(15)).await?;
        ensure!(
            kept == leases::LEASES,
            "{} has kept {kept} leases",
            leader.name
        );
    }
    Ok(())
}
