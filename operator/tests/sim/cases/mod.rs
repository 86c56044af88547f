//! Scripted scenarios on the model, many of them from problems reported of other etcd operators.
//!
//! Every invariant is checked throughout, so a scenario asserts only what is particular to it.

mod dead_ends;
mod floor;
mod in_place;
mod maintenance;
mod members;
mod mismatch;
mod moves;
mod updates;

use ballast_api::MemberId;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::Step;
use ballast_operator::crd::conditions;
use serde_json::{Value, json};

use crate::model::World;

fn created(spec: Value) -> World {
    let mut world = World::new(spec);
    world.start_trace();
    world
}

/// A converged store that `s-0` leads.
fn running(spec: Value) -> World {
    let mut world = created(spec);
    world.converge();
    world.steps.clear();
    world.start_trace();
    world
}

fn store(replicas: u32) -> World {
    running(json!({ "replicas": replicas }))
}

impl World {
    #[track_caller]
    fn assert_no_violation(&self) {
        assert_eq!(self.violation, None, "\n{}", self.report());
    }

    #[track_caller]
    fn assert(&self, holds: bool) {
        self.assert_no_violation();
        assert!(holds, "{}", self.report());
    }

    #[track_caller]
    fn converge(&mut self) {
        self.run();
        self.check_convergence();
        self.assert_no_violation();
    }

    #[track_caller]
    fn converge_without_outage(&mut self) {
        let outage = self.run_until(|world| world.raft.leader.is_none());
        self.assert(!outage);
        self.converge();
    }

    /// Runs until one more step of that name is done.
    #[track_caller]
    fn run_to(&mut self, name: &str) {
        let before = self.times(name).len();
        let reached = self.run_until(|world| world.times(name).len() > before);
        self.assert(reached);
    }

    #[track_caller]
    fn run_for(&mut self, secs: i64) {
        let end = self.clock.now + secs;
        self.tick(0);
        while self.clock.now < end {
            self.pass();
            self.assert_no_violation();
        }
    }

    /// Runs for ten minutes, after which the store must be Degraded for this reason.
    #[track_caller]
    fn degrade(&mut self, reason: &str) {
        self.run_for(600);
        self.assert(self.condition(conditions::DEGRADED) == ("True", reason));
    }

    fn condition(&self, type_: &str) -> (&str, &str) {
        let condition = conditions::get(&self.status.conditions, type_).unwrap();
        (&condition.status, &condition.reason)
    }

    /// When the steps of that name were done.
    fn times(&self, name: &str) -> Vec<i64> {
        let named = self.steps.iter().filter(|(_, step)| step.name() == name);
        named.map(|(time, _)| *time).collect()
    }

    fn id(&self, ordinal: Ordinal) -> MemberId {
        self.raft.at(ordinal).unwrap().entry.id
    }

    /// Compares the steps so far that affected a member, such as `add 1, promote 1`.
    #[track_caller]
    fn assert_steps(&self, expected: &str) {
        let steps = self.steps.iter().filter_map(|(_, step)| {
            Some(match step {
                Step::AddLearner { ordinal, .. } => format!("add {ordinal}"),
                Step::SetPeerUrl { ordinal, .. } => format!("url {ordinal}"),
                Step::PromoteLearner(n) => format!("promote {n}"),
                Step::RemoveMember(n, _) => format!("remove {n}"),
                Step::MoveLeader(n) => format!("lead {n}"),
                Step::Defragment(n, _) => format!("defrag {n}"),
                Step::DeletePod(n, _) if step.name() == "ReplacePod" => format!("restart {n}"),
                _ => return None,
            })
        });
        assert_eq!(
            steps.collect::<Vec<_>>().join(", "),
            expected,
            "\n{}",
            self.report()
        );
    }
}
