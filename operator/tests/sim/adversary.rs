//! Injects faults and edits the spec, and in the end undoes what the operator cannot repair.

use ballast_operator::cluster::plan::{Reason, Step};
use ballast_operator::cluster::view::{PodState, Presence};
use ballast_operator::store::{Alarm, AlarmType};
use rand::prelude::*;
use serde_json::{Value, json};

use crate::model::kubelet::{Defect, Disk, Node};
use crate::model::{MIB, World, image};

/// What can happen to one member.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Crash,
    DeletePod,
    /// A graceful node shutdown, which leaves the pod in a terminal phase.
    EndPod,
    Drain,
    Node(Node),
    /// The claim lasts until its pod is deleted.
    DeleteClaim,
    DeleteClaimAndPod,
    BlankDisk,
    Disk(Defect),
    Corrupt,
    RequestRestart,
    RequestLead,
    RequestDefragment,
    RequestReplace,
}

const FAULTS: &[Fault] = &[
    Fault::Crash,
    Fault::DeletePod,
    Fault::EndPod,
    Fault::Drain,
    Fault::Drain,
    Fault::Node(Node::Partitioned),
    Fault::Node(Node::Down),
    Fault::Node(Node::Deleted),
    Fault::DeleteClaim,
    Fault::DeleteClaimAndPod,
    Fault::BlankDisk,
    Fault::Disk(Defect::Damaged),
    Fault::Disk(Defect::Full),
    Fault::Corrupt,
    Fault::RequestRestart,
    Fault::RequestLead,
    Fault::RequestDefragment,
    Fault::RequestReplace,
];

const REFUSABLE: &[&str] = &[
    "CreateVolume",
    "MarkVolume",
    "DeleteVolume",
    "CreatePod",
    "LabelPod",
    "ReplacePod",
    "DeletePod",
    "AddLearner",
    "PromoteLearner",
    "RemoveMember",
    "MoveLeader",
    "IssueCertificate",
    "UpdateSecret",
    "ApplyDisruptionBudget",
];

impl World {
    /// Hits the newest claim of an ordinal, or the pod that uses it. Without one, nothing happens.
    pub(crate) fn inject(&mut self, ordinal: u32, fault: Fault) {
        let Some(index) = self
            .claims
            .iter()
            .rposition(|claim| claim.facts.ordinal == ordinal)
        else {
            return;
        };
        self.log(format_args!("FAULT {fault:?} on s-{ordinal}"));
        let working = self.census().0;
        let claim = &mut self.claims[index];
        let has_node = !claim.facts.pending && claim.node != Node::Deleted;
        match (fault, claim.disk.id) {
            (Fault::Node(node), _) if has_node => claim.node = node,
            (Fault::Drain, _) if has_node && claim.node == Node::Up => claim.node = Node::Cordoned,
            (Fault::DeleteClaim | Fault::DeleteClaimAndPod, _) => {
                claim.facts.presence = Presence::Terminating;
            }
            (Fault::BlankDisk, _) => claim.disk = Disk::default(),
            (Fault::Disk(defect @ (Defect::Stalled | Defect::Slow)), _)
            | (Fault::Disk(defect), Some(_)) => {
                claim.disk.defect = claim.disk.defect.or(Some(defect));
            }
            // The leader names a member only if a majority agrees on another hash.
            (Fault::Corrupt, Some(member)) if working >= 3 && self.raft.alarms.is_empty() => {
                self.raft.alarms.push(Alarm {
                    member,
                    kind: AlarmType::Corrupt,
                });
            }
            (Fault::RequestReplace, _) => claim.facts.replace_requested = true,
            _ => {}
        }
        if self
            .pods
            .get(&ordinal)
            .is_some_and(|pod| pod.facts.claim == claim.facts.name)
        {
            self.hit_pod(ordinal, fault);
        }
        self.tick(0);
    }

    fn hit_pod(&mut self, ordinal: u32, fault: Fault) {
        let (now, soon) = (self.clock.now, self.soon());
        let pod = self.pod_mut(ordinal);
        match fault {
            Fault::Crash
            | Fault::BlankDisk
            | Fault::Disk(Defect::Damaged | Defect::Full)
            | Fault::Node(Node::Down | Node::Deleted) => (pod.process, pod.acts_at) = (None, soon),
            Fault::EndPod if pod.process.is_some() => {
                pod.process = None;
                pod.set_state(PodState::Terminated, now);
            }
            Fault::DeletePod | Fault::DeleteClaimAndPod => self.delete_pod(ordinal),
            Fault::Drain => _ = self.evict(ordinal),
            Fault::RequestRestart => pod.facts.requests.restart = true,
            Fault::RequestLead => pod.facts.requests.lead = true,
            Fault::RequestDefragment => pod.facts.requests.defragment = true,
            _ => {}
        }
    }

    pub(crate) fn fragment(&mut self) {
        self.log(format_args!("FAULT all databases are fragmented"));
        for claim in &mut self.claims {
            claim.disk.free = 800 * MIB;
        }
    }

