//! Builds the planner's view of the model, as `cluster/observe` builds it from Kubernetes.

use std::mem::take;
use std::sync::Arc;

use ballast_operator::clock;
use ballast_operator::cluster::build::helper::Helper;
use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::build::pod::STORE_CONTAINER;
use ballast_operator::cluster::desired::names::Holder;
use ballast_operator::cluster::effective;
use ballast_operator::cluster::plan::{Singleton, is_relocating};
use ballast_operator::cluster::quorum::min_available;
use ballast_operator::cluster::view::{
    Account, Authority, Awaited, Cause, Certificates, Check, CheckState, Holdup, Leaf, PodState,
    Presence, Response, Supply, View,
};
use ballast_operator::crd::ArchiveSearch;
use ballast_operator::store::{Group, MemberReport, Progress};
use k8s_openapi::api::core::v1;
use serde_json::json;

use crate::model::kubelet::{MISSING_CLASS, NO_SANDBOX, Node, Pod, SPREAD_NODES, Sandbox};
use crate::model::{Inputs, START, World, image};

/// `is_current` is None for an absent object.
fn presence(is_current: Option<bool>) -> Presence {
    match is_current {
        None => Presence::Absent,
        Some(false) => Presence::Differs,
        Some(true) => Presence::Current,
    }
}

/// The model's bucket has no archive of an earlier store.
fn empty_search() -> ArchiveSearch {
    ArchiveSearch {
        time: clock::at(START),
        error: None,
        found: None,
    }
}

pub(crate) fn wanted_budget(view: &View) -> usize {
    min_available(view.voters().count(), view.desired.replicas)
}

impl Pod {
    /// As much of the Kubernetes object as shows the member's quota.
    fn with_quota_flag(&self) -> v1::Pod {
        let flag = format!("--quota-backend-bytes={}", self.inputs.quota);
        let container = json!({ "name": STORE_CONTAINER, "args": [flag] });
        serde_json::from_value(json!({ "spec": { "containers": [container] } })).unwrap()
    }

    /// What the member's metrics say.
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.process.map(|process| Progress {
            applied: process.disk.applied,
            receives_snapshot: false,
        })
    }
}

impl World {
    /// Moves the status into the view. The pass puts it back.
    pub(crate) fn observe(&mut self) -> View {
        let mut view = View::new(self.desired.clone(), take(&mut self.status), self.clock.now);
        let stable = (self.stable.as_ref()).filter(|_| view.last_status.stable_inputs.is_some());
        view.stable_inputs = stable.map(|inputs| inputs.hash.clone());
        view.defragmentation = self.defragmentation();
        view.last_status.archive_search = self.desired.archive_bucket().map(|_| empty_search());
        view.backups.all.clone_from(&self.backups);
        view.backups.restore_pod = self.restore.as_ref().map(|pod| pod.object.clone());
        let started = self.backups.iter().filter(|backup| backup.has_started());
        view.backups.running = started.map(kube::ResourceExt::name_any).collect();
        let volumes = self.claims.iter().map(|claim| {
            let mut volume = claim.facts.clone();
            let stranded =
                matches!(claim.node, Node::Deleted) && self.pods.contains_key(&volume.ordinal);
            volume.stranded_since = stranded.then_some(view.now);
            volume
        });
        view.set_volumes(volumes.collect());
        self.observe_in_place(&mut view);
        self.operator.stranded.backdate(&mut view);
        let class = self.desired.storage.storage_class_name.as_deref();
        view.class_is_missing = class == Some(MISSING_CLASS) && view.has_run();
        // The flag matters only while the status has no sizes, and building it takes time.
        let running = self
            .pods
            .values()
            .next()
            .filter(|_| view.last_status.sizes.is_none());
        let running = running.map(Pod::with_quota_flag);
        view.desired = Arc::new(effective::resolve(&view, running.as_ref()));
        if view.desired.quota_bytes != self.inputs.quota || view.desired.image != self.inputs.image
        {
            self.inputs = Inputs::of(PodInputs::of(&view.desired));
        }
        view.inputs.clone_from(&self.inputs.hash);
        if (self.stable.as_ref()).is_some_and(|stable| stable.spreads != self.inputs.spreads) {
            view.relocated_inputs = PodInputs::relocated(&view).map(|inputs| inputs.hash());
        }
        for (ordinal, pod) in &self.pods {
            let slot = view.slot_mut(*ordinal);
            slot.pod.insert(pod.facts.clone()).needs_check =
                pod.inputs.checked_hash != self.inputs.checked_hash;
            slot.response = self.ask(pod);
        }
        let group = view.group_sources().first().map(|source| Group {
            revision: (view.slots[source].report())
                .filter(|report| !report.is_in_doubt())
                .map(|report| report.revision),
            cluster_id: self.raft.cluster_id(),
            leader: self.raft.leader,
            members: self
                .raft
                .members
                .iter()
                .map(|peer| peer.entry.clone())
                .collect(),
            alarms: self.raft.alarms.clone(),
        });
        view.set_group(group);
        for slot in view.slots.values_mut().filter(|slot| slot.is_catching_up()) {
            slot.progress = self.pods[&slot.ordinal].progress();
        }
        self.observe_archiver(&mut view);
        self.observe_mirror(&mut view);
        view.check = self.observe_check(&view);
        view.holdups = self.holdups();
        view.certificates = self.observe_secrets(&view);
        view.accounts_read = self.read_accounts(&view);
        let service = |which| presence(self.services.contains(&which).then_some(true));
        view.peer_service = service(Singleton::PeerService);
        view.client_service = service(Singleton::ClientService);
        // The model has no routes, so the main port of its Service never has to change.
        view.main_port_current_since = view.client_service.is_usable().then_some(0);
        view.budget = if view.group.is_some() && (self.budget.is_some() || view.is_replicated()) {
            presence(self.budget.map(|live| live == wanted_budget(&view)))
        } else {
            Presence::Current
        };
        view
    }

