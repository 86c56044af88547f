//! Runs random histories: a store, a few moves of the adversary, and then time to converge.
//!
//! `BALLAST_HISTORIES` sets their number, and `BALLAST_SIM_SEED` prints the trace of one.

#![expect(
    clippy::print_stdout,
    reason = "the totals and the trace are for the reader"
)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::LazyLock;
use std::thread;

use ballast_api::ballast::v1::mismatch::Kind;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::Step;
use rand::prelude::*;
use serde_json::json;

use crate::adversary::FAULTS;
use crate::model::World;
use crate::model::restore::bootstrap;
use crate::{accounts, deletion, in_place, moves, obstacles};

const HISTORIES: u64 = 100;
/// A run of this many, as by `make histories`, must reach every kind of step.
const FULL_RUN: u64 = 10_000;
/// A thread stops after this many failed histories. The shortest of each kind is printed.
const FAILURES_MAX: usize = 5;

/// What a full run must reach, in the terms of `kind`.
const KINDS: &[&str] = &[
    "AddLearner",
    "ApplyDisruptionBudget",
    "ApplyService",
    "CheckUpdate",
    "Compact",
    "ConfirmLeader",
    "CreateBackup",
    "CreatePod Existing",
    "CreatePod Joining",
    "CreatePod New",
    "CreatePod stable",
    "CreateVolume",
    "Defragment NoSpace",
    "Defragment Requested",
    "Defragment Rule",
    "DeleteHelperPod",
    "DeletePod Abandoned",
    "DeletePod DiskFull",
    "DeletePod Fenced",
    "DeletePod Hibernation",
    "DeletePod OutOfDate",
    "DeletePod Removed",
    "DeletePod Terminated",
    "DeleteSecret",
    "DeleteVolume",
    "DisarmCorrupt",
    "DisarmNoSpace",
    "IssueCertificate",
    "LabelPod",
    "MarkVolume",
    "MoveLeader",
    "PromoteLearner",
    "RecordProgress",
    "RecordRestore",
    "RestorePod",
    "RetainVolume",
    "RetireAuthority",
    "SetPeerURL",
    "SetVolumeOwner",
    "TrustAuthority",
    "UpdateSecret",
    "UpdateVolume",
    "its data differs from the majority's",
    "its data is damaged",
    "its replacement was requested",
    "its volume came back empty",
    "its volume does not match spec.storage",
    "its volume is being deleted",
    "its volume is gone",
    "the learner is no longer needed",
    "the learner makes no progress",
    "the learner needs another volume",
    "the node of its volume no longer exists",
    "the store is scaled down",
];

/// The stores that histories start from. Most are already running, which saves their creation.
static STARTS: LazyLock<Vec<World>> = LazyLock::new(|| {
    let mut all = Vec::new();
    for mode in ["Enabled", "Disabled"] {
        for (index, replicas) in [1, 3, 1, 1, 2, 3, 3, 3, 3, 5].into_iter().enumerate() {
            let backup = json!({ "storage": { "pvc": { "claimName": "backups" } } });
            let mut world = World::new(json!({
                "replicas": replicas,
                "tls": { "mode": mode, "overlapSeconds": 30 },
                "update": { "strategy": if index % 2 == 0 { "Rolling" } else { "Surge" } },
                "quota": if index % 3 == 0 { "60%" } else { "2Gi" },
                "resources": { "limits": { "memory": "1Gi" } },
                "storage": { "storageClassName": (index == 7).then_some("offline") },
                "bootstrap": (index % 4 == 1).then(|| bootstrap("first.db")),
                "backup": (index % 4 == 2).then_some(backup),
            }));
            if index >= 2 {
                world.run();
                world.steps.clear();
                world.operator.passes = 0;
            }
            all.push(world);
        }
    }
    all
});

type Play = fn(&mut World);

fn history(play: Play, seed: u64, traced: bool) -> World {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut world = STARTS.choose(&mut rng).unwrap().clone();
    world.operator.failure_percent = *[0, 5, 20].choose(&mut rng).unwrap();
    world.operator.sparse_status = rng.random_ratio(9, 10);
    world.rng = rng;
    if traced {
        world.start_trace();
    }
    if catch_unwind(AssertUnwindSafe(|| play(&mut world))).is_err() {
        world.violation = Some("the planner or the model panics");
    }
    world
}

