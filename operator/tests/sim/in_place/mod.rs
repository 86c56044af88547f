//! Plays random histories with restores in place, and a user who always gets the store back.

mod invariants;

use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::plan::{InPlaceStep, Step};
use ballast_operator::cluster::view::Presence;
use ballast_operator::crd::{RestorePhase, StoreRestore};
use rand::prelude::*;
use serde_json::{Value, json};

use crate::adversary::{FAULTS, Fault};
use crate::invariants::ensure;
use crate::model::World;
use crate::model::in_place::MISSING_KEY;
use crate::model::kubelet::{Claim, Node};

/// What a full run must reach.
pub(crate) const KINDS: &[&str] = &[
    "Aborted",
    "DeleteHelperPod",
    "DeletePod",
    "Done",
    "Failed",
    "FillVolume",
    "Growing",
    "Preparing",
    "Rejected",
    "RetainVolume",
    "StageVolume",
    "StopMembers",
    "Stopping",
    "SurveyVolume",
    "SwitchVolume",
    "Switched",
    "a majority comes back from the dead",
    "a majority runs unseen",
    "abort before the start",
    "abort is too late",
    "abort while preparing",
    "abort while stopping",
];

const REFUSABLE: &[&str] = &[
    "ReportRestore",
    "StageVolume",
    "FillVolume",
    "StopMembers",
    "SwitchVolume",
    "RetainVolume",
    "DeleteVolume",
    "DeleteHelperPod",
    "DeletePod",
];

/// One remedy may uncover the next problem.
const REMEDIES_MAX: usize = 8;

pub(crate) fn kind(step: &InPlaceStep) -> String {
    match step {
        InPlaceStep::Record { status, .. } => format!("{:?}", status.phase.unwrap()),
        step => step.name().to_owned(),
    }
}

pub(crate) fn backup(key: &str) -> Value {
    json!({ "s3": { "bucket": "backups" }, "key": key })
}

pub(crate) fn survivor() -> Value {
    json!({ "survivor": {} })
}

pub(crate) fn play(world: &mut World) {
    // Half the floor's rate lets a restored store overtake a claim that was filled too early.
    world.in_place.write_rate = world.pick(&[200, 50_000]);
    let client = world.secrets.leaves.get(&Holder::Client).copied();
    let (tls, moves) = (world.desired.tls.clone(), world.rng.random_range(3..=9));
    let first = world.rng.random_range(0..3);
    for n in 0..moves {
        if n == first {
            world.ask_for_restore();
        } else {
            world.disturb_restore();
        }
        if world.desired.archive().is_some() && world.rng.random_ratio(1, 4) {
            world.disturb_archiver();
        }
        if world.is_erased() {
            return;
        }
        let most = world.pick(&[1, 4, 12, 40]);
        let end = world.operator.passes + world.rng.random_range(0..=most);
        world.run_until(|world| world.operator.passes >= end || world.has_lost_its_epoch());
        if world.violation.is_some() || world.is_erased() || world.has_lost_its_epoch() {
            return;
        }
    }
    world.rest();
    if !world.get_store_back() {
        return;
    }
    world.follow_advice();
    world.check_convergence();
    let is_over = world
        .in_place
        .restores
        .iter()
        .all(StoreRestore::is_finished);
    world.record(ensure(is_over, "a restore never ends"));
    if let Some(before) =
        client.filter(|_| world.desired.tls == tls && !world.in_place.events.contains(&"edit"))
    {
        let after = world.secrets.leaves[&Holder::Client];
        world.record(ensure(before == after, "the client's Secret changes"));
    }
}

impl World {
    /// Whether the status and all claims that knew of the last switch are gone.
    fn has_lost_its_epoch(&self) -> bool {
        let kept = self
            .claims
            .iter()
            .filter(|it| it.facts.presence.is_usable());
        let mut epochs = kept.map(|claim| claim.facts.marks.epoch);
        self.raft.epoch > 0
            && self.status.epoch != Some(self.raft.epoch)
            && epochs.all(|epoch| epoch != self.raft.epoch)
    }

