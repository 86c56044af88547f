//! Plays the API servers: holds their watches, and sends each request of the model when it is due.
//!
//! Promises: no request waits for another, except for an earlier one about the same object.
//! Latency counts from the due time. Every response and every event is checked. All of this runs on
//! one thread, inside a `LocalSet`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::{RangeRequest, WatchRequest, WatchResponse};
use ballast_e2e::diff::prefix_end;
use ballast_e2e::load::requests::{
    PROGRESS_INTERVAL, get, if_unchanged, watch_prefix, watch_progress,
};
use ballast_e2e::servers::store_server::Client;
use ballast_e2e::wait;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::spawn_local;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::fill::EventLease;
use super::ledger::Ledger;
use super::model::{Action, Due, Profile, mix};
use super::objects::{EVENTS, Objects, PODS, Target, WATCHED};
use super::store::Store;

/// A store has fallen behind when the requests of this long are unanswered. The generator also
/// waits this long for the last responses and events.
pub(super) const BACKLOG_MAX: Duration = Duration::from_secs(10);
/// kube-apiserver fills its cache in pages of this many objects.
const PAGE: i64 = 10_000;

/// One watch stream.
struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    /// The revision up to which the watcher has every event.
    reached: watch::Receiver<i64>,
}

struct ApiServer {
    /// By resource. A tenant's are all the same connection.
    clients: Vec<Client>,
    watches: Vec<Watch>,
    lease: Mutex<EventLease>,
}

pub(super) struct Traffic {
    objects: Objects,
    revisions: Vec<Mutex<i64>>,
    api_servers: Vec<ApiServer>,
    pub(super) ledger: Rc<RefCell<Ledger>>,
}

impl Traffic {
    /// Connects the API servers to a filled store, and starts their watches.
    pub(super) async fn connect(
        store: &Store,
        objects: Objects,
        revisions: Vec<Mutex<i64>>,
    ) -> Result<Rc<Self>> {
        let model = &objects.model;
        let ledger = Rc::new(RefCell::new(Ledger::new(model.api_servers)));
        let mut api_servers = Vec::new();
        for number in 0..model.planes * model.api_servers {
            let mut clients = vec![store.connect(number).await?];
            // A linearizable read brings the member up to date, so no event of the fill follows.
            clients[0].check_health().await?;
            for _ in 0..WATCHED {
                clients.push(match model.profile {
                    Profile::Tenants => clients[0].clone(),
                    _ => store.connect(number).await?,
                });
            }
            let watches = (0..WATCHED).map(|resource| {
                let prefix = objects.prefix(number / model.api_servers, resource);
                start_watch(&clients[resource], prefix, &ledger)
            });
            api_servers.push(ApiServer {
                watches: futures::future::try_join_all(watches).await?,
                clients,
                lease: Mutex::default(),
            });
        }
        Ok(Rc::new(Self {
            objects,
            revisions,
            api_servers,
            ledger,
        }))
    }

    /// Sends the requests from `from` to `to` of the model's clock, where `from` is at `start`.
    /// Returns false, and early, if the store falls behind.
    pub(super) async fn play(self: &Rc<Self>, from: u64, to: u64, start: Instant) -> Result<bool> {
        let (model, mut timer) = (&self.objects.model, Timer::new()?);
        let in_flight_max = (model.requests_per_second() * BACKLOG_MAX.as_secs_f64()) as usize;
        for due in model.schedule(from, to, |_| true) {
            let at = start + Duration::from_micros(due.at - from);
            timer.sleep_until(at).await?;
            let mut ledger = self.ledger.borrow_mut();
            if ledger.in_flight > in_flight_max {
                return Ok(false);
            }
            ledger.in_flight += 1;
            let traffic = Rc::clone(self);
            spawn_local(async move {
                let sent = traffic.send(&due, at).await;
                let mut ledger = traffic.ledger.borrow_mut();
                ledger.in_flight -= 1;
                if let Err(error) = sent {
                    ledger.fault(format!("{:?} failed: {error:#}", due.action));
                }
            });
        }
        timer
            .sleep_until(start + Duration::from_micros(to - from))
            .await?;
        Ok(true)
    }

