//! Models pods and claims: scheduling, starts, probes, deletion and volume expansion.
//!
//! Every volume is local to a node of its own, so a pod can never move away from a fault.

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::supervision::exit;
use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::view::{MemberPod, PodState, Presence, Volume};
use ballast_operator::store::Scheme;
use rand::prelude::*;

use super::group::{LOG_END, Process};
use super::in_place::Log;
use super::secrets::Files;
use super::{Inputs, World, image};

/// No StorageClass has this name.
pub(crate) const MISSING_CLASS: &str = "missing";
/// A pod with a lower memory limit gets no sandbox.
pub(crate) const SANDBOX_BYTES: i64 = 4096;
/// Under `spread`, a member with this ordinal or a higher one finds no node.
pub(crate) const SPREAD_NODES: u32 = 2;
/// What Kubernetes says when a webhook, a placement or a sandbox fails.
pub(crate) const WEBHOOK_FAILS: &str = "failed calling webhook";
pub(crate) const NO_NODE_LEFT: &str = "didn't match pod anti-affinity rules";
pub(crate) const NO_SANDBOX: &str = "FailedCreatePodSandBox";
const GRACE_SECS: i64 = 30;
/// The exit status of a container that exceeds its memory limit.
const KILLED: u8 = 137;
/// How long a pod stays Ready after its member has stopped working.
const PROBE_SECS: i64 = 9;
/// The same, if its node has stopped reporting.
const NODE_MONITOR_SECS: i64 = 40;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum Node {
    #[default]
    Up,
    Cordoned,
    /// Its member runs and answers the operator, but reaches no peer.
    Partitioned,
    /// Its kubelet has lost the API server. Its member goes on, even after its pod is deleted.
    Silent,
    Down,
    /// Down for good, although Kubernetes still lists it.
    Lost,
    Deleted,
}

impl Node {
    /// Whether its volumes will never be mounted again.
    pub(crate) fn is_gone(self) -> bool {
        matches!(self, Self::Lost | Self::Deleted)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Defect {
    Damaged,
    /// Until the volume is expanded. A running member stays up; none can start.
    Full,
    /// A learner never advances.
    Stalled,
    /// A learner takes longer than its deadline.
    Slow,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Disk {
    /// The member whose data this is.
    pub id: Option<MemberId>,
    pub applied: u64,
    /// Bytes that a defragmentation would free.
    pub free: i64,
    pub defect: Option<Defect>,
    pub log: Log,
}

#[derive(Clone, Default)]
pub(crate) struct Claim {
    pub facts: Volume,
    pub node: Node,
    pub disk: Disk,
    pub expands_at: Option<i64>,
    /// This StoreCluster's restore wrote the disk, and may do so again.
    pub restored_here: bool,
}

#[derive(Clone)]
pub(crate) struct Pod {
    pub facts: MemberPod,
    pub inputs: Arc<Inputs>,
    /// `--initial-cluster-state=new`.
    pub founds: bool,
    /// `--initial-cluster`: ordinals, and the schemes of their URLs.
    pub initial_cluster: Vec<(Ordinal, Scheme)>,
    pub process: Option<Process>,
    /// The mounted Secret, which lags behind the API server's.
    pub files: Files,
    pub refresh_at: Option<i64>,
    /// When the kubelet starts the container, or finishes the deletion.
    pub acts_at: i64,
    pub unready_at: Option<i64>,
    pub sandbox: Sandbox,
}

#[derive(Clone)]
pub(crate) struct CheckPod {
    pub ordinal: Ordinal,
    pub inputs: Arc<Inputs>,
    pub tls: bool,
    /// It seeks a node for the member's successor.
    pub is_for_successor: bool,
    pub created: i64,
    pub ends_at: i64,
    pub sandbox: Sandbox,
}

/// What the kubelet has made of a pod's sandbox. Once created, it outlasts its containers.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Sandbox {
    NotTried,
    Failing,
    Created,
}

impl Pod {
    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.facts.state, PodState::Ready) && self.facts.deadline.is_none()
    }

    pub(crate) fn set_state(&mut self, state: PodState, now: i64) {
        if matches!(self.facts.state, PodState::Ready) != matches!(state, PodState::Ready) {
            self.facts.since = now;
        }
        self.facts.state = state;
    }
}

