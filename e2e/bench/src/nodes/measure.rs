//! Runs one profile at one size on one store, and reads its latencies and costs.
//!
//! ```text
//! start | fill | connect | warm up | measure, beginning with a compaction | drain | list all pods
//! ```
//!
//! A rolling restart takes the place of the compaction, and such a run reports no costs.
//!
//! Promises: CPU and memory are summed over the members; sizes on disk are the largest member's.

use std::cell::Cell;
use std::process::Command;
use std::rc::Rc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use ballast_e2e::host::command;
use ballast_e2e::load::requests::compact;
use ballast_e2e::load::{milliseconds, quantile};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use ballast_testkit::process::ServerProcess;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use tokio::task::{JoinHandle, LocalSet, spawn_local};

use super::fill::fill;
use super::ledger::Latencies;
use super::model::{Action, Lives, Model, Profile, SECOND, START};
use super::objects::Objects;
use super::samples::Samples;
use super::traffic::{BACKLOG_MAX, Traffic};
use super::verdict::Verdict;
use crate::cost::{Cost, MIB, Switches, database_bytes, directory_bytes};
use crate::deployed::{Store, borrowed};
use crate::page_cache;
use crate::table::{self, Metric, Results};

/// The warm-up is a tenth of the measured time, and at least this long.
const WARM_UP_MIN: u64 = 3 * SECOND;
/// Shorter than a member keeps a spare thread, whose counts would be lost with it.
const SWITCHES_INTERVAL: Duration = Duration::from_millis(200);
/// The default of a StoreCluster's `update.soakSeconds`.
const SOAK: Duration = Duration::from_secs(10);
const WRITES_DURING_COMPACTION: &str = "writes during the compaction";

/// What the store goes through in the measured time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chore {
    Compaction,
    RollingRestart,
}

/// What to run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) profile: Profile,
    pub(super) size: u64,
    /// A single member has a core to itself, and the generator another.
    pub(super) members: usize,
    /// The measured time, which is also the period of compactions.
    pub(super) seconds: u64,
    pub(super) chore: Chore,
    pub(super) lives: Lives,
    pub(super) seed: u64,
}

pub(super) struct Outcome {
    pub(super) results: Results,
    pub(super) verdict: Verdict,
}

/// Runs the plan on a new store. The generator gets a new thread, whose core and priority end with
/// it.
pub(super) fn measure(
    plan: Plan,
    program: &Program,
    flags: &[String],
    samples: &Samples,
) -> Result<Outcome> {
    let generator = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let [store_cores, own_cores] = share_cores(plan.members)?;
        let mut store = runtime.block_on(Store::start_on(
            program,
            &borrowed(flags),
            plan.members,
            &store_cores,
        ))?;
        sched_setaffinity(None, &own_cores)?;
        if let Err(error) = run_in_real_time() {
            say(&format!("    the generator may be late: {error:#}"));
        }
        LocalSet::new().block_on(&runtime, Box::pin(drive(plan, &mut store, samples)))
    };
    let joined = std::thread::scope(|scope| scope.spawn(generator).join());
    joined
        .map_err(|_| anyhow!("the generator panicked"))?
        .with_context(|| program.name.clone())
}

/// Lets this thread, but none that it starts, take a core as soon as it wakes. With a low nice
/// value it would still wait for the end of a member's time slice, and send late.
fn run_in_real_time() -> Result<()> {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    let arguments = ["--fifo", "--reset-on-fork", "--pid", "1", &thread];
    command::stdout(Command::new("chrt").args(arguments)).map(drop)
}

/// Returns the cores of the members and those of the generator.
fn share_cores(members: usize) -> Result<[CpuSet; 2]> {
    let all = sched_getaffinity(None)?;
    if members > 1 {
        return Ok([all, all]);
    }
    let cores: Vec<usize> = (0..CpuSet::MAX_CPU)
        .filter(|&core| all.is_set(core))
        .collect();
    ensure!(
        cores.len() > 1,
        "a pinned member and the generator need two cores"
    );
    Ok([cores[cores.len() - 1], cores[0]].map(|core| {
        let mut set = CpuSet::new();
        set.set(core);
        set
    }))
}

