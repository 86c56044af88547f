//! Injects faults, edits the spec, and deletes objects or hands them back.

use ballast_operator::clock;
use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::view::{Clients, PodState, Presence};
use ballast_operator::cluster::wait::Reason;
use ballast_operator::crd::CertificateStatus;
use ballast_operator::crd::conditions;
use ballast_operator::crd::conditions::CLIENT_RESTART_NEEDED;
use ballast_operator::store::{Alarm, AlarmType};
use rand::prelude::*;
use serde_json::{Value, json};

use crate::model::kubelet::{Defect, Disk, MISSING_CLASS, Node};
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
    /// The claim is expanded by hand, or by an autoscaler.
    Expand,
    Corrupt,
    RequestRestart,
    RequestLead,
    RequestDefragment,
    RequestReplace,
}

pub(crate) const FAULTS: &[Fault] = &[
    Fault::Crash,
    Fault::DeletePod,
    Fault::EndPod,
    Fault::Drain,
    Fault::Drain,
    Fault::Node(Node::Partitioned),
    Fault::Node(Node::Down),
    Fault::Node(Node::Lost),
    Fault::Node(Node::Deleted),
    Fault::DeleteClaim,
    Fault::DeleteClaimAndPod,
    Fault::BlankDisk,
    Fault::Disk(Defect::Damaged),
    Fault::Disk(Defect::Full),
    Fault::Expand,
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
    /// Hits the member `s-<number>`, for a script.
    pub(crate) fn inject(&mut self, number: u32, fault: Fault) {
        self.hit(Ordinal(number), fault);
    }

    /// Hits the newest claim of an ordinal, or the pod that uses it. Without one, nothing happens.
    pub(crate) fn hit(&mut self, ordinal: Ordinal, fault: Fault) {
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
        let has_node = !claim.facts.pending && !claim.node.is_gone();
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
            (Fault::Expand, _) if has_node => {
                claim.facts.requested = claim.facts.requested.max(20 << 30);
                claim.expands_at = Some(self.clock.now + 10);
            }
            // The leader names a member only if a majority agrees on another hash.
            (Fault::Corrupt, Some(member)) if working >= 3 && self.raft.alarms.is_empty() => {
                self.raft.alarms.push(Alarm {
                    member: Some(member),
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

    fn hit_pod(&mut self, ordinal: Ordinal, fault: Fault) {
        let (now, soon) = (self.clock.now, self.soon());
        let pod = self.pod_mut(ordinal);
        match fault {
            Fault::Crash
            | Fault::BlankDisk
            | Fault::Disk(Defect::Damaged)
            | Fault::Node(Node::Down | Node::Lost | Node::Deleted) => {
                (pod.process, pod.acts_at) = (None, soon);
            }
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
        self.raft.history = (self.inputs.quota - self.raft.live).max(0);
        self.raft.revision += 1000;
        self.raft.raise_no_space();
    }

    /// Lets the live data grow to this share of the quota.
    pub(crate) fn grow_data(&mut self, percent: i64) {
        self.log(format_args!(
            "FAULT live data fills {percent}% of the quota"
        ));
        self.raft.live = self.raft.live.max(self.inputs.quota / 100 * percent);
    }

    /// Lets the database outgrow the members' memory limit, which kills them all.
    pub(crate) fn outgrow_memory(&mut self) {
        self.log(format_args!("FAULT the members run out of memory"));
        self.memory_needed = 1500 * MIB;
        for ordinal in self.pods.keys().copied().collect::<Vec<_>>() {
            if self.pods[&ordinal].inputs.memory < self.memory_needed {
                self.hit(ordinal, Fault::Crash);
            }
        }
    }

    /// Deletes the authority's Secret, a member's, both, or all Secrets.
    fn delete_secrets(&mut self) {
        let which = self.pick(&["s-ca", "s-0-tls", "s-ca and s-0-tls", "all Secrets"]);
        self.log(format_args!("FAULT the user deletes {which}"));
        let secrets = &mut self.secrets;
        secrets.authority.take_if(|_| which != "s-0-tls");
        secrets.leaves.retain(|holder, _| match which {
            "all Secrets" => false,
            "s-ca" => true,
            _ => *holder != Holder::Member(Ordinal::FIRST),
        });
    }

    /// Hands back some or all of the Secrets that were saved last, as Velero or a Git sync would.
    /// Mostly they are saved first, and the authority is replaced in between.
    fn hand_back_secrets(&mut self) {
        if self.secrets.saved.is_none() || self.rng.random_ratio(2, 3) {
            self.log(format_args!("THE SECRETS ARE SAVED"));
            self.secrets.save();
            match self.rng.random_range(0..3) {
                0 => return,
                1 => self.delete_secrets(),
                _ => {
                    let generation = self.desired.generation;
                    self.edit(json!({ "tls": { "authorityGeneration": generation } }));
                }
            }
            let end = self.operator.passes + self.rng.random_range(0..80);
            self.run_until(|world| world.operator.passes >= end);
        }
        if self.rng.random() {
            self.log(format_args!("THE CLIENT RESTARTS"));
            self.secrets.restart_client();
        }
        let is_noticeable = self.status_describes_secrets();
        let percent = self.pick(&[30, 70, 100]);
        let (mut names, desired) = (Vec::new(), &self.desired);
        self.secrets.hand_back(|holder| {
            let is_chosen = self.rng.random_ratio(percent, 100);
            if is_chosen {
                names.push(
                    holder.map_or_else(|| desired.authority_secret(), |it| desired.secret(it)),
                );
            }
            is_chosen
        });
        self.log(format_args!("FAULT old Secrets are handed back: {names:?}"));
        if !is_noticeable {
            self.secrets.give_client_what_was_handed_back();
        }
    }

    /// Whether the status has the ends of the present certificates, and misses no authority.
    fn status_describes_secrets(&self) -> bool {
        let (desired, status) = (&self.desired, &self.status);
        let is_listed = |name: String, end: i64| {
            status.certificates.contains(&CertificateStatus {
                name,
                not_after: Some(clock::at(end)),
            })
        };
        let told = conditions::get(&status.conditions, CLIENT_RESTART_NEEDED);
        told.is_none_or(|told| told.reason != Reason::AuthorityLost.name())
            && self.secrets.authority.is_some_and(|it| {
                it.clients != Some(Clients::LockedOut)
                    && is_listed(desired.authority_secret(), it.not_after)
            })
            && self
                .secrets
                .leaves
                .iter()
                .all(|(holder, it)| is_listed(desired.secret(holder), it.not_after))
    }

    /// Makes a move that concerns the whole store.
    fn disturb_store(&mut self) {
        match self.rng.random_range(0..19) {
            0 => self.fragment(),
            1 => self.exhaust_quota(),
            2 => {
                self.grow_data(65);
                self.exhaust_quota();
            }
            3 | 4 => self.outgrow_memory(),
            5 => {
                for ordinal in Ordinal::below(self.desired.replicas) {
                    self.hit(ordinal, Fault::Disk(Defect::Full));
                }
            }
            6 => {
                self.log(format_args!(
                    "FAULT the Services and the budget are deleted"
                ));
                self.delete_services();
            }
            7 | 8 => {
                self.log(format_args!("FAULT the status is saved, or handed back"));
                self.hand_back_status();
            }
            9 | 10 => self.recreate(),
            11 | 12 => self.delete_secrets(),
            13..18 => self.hand_back_secrets(),
            _ => self.restore_in_its_place("second.db"),
        }
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *choices.choose(&mut self.rng).unwrap()
    }

    /// Makes one random move.
    pub(crate) fn disturb(&mut self) {
        let ordinal = self
            .claims
            .choose(&mut self.rng)
            .map_or(Ordinal::FIRST, |claim| claim.facts.ordinal);
        let joining = self.claims.iter().find(|claim| claim.disk.applied == 0);
        match (
            self.rng.random_range(0..117),
            joining.map(|claim| claim.facts.ordinal),
        ) {
            (0..10, Some(learner)) => {
                let defect = self.pick(&[Defect::Stalled, Defect::Slow]);
                self.hit(learner, Fault::Disk(defect));
            }
            (0..44, _) => {
                let fault = self.pick(FAULTS);
                self.hit(ordinal, fault);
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
            (95..98, _) => self.end_outages(),
            _ => self.disturb_store(),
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

    pub(crate) fn random_edit(&mut self, ordinal: Ordinal) -> Value {
        match self.rng.random_range(0..26) {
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
            19 => {
                json!({ "storage": { "storageClassName": self.pick(&["fast", "offline", MISSING_CLASS]) } })
            }
            20 => json!({ "storage": { "whenScaled": "Retain", "whenDeleted": "Retain" } }),
            21 | 22 => json!({ "fenced": [self.desired.member_name(ordinal)] }),
            23 | 24 => json!({ "quota": self.pick(&["60%", "2Gi", "128Mi"]) }),
            _ => json!({ "paused": !self.desired.paused }),
        }
    }

    /// Brings back every node that can return, and lets the operator's requests through.
    pub(crate) fn end_outages(&mut self) {
        self.log(format_args!("ALL OUTAGES END"));
        for claim in self.claims.iter_mut().filter(|claim| !claim.node.is_gone()) {
            claim.node = Node::Up;
        }
        (
            self.operator.refused,
            self.operator.cut_off,
            self.nodes_full,
        ) = (None, false, false);
        (self.webhook_is_down, self.sandboxes_fail) = (false, false);
    }
}