fn play(world: &mut World) {
    for _ in 0..world.rng.random_range(2..=7) {
        world.disturb();
        if world.is_erased() {
            return;
        }
        let most = *[2, 10, 30].choose(&mut world.rng).unwrap();
        let end = world.operator.passes + world.rng.random_range(0..=most);
        world.run_until(|world| world.operator.passes >= end);
        if world.violation.is_some() {
            return;
        }
    }
    world.rest();
    let end = world.operator.passes + 30;
    world.run_until(|world| world.operator.passes >= end && world.has_lost_majority());
    if world.has_lost_majority() {
        return;
    }
    world.follow_advice();
    world.check_convergence();
    if world.violation.is_none() && !world.operator.sparse_status {
        world.check_idle();
    }
}

/// Only the invariants are checked, because such a store converges only by a person's choice.
fn play_with_lost_writes(world: &mut World) {
    let replicas = world.pick(&[3, 3, 5]);
    world.edit(json!({ "replicas": replicas }));
    world.run();
    if world.census() != (replicas as usize, replicas as usize) {
        return;
    }

    let mut lower: Vec<u32> = (0..replicas).collect();
    lower.shuffle(&mut world.rng);
    lower.truncate(world.rng.random_range(1..replicas) as usize);
    if world.rng.random() {
        world.lose_writes(&lower);
    } else {
        let kind = world.pick(&[Kind::Origin, Kind::History, Kind::Revision]);
        let ahead = world.pick(&[-5, 0, 5]);
        world.outvote(lower[0], kind, ahead);
    }

    for _ in 0..world.rng.random_range(2..=7) {
        let ordinal = Ordinal(world.rng.random_range(0..replicas));
        if world.rng.random() {
            let fault = world.pick(FAULTS);
            world.hit(ordinal, fault);
        } else {
            let patch = world.random_edit(ordinal);
            world.edit(patch);
        }
        let end = world.operator.passes + world.rng.random_range(0..=30);
        world.run_until(|world| world.operator.passes >= end);
    }
}

/// A person chooses a side, and the operator may die at any step of the recovery.
fn play_with_choice_of_side(world: &mut World) {
    let replicas = world.pick(&[3, 3, 5]);
    world.edit(json!({ "replicas": replicas }));
    world.in_place.write_rate = 200;
    world.run();
    if world.census() != (replicas as usize, replicas as usize) {
        return;
    }

    let outvoted = world.rng.random_range(0..replicas);
    let kind = world.pick(&[Kind::Origin, Kind::History, Kind::Revision]);
    // The last is above the revision at which a restore would start by the clock.
    let ahead = world.pick(&[-5, 5, 1 << 50]);
    world.outvote(outvoted, kind, ahead);
    let end = world.operator.passes + world.rng.random_range(0..=10);
    world.run_until(|world| world.operator.passes >= end);

    let member = format!("s-{}", world.rng.random_range(0..replicas));
    let keep = world.rng.random::<bool>().then_some(member);
    world.restore_in_place(&json!({ "survivor": { "keep": keep } }));
    world.run();
    world.check_convergence();
}

fn kind(step: &Step) -> String {
    match step {
        Step::CreatePod { stable: true, .. } => "CreatePod stable".to_owned(),
        Step::CreatePod { start, .. } => format!("CreatePod {start:?}"),
        Step::DeletePod(_, cause) => format!("DeletePod {cause:?}"),
        Step::Hibernate(_) => "DeletePod Hibernation".to_owned(),
        Step::Defragment(_, cause) => format!("Defragment {cause:?}"),
        Step::RemoveMember(_, why) => (*why).to_owned(),
        Step::InPlace(step) => in_place::kind(step),
        _ => step.name().to_owned(),
    }
}

#[derive(Default)]
struct Totals {
    counts: BTreeMap<String, u64>,
    /// The violation, the number of passes and the seed.
    failures: Vec<(&'static str, u64, u64)>,
}

impl Totals {
    fn of(play: Play, seeds: impl Iterator<Item = u64>) -> Self {
        let mut totals = Self::default();
        for seed in seeds {
            let world = history(play, seed, false);
            let passes = world.operator.passes;
            for (_, step) in &world.steps {
                totals.count(kind(step), 1);
            }
            for event in &world.in_place.events {
                totals.count((*event).to_owned(), 1);
            }
            totals.count("passes".into(), passes);
            totals.count(
                "converged".into(),
                u64::from(world.operator.pending.is_empty()),
            );
            totals
                .failures
                .extend(world.violation.map(|why| (why, passes, seed)));
            if totals.failures.len() == FAILURES_MAX {
                break;
            }
        }
        totals
    }