async fn drive(plan: Plan, store: &mut Store, samples: &Samples) -> Result<Outcome> {
    let model = Model::new(plan.profile, plan.size, plan.lives, plan.seed);
    let period = plan.seconds * SECOND;
    let warm_up = (period / 10).max(WARM_UP_MIN);
    let is_pod = |action| matches!(action, Action::Pod(_) | Action::UpdatePod);
    let pods = model
        .objects_at(START + period)
        .filter(|due| is_pod(due.action))
        .count();
    let revisions: Vec<Mutex<i64>> = (0..model.slots()).map(|_| Mutex::new(0)).collect();
    let (objects, client) = (Objects::new(model, samples), store.connect(0).await?);
    let filling = wait::now();
    let filled = fill(&client, &objects, &revisions, period, START - warm_up).await;
    let compact_to = filled.context("the fill")?;
    say(&format!("    filled in {} s", filling.elapsed().as_secs()));
    let _cached = keep_cached(store, plan.profile).await;
    let traffic = Traffic::connect(store, objects, revisions).await?;

    if plan.chore == Chore::RollingRestart {
        return Box::pin(restart_under_traffic(store, &traffic, warm_up, period)).await;
    }

    let (warming, cpu_before) = (wait::now(), thread_cpu());
    let start = warming + Duration::from_micros(warm_up);
    traffic.ledger.borrow_mut().measured_from = Some(start);
    let mut kept_up = traffic.play(START - warm_up, START, warming).await?;
    let meter = Meter::start(store)?;
    let compaction =
        (plan.profile != Profile::Rest).then(|| spawn_local(timed_compaction(client, compact_to)));
    kept_up = kept_up && traffic.play(START, START + period, start).await?;
    let usage = meter.stop();
    // With the warm-up, since a generator that cannot keep up may end the run there.
    let generator_cpu = thread_share(cpu_before, warming);
    let mut compacted = None;
    if let Some(task) = compaction.filter(JoinHandle::is_finished) {
        match task.await? {
            Ok(end) => compacted = Some(end),
            Err(error) => traffic
                .ledger
                .borrow_mut()
                .fault(format!("the compaction: {error:#}")),
        }
    }
    traffic.drain().await;
    let usage = usage.await?.context("a member has ended")?;

    let (mut results, mut verdict) = judge(&traffic, kept_up, compacted);
    verdict.generator_cpu = generator_cpu;
    verdict.compaction_overran = kept_up && compacted.is_none() && plan.profile != Profile::Rest;
    if kept_up {
        let writes = traffic.ledger.borrow().latencies.writes.len();
        results.insert(0, ("members", usage.samples(store, writes)?));
    }
    if let Some(end) = compacted {
        let took = table::Samples::of(Metric::Seconds, (end - start).as_secs_f64());
        results.push(("compaction", took));
    }
    let is_busy = matches!(plan.profile, Profile::Busy | Profile::Random);
    if is_busy && plan.members == 1 && verdict.faults.is_empty() {
        let took = traffic
            .list_pods(pods)
            .await
            .context("the list of all pods")?;
        results.push((
            "list of all pods",
            table::Samples::of(Metric::Seconds, took.as_secs_f64()),
        ));
    }
    if plan.profile != Profile::Rest {
        results.push(("generator", generator_samples(&verdict)));
    }
    Ok(Outcome { results, verdict })
}

/// Plays the traffic for `period`, and beyond that until the last member has restarted.
async fn restart_under_traffic(
    store: &mut Store,
    traffic: &Rc<Traffic>,
    warm_up: u64,
    period: u64,
) -> Result<Outcome> {
    let (warming, cpu_before) = (wait::now(), thread_cpu());
    let start = warming + Duration::from_micros(warm_up);
    traffic.ledger.borrow_mut().measured_from = Some(start);
    traffic.ledger.borrow_mut().expects_restarts = true;

    let has_rolled = Cell::new(false);
    let rolling = async {
        tokio::time::sleep_until(start.into()).await;
        // The three pauses take at most half of a short run.
        store
            .roll(SOAK.min(Duration::from_micros(period / 6)))
            .await?;
        has_rolled.set(true);
        anyhow::Ok(start.elapsed())
    };
    let playing = async {
        let mut played = START + period;
        let mut kept_up = traffic.play(START - warm_up, played, warming).await?;
        while kept_up && !has_rolled.get() {
            let due = start + Duration::from_micros(played - START);
            kept_up = traffic.play(played, played + SECOND, due).await?;
            played += SECOND;
        }
        Ok(kept_up)
    };
    let (took, kept_up) = tokio::try_join!(rolling, playing)?;
    let generator_cpu = thread_share(cpu_before, warming);
    traffic.drain().await;

    let (mut results, mut verdict) = judge(traffic, kept_up, None);
    results.retain(|&(name, _)| name != WRITES_DURING_COMPACTION);
    verdict.generator_cpu = generator_cpu;
    let mut restart = table::Samples::of(Metric::Seconds, took.as_secs_f64());
    restart.set(Metric::Failed, traffic.ledger.borrow().failed_writes as f64);
    results.extend([
        ("rolling restart", restart),
        ("generator", generator_samples(&verdict)),
    ]);
    Ok(Outcome { results, verdict })
}

fn generator_samples(verdict: &Verdict) -> table::Samples {
    let mut samples = table::Samples::of(Metric::CpuShare, verdict.generator_cpu);
    samples.set(Metric::Lateness, verdict.lateness);
    samples
}

/// Locks the databases into the page cache, or says why not.
async fn keep_cached(store: &Store, profile: Profile) -> Option<ServerProcess> {
    // This profile is about a store that need not fit into memory.
    if profile == Profile::Large {
        return None;
    }
    let data_dirs: Vec<_> = store.servers().map(StoreServer::data_dir).collect();
    page_cache::lock(&data_dirs).await
}

/// Returns when the compaction ended.
async fn timed_compaction(client: Client, revision: i64) -> Result<Instant> {
    compact(client, revision).await?;
    Ok(wait::now())
}