    fn ask_for_restore(&mut self) {
        let old = self.claims.iter().find(|claim| claim.facts.retired);
        let source = match (self.rng.random_range(0..10), old) {
            (0, _) => backup(MISSING_KEY),
            (1, _) => survivor(),
            (2..6, _) if self.raft.leader.is_none() => survivor(),
            (6, Some(old)) => json!({ "volume": { "claimName": old.facts.name } }),
            _ => backup("first.db"),
        };
        self.restore_in_place(&source);
    }

    /// Hits all voters but a minority, and lets the others lag first.
    fn hit_majority(&mut self, fault: Fault) {
        let mut voters: Vec<Ordinal> = self.raft.voters().map(|peer| peer.ordinal).collect();
        voters.shuffle(&mut self.rng);
        if let [.., last] = voters[..]
            && self.rng.random()
        {
            self.hit(last, Fault::Node(Node::Partitioned));
            self.tick(4);
            self.tick(4);
        }
        voters.truncate(voters.len() / 2 + 1);
        for ordinal in voters {
            self.hit_unless_declared(ordinal, fault);
        }
    }

    /// The user declares only what is true, so a declared member does not run unseen.
    fn hit_unless_declared(&mut self, ordinal: Ordinal, fault: Fault) {
        let name = self.desired.member_name(ordinal);
        let mut open = self.in_place.restores.iter().filter(|it| !it.is_finished());
        let is_declared = open.any(|it| it.spec.stopped_members.contains(&name));
        if !(is_declared && matches!(fault, Fault::Node(Node::Silent))) {
            self.hit(ordinal, fault);
        }
    }

    /// Does what a StoreRestore asks for, after switching the nodes off. Returns whether one asked.
    fn declare_stopped(&mut self) -> bool {
        let mut declared = Vec::new();
        for restore in self
            .in_place
            .restores
            .iter_mut()
            .filter(|it| !it.is_finished())
        {
            let named = restore.status.iter().flat_map(|it| &it.unreachable_members);
            let new = named.filter(|name| !restore.spec.stopped_members.contains(name));
            let new: Vec<String> = new.cloned().collect();
            restore.spec.stopped_members.extend(new.clone());
            declared.extend(new);
        }
        self.log(format_args!("THE USER DECLARES {declared:?} STOPPED"));
        for index in 0..self.claims.len() {
            let (claim, desired) = (&mut self.claims[index], &self.desired);
            let ordinal = claim.facts.ordinal;
            if claim.node == Node::Silent && declared.contains(&desired.member_name(ordinal)) {
                claim.node = Node::Down;
                if let Some(pod) = self
                    .pods
                    .get_mut(&ordinal)
                    .filter(|p| p.facts.claim == claim.facts.name)
                {
                    pod.process = None;
                }
            }
        }
        !declared.is_empty()
    }

    fn disturb_request(&mut self, index: usize) {
        let phase = self.in_place.restores[index].phase();
        match self.rng.random_range(0..8) {
            0..4 => {
                let event = match (self.abort(index), phase) {
                    (false, _) => "abort is too late",
                    (true, None) => "abort before the start",
                    (true, Some(RestorePhase::Preparing)) => "abort while preparing",
                    (true, Some(RestorePhase::Stopping)) => "abort while stopping",
                    _ => return,
                };
                self.in_place.events.push(event);
            }
            4 => {
                // To the operator, an object that is gone and one that has ended are the same.
                self.log(format_args!("STORERESTORE r{index} IS DELETED"));
                let status = self.in_place.restores[index].status.get_or_insert_default();
                status.phase = Some(RestorePhase::Aborted);
            }
            5 => {
                self.log(format_args!("FAULT r{index} loses its status"));
                self.in_place.restores[index].status = None;
            }
            _ => {
                self.log(format_args!("THE MANIFEST OF r{index} IS APPLIED AGAIN"));
                let mut spec = self.in_place.restores[index].spec.clone();
                spec.stopped_members.clear();
                self.restore_in_place(&json!(spec.source));
                self.in_place.restores.last_mut().unwrap().spec = spec;
            }
        }
        self.operator.pending.push(InPlaceStep::StopMembers.into());
    }

