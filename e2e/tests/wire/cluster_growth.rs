//! Grows a cluster from 1 to 5 members and shrinks it to 3, under 500 writes a second.
//!
//! Each step may cause at most one short gap in the writes. No watcher may miss an event or receive
//! one twice.
//!
//! `BALLAST_STORE=etcd` runs it on real etcd.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait::{self, wait_for};
use pb::watch_request::RequestUnion;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

const PUT_INTERVAL: Duration = Duration::from_millis(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A pause of this length between acknowledged writes counts as a gap.
const GAP: Duration = Duration::from_millis(500);
const GAP_MAX: Duration = Duration::from_millis(2_500);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// More in-flight puts than this mean that the members do not keep up.
const IN_FLIGHT_MAX: usize = 4_000;

/// An open loop of puts, each retried until it is acknowledged.
#[derive(Debug)]
struct Writes {
    clients: Mutex<Vec<Client>>,
    stop: AtomicBool,
    sent: AtomicU64,
    /// When each put was acknowledged.
    acknowledged: Mutex<Vec<Instant>>,
    /// The revision of each acknowledged value.
    revisions: Mutex<BTreeMap<String, i64>>,
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Writes {
    fn new() -> Self {
        Self {
            clients: Mutex::default(),
            stop: AtomicBool::new(false),
            sent: AtomicU64::new(0),
            acknowledged: Mutex::default(),
            revisions: Mutex::default(),
        }
    }

    async fn run(self: Arc<Self>) -> Result<()> {
        let mut tick = tokio::time::interval(PUT_INTERVAL);
        let mut puts = JoinSet::new();
        while !self.stop.load(Ordering::Acquire) {
            tick.tick().await;
            while let Some(done) = puts.try_join_next() {
                done?;
            }
            ensure!(puts.len() < IN_FLIGHT_MAX, "the members do not keep up");
            let number = self.sent.fetch_add(1, Ordering::Relaxed);
            puts.spawn(Arc::clone(&self).put(number));
        }
        while let Some(done) = puts.join_next().await {
            done?;
        }
        Ok(())
    }

    /// Each attempt has a unique value, so that a failed attempt that took effect is no duplicate.
    async fn put(self: Arc<Self>, number: u64) {
        for attempt in 0.. {
            let value = format!("{number}-{attempt}");
            let client = {
                let clients = lock(&self.clients);
                clients[(number as usize + attempt) % clients.len()].clone()
            };
            let request = pb::PutRequest {
                key: format!("g/{:04}", number % 1_000).into(),
                value: value.clone().into(),
                ..pb::PutRequest::default()
            };
            let mut kv = client.kv;
            let answer = tokio::time::timeout(ATTEMPT_TIMEOUT, kv.put(request)).await;
            if let Ok(Ok(answer)) = answer {
                let header = answer.into_inner().header;
                let revision = header.map_or(0, |header| header.revision);
                lock(&self.revisions).insert(value, revision);
                lock(&self.acknowledged).push(wait::now());
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the gaps between acknowledged writes since the given time.
    fn gaps(&self, since: Instant) -> Vec<Duration> {
        let now = wait::now();
        let mut times: Vec<Instant> = lock(&self.acknowledged).clone();
        times.retain(|&time| time >= since);
        times.push(since);
        times.push(now);
        times.sort_unstable();
        times
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .filter(|gap| *gap >= GAP)
            .collect()
    }
}

/// The values that one member's watcher received, by revision.
type Received = Arc<Mutex<BTreeMap<i64, String>>>;

/// Watches from revision 1, and resumes whenever the stream fails.
async fn watch(client: Client, received: Received, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::Acquire) {
        let start = lock(&received)
            .keys()
            .next_back()
            .map_or(1, |last| last + 1);
        match stream(&client, &received, &stop, start).await {
            Err(error) if error.is::<Violation>() => return Err(error),
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    Ok(())
}

#[derive(Debug)]
struct Violation(String);

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Violation {}

async fn stream(client: &Client, received: &Received, stop: &AtomicBool, start: i64) -> Result<()> {
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let create = pb::WatchCreateRequest {
        key: "g/".into(),
        range_end: "g0".into(),
        start_revision: start,
        ..pb::WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    sender.send(pb::WatchRequest { request_union }).await?;
    let mut watch = client.watch.clone();
    let mut stream = watch
        .watch(ReceiverStream::new(receiver))
        .await?
        .into_inner();
    while !stop.load(Ordering::Acquire) {
        let next = tokio::time::timeout(Duration::from_millis(200), stream.message());
        let Ok(response) = next.await else { continue };
        let response = response?.context("the stream ended")?;
        for event in response.events {
            let kv = event.kv.context("the event has no key-value")?;
            let value = String::from_utf8(kv.value.to_vec())?;
            let mut received = lock(received);
            let last = received.keys().next_back().copied();
            if last.is_some_and(|last| kv.mod_revision != last + 1) || kv.mod_revision < start {
                bail!(Violation(format!("{} after {last:?}", kv.mod_revision)));
            }
            received.insert(kv.mod_revision, value);
        }
        if response.canceled {
            bail!(Violation(format!("canceled: {}", response.cancel_reason)));
        }
    }
    Ok(())
}

struct Scenario {
    members: Members,
    writes: Arc<Writes>,
    watchers: JoinSet<Result<()>>,
    received: BTreeMap<usize, Received>,
    /// Stops each member's watcher, when the member is removed or the test ends.
    stops: BTreeMap<usize, Arc<AtomicBool>>,
}

impl Scenario {
    fn watch(&mut self, index: usize) -> Result<()> {
        let (received, stop) = (Received::default(), Arc::new(AtomicBool::new(false)));
        self.received.insert(index, Arc::clone(&received));
        self.stops.insert(index, Arc::clone(&stop));
        let client = self.members.client(index)?;
        self.watchers.spawn(watch(client, received, stop));
        Ok(())
    }

    async fn grow(&mut self) -> Result<()> {
        let index = self.members.add(true).await?;
        self.members.promote(index).await?;
        self.members.wait_healthy(CATCH_UP_TIMEOUT).await?;
        self.watch(index)?;
        lock(&self.writes.clients).push(self.members.client(index)?);
        Ok(())
    }

    async fn shrink(&mut self, index: usize) -> Result<()> {
        let id = self.members.id(index).await?;
        if let Some(stop) = self.stops.get(&index) {
            stop.store(true, Ordering::Release);
        }
        let clients: Result<Vec<Client>> = (self.members.present().into_iter())
            .filter(|&other| other != index)
            .map(|other| self.members.client(other))
            .collect();
        *lock(&self.writes.clients) = clients?;
        self.members.remove(index, id).await?;
        self.members.wait_healthy(CATCH_UP_TIMEOUT).await
    }

    fn check_gaps(&self, what: &str, since: Instant) -> Result<()> {
        let gaps = self.writes.gaps(since);
        say(&format!(
            "{what}: {:.1} s, {} writes so far, gaps {gaps:?}",
            since.elapsed().as_secs_f64(),
            lock(&self.writes.acknowledged).len()
        ));
        ensure!(gaps.len() <= 1, "{what}: gaps {gaps:?}");
        ensure!(
            gaps.iter().all(|gap| *gap < GAP_MAX),
            "{what}: gaps {gaps:?}"
        );
        Ok(())
    }

    /// Checks that all watchers received the same complete history, with every acknowledged write
    /// at its revision.
    async fn check_watchers(&mut self) -> Result<()> {
        let mut kv = self.members.client(0)?.kv;
        let probe = pb::RangeRequest {
            key: "health".into(),
            ..pb::RangeRequest::default()
        };
        let head = kv.range(probe).await?.into_inner();
        let head = head.header.context("no header")?.revision;
        for index in self.members.present() {
            let received = &self.received[&index];
            let what = format!("the watcher of member {index} reaches revision {head}");
            wait_for(&what, CATCH_UP_TIMEOUT, || async {
                let last = lock(received).keys().next_back().copied();
                ensure!(last >= Some(head), "the watcher is at {last:?}");
                Ok(Some(()))
            })
            .await?;
        }
        for stop in self.stops.values() {
            stop.store(true, Ordering::Release);
        }
        while let Some(ended) = self.watchers.join_next().await {
            ended??;
        }
        let reference = lock(&self.received[&0]).clone();
        ensure!(
            reference.len() as i64 == head - 1,
            "{} events",
            reference.len()
        );
        for (value, revision) in lock(&self.writes.revisions).iter() {
            ensure!(
                reference.get(revision) == Some(value),
                "{value} was acknowledged at revision {revision}, which holds {:?}",
                reference.get(revision)
            );
        }
        for (index, received) in &self.received {
            for (revision, value) in lock(received).iter() {
                ensure!(
                    reference.get(revision) == Some(value),
                    "member {index} alone has {value} at revision {revision}"
                );
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go_under_500_writes_a_second() -> Result<()> {
    // A short log, so that new members need a snapshot.
    let flags = ["--snapshot-count=1000", "--snapshot-catchup-entries=500"];
    let members = Members::start(Setup::new(Program::chosen()?, &flags), 1).await?;
    let writes = Arc::new(Writes::new());
    lock(&writes.clients).push(members.client(0)?);
    let mut scenario = Scenario {
        members,
        writes: Arc::clone(&writes),
        watchers: JoinSet::new(),
        received: BTreeMap::new(),
        stops: BTreeMap::new(),
    };
    scenario.watch(0)?;
    let load = tokio::spawn(Arc::clone(&writes).run());
    tokio::time::sleep(Duration::from_secs(1)).await;
    for target in [2, 3, 4, 5] {
        let since = wait::now();
        scenario.grow().await?;
        scenario.check_gaps(&format!("to {target} members"), since)?;
    }
    // Remove the leader first, then another member.
    let since = wait::now();
    let mut leader = scenario.members.leader().await?;
    if leader == 0 {
        // Member 0 must stay: its watcher is the reference.
        scenario.members.move_leader(4).await?;
        leader = 4;
    }
    scenario.shrink(leader).await?;
    scenario.check_gaps("to 4 members, without the leader", since)?;
    let since = wait::now();
    let other = (1..5)
        .find(|&index| index != leader)
        .context("no other member")?;
    scenario.shrink(other).await?;
    scenario.check_gaps("to 3 members", since)?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    writes.stop.store(true, Ordering::Release);
    load.await??;
    scenario.check_watchers().await?;
    let writes = lock(&writes.acknowledged).len();
    say(&format!(
        "{writes} writes, each delivered once to every watcher"
    ));
    Ok(())
}