    /// Fills the quota with old revisions.
    pub(crate) fn exhaust_quota(&mut self) {
        self.log(format_args!("FAULT NOSPACE"));
        self.raft.history = self.inputs.quota;
        self.raft.revision += 1000;
        for peer in &self.raft.members {
            self.raft.alarms.push(Alarm {
                member: peer.entry.id,
                kind: AlarmType::Nospace,
            });
        }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    /// Makes one random move.
    pub(crate) fn disturb(&mut self) {
        let ordinal = self
            .claims
            .choose(&mut self.rng)
            .map_or(0, |claim| claim.facts.ordinal);
        let joining = self.claims.iter().find(|claim| claim.disk.applied == 0);
        match (
            self.rng.random_range(0..100),
            joining.map(|claim| claim.facts.ordinal),
        ) {
            (0..10, Some(learner)) => {
                let defect = self.pick(&[Defect::Stalled, Defect::Slow]);
                self.inject(learner, Fault::Disk(defect));
            }
            (0..44, _) => {
                let fault = self.pick(FAULTS);
                self.inject(ordinal, fault);
            }
            (44..82, _) => {
                let patch = self.random_edit(ordinal);
                self.edit(patch);
            }
            (82..89, _) => {
                let step = self.pick(REFUSABLE);
                self.log(format_args!("FAULT {step} is refused"));
                self.operator.refused = Some(step);
            }
            (89..93, _) => {
                self.log(format_args!("FAULT the status is lost"));
                self.lose_status();
            }
            (93..95, _) => {
                self.log(format_args!("FAULT the operator reaches no member"));
                self.operator.cut_off = true;
            }
            (95, _) => self.fragment(),
            (96, _) => self.exhaust_quota(),
            _ => self.end_outages(),
        }
    }

    /// Whether the status and all marked claims are gone, so that the store looks like a new one.
    pub(crate) fn is_erased(&self) -> bool {
        let mut kept = self
            .claims
            .iter()
            .filter(|claim| claim.facts.presence.is_usable());
        self.raft.has_data
            && self.status.cluster_id.is_none()
            && kept.all(|claim| claim.facts.marks.cluster_id.is_none())
    }

    fn random_edit(&mut self, ordinal: u32) -> Value {
        match self.rng.random_range(0..24) {
            0..7 => json!({ "replicas": self.pick(&[0, 1, 1, 2, 3, 3, 3, 4, 5]) }),
            7 => json!({ "replicas": self.rng.random_range(0..=9) }),
            8 | 9 => json!({ "image": self.pick(&[image::FIRST, image::PATCHED, image::PATCHED]) }),
            10 | 11 => json!({ "image": self.pick(&image::BAD) }),
            12 => {
                json!({ "quota": "3Gi", "update": { "strategy": self.pick(&["Surge", "Rolling"]) } })
            }
            13..16 => json!({ "tls": {
                "mode": if self.desired.tls.enabled == Some(false) { "Enabled" } else { "Disabled" },
                "plaintext": self.pick(&[None, Some("Allowed"), Some("Refused")]),
            } }),
            16 | 17 => json!({ "tls": { "authorityGeneration": self.desired.generation } }),
            18 => json!({ "storage": { "size": self.pick(&["6Gi", "12Gi", "16Gi"]) } }),
            19 => json!({ "storage": { "storageClassName": self.pick(&["fast", "offline"]) } }),
            20 => json!({ "storage": { "whenScaled": "Retain", "whenDeleted": "Retain" } }),
            21 | 22 => json!({ "fenced": [self.desired.member_name(ordinal)] }),
            _ => json!({ "paused": !self.desired.paused }),
        }
    }

    /// Brings back every node that still exists, and lets the operator's requests through.
    pub(crate) fn end_outages(&mut self) {
        self.log(format_args!("ALL OUTAGES END"));
        for claim in self
            .claims
            .iter_mut()
            .filter(|claim| claim.node != Node::Deleted)
        {
            claim.node = Node::Up;
        }
        (
            self.operator.refused,
            self.operator.cut_off,
            self.nodes_full,
        ) = (None, false, false);
    }

    /// The operator cannot tell a damaged disk from a new image that misreads it. It stops the roll
    /// and leaves the decision to the user, who is played here.
    pub(crate) fn replace_damaged_in_stopped_roll(&mut self) {
        let mut waits = self.operator.pending.iter().filter_map(Step::as_wait);
        if waits.any(|wait| wait.reason == Reason::RollStopped) {
            self.log(format_args!("THE USER REPLACES DAMAGED MEMBERS"));
            for claim in &mut self.claims {
                claim.facts.replace_requested |= claim.disk.defect == Some(Defect::Damaged);
            }
            self.run();
        }
    }

    /// Ends all faults and leaves a spec that can be met. Lost data stays lost.
    pub(crate) fn rest(&mut self) {
        self.end_outages();
        self.operator.failure_percent = 0;
        if self.desired.paused || !self.desired.fenced.is_empty() {
            self.edit(json!({ "paused": false, "fenced": [] }));
        }
        if self.desired.replicas == 0 {
            let replicas = self.pick(&[1, 3]);
            self.edit(json!({ "replicas": replicas }));
        }
        if image::BAD.contains(&self.desired.image.as_str()) {
            let image = self.pick(&[image::FIRST, image::PATCHED]);
            self.edit(json!({ "image": image }));
        }
        if self
            .claims
            .iter()
            .any(|claim| claim.disk.defect == Some(Defect::Full))
        {
            self.edit(json!({ "storage": { "size": "32Gi" } }));
        }
    }
}