    /// The member's answer to Status.
    pub(crate) fn ask(&self, pod: &Pod) -> Response {
        let Some(process) = &pod.process else {
            let has_address = pod.facts.deadline.is_none()
                && match pod.facts.state {
                    PodState::Failing { exit_status, .. } => exit_status.is_some(),
                    PodState::Ready => true,
                    PodState::NotReady => {
                        pod.acts_at <= self.clock.now && pod.sandbox != Sandbox::Failing
                    }
                    PodState::Unschedulable(_) | PodState::Terminated => false,
                };
            return if has_address {
                Response::Failed("no answer".into())
            } else {
                Response::NotAsked
            };
        };
        let tls = pod.facts.transport.has_tls();
        let own = || self.secrets.leaves.get(&Holder::Operator);
        if self.operator.cut_off
            || (tls && !own().is_some_and(|own| own.handshake(&pod.files, self.clock.now)))
        {
            return Response::Failed("no connection".into());
        }
        if !process.answers {
            return Response::Failed("no answer".into());
        }
        Response::Report(MemberReport {
            cluster_id: self.raft.cluster_id(),
            id: process.id,
            leader: process.active_since.and(self.raft.leader),
            learner: process.learner,
            term: 0,
            // The log of another history may be far longer.
            applied: process.disk.applied << u8::from(self.raft.sides.is_isolated(process.id)),
            revision: self.raft.revision_of(process.id),
            version: String::new(),
            db_size: self.raft.bytes_in_use() + process.disk.free,
            db_size_in_use: self.raft.bytes_in_use(),
            quota: pod.inputs.quota,
            release: pod.inputs.release(),
            defragmenting: process.defragments_until.is_some(),
            disk_full: process.is_full(),
            disk_free: Some(self.disk_free(pod)),
            // The model's log has its full size from the start.
            log_growth: Some(0),
            data_bytes: None,
            data_limit: None,
            history: None,
            certificate: tls.then(|| pod.files.serial.to_string()),
            trust: tls.then(|| pod.files.trust.to_string()),
            index_memory: None,
            slow: Vec::new(),
            mismatches: self.raft.mismatches_of(process.id),
            stopped: self.raft.sides.is_stopped(process.id),
            losses: self.raft.sides.losses.clone(),
            admission: Some(self.admission(pod)),
        })
    }

