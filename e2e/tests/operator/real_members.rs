//! Holds the members of the operator's simulation against real ones, in each state that the planner
//! tells apart. A model that answers where a real member is silent hides the planner's dead ends.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::faults::network::{Links, Network};
use ballast_e2e::faults::power_cut_fs::{Names, PowerCutFs};
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait::{self, Retry};
use ballast_operator::cluster::desired::names::{METRICS_PORT, Ordinal};
use ballast_operator::cluster::view::{PodState, Response};
use ballast_operator::store::accounts::{Accounts, ROOT};
use ballast_operator::store::{GrpcStoreClient, MemberReport, StoreClient as _, Target};
use ballast_testkit::{http, seed};
use rand::prelude::*;
use serde_json::json;

use crate::sim::adversary::Fault;
use crate::sim::model::accounts::random_change;
use crate::sim::model::kubelet::{Defect, Node};
use crate::sim::model::{World, auth_service};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The `timeoutSeconds` of a member's probes, shortened.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const FLAGS: [&str; 4] = [
    "--detailed-exit-status",
    "--listen-metrics-urls=http://0.0.0.0:2381",
    "--snapshot-count=50",
    "--snapshot-catchup-entries=10",
];

/// All that the operator and the kubelet can learn from a member.
#[derive(Debug, Default, PartialEq)]
#[expect(clippy::struct_excessive_bools, reason = "independent observations")]
struct Answers {
    exit_status: Option<u8>,
    started: bool,
    ready: bool,
    tells_progress: bool,
    status: Option<Status>,
    tells_group: bool,
}

#[derive(Debug, PartialEq)]
struct Status {
    has_leader: bool,
    learner: bool,
    disk_full: bool,
}

impl Status {
    fn of(report: &MemberReport) -> Self {
        Self {
            has_leader: report.leader.is_some(),
            learner: report.learner,
            disk_full: report.disk_full,
        }
    }
}

/// The model of a store of three members, a minute after `faults`. The operator does not act.
fn model_after(faults: &[(u32, Fault)]) -> World {
    let mut world = World::new(json!({ "replicas": 3, "tls": { "mode": "Disabled" } }));
    world.run();
    for (ordinal, fault) in faults {
        world.inject(*ordinal, *fault);
    }
    for _ in 0..12 {
        world.tick(5);
    }
    world
}

/// The model of a store whose fourth member stays a learner.
fn model_with_learner(defect: Option<Defect>) -> World {
    let mut world = model_after(&[]);
    world.operator.refused = Some("PromoteLearner");
    world.edit(json!({ "replicas": 4 }));
    world.run_until(|world| world.raft.members.len() == 4);
    if let Some(defect) = defect {
        world.inject(3, Fault::Disk(defect));
    }
    let end = world.clock.now + 60;
    world.run_until(|world| world.clock.now >= end);
    world
}

fn modelled(world: &World, ordinal: Ordinal) -> Answers {
    let pod = &world.pods[&ordinal];
    let status = match world.ask(pod) {
        Response::Report(report) => Some(Status::of(&report)),
        Response::NotAsked | Response::Failed(_) => None,
    };
    Answers {
        exit_status: match pod.facts.state {
            PodState::Failing { exit_status, .. } => exit_status,
            _ => None,
        },
        started: pod.facts.started_at.is_some(),
        ready: pod.is_ready(),
        tells_progress: pod.progress().is_some(),
        tells_group: status.as_ref().is_some_and(|s| s.has_leader && !s.learner),
        status,
    }
}

/// Real members, asked through the operator's own client.
struct Real {
    members: Members,
    logs: Vec<PowerCutFs>,
    client: GrpcStoreClient,
}

impl Real {
    /// Three members, with their logs on disks that can be filled.
    async fn start(mut setup: Setup) -> Result<Self> {
        setup.power_cut_fs = true;
        let (mut members, mut logs) = (Members::prepare(setup, 3)?, Vec::new());
        for member in &mut members.all {
            let disk = PowerCutFs::start(Names::Journal)?;
            let wal = format!("--wal-dir={}", disk.path().join("wal").display());
            member.server.set_flags(&[&FLAGS[..], &[&wal]].concat());
            member.server.spawn()?;
            logs.push(disk);
        }
        members.wait_healthy(TIMEOUT).await?;
        let client = GrpcStoreClient::default();
        Ok(Self {
            members,
            logs,
            client,
        })
    }

