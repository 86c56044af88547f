//! Runs the hosts, clients and faults of one seed, and checks the final state.
//!
//! ```text
//! load with faults -> load only -> members converge -> check -> all crash -> check files
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use ballast_api::MemberId;
use ballast_api::etcdserverpb::Member;
use ballast_server::consensus::raft::RaftStatus;
use ballast_server::node::Ending;
use ballast_storage::check::{self, Problems};
use ballast_storage::wal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use turmoil::{Builder, Sim};

use crate::churn;
use crate::clients::{self, Shared};
use crate::clock;
use crate::faults::Faults;
use crate::findings::Findings;
use crate::links::Link;
use crate::member::{AdminRequest, Machine, Site, id_of, member_entry, name_of};

const TICK: Duration = Duration::from_millis(4);
/// The minimum and maximum one-way latency.
pub(crate) type Latency = (Duration, Duration);
pub(crate) const NEAR: Latency = (Duration::ZERO, Duration::from_millis(20));
/// A round trip takes most of a heartbeat interval.
const FAR: Latency = (Duration::from_millis(35), Duration::from_millis(40));
/// The limit on in-flight segments per connection.
const TCP_CAPACITY: usize = 1024;
const CLIENTS: usize = 3;
/// How long faults are injected, and how long the load continues afterwards.
const FAULTS: Duration = Duration::from_secs(14);
pub(crate) const CALM: Duration = Duration::from_secs(3);
/// How long a cluster is observed without load or faults.
const QUIET: Duration = Duration::from_secs(10);
/// How long the clients may take to write enough entries beside a hung disk.
const FILL_TIMEOUT: Duration = Duration::from_secs(300);
/// How long the members may take to converge.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a run.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) trace: Vec<String>,
    pub(crate) violations: Vec<String>,
    pub(crate) counts: Counts,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Counts {
    pub(crate) members: usize,
    pub(crate) requests: usize,
    pub(crate) answered: usize,
    pub(crate) terms: usize,
    pub(crate) crashes: usize,
    pub(crate) snapshots: usize,
    pub(crate) grown: usize,
    pub(crate) churn: churn::Tally,
}

impl Outcome {
    /// A hash of the trace.
    pub(crate) fn digest(&self) -> String {
        let mut sha = Sha256::new();
        for line in &self.trace {
            sha.update(line);
            sha.update("\n");
        }
        hex::encode(&sha.finalize()[..8])
    }
}

/// A member's view: the leader, the term, whether it leads, and whether it is a learner.
type View = (Option<MemberId>, u64, bool, bool);

pub(crate) struct World {
    sim: Sim<'static>,
    pub(crate) site: Arc<Site>,
    folder: tempfile::TempDir,
    machines: Vec<Arc<Machine>>,
    founders: usize,
    voters: BTreeSet<usize>,
    /// Crashed members that have not been restarted.
    down: BTreeSet<usize>,
    removed: BTreeSet<usize>,
    views: Vec<View>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) findings: Arc<Findings>,
    counts: Counts,
}

/// Call this once per process, on a thread whose randomness is seeded.
pub(crate) fn run(seed: u64) -> Outcome {
    let mut rng = StdRng::seed_from_u64(seed);
    let founders = if rng.random_bool(0.7) { 3 } else { 5 };
    let grows = rng.random_bool(0.4);
    let site = Site {
        lease_reads: seed.is_multiple_of(2),
        flags: churn::FLAGS.map(str::to_owned).to_vec(),
        ..Site::new(seed)
    };
    let mut world = World::at(site, founders, NEAR);
    world.churn();
    let mut faults = Faults::new(rng, grows);
    let result = world.run_phases(&mut faults);
    world.counts.grown = usize::from(faults.has_grown());
    world.outcome(result)
}

/// Runs an idle cluster with high latency. Returns the number of terms with a leader before and
/// after the idle period.
pub(crate) fn idle_with_high_latency(seed: u64) -> Result<[usize; 2], String> {
    let mut world = World::new(seed, 3, FAR);
    world.run_for(CALM)?;
    world.shared.stop.store(true, Ordering::Relaxed);
    world.run_for(CALM)?;
    let before = world.findings.terms();
    world.run_for(QUIET)?;
    Ok([before, world.findings.terms()])
}

