//! Gives one member a bad disk or a slow link: it must not block the others, and must catch up.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::faults::network::{Links, Network};
use ballast_e2e::faults::power_cut_fs::{Names, PowerCutFs};
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use ballast_testkit::http;
use ballast_testkit::machine::PauseMeter;

const TIMEOUT: Duration = Duration::from_mins(2);
/// Three election timeouts. A pause of the machine or of its real disk does not count.
const HANDOVER_MAX: Duration = Duration::from_secs(3);

async fn put(client: &Client, key: usize, bytes: usize) -> Result<()> {
    // Other values would shrink to nothing in a snapshot.
    let mut value = vec![0; bytes];
    rand::fill(value.as_mut_slice());
    let request = PutRequest {
        key: key.to_string().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    client.kv.clone().put(request).await?;
    Ok(())
}

/// Starts three members. The first has its log on the returned disk.
async fn start_on_power_cut_fs() -> Result<(PowerCutFs, Members)> {
    let disk = PowerCutFs::start(Names::Journal)?;
    let mut members = Members::prepare(Setup::new(Program::under_test()?, &[]), 3)?;
    let wal = format!("--wal-dir={}", disk.path().join("wal").display());
    members.all[0].server.set_flags(&[&wal]);
    for member in &mut members.all {
        member.server.spawn()?;
    }
    members.wait_healthy(TIMEOUT).await?;
    Ok((disk, members))
}

/// Returns once the election is over: the second member has written through the first.
async fn make_first_member_leader(members: &Members) -> Result<()> {
    wait::wait_for("the first member leads", TIMEOUT, || async {
        members.make_leader(0).await?;
        put(&members.client(1)?, 0, 1).await?;
        let leader = members.status(1).await?.leader;
        Ok((leader == members.id(0).await?).then_some(()))
    })
    .await
}

/// Writes through a follower until the leader has changed, and once more. No write may fail.
/// Returns the highest latency.
async fn write_through_the_handover(members: &Members, bytes: usize) -> Result<Duration> {
    let (first, client) = (members.id(0).await?, members.client(1)?);
    let (started, mut slowest) = (wait::now(), Duration::ZERO);
    loop {
        let moved = ![0, first].contains(&members.status(1).await?.leader);
        let sent_at = wait::now();
        put(&client, 0, bytes).await?;
        slowest = slowest.max(sent_at.elapsed());
        if moved {
            return Ok(slowest);
        }
        ensure!(started.elapsed() < TIMEOUT, "the leader did not change");
    }
}

async fn wait_for_readyz(members: &Members, status: u16, line: &str) -> Result<()> {
    wait::wait_for(line, TIMEOUT, || async {
        let endpoint = members.all[0].server.endpoint();
        let (code, body) = http::get(&format!("http://{endpoint}/readyz?verbose")).await?;
        ensure!(code == status && body.contains(line), "{code} {body}");
        Ok(Some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_log_disk_fills_and_later_hangs_hands_over_and_no_write_fails() -> Result<()>
{
    let (disk, members) = start_on_power_cut_fs().await?;
    make_first_member_leader(&members).await?;
    let pauses = PauseMeter::start(members[1].folder())?;
    disk.ask(&format!("full {}", disk.stats()?.used_bytes + (1 << 20)))?;
    let slowest = write_through_the_handover(&members, 256 << 10).await?;
    say(&format!("full disk: the slowest write took {slowest:?}"));
    ensure!(slowest < HANDOVER_MAX + pauses.longest()?);
    wait_for_readyz(&members, 503, "[-]disk failed: no space left").await?;
    put(&members.client(0)?, 0, 1)
        .await
        .context("through the former leader")?;
    disk.ask("full max")?;
    wait_for_readyz(&members, 200, "[+]disk ok").await?;

    make_first_member_leader(&members).await?;
    let pauses = PauseMeter::start(members[1].folder())?;
    disk.ask("slow-sync 8000")?;
    let started = wait::now();
    let slowest = write_through_the_handover(&members, 100).await?;
    let took = started.elapsed();
    say(&format!(
        "hanging disk: another leader after {took:?}, the slowest write took {slowest:?}"
    ));
    ensure!(took < HANDOVER_MAX + pauses.longest()?);
    wait_for_readyz(&members, 503, "[-]disk failed: a sync").await?;
    disk.ask("slow-sync 0")?;
    wait_for_readyz(&members, 200, "[+]disk ok").await
}

/// Waits until `learner` has applied as much as the first member.
async fn wait_for_catch_up(what: &str, members: &Members, learner: usize) -> Result<()> {
    let caught_up = || async {
        let last = members.status(0).await?.raft_applied_index;
        Ok((members.status(learner).await?.raft_applied_index >= last).then_some(()))
    };
    wait::wait_for(what, TIMEOUT, caught_up).await
}

/// On this link, HTTP/2 pings queue behind the data for longer than an election timeout.
#[test]
fn a_learner_on_a_slow_link_catches_up_by_snapshot_and_by_log() -> Result<()> {
    Network::run(|network| async move {
        let flags = ["--snapshot-count=50", "--snapshot-catchup-entries=10"];
        let mut setup = Setup::new(Program::under_test()?, &flags);
        setup.network = Some(network);
        let mut members = Members::start(setup, 1).await?;
        let client = members.client(0)?;
        for key in 0..200 {
            put(&client, key, 30_000).await?;
        }
        let mut links = Links::default();
        links.kilobits.insert(members.all[0].number()?, 4_000);
        members.setup.network()?.set(&links)?;
        let learner = members.add(true).await?;
        wait_for_catch_up("the snapshot arrives", &members, learner).await?;
        for key in 0..2 {
            put(&client, key, 1_400_000).await?;
        }
        wait_for_catch_up("large entries arrive", &members, learner).await?;
        let log = members.all[0].server.log();
        ensure!(log.matches("sending merged snapshot").count() == 1, "{log}");
        Ok(())
    })
}

/// The entry takes 20 seconds, and a connection that shows no progress is closed after six.
#[test]
fn a_large_entry_crosses_a_thin_link() -> Result<()> {
    Network::run(|network| async move {
        let mut setup = Setup::new(Program::under_test()?, &[]);
        setup.network = Some(network);
        let mut members = Members::start(setup, 1).await?;
        let learner = members.add(true).await?;
        wait_for_catch_up("the learner catches up", &members, learner).await?;

        let mut links = Links::default();
        links.kilobits.insert(members.all[0].number()?, 256);
        members.setup.network()?.set(&links)?;
        put(&members.client(0)?, 0, 600_000).await?;
        wait_for_catch_up("the entry arrives", &members, learner).await
    })
}