impl World {
    pub(crate) fn claim_index(&self, name: &str) -> Option<usize> {
        self.claims
            .iter()
            .position(|claim| claim.facts.name == name)
    }

    pub(crate) fn claim_mut(&mut self, name: &str) -> &mut Claim {
        let index = self.claim_index(name).unwrap();
        &mut self.claims[index]
    }

    pub(crate) fn pod_mut(&mut self, ordinal: Ordinal) -> &mut Pod {
        self.pods.get_mut(&ordinal).unwrap()
    }

    /// A moment within the next few seconds.
    pub(crate) fn soon(&mut self) -> i64 {
        self.clock.now + self.rng.random_range(0..4)
    }

    pub(crate) fn delete_pod(&mut self, ordinal: Ordinal) {
        let (now, soon) = (self.clock.now, self.soon());
        self.leave_ghost(ordinal);
        let pod = self.pod_mut(ordinal);
        pod.facts.presence = Presence::Terminating;
        pod.facts.deadline.get_or_insert(now + GRACE_SECS);
        (pod.process, pod.acts_at) = (None, soon);
    }

    /// Whether the eviction API, which enforces the disruption budget, would delete the pod.
    pub(crate) fn budget_allows(&self, ordinal: Ordinal) -> bool {
        let counts = |pod: &Pod| pod.facts.marks.serving && pod.is_ready();
        let left = self
            .pods
            .iter()
            .filter(|(n, pod)| **n != ordinal && counts(pod));
        !self.pods[&ordinal].facts.marks.serving || Some(left.count()) >= self.budget
    }

    /// Evicts the pod as a drain does. Returns whether the budget allowed it.
    pub(crate) fn evict(&mut self, ordinal: Ordinal) -> bool {
        let allowed = self.budget_allows(ordinal);
        if allowed {
            self.check_eviction(ordinal);
            self.delete_pod(ordinal);
        }
        allowed
    }

    pub(super) fn run_pods(&mut self) {
        let mut stopped = Vec::new();
        for (ordinal, pod) in &mut self.pods {
            if pod.process.is_none() {
                stopped.push(*ordinal);
            } else if pod.facts.transport.has_tls()
                && let Some(files) = self.secrets.leaves.get(&Holder::Member(*ordinal))
                && *files != pod.files
            {
                let delay = *[1, 1, 90].choose(&mut self.rng).unwrap();
                let time = *pod.refresh_at.get_or_insert(self.clock.now + delay);
                if self.clock.reached(time) {
                    (pod.files, pod.refresh_at) = (*files, None);
                }
            }
        }
        for ordinal in stopped {
            let mut pod = self.pods.remove(&ordinal).unwrap();
            if self.run_stopped_pod(ordinal, &mut pod) {
                self.pods.insert(ordinal, pod);
            }
        }
        if let Some(check) = &self.check {
            let sandbox = self.try_sandbox(check.sandbox, &check.inputs);
            self.clock.reached(check.ends_at);
            self.check.as_mut().unwrap().sandbox = sandbox;
        }
    }

    fn try_sandbox(&self, before: Sandbox, inputs: &Inputs) -> Sandbox {
        let fails = self.sandboxes_fail || inputs.memory < SANDBOX_BYTES;
        if fails && before != Sandbox::Created {
            Sandbox::Failing
        } else {
            Sandbox::Created
        }
    }

    /// Returns whether a pod with this claim gets a node, and binds the claim if so.
    pub(super) fn schedule(&mut self, index: usize) -> bool {
        let Claim { facts, node, .. } = &mut self.claims[index];
        let fits = matches!(node, Node::Up | Node::Partitioned)
            && facts.presence.is_usable()
            && !(facts.pending && self.nodes_full)
            && facts.class.as_deref() != Some(MISSING_CLASS);
        if fits {
            facts.pending = false;
            facts.capacity.get_or_insert(facts.requested);
        }
        fits
    }

