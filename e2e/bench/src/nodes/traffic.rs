//! Plays the API servers: holds their watches, and sends each request of the model when it is due.
//!
//! Promises: no request waits for another, except for an earlier one about the same object.
//! Latency counts from the due time. Every response and every event is checked. All of this runs on
//! one thread, inside a `LocalSet`.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::RangeRequest;
use ballast_e2e::diff::prefix_end;
use ballast_e2e::load::requests::{get, if_unchanged};
use ballast_e2e::servers::store_server::Client;
use ballast_e2e::wait;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio::task::spawn_local;

use super::fill::EventLease;
use super::ledger::Ledger;
use super::model::{Action, Due, Profile, mix};
use super::objects::{EVENTS, Objects, PODS, Target, WATCHED};
use super::watches::Watch;
use crate::deployed::{Endpoints, Store};

/// A store has fallen behind when the requests of this long are unanswered. The generator also
/// waits this long for the last responses and events.
pub(super) const BACKLOG_MAX: Duration = Duration::from_secs(10);
/// kube-apiserver fills its cache in pages of this many objects.
const PAGE: i64 = 10_000;

struct ApiServer {
    /// By resource. A tenant's are all the same client.
    clients: Vec<Rc<Endpoints>>,
    watches: Vec<Rc<Watch>>,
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
            let mut clients = vec![Rc::new(store.connect_all(number as usize).await?)];
            // A linearizable read brings a member up to date, so no event of the fill follows.
            for member in clients[0].all() {
                member.check_health().await?;
            }
            for resource in 1..=WATCHED {
                clients.push(match model.profile {
                    Profile::Tenants => Rc::clone(&clients[0]),
                    _ => Rc::new(store.connect_all(number as usize + resource).await?),
                });
            }
            let watches = (0..WATCHED).map(|resource| {
                let prefix = objects.prefix(number / model.api_servers, resource);
                Watch::start(Rc::clone(&clients[resource]), prefix, Rc::clone(&ledger))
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
                server.watches[target.resource].catch_up(revision).await;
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
                // Few Events need a new lease, so asking for it must not use up a member's turn.
                let mut current = server.lease.lock().await;
                let lease = if let Some(lease) = current.reuse(due.at) {
                    lease
                } else {
                    let grant = async |member| current.at(due.at, life, &member).await;
                    self.call(client, grant).await?
                };
                drop(current);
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

    /// Sends a call to the member whose turn it is, and to further ones while members restart.
    async fn call<T>(
        &self,
        client: &Endpoints,
        mut call: impl AsyncFnMut(Client) -> Result<T>,
    ) -> Result<T> {
        if self.ledger.borrow().expects_restarts {
            Box::pin(client.retry(call)).await
        } else {
            call(client.pick()).await
        }
    }

    /// Returns the store's revision, and the key's mod revision or 0.
    async fn read(&self, client: &Endpoints, target: &Target, at: Instant) -> Result<(i64, i64)> {
        let range = async |mut member: Client| Ok(member.kv.range(get(target.key.clone())).await?);
        let response = self.call(client, range).await;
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
        client: &Endpoints,
        due: &Due,
        target: &Target,
        mod_revision: i64,
        lease: i64,
        at: Instant,
    ) -> Result<i64> {
        let change = self.objects.change(due, target.key.clone(), lease);
        let request = if_unchanged(target.key.clone(), mod_revision, change.operation);
        let mut attempts = 0;
        let txn = async |mut member: Client| {
            attempts += 1;
            Ok(member.kv.txn(request.clone()).await?)
        };
        let response = self.call(client, txn).await;
        let was_repeated = attempts > 1;
        self.ledger.borrow_mut().failed_writes += u64::from(was_repeated);
        if let Some(latencies) = self.ledger.borrow_mut().measured(at) {
            latencies.writes.push((at, at.elapsed()));
        }

        let response = response?.into_inner();
        ensure!(
            response.succeeded || was_repeated,
            "the mod revision is not {mod_revision}"
        );
        let mut revision = response.header.context("no response header")?.revision;
        if target.resource == EVENTS {
            return Ok(revision);
        }

        // An attempt without a response has taken effect, and its event tells at which revision.
        if !response.succeeded {
            let event = || async { Ok(self.ledger.borrow().unexplained(&target.key)) };
            revision = wait::wait_for("the event of a repeated write", BACKLOG_MAX, event).await?;
        }
        self.ledger
            .borrow_mut()
            .written(revision, &target.key, at)?;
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
        let client = &self.api_servers[0].clients[PODS];
        let (started, mut listed) = (wait::now(), 0);
        loop {
            let page = client.pick().kv.range(request.clone()).await?.into_inner();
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