/// Hangs a follower's disk, and runs until the leader has purged `entries`. Returns the most
/// entries that the leader kept before it gave the follower up.
///
/// What it keeps later is no measure, because a snapshot holds the log for a time on purpose.
pub(crate) fn retained_log_with_hung_follower(seed: u64, entries: u64) -> Result<u64, String> {
    let mut world = World::new(seed, 3, NEAR);
    world.run_for(CALM)?;
    let leader = world.leader().ok_or("no leader")?;
    world.hang_disk((leader + 1) % 3, true);
    // Requests to the hung member would only wait.
    *world.shared.members.lock() = vec![name_of(leader)];

    let mut hung_at = None;
    let mut most_kept = 0;
    loop {
        world.step()?;
        if world.now() > FILL_TIMEOUT {
            return Err(format!("too little was purged: {}", world.statuses()));
        }
        let Some(leader) = world.leader() else {
            continue;
        };
        let running = world.machines[leader].running.lock();
        let Some(context) = &*running else { continue };

        let last = context.raft.status().last_index;
        let purged = context.raft.log.purged().index;
        if purged <= *hung_at.get_or_insert(last) {
            most_kept = most_kept.max(last - purged);
        }
        if purged >= entries {
            return Ok(most_kept);
        }
    }
}

/// Hangs the leader's disk. Returns the time until another member leads and has committed an entry.
pub(crate) fn failover_time_with_hung_leader(seed: u64) -> Result<Duration, String> {
    let mut world = World::new(seed, 3, NEAR);
    world.run_for(CALM)?;
    let leader = world.leader().ok_or("no leader")?;
    world.hang_disk(leader, true);
    let (began, terms) = (world.now(), world.findings.terms());
    while world.findings.terms() == terms {
        world.step()?;
        if world.now() > began + SETTLE_TIMEOUT {
            return Err(format!("no new leader was elected: {}", world.statuses()));
        }
    }
    Ok(world.now().saturating_sub(began))
}

impl World {
    pub(crate) fn new(seed: u64, founders: usize, latency: Latency) -> Self {
        Self::at(Site::new(seed), founders, latency)
    }