    /// Waits for the last responses and events. Whatever stays away is a fault.
    pub(super) async fn drain(&self) {
        let missing = || {
            let ledger = self.ledger.borrow();
            (ledger.in_flight, ledger.undelivered())
        };
        let done = || async { Ok((missing() == (0, 0)).then_some(())) };
        if wait::wait_for("the last events", BACKLOG_MAX, done)
            .await
            .is_err()
        {
            let (requests, writes) = missing();
            self.ledger.borrow_mut().fault(format!(
                "{requests} requests got no response, and {writes} writes and events do not match"
            ));
        }
    }

    async fn send(&self, due: &Due, at: Instant) -> Result<()> {
        if let Some(latencies) = self.ledger.borrow_mut().measured(at) {
            latencies.lateness.push(at.elapsed());
        }
        let target = self.objects.target(due);
        // A kubelet stays with one API server, and a list goes to any.
        let count = self.objects.model.api_servers;
        let choice = if due.action == Action::List {
            mix(!due.at)
        } else {
            due.index
        };
        let server = &self.api_servers[(target.plane * count + choice % count) as usize];
        let client = &server.clients[target.resource];
        match due.action {
            Action::List => {
                let (revision, _) = self.read(client, &target, at).await?;
                catch_up(&server.watches[target.resource], revision).await?;
                if let Some(latencies) = self.ledger.borrow_mut().measured(at) {
                    latencies.lists.push(at.elapsed());
                }
            }
            Action::ReadPlane => {
                let (_, found) = self.read(client, &target, at).await?;
                ensure!(found != 0, "the key is missing");
            }
            Action::ReadPod => {
                let revision = self.revisions[due.slot].lock().await;
                let (_, found) = self.read(client, &target, at).await?;
                ensure!(
                    found == *revision,
                    "read revision {found} after writing {revision}"
                );
            }
            Action::Event(_) => {
                let life = self.objects.model.event_life;
                let lease = server.lease.lock().await.at(due.at, life, client).await?;
                self.write(client, due, &target, 0, lease, at).await?;
            }
            _ => {
                let mut revision = self.revisions[due.slot].lock().await;
                let written = self.write(client, due, &target, *revision, 0, at).await?;
                *revision = if due.action == Action::DeletePod {
                    0
                } else {
                    written
                };
            }
        }
        Ok(())
    }

    /// Returns the store's revision, and the key's mod revision or 0.
    async fn read(&self, client: &Client, target: &Target, at: Instant) -> Result<(i64, i64)> {
        let response = client.kv.clone().range(get(target.key.clone())).await;
        if let Some(latencies) = self.ledger.borrow_mut().measured(at) {
            latencies.reads.push(at.elapsed());
        }
        let response = response?.into_inner();
        let found = response.kvs.first().map_or(0, |kv| kv.mod_revision);
        Ok((
            response.header.context("no response header")?.revision,
            found,
        ))
    }

    /// Returns the write's revision.
    async fn write(
        &self,
        client: &Client,
        due: &Due,
        target: &Target,
        mod_revision: i64,
        lease: i64,
        at: Instant,
    ) -> Result<i64> {
        let change = self.objects.change(due, target.key.clone(), lease);
        let request = if_unchanged(target.key.clone(), mod_revision, change.operation);
        let response = client.kv.clone().txn(request).await;
        let mut ledger = self.ledger.borrow_mut();
        if let Some(latencies) = ledger.measured(at) {
            latencies.writes.push((at, at.elapsed()));
        }
        let response = response?.into_inner();
        ensure!(response.succeeded, "the mod revision is not {mod_revision}");
        let revision = response.header.context("no response header")?.revision;
        if target.resource != EVENTS {
            ledger.written(revision, &target.key, at)?;
        }
        Ok(revision)
    }

