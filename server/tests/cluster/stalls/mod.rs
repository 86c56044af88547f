//! Stalls or floods each thing that a member waits for, and checks that a small client is served.
//!
//! A run starts three real members on one CPU each, or on two. It causes one or two troubles that
//! never end (`plan.rs` lists them), and then stops a member. `oracle.rs` judges before and after
//! the stop. `BALLAST_STALL_SEED` repeats one run.

#![expect(clippy::print_stderr, reason = "a failed run tells its plan")]

mod clients;
mod held_lease;
mod next_leader;
mod oracle;
mod plan;
mod troubles;
mod world;

use std::ops::Range;
use std::panic::AssertUnwindSafe;

use ballast_testkit::machine::PauseMeter;
use ballast_testkit::seed;
use futures::{FutureExt, StreamExt, stream};
use rustix::process::Signal;

use plan::{ELECTION_TIMEOUT, Plan, Stop};
use world::World;

/// A term that only the plan or the machine may end.
struct SteadyTerm {
    number: u64,
    pauses: PauseMeter,
}

impl SteadyTerm {
    async fn begin(world: &World) -> Self {
        let pauses = PauseMeter::start(world.cluster.members[0].folder()).unwrap();
        let number = oracle::term(world).await;
        Self { number, pauses }
    }

    /// The members are right to elect if the machine or its real disk has stood still.
    async fn assert_lasts(self, world: &World) {
        let term = oracle::term(world).await;
        let pause = self.pauses.longest().unwrap();
        if pause < ELECTION_TIMEOUT * 2 / 3 {
            assert_eq!(
                term, self.number,
                "an election had no cause; the machine paused for {pause:?}"
            );
        }
    }
}

async fn play(world: &mut World) {
    world.prepare().await;
    let term = SteadyTerm::begin(world).await;
    for (trouble, member) in world.plan.troubles.clone() {
        troubles::begin(world, trouble, member).await;
    }

    oracle::expect_service(world, world.plan.time_min()).await;
    oracle::expect_no_wronged_client(world);
    if !world.plan.may_unseat_first_leader() {
        term.assert_lasts(world).await;
    }

    let (term, leader) = (SteadyTerm::begin(world).await, oracle::leader(world).await);
    let (stopped, stop) = world.plan.stop(leader);
    match stop {
        Stop::Kill => world.cluster.members[stopped].kill(),
        Stop::Terminate => world.cluster.members[stopped].signal(Signal::TERM),
    }
    world.stopped = Some(stopped);

    oracle::expect_service(world, std::time::Duration::ZERO).await;
    if stopped != leader && world.plan.disabled() != Some(leader) {
        term.assert_lasts(world).await;
    }
    if stop == Stop::Terminate {
        world.cluster.members[stopped].wait_exit().await;
    }
}

/// Returns the seed if the run has failed.
async fn run(seed: u64) -> Option<u64> {
    let mut world = World::new(Plan::draw(seed));
    let outcome = AssertUnwindSafe(play(&mut world)).catch_unwind().await;
    if outcome.is_err() {
        eprintln!("BALLAST_STALL_SEED={seed} has failed:\n{}", world.story());
    }
    outcome.err().map(|_| seed)
}

async fn run_all(seeds: Range<u64>, at_once: usize) {
    let seeds = number("BALLAST_STALL_SEED").map_or(seeds, |seed| seed..seed + 1);
    let runtime = tokio::runtime::Handle::current();
    // A run blocks while it reads logs and makes keys, so each has a thread.
    let runs = stream::iter(seeds).map(|seed| {
        let runtime = runtime.clone();
        tokio::task::spawn_blocking(move || runtime.block_on(run(seed)))
    });

    let outcomes: Vec<_> = runs.buffer_unordered(at_once).collect().await;
    let failed: Vec<u64> = outcomes.into_iter().filter_map(Result::unwrap).collect();
    assert!(failed.is_empty(), "these seeds have failed: {failed:?}");
}

fn number(variable: &str) -> Option<u64> {
    Some(std::env::var(variable).ok()?.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_few_troubles_hold_up_no_small_client() {
    run_all(seed::several(0..2), 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes long; `make stalls` runs it"]
async fn many_troubles_hold_up_no_small_client() {
    let first = number("BALLAST_STALL_FIRST").unwrap_or_else(|| seed::or(0));
    let count = number("BALLAST_STALL_RUNS").unwrap_or(200);
    let at_once = 1 + std::thread::available_parallelism().unwrap().get();
    run_all(first..first + count, at_once).await;
}