    fn target(&self, index: usize) -> Result<Target> {
        Ok(Target {
            address: self.members.all[index].server.endpoint().parse()?,
            host: String::new(),
            credentials: None,
            timeout_factor: 1,
        })
    }

    fn metrics(&self, index: usize) -> Result<SocketAddr> {
        let ip = self.target(index)?.address.ip();
        Ok(SocketAddr::new(ip, METRICS_PORT))
    }

    async fn answers(&mut self, index: usize) -> Result<Answers> {
        if let Some(exit) = self.members.all[index].server.ended()? {
            return Ok(Answers {
                exit_status: exit.code().map(|code| code as u8),
                ..Answers::default()
            });
        }
        let (target, metrics) = (self.target(index)?, self.metrics(index)?);
        let probe = |path: &'static str| async move {
            let url = format!("http://{metrics}/{path}");
            let answer = tokio::time::timeout(PROBE_TIMEOUT, http::get(&url)).await;
            matches!(answer, Ok(Ok((200, _))))
        };
        let (started, ready, progress, report, group) = tokio::join!(
            probe("readyz/serializable_read"),
            probe("readyz"),
            self.client.progress(metrics),
            self.client.status(&target),
            tokio::time::timeout(PROBE_TIMEOUT, self.client.group(&target)),
        );
        let status = report.ok().as_ref().map(Status::of);
        Ok(Answers {
            exit_status: None,
            started,
            ready,
            tells_progress: progress.is_ok(),
            // The operator asks no learner for the group.
            tells_group: matches!(group, Ok(Ok(_))) && status.as_ref().is_some_and(|s| !s.learner),
            status,
        })
    }

    /// Waits until the member answers as the model's does, twice in a row: any member passes
    /// through silence on its way up.
    async fn agrees(&mut self, state: &str, index: usize, world: &World) -> Result<()> {
        let expected = modelled(world, Ordinal(index as u32));
        let (mut retry, mut agreed) = (Retry::new(state, TIMEOUT), 0);
        while agreed < 2 {
            let real = self.answers(index).await?;
            agreed = if real == expected { agreed + 1 } else { 0 };
            let difference = || format!("the model: {expected:?}\nthe member: {real:?}");
            retry.sleep().await.with_context(difference)?;
        }
        say(&format!("{state}: {expected:?}"));
        Ok(())
    }

    async fn put(&self, key: usize, bytes: usize) -> Result<()> {
        let mut value = vec![0; bytes];
        rand::fill(value.as_mut_slice());
        let request = PutRequest {
            key: key.to_string().into(),
            value: value.into(),
            ..PutRequest::default()
        };
        let mut kv = self.members.client(0)?.kv;
        tokio::time::timeout(PROBE_TIMEOUT, kv.put(request)).await??;
        Ok(())
    }
}

async fn too_little_disk_to_defragment(real: &mut Real) -> Result<()> {
    let mut world = model_after(&[]);
    let target = real.target(1)?;
    ensure!(world.can_defragment(&world.pods[&Ordinal(1)]));
    real.client.defragment(&target).await?;

    // Both have less room than a copy of their data and the reserve need. The disk may free the
    // old database only after this, which must still leave too little.
    world.raft.live = 5 << 30;
    let disk = real.members.all[1].disk.as_ref().context("no disk")?;
    disk.ask(&format!("full {}", disk.stats()?.used_bytes + (20 << 20)))?;
    let free = real.client.status(&target).await?.disk_free;
    ensure!(free.is_some_and(|bytes| bytes < 36 << 20), "{free:?}");
    ensure!(!world.can_defragment(&world.pods[&Ordinal(1)]));
    ensure!(real.client.defragment(&target).await.is_err());
    disk.ask("full max")?;
    real.agrees("after a refused defragmentation", 1, &world)
        .await
}

async fn learner(real: &mut Real) -> Result<()> {
    let mut slow = Links::default();
    for member in &real.members.all {
        slow.kilobits.insert(member.number()?, 1_000);
    }
    real.members.setup.network()?.set(&slow)?;
    let index = real.members.add(true).await?;
    let metrics = real.metrics(index)?;
    wait::wait_for("the learner reports its snapshot", TIMEOUT, || async {
        let progress = real.client.progress(metrics).await?;
        Ok(progress.receives_snapshot.then_some(()))
    })
    .await?;
    let behind = model_with_learner(Some(Defect::Slow));
    real.agrees("a learner that is behind", index, &behind)
        .await?;
    real.members.setup.network()?.set(&Links::default())?;
    real.agrees(
        "a learner that has caught up",
        index,
        &model_with_learner(None),
    )
    .await?;
    ensure!(real.client.progress(metrics).await?.applied > 0);
    Ok(())
}

