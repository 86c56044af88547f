//! Deterministic simulation: real members on one thread, in an order that follows from a seed.
//!
//! | file | job |
//! |---|---|
//! | `run.rs` | one run, from its start to the final checks |
//! | `member.rs` | a member's machine |
//! | `process.rs` | a member's process, which is the server's own `node` |
//! | `clock.rs` | the wall clock |
//! | `disk.rs` | when the log and the database are written |
//! | `turns.rs` | when a compaction takes its next step |
//! | `net.rs` | connections over turmoil's TCP |
//! | `links.rs` | thin links, and those with a wrong MTU |
//! | `clients.rs` | the load of single keys |
//! | `churn/` | the load of watchers, compactions, defragmentations and leases |
//! | `lease.rs` | a lease that is kept alive |
//! | `faults.rs` | the schedule of faults |
//! | `slow.rs` | one run on slow machines, which must serve throughout |
//! | `service.rs` | single faults that last, during which requests must be served |
//! | `administrator/` | one history of wiped, copied and restored disks |
//! | `findings.rs` | the trace, and Raft's safety properties |
//! | `history.rs` | linearizability |
//! | `expected.rs` | the events and the data that follow from the log |
//!
//! | variable | effect |
//! |---|---|
//! | `BALLAST_SIM_SEED=7` | runs only this seed, and prints its full trace on failure |
//! | `BALLAST_SIM_SEEDS=500` | runs this many seeds from the one that `BALLAST_SEED` chooses |
//! | `BALLAST_SIM_LOG=info` | prints the members' logs, unless the trace has them already |
//!
//! The network, the clock and the timing of disk writes are simulated. `ballast_seeded` seeds all
//! other randomness: openraft's, `select!`'s and that of hash maps. Some of it also depends on
//! process-wide counters, so each run has its own process.
//!
//! Each member is the server's own `node`, started from flags. A run is of one of three kinds:
//! faults of machines and links, slow machines, or an administrator's mistakes with the data.
//!
//! Not here: torn writes (`fault_power_cut`), and requests or crashes during a defragmentation,
//! which takes no simulated time (`server/storage/src/mvcc/defrag.rs`).

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the test prints seeds and traces"
)]

mod administrator;
mod churn;
mod clients;
mod clock;
mod disk;
mod expected;
mod faults;
mod findings;
mod history;
mod lease;
mod links;
mod member;
mod net;
mod process;
mod run;
mod service;
mod slow;
mod turns;

use std::num::NonZero;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use ballast_testkit::seed;
use run::{Counts, Outcome};

/// How many trace lines are printed for a failed run.
const LINES_MAX: usize = 60;
/// The default seeds are fixed, so that `make check` is repeatable.
const SEEDS: Range<u64> = 1..4;
const SLOW_SEEDS: Range<u64> = 1..3;
/// One history with kubeadm's flags, one with the defaults, and one with the operator's.
const ADMINISTRATOR_SEEDS: Range<u64> = 23..26;
const MORE_SLOW_SEEDS: Range<u64> = 3..25;
/// This many runs are expected to cover every kind of event.
const FULL_COVERAGE_RUNS: usize = 20;
/// A run takes seconds. This ends one that hangs.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
/// The variables that pass a child process its kind, its seed and the file for its outcome.
const KIND_OF_RUN: &str = "BALLAST_SIM_KIND";
const SEED_OF_RUN: &str = "BALLAST_SIM_RUN";
const FILE_OF_RUN: &str = "BALLAST_SIM_FILE";

#[derive(Clone, Copy, Debug)]
enum Kind {
    Faults,
    Slow,
    Administrator,
}

/// Runs one seed in a child process.
fn simulate(kind: Kind, seed: u64) -> Outcome {
    let file = tempfile::NamedTempFile::new().unwrap();
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "a_child_process_runs_its_seed", "--nocapture"])
        .env(KIND_OF_RUN, (kind as u64).to_string())
        .env(SEED_OF_RUN, seed.to_string())
        .env(FILE_OF_RUN, file.path())
        // A history makes many errors while it waits, and a backtrace for each is costly.
        .env("RUST_LIB_BACKTRACE", "0")
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success(), "the process of seed {seed}: {status}");
    serde_json::from_slice(&std::fs::read(file.path()).unwrap()).unwrap()
}