    fn disturb_restore(&mut self) {
        let claim = self.claims.choose(&mut self.rng);
        let ordinal = claim.map_or(Ordinal::FIRST, |claim| claim.facts.ordinal);
        let (last, jobs) = (
            self.in_place.restores.len().checked_sub(1),
            self.in_place.jobs.len(),
        );
        match (self.rng.random_range(0..100), last) {
            (0..16, _) => self.ask_for_restore(),
            (16..32, Some(index)) => self.disturb_request(index),
            (16..44, _) => {
                let fault = self.pick(&[
                    Fault::DeleteClaimAndPod,
                    Fault::Node(Node::Down),
                    Fault::Node(Node::Lost),
                    Fault::Node(Node::Silent),
                ]);
                self.hit_majority(fault);
            }
            (44..54, _) => {
                let fault = self.pick(FAULTS);
                self.hit(ordinal, fault);
            }
            (54..58, _) => self.hit_unless_declared(ordinal, Fault::Node(Node::Silent)),
            (58..64, _) => {
                let step = self.pick(REFUSABLE);
                self.log(format_args!("FAULT {step} is refused"));
                self.operator.refused = Some(step);
            }
            (64..69, _) => {
                self.log(format_args!("FAULT the status is lost"));
                self.lose_status();
            }
            (69..72, _) => {
                self.log(format_args!("FAULT the status is saved, or handed back"));
                self.hand_back_status();
            }
            (72..75, _) if jobs > 0 => {
                self.log(format_args!("FAULT a helper pod is deleted"));
                let index = self.rng.random_range(0..jobs);
                self.delete_job(index);
            }
            (75..81, _) => {
                let patch = self.random_edit(ordinal);
                self.in_place.events.push("edit");
                self.edit(patch);
            }
            (81..92, _) => {
                self.declare_stopped();
            }
            _ => self.come_back(),
        }
        if !self.in_place.ghosts.is_empty() && self.raft.leader.is_none() && self.could_serve() {
            self.in_place.events.push("a majority runs unseen");
        }
    }

    fn come_back(&mut self) {
        let is_dead = |claim: &&Claim| claim.facts.retired && claim.node == Node::Down;
        if self.claims.iter().filter(is_dead).count() >= 2 {
            self.in_place
                .events
                .push("a majority comes back from the dead");
        }
        self.end_outages();
    }

    /// Recovers from a lost quorum or, if nothing has survived, restores a backup. Returns false if
    /// the store has never run, or is not known to.
    fn get_store_back(&mut self) -> bool {
        let mut sources = [survivor(), backup("first.db"), backup("first.db")].into_iter();
        for _ in 0..REMEDIES_MAX {
            self.run_until(World::has_lost_its_epoch);
            let is_known = self.status.cluster_id.is_some() || self.raft.leader.is_some();
            if self.violation.is_some() || !is_known || self.has_lost_its_epoch() {
                return false;
            }
            if self.declare_stopped() {
                continue;
            }
            let mut open = self.in_place.restores.iter();
            let is_staging =
                |it: &StoreRestore| !it.is_finished() && it.phase() != Some(RestorePhase::Growing);
            if let Some(index) = open.position(is_staging) {
                // Its new volume or its source is on a node that is gone for good.
                self.record(ensure(self.waits_for_lost_node(), "a restore is stuck"));
                self.in_place.restores[index].status.as_mut().unwrap().phase =
                    Some(RestorePhase::Aborted);
            } else if !self.has_lost_majority() {
                break;
            } else if let Some(source) = sources.next() {
                self.restore_in_place(&source);
            }
        }
        true
    }

    fn waits_for_lost_node(&self) -> bool {
        let mut waits = self.operator.pending.iter().filter_map(Step::as_wait);
        let is_gone =
            |claim: &Claim| claim.node.is_gone() || claim.facts.presence == Presence::Terminating;
        waits.next().is_some() && self.claims.iter().any(is_gone)
    }
}