async fn full_disks(real: &mut Real) -> Result<()> {
    for disk in &real.logs[1..] {
        disk.ask(&format!("full {}", disk.stats()?.used_bytes))?;
    }
    // A member notices when the segment that it has preallocated is nearly full.
    let mut retry = Retry::new("the logs are full", 3 * TIMEOUT).without_backoff();
    for index in [1, 2] {
        while !real.client.status(&real.target(index)?).await?.disk_full {
            retry.record(real.put(0, 1 << 20).await);
            retry.sleep().await?;
        }
    }
    let full = [1, 2].map(|ordinal| (ordinal, Fault::Disk(Defect::Full)));
    real.agrees("a majority of full disks", 2, &model_after(&full))
        .await?;
    real.logs[2].ask("full max")?;
    real.agrees("a disk that has grown", 2, &model_after(&full[..1]))
        .await?;
    real.agrees("one full disk", 1, &model_after(&full[..1]))
        .await?;
    real.logs[1].ask("full max")?;
    real.members.wait_healthy(TIMEOUT).await
}

async fn lost_quorum(real: &mut Real) -> Result<()> {
    let mut faults = [1, 2].map(|n| (n, Fault::Node(Node::Down))).to_vec();
    for index in [1, 2] {
        real.members.all[index].kill()?;
    }
    real.agrees("a survivor", 0, &model_after(&faults)).await?;
    faults.push((0, Fault::Crash));
    real.members.all[0].kill()?;
    real.members.all[0].server.spawn()?;
    real.agrees("a restarted survivor", 0, &model_after(&faults))
        .await
}

#[test]
fn the_members_of_the_model_answer_as_real_members_do() -> Result<()> {
    Network::run(|network| async move {
        let mut setup = Setup::new(Program::under_test()?, &FLAGS);
        setup.network = Some(network);
        let mut real = Real::start(setup).await?;
        wait::wait_for("the first member leads", TIMEOUT, || async {
            real.members.move_leader(0).await.map(Some)
        })
        .await?;
        // The large values make the snapshot slow. The small ones take their place in the log: the
        // leader probes a learner with the entries that it has kept, and large ones would time out
        // on the slow link before the snapshot begins.
        for key in 0..250 {
            let bytes = if key < 100 { 60_000 } else { 1 };
            wait::wait_for("a write", TIMEOUT, || async {
                real.put(key, bytes).await.map(Some)
            })
            .await?;
        }
        real.agrees("a voter", 1, &model_after(&[])).await?;
        too_little_disk_to_defragment(&mut real).await?;
        learner(&mut real).await?;
        full_disks(&mut real).await?;
        lost_quorum(&mut real).await
    })
}

#[tokio::test]
async fn the_model_keeps_accounts_as_a_real_member_does() -> Result<()> {
    // With this flag, a client without a certificate acts as root.
    let server = StoreServer::start(&Program::under_test()?, &["--unsafe-ignore-auth"]).await?;
    let client = GrpcStoreClient::default();
    let target = Target {
        address: server.endpoint().parse()?,
        host: String::new(),
        credentials: None,
        timeout_factor: 10,
    };

    let mut rng = SmallRng::seed_from_u64(seed::one());
    let mut model = Accounts::default();
    for _ in 0..400 {
        let change = random_change(
            &mut rng,
            &[ROOT, "\u{e4} b"],
            &[ROOT, "ballast.dev/\u{e4} b"],
        );
        let real = client.change_account(&target, change.clone()).await;
        let modelled = auth_service::apply(&mut model, change.clone());
        ensure!(real.is_ok() == modelled.is_some(), "{change:?}: {real:?}");

        // The operator reads the permissions of its own roles only.
        let mut expected = model.clone();
        expected.roles.entry(ROOT.to_owned()).and_modify(Vec::clear);
        let found = client.accounts(&target).await?;
        ensure!(found == expected, "{change:?}: {found:?}, not {expected:?}");
    }
    Ok(())
}