/// Turns the ledger into figures. `compacted` is the end of the compaction.
fn judge(traffic: &Traffic, kept_up: bool, compacted: Option<Instant>) -> (Results, Verdict) {
    let ledger = traffic.ledger.borrow();
    let Latencies {
        writes,
        reads,
        events,
        lists,
        resumptions,
        lateness,
    } = &ledger.latencies;
    let writes_until = |end: Option<Instant>| -> Vec<Duration> {
        let counted = writes
            .iter()
            .filter(|(due, _)| end.is_none_or(|end| *due <= end));
        counted.map(|&(_, latency)| latency).collect()
    };
    let mut verdict = Verdict {
        faults: ledger.faults.clone(),
        ..Verdict::default()
    };
    let mut results = Results::new();
    let mut add = |name, times: Vec<Duration>| {
        let [p50, p99, max] = quantiles(times.clone());
        if !times.is_empty() {
            let mut samples = table::Samples::of(Metric::P50, p50);
            samples.set(Metric::P99, p99);
            samples.set(Metric::Max, max);
            results.push((name, samples));
        }
        verdict.slowest = verdict.slowest.max(max);
        p99
    };
    let p99 = [
        add("writes", writes_until(None)),
        add("reads", reads.clone()),
        add("events", events.clone()),
    ];
    add("consistent lists", lists.clone());
    add("resumed watchers", resumptions.clone());
    add(WRITES_DURING_COMPACTION, writes_until(compacted));
    verdict.p99 = p99;
    verdict.lateness = quantiles(lateness.clone())[1];
    if !kept_up {
        verdict.faults.insert(
            0,
            format!("the store fell {} s behind", BACKLOG_MAX.as_secs()),
        );
        // The slowest requests were never answered, or never sent.
        verdict.p99[0] = verdict.p99[0].max(milliseconds(BACKLOG_MAX));
    }
    (results, verdict)
}

/// The median, the p99 and the maximum, in milliseconds.
fn quantiles(mut times: Vec<Duration>) -> [f64; 3] {
    times.sort_unstable();
    [0.5, 0.99, 1.0].map(|share| milliseconds(quantile(&times, share)))
}

/// Reads the members' costs on a thread of its own, so that no request waits for /proc.
struct Meter {
    running: mpsc::Sender<()>,
    reader: JoinHandle<Result<Usage>>,
}

/// What the members used while a `Meter` ran.
struct Usage {
    before: Cost,
    after: Cost,
    /// Voluntary and involuntary.
    switches: [u64; 2],
    seconds: f64,
}

impl Meter {
    fn start(store: &Store) -> Result<Self> {
        let pids = store.pids()?;
        let (running, stopped) = mpsc::channel();
        let reader = tokio::task::spawn_blocking(move || {
            let mut switches = Switches::default();
            let (first, before, started) = (switches.read(&pids)?, Cost::sum(&pids)?, wait::now());
            while stopped.recv_timeout(SWITCHES_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                switches.read(&pids)?;
            }
            let last = switches.read(&pids)?;
            Ok(Usage {
                before,
                after: Cost::sum(&pids)?,
                switches: [last[0] - first[0], last[1] - first[1]],
                seconds: started.elapsed().as_secs_f64(),
            })
        });
        Ok(Self { running, reader })
    }

    /// Stops at once. The handle yields the last reading.
    fn stop(self) -> JoinHandle<Result<Usage>> {
        drop(self.running);
        self.reader
    }
}

fn thread_cpu() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// The percent of a core that this thread has used since it had used `cpu_before`.
fn thread_share(cpu_before: Duration, since: Instant) -> f64 {
    let used = thread_cpu().saturating_sub(cpu_before);
    100.0 * used.div_duration_f64(since.elapsed())
}

impl Usage {
    fn samples(&self, store: &Store, writes: usize) -> Result<table::Samples> {
        let Self {
            before,
            after,
            seconds,
            ..
        } = self;
        let [voluntary, involuntary] = self.switches.map(|count| count as f64);
        let cpu = after.cpu.saturating_sub(before.cpu).as_secs_f64();
        let mut samples = table::Samples::of(Metric::CpuShare, 100.0 * cpu / seconds);
        samples.set(Metric::WakeUps, voluntary / seconds);
        if writes > 0 {
            samples.set(Metric::Throughput, writes as f64 / seconds);
            samples.set(Metric::Switches, (voluntary + involuntary) / writes as f64);
            let written = after.written.saturating_sub(before.written);
            samples.set(Metric::WriteRate, written as f64 / MIB / seconds);
        }
        samples.set(Metric::Rss, after.rss as f64 / MIB);
        samples.set(Metric::Anonymous, after.anonymous as f64 / MIB);
        let (mut file, mut directory) = (0, 0);
        for server in store.servers() {
            file = file.max(database_bytes(&server.data_dir())?);
            directory = directory.max(directory_bytes(&server.data_dir())?);
        }
        samples.set(Metric::File, file as f64 / MIB);
        samples.set(Metric::DataDirectory, directory as f64 / MIB);
        Ok(samples)
    }
}