    /// The pods that get no node or no sandbox.
    pub(crate) fn holdups(&self) -> Vec<Holdup> {
        let holdup = |name, since, words: &str| Holdup {
            name,
            awaited: Awaited::PodStart,
            since,
            account: Account::Complaint(words.to_owned()),
            is_for_backups: false,
        };

        let mut all = Vec::new();
        for (ordinal, pod) in &self.pods {
            let words = match &pod.facts.state {
                _ if pod.facts.deadline.is_some() => continue,
                PodState::Unschedulable(why) => why,
                _ if pod.sandbox == Sandbox::Failing => NO_SANDBOX,
                _ => continue,
            };
            let name = self.desired.member_name(*ordinal);
            all.push(holdup(name, pod.facts.created, words));
        }
        if let Some(check) = &self.check
            && check.sandbox == Sandbox::Failing
        {
            let name = Helper::Check.pod_name(&self.desired);
            all.push(holdup(name, check.created, NO_SANDBOX));
        }
        all
    }

    fn observe_check(&self, view: &View) -> Option<Check> {
        let check = self.check.as_ref()?;
        let slot = view.slots.get(&check.ordinal);
        let is_current = check.is_for_successor
            == slot.is_some_and(|slot| is_relocating(view, slot))
            && check.inputs.checked_hash == self.inputs.checked_hash
            && check.tls == view.transport.has_tls();
        let lacks_node = check.inputs.spreads && !check.ordinal.is_below(SPREAD_NODES);
        let state = if check.is_for_successor && lacks_node {
            CheckState::Unschedulable("each node has a member".into())
        } else if view.now < check.ends_at || check.sandbox != Sandbox::Created {
            CheckState::Running
        } else if check.inputs.image == image::MISSING {
            CheckState::Failed("ErrImagePull".into())
        } else {
            CheckState::Passed {
                release: Some(check.inputs.release()),
            }
        };
        Some(Check {
            ordinal: check.ordinal,
            presence: presence(Some(is_current)),
            state,
        })
    }

    /// The endpoints in the client's Secret are not modelled, so a plain store has no Secrets.
    fn observe_secrets(&self, view: &View) -> Certificates {
        let (desired, secrets) = (&self.desired, &self.secrets);
        let mut all = Certificates::default();
        if view.transport.has_tls() || self.pods.values().any(|pod| pod.facts.transport.has_tls()) {
            let live = secrets.authority.unwrap_or_default();
            let signer = secrets
                .authority
                .filter(|a| a.generation == desired.tls.authority_generation)
                .map(|a| a.signer);
            let (recovered, in_use) = (secrets.recovered_trust(), secrets.in_use());
            let is_trusted = signer.is_some() && in_use == live.trust;
            all.authority = Some(Authority {
                presence: presence(secrets.authority.map(|_| is_trusted)),
                trust: live.trust.to_string(),
                extended_at: live.since,
                overlapping: Some(live.trust) != signer,
                not_after: signer.map(|_| live.not_after),
                is_new: signer.is_none() || recovered.is_some_and(|trust| Some(trust) != signer),
                cause: if secrets.authority.is_some() && signer.is_none() {
                    Cause::Spec
                } else {
                    Cause::Secret
                },
                clients: live.clients,
                previous_until: live.previous_until,
                ..Authority::default()
            });
            let members = view.member_holders().map(Holder::Member);
            for holder in members
                .chain([Holder::Operator, Holder::Backup])
                .chain((view.has_run() || desired.mirror.is_some()).then_some(Holder::Client))
            {
                let files = secrets.leaves.get(&holder);
                let usable = files.filter(|f| f.signer & in_use != 0);
                let leaf = Leaf {
                    is_renamed: false,
                    presence: presence(files.map(|f| f.trust == live.trust)),
                    certificate: usable.map(|f| f.serial.to_string()),
                    not_after: usable.map(|f| f.not_after),
                    due: usable
                        .is_none_or(|f| f.not_after - view.now <= desired.tls.validity_secs / 3),
                    switched_at: files.filter(|f| Some(f.signer) == signer).map(|f| f.since),
                    supply: Supply::Ready,
                };
                all.leaves.insert(holder, leaf);
            }
        } else if secrets.authority.is_some() {
            all.surplus.push(desired.authority_secret());
        }
        let surplus = secrets
            .leaves
            .keys()
            .filter(|holder| !all.leaves.contains_key(holder));
        all.surplus
            .extend(surplus.map(|holder| desired.secret(holder)));
        all
    }
}