    /// Lists all pods as an API server does when it starts. No write may be in flight.
    pub(super) async fn list_pods(&self, expected: usize) -> Result<Duration> {
        let prefix = self.objects.prefix(0, PODS);
        let mut request = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            limit: PAGE,
            ..get(prefix.into())
        };
        let mut kv = self.api_servers[0].clients[PODS].kv.clone();
        let (started, mut listed) = (wait::now(), 0);
        loop {
            let page = kv.range(request.clone()).await?.into_inner();
            listed += page.kvs.len();
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                ensure!(
                    listed == expected,
                    "{listed} pods are listed, of {expected}"
                );
                return Ok(started.elapsed());
            };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = page.header.context("no response header")?.revision;
            }
        }
    }
}

async fn start_watch(
    client: &Client,
    prefix: String,
    ledger: &Rc<RefCell<Ledger>>,
) -> Result<Watch> {
    let (requests, receiver) = mpsc::channel(1);
    requests.send(watch_prefix(&prefix)).await?;
    let mut stream = client
        .watch
        .clone()
        .watch(ReceiverStream::new(receiver))
        .await?
        .into_inner();
    let first = stream.message().await?.context("the watch ended")?;
    ensure!(
        first.created && !first.canceled,
        "no watch of {prefix}: {}",
        first.cancel_reason
    );
    let (progress, reached) = watch::channel(0);
    let ledger = Rc::clone(ledger);
    spawn_local(async move {
        if let Err(error) = follow(stream, &progress, &ledger).await {
            ledger
                .borrow_mut()
                .fault(format!("the watch of {prefix}: {error:#}"));
        }
    });
    Ok(Watch { requests, reached })
}

/// Checks a watcher's events for as long as the run lasts.
async fn follow(
    mut stream: Streaming<WatchResponse>,
    progress: &watch::Sender<i64>,
    ledger: &RefCell<Ledger>,
) -> Result<()> {
    let mut reached = 0;
    while let Some(response) = stream.message().await? {
        ensure!(!response.canceled, "cancelled: {}", response.cancel_reason);
        if response.events.is_empty() {
            reached = reached.max(response.header.context("no response header")?.revision);
        }
        let now = wait::now();
        for event in &response.events {
            ledger.borrow_mut().seen(event, &mut reached, now)?;
        }
        progress.send_replace(reached);
    }
    bail!("the stream ended")
}

/// Requests progress until the watch has reached `revision`, as a consistent list does.
async fn catch_up(watch: &Watch, revision: i64) -> Result<()> {
    let mut reached = watch.reached.clone();
    while *reached.borrow() < revision {
        watch.requests.send(watch_progress()).await?;
        let arrived = reached.wait_for(|&reached| reached >= revision);
        if let Ok(arrived) = tokio::time::timeout(PROGRESS_INTERVAL, arrived).await {
            arrived.context("the watch ended")?;
        }
    }
    Ok(())
}

/// Sleeps to the microsecond. tokio's timer rounds up to a millisecond, which would be added to
/// every latency and pull the ratio of two stores towards 1.
struct Timer(pipe::Receiver);

impl Timer {
    fn new() -> Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = rustix::time::timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // A timer is read like a pipe.
        Ok(Self(pipe::Receiver::from_owned_fd_unchecked(timer)?))
    }

    async fn sleep_until(&mut self, time: Instant) -> Result<()> {
        loop {
            let left = time.saturating_duration_since(wait::now());
            if left.is_zero() {
                return Ok(());
            }
            let setting = Itimerspec {
                it_interval: Timespec::default(),
                it_value: left.try_into()?,
            };
            rustix::time::timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &setting)?;
            self.0.read_u64().await?;
        }
    }
}