    pub(crate) fn at(site: Site, founders: usize, (latency_min, latency_max): Latency) -> Self {
        let seed = site.seed;
        let sim = Builder::new()
            .rng_seed(seed)
            .epoch(UNIX_EPOCH)
            .tick_duration(TICK)
            .min_message_latency(latency_min)
            .max_message_latency(latency_max)
            .tcp_capacity(TCP_CAPACITY)
            .simulation_duration(Duration::from_secs(3600))
            .enable_random_order()
            .build();
        // The simulated disk decides what is durable, so the files can live in memory.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let mut world = Self {
            sim,
            site: Arc::new(site),
            folder: folder.unwrap(),
            machines: Vec::new(),
            founders,
            voters: BTreeSet::new(),
            down: BTreeSet::new(),
            removed: BTreeSet::new(),
            views: Vec::new(),
            shared: Arc::default(),
            findings: Arc::default(),
            counts: Counts::default(),
        };
        let members: Vec<Member> = (0..founders).map(member_entry).collect();
        for number in 0..founders {
            world.add(number, members.clone(), true);
            world.add_voter(number);
        }
        for number in 0..CLIENTS {
            let (shared, findings) = (Arc::clone(&world.shared), Arc::clone(&world.findings));
            let client = clients::run(number, seed, shared, findings);
            world.sim.client(format!("c{number}"), client);
        }
        world
    }

    /// Adds the clients that watch, compact, defragment and use leases.
    fn churn(&mut self) {
        let (shared, findings) = (Arc::clone(&self.shared), Arc::clone(&self.findings));
        let clients = churn::run(self.site.seed, shared, findings);
        self.sim.client(churn::HOST, clients);
    }

    /// Adds a client that keeps a lease alive. The members must have a leader.
    pub(crate) fn keep_a_lease(&mut self) {
        let (shared, findings) = (Arc::clone(&self.shared), Arc::clone(&self.findings));
        let client = crate::lease::run(self.site.seed, shared, findings);
        self.sim.client("lease", client);
    }

    pub(crate) fn outcome(self, result: Result<(), String>) -> Outcome {
        if let Err(error) = result {
            self.findings.violated(error);
        }
        let (requests, answered) = self.shared.history.counts();
        let counts = Counts {
            members: self.founders,
            requests,
            answered,
            terms: self.findings.terms(),
            churn: *self.shared.churn.lock(),
            ..self.counts
        };
        let (trace, violations) = self.findings.take();
        Outcome {
            seed: self.site.seed,
            trace,
            violations,
            counts,
        }
    }

    fn add(&mut self, number: usize, known: Vec<Member>, founds: bool) {
        let dir = self.folder.path().join(name_of(number));
        let machine = Machine::new(number, known, founds, dir, &self.site, &self.findings);
        let runs = Arc::clone(&machine);
        self.sim
            .host(name_of(number), move || Arc::clone(&runs).run());
        self.machines.push(machine);
        self.views.push(View::default());
    }

    fn run_phases(&mut self, faults: &mut Faults) -> Result<(), String> {
        while self.now() < FAULTS {
            self.step()?;
            faults.tick(self);
        }
        faults.end(self);
        let until = self.now() + CALM;
        while self.now() < until {
            self.step()?;
            faults.tick_without_faults(self);
        }
        self.settle_and_verify()
    }

    /// Stops the clients, waits until the members agree, and checks the history and the files.
    pub(crate) fn settle_and_verify(&mut self) -> Result<(), String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let until = self.now() + SETTLE_TIMEOUT;
        while !(self.step()? && self.is_settled()) {
            self.drop_removed();
            if self.now() > until {
                return Err(format!("the members did not converge: {}", self.statuses()));
            }
        }
        self.verify();
        self.verify_after_power_cut();
        Ok(())
    }

    pub(crate) fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let until = self.now() + time;
        while self.now() < until {
            self.step()?;
        }
        Ok(())
    }

    pub(crate) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Advances one tick. Returns true once all clients have finished.
    pub(crate) fn step(&mut self) -> Result<bool, String> {
        let ended = clock::step(&mut self.sim).map_err(|error| error.to_string())?;
        self.observe();
        if self.findings.is_violated() {
            return Err("the run stopped at the first violation".to_owned());
        }
        Ok(ended)
    }

    pub(crate) fn note(&self, line: impl AsRef<str>) {
        let at = self.now().as_micros();
        self.findings.note(format!("{at} {}", line.as_ref()));
    }

    /// Records leadership changes, and handles members that have stopped.
    fn observe(&mut self) {
        for number in 0..self.machines.len() {
            let machine = Arc::clone(&self.machines[number]);
            if let Some(context) = &*machine.running.lock() {
                let RaftStatus {
                    leader,
                    term,
                    is_learner,
                    ..
                } = context.raft.status();
                let leads = context.raft.is_leader();
                let view = (leader, term, leads, is_learner);
                if self.views[number] != view {
                    self.views[number] = view;
                    self.note(format!(
                        "{} sees {leader:?} lead in term {term}, leads {leads}, learns {is_learner}",
                        machine.name
                    ));
                }
                if leads {
                    self.findings.leads(&machine.name, term);
                }
            }
            let ended = machine.ended.lock().take();
            match ended {
                None => {}
                Some(Ok(Ending::Restart { .. })) => {
                    self.note(format!("{} restarts to open a snapshot", machine.name));
                    self.counts.snapshots += 1;
                    self.end_process(number, false);
                    self.sim.bounce(machine.name.as_str());
                }
                Some(Ok(Ending::Removed)) => {
                    self.removed(number);
                    self.end_process(number, false);
                }
                Some(ended) => {
                    self.findings
                        .violated(format!("{} failed: {ended:?}", machine.name));
                }
            }
        }
    }

    // Operations for `faults.rs`.

    /// The number of initial members, which are numbered from 0.
    pub(crate) fn founders(&self) -> usize {
        self.founders
    }

    /// The voters.
    pub(crate) fn members(&self) -> Vec<usize> {
        self.voters.iter().copied().collect()
    }

    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |machine: &&Arc<Machine>| {
            let running = machine.running.lock();
            running
                .as_ref()
                .is_some_and(|context| context.raft.is_leader())
        };
        self.machines
            .iter()
            .find(leads)
            .map(|machine| machine.number)
    }

    /// The entry for member `number` in the member list of member `of`.
    pub(crate) fn entry(&self, of: usize, number: usize) -> Option<Member> {
        let running = self.machines[of].running.lock();
        running.as_ref()?.cluster.member(id_of(number))
    }

    /// How many entries a member lags behind the leader.
    pub(crate) fn lag(&self, leader: usize, number: usize) -> Option<u64> {
        let running = self.machines[leader].running.lock();
        let (matched, last) = running.as_ref()?.raft.roster.progress_of(id_of(number))?;
        (matched > 0).then(|| last.saturating_sub(matched))
    }

    pub(crate) fn request(&self, number: usize, request: AdminRequest) {
        self.machines[number].request(request);
    }

    pub(crate) fn pairs(&self) -> Vec<(usize, usize)> {
        let count = self.machines.len();
        (0..count)
            .flat_map(|one| (one + 1..count).map(move |other| (one, other)))
            .collect()
    }

    pub(crate) fn partition(&self, one: usize, other: usize) {
        self.sim.partition(name_of(one), name_of(other));
    }

    pub(crate) fn partition_one_way(&self, from: usize, to: usize) {
        self.sim.partition_oneway(name_of(from), name_of(to));
    }

    pub(crate) fn hold(&self, one: usize, other: usize) {
        self.sim.hold(name_of(one), name_of(other));
    }

    pub(crate) fn release(&self, one: usize, other: usize) {
        self.sim.release(name_of(one), name_of(other));
    }

    pub(crate) fn repair(&self, one: usize, other: usize) {
        self.sim.repair(name_of(one), name_of(other));
    }

    pub(crate) fn slow_disk(&self, number: usize, is_slow: bool) {
        self.machines[number].disk_speed.lock().is_slow = is_slow;
    }

    pub(crate) fn hang_disk(&self, number: usize, hangs: bool) {
        self.machines[number].disk_speed.lock().hangs = hangs;
    }

    pub(crate) fn set_sync_time(&self, number: usize, sync: Option<Duration>) {
        self.machines[number].disk_speed.lock().sync = sync;
    }

    pub(crate) fn set_round_trip(&self, one: usize, other: usize, time: Duration) {
        (self.sim).set_link_latency(name_of(one), name_of(other), time / 2);
    }

    pub(crate) fn set_link(&self, from: usize, link: Link) {
        let links = self.site.links.as_ref().expect("the site has links");
        links.lock().insert(name_of(from), link);
    }

    /// The highest term of a running member.
    pub(crate) fn term(&self) -> u64 {
        self.views.iter().map(|view| view.1).max().unwrap_or(0)
    }

    /// Crashes a member. With `silently`, its peers and clients do not see their connections close.
    pub(crate) fn crash(&mut self, number: usize, silently: bool) {
        self.counts.crashes += 1;
        self.down.insert(number);
        self.end_process(number, silently);
    }

    fn end_process(&mut self, number: usize, silently: bool) {
        self.views[number] = View::default();
        self.machines[number].detach();
        let others: Vec<String> = (0..self.machines.len())
            .filter(|other| *other != number)
            .map(name_of)
            .chain((0..CLIENTS).map(|client| format!("c{client}")))
            .collect();
        for other in others.iter().filter(|_| silently) {
            self.sim.partition(name_of(number), other.as_str());
        }
        self.sim.crash(name_of(number));
        for other in others.iter().filter(|_| silently) {
            self.sim.repair(name_of(number), other.as_str());
        }
    }

    pub(crate) fn start(&mut self, number: usize) {
        if self.down.remove(&number) && !self.removed.contains(&number) {
            self.sim.bounce(name_of(number));
        }
    }

    /// Starts a member that was added.
    pub(crate) fn join(&mut self, number: usize) {
        let known = self.voters.iter().copied().map(member_entry).collect();
        self.add(number, known, false);
    }

    pub(crate) fn add_voter(&mut self, number: usize) {
        self.voters.insert(number);
        self.shared.members.lock().push(name_of(number));
    }

    pub(crate) fn removed(&mut self, number: usize) {
        self.removed.insert(number);
        self.voters.remove(&number);
        self.shared
            .members
            .lock()
            .retain(|name| *name != name_of(number));
    }

    // The checks at the end of a run.

    fn current_machines(&self) -> impl Iterator<Item = &Arc<Machine>> {
        self.machines
            .iter()
            .filter(|machine| !self.removed.contains(&machine.number))
    }

    /// Uses the leader's list, because a removed member may never learn of its removal.
    fn drop_removed(&mut self) {
        let Some(leader) = self.leader() else { return };
        let running = self.machines[leader].running.lock().clone();
        let Some(context) = running else { return };
        for number in 0..self.machines.len() {
            if context.cluster.is_removed(id_of(number)) {
                self.removed(number);
            }
        }
    }

    /// Whether all members have applied and persisted the whole log, and it ends at the same index.
    fn is_settled(&self) -> bool {
        let mut indexes = BTreeSet::new();
        for machine in self.current_machines() {
            let running = machine.running.lock();
            let Some(context) = &*running else {
                return false;
            };
            let status = context.raft.status();
            let durable = context.store.durable().index;
            indexes.extend([status.last_index, status.applied_index, durable]);
        }
        indexes.len() == 1
    }

    pub(crate) fn statuses(&self) -> String {
        let lines = self.current_machines().map(|machine| {
            let running = machine.running.lock();
            let status = running.as_ref().map(|context| context.raft.status());
            format!("{}: {status:?}", machine.name)
        });
        lines.collect::<Vec<_>>().join(", ")
    }

    /// Compares the clients' history, and each member's data, with what follows from the log.
    fn verify(&self) {
        let expected = self.findings.expected();
        for violation in &expected.reference.violations {
            self.findings.violated(violation);
        }
        self.shared
            .history
            .verify(&expected.reference, &self.findings);

        for machine in self.current_machines() {
            let running = machine.running.lock();
            let Some(context) = &*running else { continue };
            if let Err(violation) = expected.verify(&context.store) {
                self.findings
                    .violated(format!("on {}, {violation}", machine.name));
            }
        }
    }

    /// Crashes all members. Each log and database must be intact and consistent with each other,
    /// and the logs must agree on the term at every index.
    fn verify_after_power_cut(&mut self) {
        for number in 0..self.machines.len() {
            self.end_process(number, true);
        }
        let mut logs = Vec::new();
        for machine in self.current_machines() {
            let mut problems = Problems::default();
            let database = check::database(&machine.dir.join("member/db"), &mut problems);
            let log = wal::inspect(&machine.dir.join("member/wal"));
            match (database, log) {
                (Ok(database), Ok(Some(log))) => {
                    check::log_matches_database(&database, &log, &mut problems);
                    logs.push(log);
                }
                (database, log) => problems.add(format!("{:?} {:?}", database.err(), log.err())),
            }
            for problem in problems.messages {
                self.findings.violated(problem);
            }
        }
        for (one, other) in self.pairs() {
            let (Some(one), Some(other)) = (logs.get(one), logs.get(other)) else {
                continue;
            };
            for index in 1..=one.last.index.min(other.last.index) {
                let terms = (one.term_of(index), other.term_of(index));
                if let (Some(a), Some(b)) = terms
                    && a != b
                {
                    self.findings.violated(format!(
                        "{} and {} have entry {index} of term {a} and {b}",
                        one.dir.display(),
                        other.dir.display()
                    ));
                }
            }
        }
    }
}