    fn count(&mut self, what: String, count: u64) {
        *self.counts.entry(what).or_default() += count;
    }

    fn merge(mut self, other: Self) -> Self {
        for (what, count) in other.counts {
            self.count(what, count);
        }
        self.failures.extend(other.failures);
        self
    }
}

fn variable(name: &str) -> Option<u64> {
    Some(std::env::var(name).ok()?.parse().expect(name))
}

#[test]
fn random_histories_keep_the_invariants_and_converge() {
    run_histories(play, KINDS, 1);
}

#[test]
fn random_histories_with_restores_in_place_keep_the_invariants_and_converge() {
    run_histories(in_place::play, in_place::KINDS, 1);
}

#[test]
fn random_histories_with_lost_writes_give_up_a_side_only_on_request() {
    run_histories(play_with_lost_writes, &[], 2);
}

#[test]
fn random_histories_with_an_outvoted_member_end_with_the_chosen_side() {
    run_histories(play_with_choice_of_side, &["SwitchVolume"], 5);
}

/// Most passes write the status, so there are fewer of these.
#[test]
fn random_histories_with_obstacles_stop_nothing_in_vain_and_name_the_cause() {
    run_histories(obstacles::play, obstacles::KINDS, 3);
}

/// Each history creates its store, and each pass writes the status.
#[test]
fn random_histories_of_accounts_lock_nobody_out_and_let_nobody_in() {
    run_histories(accounts::play, accounts::KINDS, 5);
}

#[test]
fn random_histories_of_deletions_take_no_volume_without_its_owners_word() {
    run_histories(deletion::play, deletion::KINDS, 2);
}

/// Each pass builds the archiver's pod, so there are fewer of these.
#[test]
fn random_histories_with_an_archiver_confirm_their_restores_and_converge() {
    let play = |world: &mut World| {
        world.add_archive();
        in_place::play(world);
    };
    run_histories(play, &["StartArchiver", "StopArchiver", "SwitchVolume"], 10);
}

/// Each pass builds the mirror's pod, and writes the status.
#[test]
fn random_histories_of_moves_fence_only_on_request_and_end_with_one_store() {
    run_histories(moves::play, moves::KINDS, 10);
}

/// Runs the `share`-th part of the histories that are asked for.
fn run_histories(play: Play, kinds: &[&str], share: u64) {
    if let Some(seed) = variable("BALLAST_SIM_SEED") {
        let world = history(play, seed, true);
        println!("{}", world.report());
        assert_eq!(world.violation, None);
        return;
    }
    let histories = variable("BALLAST_HISTORIES").unwrap_or(HISTORIES) / share;
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let Range { start, end } = ballast_testkit::seed::several(0..histories);
    let workers: Vec<_> = (start..start + threads as u64)
        .map(|first| thread::spawn(move || Totals::of(play, (first..end).step_by(threads))))
        .collect();
    let results = workers.into_iter().map(|worker| worker.join().unwrap());
    let Totals {
        counts,
        mut failures,
    } = results.fold(Totals::default(), Totals::merge);
    println!("{counts:?}");
    failures.sort_unstable();
    for alike in failures.chunk_by(|a, b| a.0 == b.0) {
        let seeds: Vec<u64> = alike.iter().map(|(.., seed)| *seed).collect();
        println!(
            "== {}: seeds {seeds:?}\n{}",
            alike[0].0,
            history(play, seeds[0], true).report()
        );
    }
    if let Some((why, _, seed)) = failures.iter().min_by_key(|(.., seed)| *seed) {
        panic!("history {seed}: {why}; repeat it with BALLAST_SIM_SEED={seed}");
    }
    // A play that names no kinds makes no promise to converge either.
    if histories * share >= FULL_RUN && !kinds.is_empty() {
        let missed: Vec<_> = kinds
            .iter()
            .filter(|kind| !counts.contains_key(**kind))
            .collect();
        assert!(missed.is_empty(), "never reached: {missed:?}");
        assert!(
            counts["converged"] > histories / 3 * 2,
            "too many stores lose their data"
        );
    }
}

#[test]
fn a_seed_gives_the_same_steps_with_and_without_a_trace() {
    for seed in 0..10 {
        assert_eq!(
            history(play, seed, true).steps,
            history(play, seed, false).steps
        );
    }
}
