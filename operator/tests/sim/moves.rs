//! Plays random moves into a store, with people, cron jobs and manifests that are applied again.
//!
//! The model checks that one store serves, and that the source is fenced only at a person's request
//! and for a store that can serve. At the end an undecided move must have lifted its fence, and a
//! decided one must have gone forward.

use ballast_operator::crd::MirrorPhase;
use ballast_operator::crd::conditions::{self, MIRRORING};
use rand::prelude::*;
use serde_json::json;

use crate::invariants::ensure;
use crate::model::World;
use crate::model::mirror::SOURCE_ID;

pub(crate) const KINDS: &[&str] = &["StartMirror", "StartCutover", "RecordSwitch"];

pub(crate) fn play(world: &mut World) {
    let mirror = json!({ "mirror": { "endpoints": ["http://etcd:2379"] } });
    let (replicas, mode) = (world.pick(&[1, 3]), world.pick(&["Enabled", "Disabled"]));
    world
        .begin_again(json!({ "replicas": replicas, "tls": { "mode": mode }, "bootstrap": mirror }));
    world.operator.sparse_status = false;
    world.moving.is_unfit = world.rng.random_bool(0.2);
    world.run_passes(25);
    for _ in 0..world.rng.random_range(2..=12) {
        world.disturb_move();
        world.run_passes(8);
    }
    world.operator.failure_percent = 0;
    let end = world.operator.passes + 10;
    world.run_until(|world| world.operator.passes >= end);
    if world.mirroring() == Some("VolumeNotEmpty") {
        let is_right = world.moving.is_published() && world.desired.cutover.is_none();
        return world.record(ensure(is_right, "a move refuses its own claims"));
    }
    if !world.moving.is_published() {
        world.abort_move();
    }
    if world.moving.is_abandoned() {
        let verdict = ensure(world.pods.is_empty(), "an abandoned source is copied");
        return world.record(verdict);
    }
    if !world.moving.is_published() {
        world.moving.is_unfit = false;
        world.request_cutover();
        let is_sealed = world.run_until(|world| world.moving.is_sealed());
        world.record(ensure(is_sealed, "a requested cut-over does not start"));
    }
    world.moving.source.is_stopped = true;
    world.run();
    world.check_convergence();
    world.check_old_store();
}

impl World {
    /// The reason of the condition Mirroring.
    pub(crate) fn mirroring(&self) -> Option<&str> {
        conditions::get(&self.status.conditions, MIRRORING).map(|it| it.reason.as_str())
    }

    fn run_passes(&mut self, most: u64) {
        for _ in 0..self.rng.random_range(0..=most) {
            if self.violation.is_none() {
                self.pass();
            }
        }
    }

    pub(crate) fn request_cutover(&mut self) {
        if self.desired.cutover.is_none() {
            self.moving.requests += 1;
            let attempt = self.status.mirror.as_ref().map(|it| it.attempts);
            self.edit(json!({ "cutover": { "sourceClusterID": SOURCE_ID, "attempt": attempt } }));
        }
    }

    fn disturb_move(&mut self) {
        let events = [
            "request",
            "request",
            "request",
            "stop",
            "stop",
            "start",
            "abort",
            "disarm",
            "kill",
            "evict",
            "edit",
            "lose-status",
            "retain",
            "delete",
        ];
        // Most people stop the source when they are told to.
        let is_told = self.moving.is_sealed() && self.rng.random_bool(0.3);
        let event = if is_told { "stop" } else { self.pick(&events) };
        self.log(format_args!("EVENT {event}"));
        let (has_switched, source) = (self.moving.is_published(), &mut self.moving.source);
        match event {
            "request" => self.request_cutover(),
            "stop" | "start" => source.is_stopped = event == "stop",
            "abort" => self.edit(json!({ "cutover": null })),
            "disarm" if !source.is_stopped && !has_switched => source.fenced_by = None,
            "kill" => self.kill_mirror(),
            "evict" => self.delete_mirror(),
            "edit" => self.edit(
                json!({ "quota": if self.desired.quota_is_default { "3Gi" } else { "2Gi" } }),
            ),
            "lose-status" => self.lose_status(),
            "retain" | "delete" => self.apply_move_again(event == "retain"),
            _ => {}
        }
        let source = &mut self.moving.source;
        source.revision += i64::from(!source.is_stopped && source.fenced_by.is_none());
        self.tick(0);
    }

    /// What `kubectl ballast move --abort` does.
    pub(crate) fn abort_move(&mut self) {
        self.edit(json!({ "cutover": null }));
        self.run_until(|world| !world.moving.is_sealed());
        self.moving.source.is_stopped = self.moving.is_published();
        let end = self.operator.passes + 40;
        self.run_until(|world| world.operator.passes >= end);
        let moving = &self.moving;
        let is_lifted = moving.source.fenced_by.is_none() || moving.is_abandoned();
        self.record(ensure(
            is_lifted || moving.is_published(),
            "an abort leaves the source fenced",
        ));
    }

    fn check_old_store(&mut self) {
        let mirror = self.status.mirror.clone().unwrap_or_default();
        self.record(ensure(
            mirror.phase == MirrorPhase::Done,
            "a move that has ended is not Done",
        ));
        // Both may have been lost.
        if mirror.source_cluster_id.is_some() || self.desired.cutover.is_some() {
            self.moving.source.is_stopped = false;
            self.pass();
            let is_reported = self.mirroring() == Some("OldStoreAnswers");
            self.record(ensure(is_reported, "the old store answers in silence"));
            self.moving.source.is_stopped = true;
            self.pass();
        }
    }
}
