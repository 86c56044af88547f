//! Judges the operator by the model's true state, without the planner's idea of health or quorum.

use std::collections::BTreeSet;

use ballast_api::MemberId;
use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::plan::{InPlaceStep, Step, StopCause};
use ballast_operator::cluster::view::{Response, Transport, View};
use ballast_operator::crd::WhenScaled;
use ballast_operator::crd::conditions::{self, DEGRADED, READY};
use ballast_operator::store::Scheme;

use crate::model::World;
use crate::model::group::{DATA_BYTES, Peer, Process, accepts};
use crate::model::kubelet::{Claim, Defect, Pod};

pub(crate) type Verdict = Result<(), &'static str>;

pub(crate) fn ensure(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

impl World {
    /// The verdict on a step, should it succeed: it stops nothing that could not come back.
    pub(crate) fn check_comeback(&self, step: &Step) -> Verdict {
        let stops_for_a_while = match step {
            Step::DeletePod(
                ordinal,
                StopCause::OutOfDate | StopCause::DiskFull | StopCause::Terminated,
            ) => self.pods[ordinal].process.is_some(),
            Step::RemoveMember(ordinal, _) => self.raft.at(*ordinal).is_some_and(|peer| {
                let is_sound = self.works(peer) && self.intact_claim(peer).is_some();
                is_sound && !peer.entry.learner && ordinal.is_below(self.desired.replicas)
            }),
            Step::InPlace(step) => **step == InPlaceStep::StopMembers,
            _ => false,
        };
        ensure(
            !(stops_for_a_while && self.webhook_is_down),
            "a member is stopped while its successor would be refused",
        )
    }

    /// The verdict on a state in which a deletion would take more than `tolerated` claims along.
    ///
    /// Kubernetes deletes a claim that has the StoreCluster as its owner. So no step may give a
    /// claim that owner, and none may have it when the StoreCluster is deleted.
    pub(crate) fn check_owned_claims(&self, tolerated: usize) -> Verdict {
        ensure(
            self.owned_claims() <= tolerated,
            "a volume would go with the StoreCluster, whatever its policy says by then",
        )
    }

    /// Whether the finalizer would delete the volumes. It knows only the StoreCluster.
    pub(crate) fn deletes_data(&self) -> bool {
        let policy = self.desired.deletion.after(&self.status.conditions);
        policy.deletes_data()
    }

    pub(crate) fn check_owners_word(&self) -> Verdict {
        ensure(
            self.has_owners_word,
            "a volume with the only copy goes without its owner's word",
        )
    }

    pub(crate) fn owned_claims(&self) -> usize {
        self.claims.iter().filter(|claim| claim.facts.owned).count()
    }

    pub(crate) fn record(&mut self, verdict: Verdict) {
        self.violation = self.violation.or(verdict.err());
    }

    pub(crate) fn works(&self, peer: &Peer) -> bool {
        self.process(peer).is_some_and(Process::is_working)
    }

    /// The number of working voters, and of all voters.
    pub(crate) fn census(&self) -> (usize, usize) {
        (
            self.raft.voters().filter(|peer| self.works(peer)).count(),
            self.raft.voters().count(),
        )
    }

    fn running(&self) -> impl Iterator<Item = (&Pod, &Process)> {
        self.pods
            .values()
            .filter_map(|pod| Some((pod, pod.process.as_ref()?)))
    }

    /// The claim from which the member can start again.
    pub(crate) fn intact_claim(&self, peer: &Peer) -> Option<&Claim> {
        self.claims.iter().find(|claim| {
            claim.disk.id == Some(peer.entry.id)
                && claim.disk.defect != Some(Defect::Damaged)
                && !claim.node.is_gone()
                && claim.facts.presence.is_usable()
                && !self.raft.is_corrupt(peer.entry.id)
        })
    }

    fn matches_storage(&self, claim: &Claim) -> bool {
        claim.facts.marks.size <= Some(self.desired.storage_bytes)
            && claim.facts.class == self.desired.storage.storage_class_name
    }

    /// Judges a step before it is tried, so that a refusal cannot hide it. The view only supplies
    /// the step's arguments.
    pub(crate) fn check_step(&self, view: &View, step: &Step) -> Verdict {
        let may_act = !self.desired.paused || *step == Step::KeepData;
        ensure(may_act, "a paused store is changed")?;
        self.check_in_place_step(view, step)?;
        self.check_mismatch_step(step)?;
        let claim = |name: &str| &self.claims[self.claim_index(name).unwrap()];
        match step {
            Step::DeletePod(n, cause) => self.check_stop(*n, *cause),
            // A hibernating store's members are stopped on request, as fenced ones are.
            Step::Hibernate(ordinals) => ordinals
                .iter()
                .try_for_each(|ordinal| self.check_stop(*ordinal, StopCause::Fenced)),
            Step::RemoveMember(n, _) => self.check_removal(self.raft.at(*n).unwrap()),
            Step::PromoteLearner(n) => self.check_promotion(*n),
            Step::AddLearner { ordinal, .. } => {
                let voters = self.raft.voters().count();
                ensure(self.raft.at(*ordinal).is_none(), "two members share a name")?;
                ensure(
                    voters == 1 || voters == self.raft.members.len(),
                    "two learners join at once",
                )
            }
            Step::MarkVolume(n, marks) => {
                let Claim { facts, disk, .. } = claim(&view.slots[n].volume.as_ref().unwrap().name);
                let owner = facts.marks.member_id.or(disk.id);
                let is_unchanged = marks.member_id == facts.marks.member_id;
                ensure(
                    is_unchanged || owner.is_none() || owner == marks.member_id,
                    "a claim is given to another ID",
                )
            }
            Step::DeleteVolume(name) | Step::RetainVolume(name) => {
                let member = claim(name).disk.id.and_then(|id| self.raft.member(id));
                ensure(member.is_none(), "a listed member loses its claim")
            }
            Step::LabelPod(n, marks) if marks.serving && !self.pods[n].facts.marks.serving => {
                ensure(
                    view.last_status.cluster_id.is_some(),
                    "an unrecorded store gets clients",
                )?;
                ensure(
                    self.raft.voters().any(|peer| peer.ordinal == *n),
                    "a learner gets clients",
                )
            }
            Step::Defragment(n, _) => {
                ensure(
                    self.running()
                        .all(|(_, process)| process.defragments_until.is_none()),
                    "two members defragment at once",
                )?;
                self.check_handover(self.raft.at(*n).unwrap())
            }
            Step::CreatePod { .. } => ensure(
                self.desired.mirror.is_none() || self.moving.is_published(),
                "a member starts while the source of its move may serve",
            ),
            Step::DisarmCorrupt(id) => ensure(
                self.raft.member(*id).is_none(),
                "CORRUPT is disarmed for a listed member",
            ),
            _ => self.check_tls_step(step),
        }
    }

    /// While members report that writes differ, only a person may give up a side.
    fn check_mismatch_step(&self, step: &Step) -> Verdict {
        let sides = &self.raft.sides;
        if !sides.differ() {
            return Ok(());
        }

        match step {
            Step::RemoveMember(ordinal, _) => ensure(
                (self.claims.iter())
                    .any(|claim| claim.facts.ordinal == *ordinal && claim.facts.replace_requested),
                "a member is removed unasked while writes differ",
            ),
            Step::DeleteVolume(name) => {
                let claim = &self.claims[self.claim_index(name).unwrap()];
                let is_higher = claim.disk.id.is_some_and(|id| !sides.lower.contains(&id));
                ensure(
                    !is_higher || claim.facts.replace_requested || claim.facts.is_staged(),
                    "a claim of the higher side is deleted unasked",
                )
            }
            Step::AddLearner { .. } => ensure(
                self.raft
                    .leader
                    .is_some_and(|id| !sides.lower.contains(&id)),
                "the lower side fills a learner",
            ),
            Step::MoveLeader(ordinal) => ensure(
                !sides.is_stopped(self.raft.at(*ordinal).unwrap().entry.id),
                "the lower side is made to lead",
            ),
            _ => Ok(()),
        }
    }

    fn check_tls_step(&self, step: &Step) -> Verdict {
        match step {
            Step::SetPeerUrl { ordinal, scheme } => {
                ensure(
                    self.raft.voters().any(|peer| peer.ordinal == *ordinal),
                    "a learner's URL changes",
                )?;
                ensure(
                    self.running()
                        .all(|(pod, _)| accepts(pod.facts.transport, *scheme)),
                    "a peer URL gets a scheme that a member does not speak",
                )
            }
            Step::IssueCertificate(holder) => {
                let signer = self.secrets.authority.unwrap().signer;
                // A copy that was handed back cannot be kept if most Secrets lack its authority.
                let switches = self.secrets.leaves.get(holder).is_some_and(|old| {
                    old.signer != signer && old.signer & self.secrets.in_use() != 0
                });
                let (now, overlap_secs) = (self.clock.now, self.desired.tls.overlap_secs);
                let has_clients = |pod: &Pod| pod.facts.marks.serving && pod.files.signer != 0;
                let mut pods = self.pods.iter();
                let serves = pods.any(|(n, pod)| {
                    *holder == Holder::Member(*n) && self.raft.at(*n).is_some() && has_clients(pod)
                });
                ensure(
                    !serves || self.secrets.client_is_prepared(now, overlap_secs),
                    "a client is locked out in silence",
                )?;
                let trusts = |pod: &Pod| pod.files.signer == 0 || pod.files.trust & signer != 0;
                ensure(
                    !switches || self.running().all(|(pod, _)| trusts(pod)),
                    "a certificate is replaced by one that a member does not trust",
                )
            }
            Step::RetireAuthority => {
                let signer = self.secrets.authority.unwrap().signer;
                ensure(
                    self.running()
                        .all(|(pod, _)| pod.files.signer & !signer == 0),
                    "an authority is distrusted while a member uses it",
                )
            }
            _ => Ok(()),
        }
    }

    fn check_stop(&self, ordinal: Ordinal, cause: StopCause) -> Verdict {
        let pod = &self.pods[&ordinal];
        let Some(claim) = self
            .claim_index(&pod.facts.claim)
            .map(|index| &self.claims[index])
        else {
            return Ok(());
        };
        let Some(peer) = claim.disk.id.and_then(|id| self.raft.member(id)) else {
            return Ok(());
        };
        ensure(
            cause != StopCause::Abandoned,
            "a listed member's pod is force-deleted",
        )?;
        ensure(
            claim.facts.presence.is_usable() || !self.raft.has_data,
            "a pod that keeps a member's claim alive is deleted",
        )?;
        if !self.works(peer) || self.desired.replicas == 0 {
            return Ok(());
        }
        let (working, voters) = self.census();
        ensure(
            working == voters,
            "a voter is stopped while another is down",
        )?;
        ensure(voters != 2, "one of two voters is stopped")?;
        ensure(
            self.inputs.quota >= pod.inputs.quota || self.inputs.quota > DATA_BYTES,
            "a voter is restarted with a quota below its data",
        )?;
        ensure(
            voters > 1 || !self.desired.update.surge || cause == StopCause::Fenced,
            "the only voter is restarted despite Surge",
        )?;
        self.check_handover(peer)
    }

    fn check_removal(&self, peer: &Peer) -> Verdict {
        if peer.entry.learner {
            return Ok(());
        }
        let (working, voters) = self.census();
        let left = working - usize::from(self.works(peer));
        ensure(
            left * 2 > voters - 1,
            "a removal leaves no working majority",
        )?;
        if let Some(claim) = self.intact_claim(peer) {
            // The lower side never serves, so a request cannot wait for all members.
            let is_urgent = claim.facts.replace_requested && self.raft.sides.differ();
            ensure(
                !self.works(peer) || working == voters || is_urgent,
                "a working voter is removed while another is down",
            )?;
            ensure(
                claim.facts.replace_requested
                    || !self.desired.fenced.contains(&peer.ordinal)
                    || !peer.ordinal.is_below(self.desired.replicas),
                "a fenced member is replaced unasked",
            )?;
            let replicas = self.desired.replicas;
            let wanted = self
                .raft
                .voters()
                .filter(|other| other.ordinal.0 < replicas)
                .count();
            let is_surplus = replicas > 0
                && peer.ordinal.0 >= replicas
                && (wanted == replicas as usize || !self.works(peer));
            ensure(
                is_surplus || claim.facts.replace_requested || !self.matches_storage(claim),
                "a needed voter with intact data is removed",
            )?;
        }
        self.check_handover(peer)
    }

    fn check_promotion(&self, ordinal: Ordinal) -> Verdict {
        let follows = |peer: &Peer| self.process(peer).is_some_and(|p| p.active_since.is_some());
        ensure(
            self.raft.at(ordinal).is_some_and(follows),
            "a learner that is down is promoted",
        )?;
        let following = self
            .raft
            .members
            .iter()
            .filter(|peer| follows(peer))
            .count();
        ensure(
            self.desired.replicas < 3 || following >= 3,
            "a second voter is promoted without a third at hand",
        )
    }

    fn check_handover(&self, peer: &Peer) -> Verdict {
        // Only the leader itself takes the request, so the operator must be able to reach it.
        let response = self.pods.get(&peer.ordinal).map(|pod| self.ask(pod));
        if matches!(response, Some(Response::Failed(_))) {
            return Ok(());
        }

        let could_lead = |other: &Peer| {
            other.ordinal != peer.ordinal
                && self.works(other)
                && self.intact_claim(other).is_some()
                && self.raft.sides.is_right(other.entry.id)
        };
        ensure(
            Some(peer.entry.id) != self.raft.leader || !self.raft.voters().any(could_lead),
            "the leader is disturbed without a handover",
        )
    }

    pub(crate) fn check_founding(&mut self) {
        let is_first = !self.raft.has_data && self.raft.members.len() <= 1;
        self.record(ensure(is_first, "a second cluster is founded"));
    }

    pub(crate) fn check_joining(&mut self, index: usize, id: MemberId) {
        let is_marked = self.claims[index].facts.marks.member_id == Some(id);
        self.record(ensure(
            is_marked,
            "a member writes to a claim that lacks its ID",
        ));
    }

    /// The budget can only be right once the operator and the probes have caught up.
    pub(crate) fn check_eviction(&mut self, ordinal: Ordinal) {
        let (working, voters) = self.census();
        let working_voters = self.raft.voters().filter(|peer| self.works(peer));
        let working_voters: BTreeSet<_> = working_voters.map(|peer| peer.ordinal).collect();
        let ready_pods = self.pods.iter().filter(|(_, pod)| pod.is_ready());
        let ready_pods: BTreeSet<_> = ready_pods.map(|(ordinal, _)| *ordinal).collect();

        // Equal numbers would not do: a pod on a dead node stays ready for a while, and a member
        // that withholds its data still votes.
        let is_current = !self.operator.cut_off
            && !self.desired.paused
            && !self.operator.pending.iter().any(Step::is_action)
            && ready_pods == working_voters;
        if is_current && voters > 1 && self.raft.at(ordinal).is_some_and(|peer| self.works(peer)) {
            self.record(ensure(
                (working - 1) * 2 > voters,
                "the budget lets an eviction break the quorum",
            ));
        }
    }

    pub(crate) fn check_status(&mut self) {
        let ready = conditions::is_true(&self.status.conditions, READY);
        self.record(ensure(
            !ready || self.raft.leader.is_some(),
            "a store without a quorum is Ready",
        ));

        // The pass that switches still writes the status of the old store.
        let is_of_old_epoch = self.status.epoch.unwrap_or(0) < self.raft.epoch;
        self.record(ensure(
            self.status.lost_writes.is_none() || self.raft.sides.was_set_back || is_of_old_epoch,
            "writes are reported as lost in a store that was never set back",
        ));
    }

    /// Whether so much data is gone that only a restore can help.
    pub(crate) fn has_lost_majority(&self) -> bool {
        let intact = self
            .raft
            .voters()
            .filter_map(|peer| self.intact_claim(peer))
            .count();
        match self.raft.voters().count() {
            0 => self.claims.iter().any(|claim| claim.node.is_gone()),
            voters => intact * 2 <= voters,
        }
    }

    /// Requires that the store matches its spec.
    pub(crate) fn check_convergence(&mut self) {
        self.record(self.convergence());
    }

    fn convergence(&self) -> Verdict {
        let (desired, replicas) = (&self.desired, self.desired.replicas as usize);
        ensure(
            self.operator.pending.is_empty(),
            "the store does not converge",
        )?;
        ensure(
            self.census() == (replicas, replicas)
                && self.raft.members.len() == replicas
                && self
                    .pods
                    .keys()
                    .copied()
                    .eq(Ordinal::below(desired.replicas)),
            "the store ends with the wrong members",
        )?;
        for peer in &self.raft.members {
            let pod = &self.pods[&peer.ordinal].facts;
            let tls = desired.tls.enabled.unwrap_or(true);
            let plaintext = desired.tls.allow_plaintext.filter(|_| tls);
            ensure(
                pod.marks.serving
                    && pod.inputs == self.inputs.hash
                    && !(pod.requests.restart || pod.requests.lead || pod.requests.defragment)
                    && (peer.scheme == Scheme::Https, pod.transport.has_tls()) == (tls, tls)
                    && plaintext
                        .is_none_or(|allowed| allowed == (pod.transport == Transport::Both)),
                "a pod ends up differing from the spec",
            )?;
            let fits = |claim: &Claim| {
                self.matches_storage(claim)
                    && claim.facts.capacity >= Some(desired.storage_bytes)
                    && !claim.facts.replace_requested
            };
            ensure(
                self.intact_claim(peer).is_some_and(fits),
                "a claim ends up differing from the spec",
            )?;
        }
        let retains = desired.storage.when_scaled == Some(WhenScaled::Retain);
        let claims = self
            .claims
            .iter()
            .filter(|claim| !(retains && claim.facts.retired))
            // An old claim that got no time from a restore in place is kept for good.
            .filter(|it| {
                it.facts.marks.epoch == self.raft.epoch
                    || it.facts.replaced.is_some()
                    || !it.facts.retired
            })
            // An unmarked claim of an earlier StoreCluster may hold anything.
            .filter(|claim| !claim.facts.inherited || claim.facts.marks.member_id.is_some());
        ensure(
            claims.count() == replicas
                && self.check.is_none()
                && self.restore.is_none()
                && self.in_place.jobs.is_empty(),
            "an object is left over",
        )?;
        ensure(
            self.secrets.authority.is_none_or(|a| a.trust == a.signer),
            "an old authority stays trusted",
        )?;
        let client = self.secrets.client_trust;
        ensure(
            client == 0
                || self
                    .secrets
                    .authority
                    .is_none_or(|a| client & a.signer != 0),
            "a client ends up locked out in silence",
        )?;
        self.check_archive()?;
        ensure(self.raft.alarms.is_empty(), "an alarm stays raised")
    }

    /// Requires that a converged store reports so, and that a further pass writes nothing.
    pub(crate) fn check_idle(&mut self) {
        let (status, steps) = (self.status.clone(), self.steps.len());
        let is = |type_| conditions::is_true(&status.conditions, type_);
        self.record(ensure(
            is(READY) && !is(DEGRADED),
            "a converged store is not Ready",
        ));
        self.pass();
        let is_idle = match self.steps.get(steps) {
            Some((_, step)) => step.is_maintenance() || matches!(step, Step::MoveLeader(_)),
            None => self.status == status,
        };
        self.record(ensure(is_idle, "an idle store causes a write"));
    }
}