/// The entry point of the child that [`simulate`] starts. Does nothing in any other process.
#[test]
fn a_child_process_runs_its_seed() {
    let Some(seed) = from_environment(SEED_OF_RUN) else {
        return;
    };
    let keeps_logs = from_environment(KIND_OF_RUN) == Some(Kind::Administrator as u64);
    if !keeps_logs && let Ok(filter) = std::env::var("BALLAST_SIM_LOG") {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(std::io::stderr)
            .without_time()
            .init();
    }
    std::thread::spawn(move || {
        std::thread::sleep(RUN_TIMEOUT);
        eprintln!("seed {seed} timed out");
        std::process::exit(1);
    });
    // A panic in a task would look like one more crash of its member.
    ballast_server::exit_on_broken_invariant();
    let running = std::thread::spawn(move || {
        ballast_seeded::seed_thread(seed);
        match from_environment(KIND_OF_RUN) {
            Some(kind) if kind == Kind::Slow as u64 => slow::run(seed),
            Some(kind) if kind == Kind::Administrator as u64 => administrator::run(seed),
            _ => run::run(seed),
        }
    });
    let outcome = serde_json::to_vec(&running.join().unwrap()).unwrap();
    std::fs::write(std::env::var_os(FILE_OF_RUN).unwrap(), outcome).unwrap();
}

fn from_environment(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
    )
}

/// Runs the seeds in parallel, one per core.
fn simulate_all(kind: Kind, seeds: &[u64]) -> Vec<Outcome> {
    let next = AtomicUsize::new(0);
    let outcomes = Mutex::new(Vec::new());
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let outcome = simulate(kind, *seed);
                    println!("seed {seed}: {} {:?}", outcome.digest(), outcome.counts);
                    outcomes.lock().unwrap().push(outcome);
                }
            });
        }
    });
    outcomes.into_inner().unwrap()
}

#[test]
fn the_cluster_stays_linearizable_under_faults() {
    let outcomes = simulate_and_judge(Kind::Faults, SEEDS);
    if from_environment("BALLAST_SIM_SEED").is_none() {
        assert_coverage(&outcomes);
    }
}

#[test]
fn an_administrators_mistakes_give_one_answer_and_lose_nothing() {
    simulate_and_judge(Kind::Administrator, ADMINISTRATOR_SEEDS);
}

