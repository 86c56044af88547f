//! Runs a history between the ticks of the simulation, where it can kill and start processes.
//!
//! turmoil lets no host crash another. So the history is no task of a host: it is polled after each
//! tick that has woken it. Its timers and connections belong to the runtime of the host `admin`.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, UNIX_EPOCH};

use ballast_server::node::Ending;
use ballast_server::request;
use rand::seq::IndexedRandom;
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use turmoil::{Builder, Sim};

use super::logs::{self, Log};
use crate::clock;
use crate::disk::Disk;
use crate::member::Site;
use crate::process::Process;

/// Each tick costs CPU time on every host, and a message takes at least one.
const TICK: Duration = Duration::from_millis(10);
/// A seed has one of these as its longest one-way latency.
const LATENCIES_MAX: [Duration; 3] = [
    Duration::from_millis(1),
    Duration::from_millis(15),
    Duration::from_millis(40),
];
/// The limit on in-flight segments per connection, and on connections that wait to be accepted.
const TCP_CAPACITY: usize = 4096;

thread_local! {
    static STAGE: RefCell<Option<Stage>> = const { RefCell::new(None) };
}

struct Stage {
    sim: Sim<'static>,
    site: Arc<Site>,
    folder: PathBuf,
    hosts: Vec<Rc<Host>>,
    crashes: usize,
}

/// A member's machine. It stays up when its process ends, and then refuses connections.
pub(super) struct Host {
    pub(super) address: IpAddr,
    pub(super) folder: PathBuf,
    pub(super) log: Log,
    /// The flags of the process, while there is one.
    flags: RefCell<Option<Vec<String>>>,
    /// Set once the process runs Raft.
    pub(super) context: RefCell<Option<Arc<request::Context>>>,
    /// Stands for SIGTERM.
    pub(super) stop: RefCell<CancellationToken>,
    after_tick: Cell<Option<Exit>>,
}

/// How a process has ended by itself.
#[derive(Clone, Copy, Debug)]
enum Exit {
    ForGood,
    ToRestart,
}

fn with_stage<T>(act: impl FnOnce(&mut Stage) -> T) -> T {
    STAGE.with_borrow_mut(|stage| act(stage.as_mut().expect("the stage is set up")))
}

/// Returns the folder of all files of the run.
pub(super) fn set_up(seed: u64) -> TempDir {
    let sim = Builder::new()
        .rng_seed(seed)
        .epoch(UNIX_EPOCH)
        .tick_duration(TICK)
        .min_message_latency(Duration::ZERO)
        .max_message_latency(*LATENCIES_MAX.choose(&mut rand::rng()).unwrap())
        .tcp_capacity(TCP_CAPACITY)
        .simulation_duration(Duration::from_hours(1))
        .enable_random_order()
        .build();
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let folder = folder.unwrap();

    ballast_seeded::set_monotonic_clock(sim.elapsed());
    STAGE.set(Some(Stage {
        sim,
        site: Arc::new(Site::new(seed)),
        folder: folder.path().to_owned(),
        hosts: Vec::new(),
        crashes: 0,
    }));
    folder
}

/// Kills all processes. Returns how many the history has killed.
pub(super) fn tear_down() -> usize {
    let mut stage = STAGE.take().expect("the stage is set up");
    for host in &stage.hosts {
        host.flags.take();
        host.begin_again(&mut stage.sim);
    }
    stage.crashes
}

/// Advances the simulation until `history` has ended.
pub(super) fn drive<T>(history: impl Future<Output = T>) -> T {
    let admin = add_admin();
    let woken = Arc::new(Woken(AtomicBool::new(true)));
    let waker = Waker::from(Arc::clone(&woken));

    let mut history = pin!(history);
    loop {
        if woken.0.swap(false, Ordering::Relaxed) {
            let _entered = admin.enter();
            if let Poll::Ready(output) = history.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
        }
        with_stage(Stage::tick);
    }
}

fn add_admin() -> Handle {
    let (sender, runtime) = std::sync::mpsc::channel();
    with_stage(|stage| {
        stage.sim.client("admin", async move {
            sender.send(Handle::current())?;
            std::future::pending().await
        });
        stage.tick();
    });
    runtime.try_recv().unwrap()
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Stage {
    fn tick(&mut self) {
        // The logs hold times that storage has measured, and they must repeat too.
        ballast_seeded::set_monotonic_clock(self.sim.elapsed());
        clock::step(&mut self.sim).unwrap();

        for host in &self.hosts {
            let Some(exit) = host.after_tick.take() else {
                continue;
            };
            if let Exit::ForGood = exit {
                host.flags.take();
            }
            host.begin_again(&mut self.sim);
        }
    }
}

impl Host {
    pub(super) fn add(name: &str) -> Rc<Self> {
        with_stage(|stage| {
            let host = Rc::new(Self {
                address: stage.sim.lookup(name),
                folder: stage.folder.join(name),
                log: Log::default(),
                flags: RefCell::default(),
                context: RefCell::default(),
                stop: RefCell::default(),
                after_tick: Cell::default(),
            });
            std::fs::create_dir(&host.folder).unwrap();

            let (runs, site) = (Rc::clone(&host), Arc::clone(&stage.site));
            let software = move || Rc::clone(&runs).run(Arc::clone(&site));
            stage.sim.host(name, software);
            stage.hosts.push(Rc::clone(&host));
            host
        })
    }

    pub(super) fn has_process(&self) -> bool {
        self.flags.borrow().is_some()
    }

    pub(super) fn start(&self, flags: Vec<String>) {
        self.flags.replace(Some(flags));
        self.stop.take();
        with_stage(|stage| self.begin_again(&mut stage.sim));
    }

    pub(super) fn kill(&self) {
        self.flags.take();
        with_stage(|stage| {
            stage.crashes += 1;
            self.begin_again(&mut stage.sim);
        });
    }

    /// Drops all tasks of the host. It then starts a process if it has flags for one.
    fn begin_again(&self, sim: &mut Sim<'static>) {
        logs::detach(&self.log);
        self.context.take();
        sim.bounce(self.address);
    }

    async fn run(self: Rc<Self>, site: Arc<Site>) -> turmoil::Result {
        let flags = self.flags.borrow().clone();
        if let Some(flags) = flags {
            logs::attach(&self.log);
            let disk = Disk::new(rand::random(), Arc::default());
            let process = Process::new(&self.address.to_string(), &site, disk, None);
            let on_start = |context: &Arc<request::Context>| {
                self.context.replace(Some(Arc::clone(context)));
            };
            let stop = self.stop.borrow().clone().cancelled_owned();

            let exit = match process.run(flags, on_start, stop).await {
                Ok(Ending::Restart { .. }) if !self.stop.borrow().is_cancelled() => Exit::ToRestart,
                Ok(_) => Exit::ForGood,
                Err(error) => {
                    tracing::error!(target: "ballast", error = format!("{error:#}"), "failed to run");
                    Exit::ForGood
                }
            };
            logs::detach(&self.log);
            self.after_tick.set(Some(exit));
        }
        std::future::pending().await
    }
}
