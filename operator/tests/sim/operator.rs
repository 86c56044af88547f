//! Runs the operator's passes over the model, with its backoff and its failures.

use std::mem::take;

use ballast_operator::clock;
use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::memory::{QUICK_RETRIES, StrandedVolumes};
use ballast_operator::cluster::plan::{Attempt, Decision, Step, is_rolled_out, plan};
use ballast_operator::cluster::status;
use ballast_operator::cluster::view::{Defragmentation, View};
use ballast_operator::cluster::wait::Reason;
use ballast_operator::crd::LastDefragmentation;
use rand::prelude::*;

use crate::model::kubelet::WEBHOOK_FAILS;
use crate::model::{Inputs, World};
use crate::printed::{assert_commands_have_namespace, assert_commands_parse};

/// A store without a step for this long is stuck. It exceeds every deadline of the planner.
const STUCK_SECS: i64 = 2000;
/// A store that needs more passes is going in circles.
const PASSES_MAX: u32 = 2000;
/// The longest stretch of idle time that is skipped at once.
const SKIP_SECS_MAX: i64 = 300;

#[derive(Clone, Default)]
pub(crate) struct Operator {
    pub attempts: Vec<Attempt>,
    pub stranded: StrandedVolumes,
    /// The ordinal that this process is defragmenting, and its free bytes before.
    pub defragmenting: Option<(Ordinal, i64)>,
    /// The chance that it dies before a write, and the chance that a reply is lost.
    pub failure_percent: u32,
    /// The name of the step whose requests are refused.
    pub refused: Option<&'static str>,
    /// It reaches the API server, but no member.
    pub cut_off: bool,
    /// Skips most status writes, as if they had failed. They would take most of the CPU time.
    pub sparse_status: bool,
    /// What the last pass found to do or to wait for.
    pub pending: Vec<Step>,
    pub passes: u64,
    idle_secs: i64,
}

const KILLED: &str = "the operator is killed";
const REFUSED: &str = "forbidden";

impl World {
    /// Runs passes until `is_done`, or until nothing more happens. Returns `is_done`.
    pub(crate) fn run_until(&mut self, mut is_done: impl FnMut(&Self) -> bool) -> bool {
        self.operator.idle_secs = 0;
        self.tick(0);
        for _ in 0..PASSES_MAX {
            if self.violation.is_some() || self.operator.idle_secs > STUCK_SECS || is_done(self) {
                break;
            }
            if !self.pass() {
                break;
            }
        }
        is_done(self)
    }

    pub(crate) fn run(&mut self) {
        self.run_until(|_| false);
    }

    /// Runs one pass and the time until the next. Returns whether anything is left to happen.
    pub(crate) fn pass(&mut self) -> bool {
        let view = self.observe();
        let decision = plan(&view, &self.operator.attempts);
        self.operator.passes += 1;
        self.operator
            .attempts
            .retain(|a| decision.pending.contains(&a.step));
        self.log_waits(&decision);
        self.check_advice(&view, &decision);
        let result = decision
            .step
            .is_action()
            .then(|| self.attempt(&view, &decision.step));
        if self.violation.is_some() {
            return false;
        }
        let (done, was_defragmenting) = (result == Some(Ok(())), view.defragmentation.is_some());
        let wanted = !self.operator.sparse_status || needs_status(&view, &decision);
        let was_recorded = view.last_status.cluster_id.is_some() && !has_unrecorded_proof(&view);
        if result != Some(Err(KILLED)) && wanted && self.call().is_ok() {
            self.write_status(&view, &decision, done);
        } else {
            self.status = view.last_status;
        }
        self.operator.pending = decision.pending;
        let is_busy = !self.operator.pending.is_empty()
            || self.clock.next_event.is_some()
            || !self.raft.alarms.is_empty()
            || was_defragmenting
            || !was_recorded;
        if done {
            self.operator.idle_secs = 0;
            let secs = self.rng.random_range(0..2);
            self.tick(secs);
        } else if result.is_some() {
            self.tick(2);
        } else {
            let mut waits = self.operator.pending.iter().filter_map(Step::as_wait);
            let is_closed = waits.any(|wait| wait.reason == Reason::StoreClosed);
            let skip =
                (self.operator.idle_secs * 2).clamp(5, if is_closed { 7 } else { SKIP_SECS_MAX });
            let secs = self
                .clock
                .next_event
                .map_or(skip, |time| skip.min(time - self.clock.now));
            self.operator.idle_secs += secs;
            self.tick(secs);
        }
        is_busy
    }