    /// Returns whether the pod still exists.
    fn run_stopped_pod(&mut self, ordinal: Ordinal, pod: &mut Pod) -> bool {
        let index = self.claim_index(&pod.facts.claim);
        if pod.facts.node.is_none() {
            if pod.inputs.spreads && !ordinal.is_below(SPREAD_NODES) {
                pod.facts.state = PodState::Unschedulable(NO_NODE_LEFT.into());
                return pod.facts.deadline.is_none();
            }
            if !index.is_some_and(|index| self.schedule(index)) {
                pod.facts.state = PodState::Unschedulable("no node fits".into());
                return pod.facts.deadline.is_none();
            }
            pod.facts.node = Some(format!("of-{}", pod.facts.claim));
            pod.facts.state = PodState::NotReady;
        }
        let index = index.unwrap();
        let node = self.claims[index].node;
        // The last report of a kubelet stays. The operator sees through it if the pod was ready.
        if !matches!(node, Node::Silent | Node::Down | Node::Lost)
            || pod.facts.state == PodState::Ready
        {
            pod.facts.started_at = None;
        }
        match node {
            Node::Deleted => return false,
            Node::Silent | Node::Down | Node::Lost => {
                pod.unready_at
                    .get_or_insert(self.clock.now + NODE_MONITOR_SECS);
            }
            _ if !self.clock.reached(pod.acts_at) => {}
            _ if pod.facts.deadline.is_some() => return false,
            _ if pod.facts.state == PodState::Terminated => {}
            _ => self.start_container(ordinal, pod, index),
        }
        true
    }

    fn start_container(&mut self, ordinal: Ordinal, pod: &mut Pod, index: usize) {
        pod.sandbox = self.try_sandbox(pod.sandbox, &pod.inputs);
        if pod.sandbox == Sandbox::Failing {
            return;
        }
        if pod.facts.transport.has_tls() {
            let Some(files) = self.secrets.leaves.get(&Holder::Member(ordinal)) else {
                return;
            };
            pod.files = *files;
        }
        let Claim { facts, disk, .. } = &mut self.claims[index];
        if facts
            .resize_pending_since
            .is_some_and(|since| since <= pod.facts.created)
        {
            (facts.capacity, facts.resize_pending_since) = (Some(facts.requested), None);
            disk.defect.take_if(|defect| *defect == Defect::Full);
        }
        let started = match (pod.inputs.image.as_str(), disk.defect) {
            (image::MISSING, _) => Err(None),
            (image::CRASHING, _) => Err(Some(101)),
            _ if pod.inputs.memory < self.memory_needed => Err(Some(KILLED)),
            (image::MISREADING, _) | (_, Some(Defect::Damaged)) => Err(Some(exit::DAMAGED)),
            (_, Some(Defect::Full)) => Err(Some(exit::DISK_FULL)),
            _ => self.start_member(ordinal, pod, index).map_err(Some),
        };
        let state = match started {
            Ok(process) => {
                self.log(format_args!(
                    "  s-{ordinal} starts as member {}",
                    process.id
                ));
                (pod.process, pod.facts.started_at) = (Some(process), Some(self.clock.now));
                PodState::NotReady
            }
            Err(exit_status) => PodState::Failing {
                exit_status,
                message: String::new(),
            },
        };
        pod.set_state(state, self.clock.now);
    }

    pub(super) fn run_volumes(&mut self) {
        // A deleted claim lasts while a scheduled pod uses it.
        self.claims.retain(|Claim { facts, .. }| {
            let uses = |pod: &Pod| pod.facts.node.is_some() && pod.facts.claim == facts.name;
            facts.presence.is_usable() || self.pods.get(&facts.ordinal).is_some_and(uses)
        });
        for Claim {
            facts,
            disk,
            expands_at,
            ..
        } in &mut self.claims
        {
            if expands_at
                .take_if(|time| self.clock.reached(*time))
                .is_none()
            {
                continue;
            }
            if facts.class.as_deref() == Some("offline") {
                facts.resize_pending_since = Some(self.clock.now);
            } else {
                facts.capacity = Some(facts.requested);
                disk.defect.take_if(|defect| *defect == Defect::Full);
            }
        }
    }

    pub(super) fn probe_pods(&mut self) {
        let now = self.clock.now;
        for pod in self.pods.values_mut() {
            let serves = |process: Process| {
                process.is_working()
                    && process.disk.applied == LOG_END
                    && !self.raft.sides.is_stopped(process.id)
                    && !self.raft.awaits_choice()
            };
            if pod.process.is_some_and(serves) {
                pod.unready_at = None;
                pod.set_state(PodState::Ready, now);
            } else if pod.is_ready()
                && self
                    .clock
                    .reached(*pod.unready_at.get_or_insert(now + PROBE_SECS))
            {
                pod.set_state(PodState::NotReady, now);
            }
        }
    }
}
