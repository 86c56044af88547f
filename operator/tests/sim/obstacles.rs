//! Plays random histories in which Kubernetes refuses pods, or never places or starts them.
//!
//! Nothing that works may be stopped while its successor would be refused. And the store reaches
//! its spec, or its status names the true cause.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::Step;
use ballast_operator::cluster::wait::{Ends, Reason};
use ballast_operator::crd::conditions::{self, DEGRADED};
use rand::prelude::*;
use serde_json::json;

use crate::adversary::Fault;
use crate::in_place::backup;
use crate::invariants::{Verdict, ensure};
use crate::model::World;
use crate::model::kubelet::WEBHOOK_FAILS;

/// What a full run must reach.
pub(crate) const KINDS: &[&str] = &["CheckUpdate", "DeletePod OutOfDate", "StopMembers"];

/// The store gets this long to run into its obstacles, and as long again to name them.
const PATIENCE_SECS: i64 = 700;

/// These faults lose no data, so the store must converge once the obstacles are gone.
const FAULTS: &[Fault] = &[
    Fault::Crash,
    Fault::DeletePod,
    Fault::Expand,
    Fault::RequestRestart,
    Fault::RequestReplace,
];

pub(crate) fn play(world: &mut World) {
    // The model runs the pods of a restore only in a store that has clients.
    world.in_place.write_rate = 200;
    world.run();

    let moves = world.rng.random_range(2..=4);
    let obstructed_move = world.rng.random_range(0..moves);
    for number in 0..moves {
        if number == obstructed_move || world.rng.random_ratio(1, 4) {
            world.obstruct();
        }
        world.ask_for_change();
        let end = world.operator.passes + world.rng.random_range(0..=10);
        world.run_until(|world| world.operator.passes >= end);
    }

    // From here on the status is judged, so every pass writes it.
    (world.operator.failure_percent, world.operator.sparse_status) = (0, false);
    let start = world.clock.now;
    world.pass();
    world.run_until(|world| {
        let secs = world.clock.now - start;
        secs >= 2 * PATIENCE_SECS || (secs >= PATIENCE_SECS && world.check_explanation().is_ok())
    });
    world.record(world.check_explanation());
    if world.violation.is_some() {
        return;
    }

    world.rest();
    world.run();
    world.follow_advice();
    world.check_convergence();
}

impl World {
    fn obstruct(&mut self) {
        match self.rng.random_range(0..5) {
            0 | 1 => {
                self.log(format_args!("FAULT a webhook for pods is down"));
                self.webhook_is_down = true;
            }
            2 => {
                self.log(format_args!("FAULT no pod gets a sandbox"));
                self.sandboxes_fail = true;
            }
            3 => self.edit(json!({ "spread": "Nodes" })),
            _ => self.edit(json!({ "resources": { "limits": { "memory": "512m" } } })),
        }
    }

    fn ask_for_change(&mut self) {
        let ordinal = Ordinal(self.rng.random_range(0..self.desired.replicas.max(1)));
        match self.rng.random_range(0..10) {
            0 => self.restore_in_place(&backup("first.db")),
            1..4 => {
                let fault = self.pick(FAULTS);
                self.hit(ordinal, fault);
            }
            _ => {
                let patch = self.random_edit(ordinal);
                self.edit(patch);
            }
        }
    }

    /// Requires that the store has its spec, or is Degraded and names all that is in its way.
    fn check_explanation(&self) -> Verdict {
        let is_intended = |step: &Step| {
            step.is_maintenance()
                || step.as_wait().is_some_and(|wait| {
                    let awaits_waking =
                        wait.reason == Reason::VolumeResizing && self.desired.replicas == 0;
                    wait.reason.ends() == Ends::WithSpec
                        || wait.reason == Reason::RotatingAuthority
                        || awaits_waking
                })
        };
        if self.desired.paused || self.operator.pending.iter().all(is_intended) {
            return Ok(());
        }

        let degraded = conditions::get(&self.status.conditions, DEGRADED);
        let Some(degraded) = degraded.filter(|condition| condition.status == "True") else {
            return Err("a store misses its spec in silence");
        };
        let says = |words: &str| degraded.message.contains(words);

        let mut attempts = self.operator.attempts.iter();
        let meets_webhook =
            attempts.any(|attempt| attempt.failure.as_deref() == Some(WEBHOOK_FAILS));
        ensure(
            meets_webhook == says(WEBHOOK_FAILS),
            "the status is wrong about the webhook",
        )?;
        ensure(
            (self.holdups().iter()).all(|holdup| says(&holdup.name) && says(holdup.words())),
            "the status does not name a pod that is stuck, with its cause",
        )
    }
}