    /// Precedes each write. Fails if the operator dies first, which loses its memory.
    pub(crate) fn call(&mut self) -> Result<(), &'static str> {
        if self.is_unlucky() {
            (self.operator.attempts, self.operator.defragmenting) = (Vec::new(), None);
            self.operator.stranded = StrandedVolumes::default();
            return Err(KILLED);
        }
        Ok(())
    }

    fn is_unlucky(&mut self) -> bool {
        let percent = self.operator.failure_percent;
        percent > 0 && self.rng.random_ratio(percent, 100)
    }

    fn attempt(&mut self, view: &View, step: &Step) -> Result<(), &'static str> {
        let mut result = self.check_step(view, step);
        if let Err(violation) = result {
            self.violation = Some(violation);
        } else if self.operator.refused == Some(step.name()) {
            result = Err(REFUSED);
        } else {
            let (verdict, owned_before) = (self.check_comeback(step), self.owned_claims());
            result = self.apply(view, step);
            self.record(self.check_owned_claims(owned_before));
            if result.is_ok() {
                self.record(verdict);
            }
        }
        if result.is_ok() {
            self.steps.push((view.now, step.clone()));
            if self.is_unlucky() {
                result = Err("the reply is lost");
            }
        }
        if self.trace.is_some() {
            let error = result.err().map_or_default(|why| format!(" -> {why}"));
            self.log(format_args!("{}{error}", step.message(&view.desired)));
        }
        if result != Err(KILLED) {
            self.back_off(step, result.err());
        }
        result
    }

    /// Like `StoreMemory::record_attempt`, whose jitter does not come from the seed.
    fn back_off(&mut self, step: &Step, error: Option<&str>) {
        let attempts = &mut self.operator.attempts;
        let earlier = attempts.iter().position(|a| a.step == *step);
        let count = earlier.map_or(0, |index| attempts.swap_remove(index).count) + 1;
        let secs = match error {
            None if count <= 2 => 0,
            _ if step.changes_group() && count <= QUICK_RETRIES => 1,
            _ => 5 << (count - 1).min(6),
        };
        attempts.push(Attempt {
            step: step.clone(),
            count,
            not_before: self.clock.now + secs,
            refusal: error
                .filter(|why| [REFUSED, WEBHOOK_FAILS].contains(why))
                .map(str::to_owned),
            failure: error.map(str::to_owned),
        });
    }

    fn write_status(&mut self, view: &View, decision: &Decision, done: bool) {
        self.status = status::compute(view, decision, done, &self.operator.attempts);
        self.check_status();
        for condition in &self.status.conditions {
            assert_commands_parse(&condition.message);
            assert_commands_have_namespace(&condition.message);
        }
        if self.status.stable_inputs != view.last_status.stable_inputs {
            self.stable = PodInputs::stable(&self.status).map(Inputs::of);
        }
        if has_defragmentation_result(view) {
            self.operator.defragmenting = None;
        }
    }

    pub(crate) fn lose_status(&mut self) {
        take(&mut self.status);
        self.archiver.may_forget = true;
        self.stable = None;
        self.secrets.give_client_what_was_handed_back();
    }

    /// Puts the saved status back, or saves the present one for that.
    pub(crate) fn hand_back_status(&mut self) {
        match self.saved_status.take() {
            Some(saved) => {
                (self.status, self.archiver.may_forget) = (*saved, true);
                self.secrets.give_client_what_was_handed_back();
            }
            None => self.saved_status = Some(Box::new(self.status.clone())),
        }
        self.stable = PodInputs::stable(&self.status).map(Inputs::of);
    }

    /// The progress of the defragmentation that this process started.
    pub(crate) fn defragmentation(&self) -> Option<Defragmentation> {
        let (ordinal, free) = self.operator.defragmenting?;
        let in_use = self.raft.bytes_in_use();
        Some(match self.pods.get(&ordinal).and_then(|pod| pod.process) {
            Some(process) if process.defragments_until.is_some() => Defragmentation::Running,
            Some(process) if process.disk.free == 0 => {
                Defragmentation::Ended(LastDefragmentation {
                    member: Some(self.desired.member_name(ordinal)),
                    time: clock::at(self.clock.now),
                    before_bytes: in_use + free,
                    after_bytes: in_use,
                    in_use_bytes: Some(in_use),
                })
            }
            _ => Defragmentation::Failed("the member stopped, or has no room".into()),
        })
    }

    /// Parses the commands in the message of each new step, whether or not a status shows it.
    fn check_advice(&self, view: &View, decision: &Decision) {
        for step in &decision.pending {
            if !self.operator.pending.contains(step) {
                assert_commands_parse(&step.message(&view.desired));
            }
        }
    }

    fn log_waits(&mut self, decision: &Decision) {
        if self.trace.is_none() {
            return;
        }
        for step in &decision.pending {
            if let Some(wait) = step
                .as_wait()
                .filter(|_| !self.operator.pending.contains(step))
            {
                self.log(format_args!("  ({:?}: {})", wait.reason, wait.message));
            }
        }
    }
}

fn has_defragmentation_result(view: &View) -> bool {
    matches!(
        view.defragmentation,
        Some(Defragmentation::Ended(_) | Defragmentation::Failed(_))
    )
}

fn has_unrecorded_proof(view: &View) -> bool {
    let reported = view.archiver.state().and_then(|it| it.last_proof.as_ref());
    let recorded = view
        .last_status
        .archive
        .as_ref()
        .and_then(|it| it.last_proof.as_ref());
    reported.is_some_and(|proof| recorded.is_none_or(|it| it.revision != proof.revision))
}

fn has_unlisted_certificates(view: &View) -> bool {
    let all = &view.certificates;
    let ends = all
        .authority
        .iter()
        .map(|it| it.not_after)
        .chain(all.leaves.values().map(|it| it.not_after));
    let listed = view
        .last_status
        .certificates
        .iter()
        .map(|it| it.not_after.as_ref().map(|time| time.0.as_second()));
    !ends.eq(listed) && all.leaves.values().all(|leaf| leaf.switched_at.is_some())
}

/// Whether this pass would record something that the planner's progress depends on.
fn needs_status(view: &View, decision: &Decision) -> bool {
    (view.group.is_some() && view.last_status.cluster_id.is_none())
        || (view.stable_inputs.as_ref() != Some(&view.inputs) && is_rolled_out(view))
        || decision.step.is_maintenance()
        || has_defragmentation_result(view)
        || has_unlisted_certificates(view)
        || has_unrecorded_proof(view)
        || view.largest().is_some_and(|report| {
            let recorded = view.last_status.sizes.as_ref();
            recorded.is_none_or(|sizes| sizes.db_size_in_use != report.db_size_in_use)
        })
}