/// This history restores two of five members under a new token, and then replaces one after the
/// other. The first must not join the second.
#[test]
fn an_added_member_joins_the_cluster_that_added_it_and_not_a_restored_member() {
    let outcome = simulate(Kind::Administrator, 40);
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// This history restores one member of a store whose origin is unknown, and removes it while it
/// asks the leader about that origin.
#[test]
fn a_leader_does_not_take_the_removal_of_a_restored_member_for_its_own() {
    let outcome = simulate(Kind::Administrator, 1004);
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// In this history the followers acknowledge a write that their leader has yet to write. The
/// members then stop, and the leader's directory is restored.
#[test]
fn a_leader_that_stops_has_written_what_its_followers_acknowledged() {
    let outcome = simulate(Kind::Administrator, 270_285_210);
    assert_eq!(outcome.violations, Vec::<String>::new());
}

#[test]
fn a_slow_majority_keeps_its_leader_serves_and_replaces_a_dead_leader() {
    simulate_and_judge(Kind::Slow, SLOW_SEEDS);
}

#[test]
#[ignore = "takes long; `make sim-slow` runs it"]
fn more_slow_majorities_serve() {
    simulate_and_judge(Kind::Slow, MORE_SLOW_SEEDS);
}

/// Runs the seeds that the variables ask for, or else the usual ones. None may have a violation.
fn simulate_and_judge(kind: Kind, usual: Range<u64>) -> Vec<Outcome> {
    let one = from_environment("BALLAST_SIM_SEED");
    let seeds = match (one, from_environment("BALLAST_SIM_SEEDS")) {
        (Some(seed), _) => vec![seed],
        (None, Some(count)) => seed::several(usual.start..usual.start + count).collect(),
        (None, None) => seed::several(usual).collect(),
    };
    println!("seeds {} to {}", seeds[0], seeds[seeds.len() - 1]);
    let outcomes = simulate_all(kind, &seeds);
    let mut bad = Vec::new();
    for outcome in outcomes
        .iter()
        .filter(|outcome| !outcome.violations.is_empty())
    {
        let skipped = match one {
            Some(_) => 0,
            None => outcome.trace.len().saturating_sub(LINES_MAX),
        };
        println!("seed {}, the trace from line {skipped}:", outcome.seed);
        for line in &outcome.trace[skipped..] {
            println!("  {line}");
        }
        bad.push(format!(
            "BALLAST_SIM_SEED={}: {}",
            outcome.seed,
            outcome.violations.join("; ")
        ));
    }
    assert!(bad.is_empty(), "{}", bad.join("\n"));
    outcomes
}

/// Guards against a simulation that passes because nothing happened in it.
fn assert_coverage(outcomes: &[Outcome]) {
    let sum = |count: fn(&Counts) -> usize| -> usize {
        outcomes.iter().map(|outcome| count(&outcome.counts)).sum()
    };
    let runs = outcomes.len();
    let (requests, answered) = (sum(|c| c.requests), sum(|c| c.answered));
    assert!(answered > 100 * runs, "{answered} of {requests} answered");
    assert!(sum(|c| c.terms) > runs, "too few elections");
    assert!(sum(|c| c.crashes) > runs, "too few crashes");
    assert!(sum(|c| c.churn.events) > 30 * runs, "too few events");
    assert!(sum(|c| c.churn.compactions) > runs, "too few compactions");
    assert!(sum(|c| c.churn.ended_leases) > runs, "too few leases ended");
    if runs >= FULL_COVERAGE_RUNS {
        assert!(sum(|c| c.snapshots) > 0, "no member needed a snapshot");
        assert!(sum(|c| c.grown) > 0, "no membership change completed");
        assert!(sum(|c| c.churn.overtaken) > 0, "no watcher was compacted");
        assert!(sum(|c| c.churn.defragmentations) > 0, "no defragmentation");
        let sizes = [3, 5].map(|size| outcomes.iter().any(|o| o.counts.members == size));
        assert_eq!(sizes, [true, true], "three and five members");
    }
}

#[test]
fn a_quiet_group_keeps_its_leader_when_a_round_trip_takes_most_of_a_heartbeat() {
    ballast_seeded::seed_thread(1);
    let [before, after] = run::idle_with_high_latency(1).unwrap();
    assert!(before > 0, "no leader was elected");
    assert_eq!(before, after, "there was another election");
}

/// The member still answers everything except appends. The leader may keep five times the snapshot
/// count of 60, plus the catch-up entries; the bound allows nine times.
#[test]
fn a_member_whose_disk_hangs_does_not_keep_the_leaders_log() {
    ballast_seeded::seed_thread(2);
    let kept = run::retained_log_with_hung_follower(2, 600).unwrap();
    assert!(kept < 540, "{kept} entries are kept");
}

#[test]
fn a_leader_whose_disk_hangs_is_succeeded_within_two_election_timeouts() {
    ballast_seeded::seed_thread(3);
    let took = run::failover_time_with_hung_leader(3).unwrap();
    assert!(took < 2 * member::ELECTION, "{took:?}");
}

/// Otherwise a printed seed would not reproduce a failure.
#[test]
fn the_same_seed_gives_the_same_trace() {
    let once = simulate_twice(Kind::Faults, 7);
    let churn = once.counts.churn;
    assert!(churn.events > 0 && churn.compactions > 0, "{churn:?}");
    let other = simulate(Kind::Faults, 8);
    assert_ne!(once.digest(), other.digest());
}

/// The trace has every line of the members' logs. This history restores two different backups.
#[test]
fn the_same_seed_gives_the_same_history_of_an_administrator() {
    let seed = from_environment("BALLAST_SIM_SEED").unwrap_or(17);
    simulate_twice(Kind::Administrator, seed);
}

/// Returns the outcome, which must be the same both times.
fn simulate_twice(kind: Kind, seed: u64) -> Outcome {
    let [once, again]: [Outcome; 2] = simulate_all(kind, &[seed, seed]).try_into().unwrap();
    for (line, (one, two)) in once.trace.iter().zip(&again.trace).enumerate() {
        assert_eq!(one, two, "line {line}");
    }
    assert_eq!(once.digest(), again.digest());
    once
}
