//! Models what surrounds the operator: a store's objects, their nodes and its members.

pub(crate) mod accounts;
pub(crate) mod archiver;
pub(crate) mod auth_service;
pub(crate) mod group;
pub(crate) mod in_place;
pub(crate) mod kubelet;
pub(crate) mod mirror;
pub(crate) mod mismatch;
pub(crate) mod restore;
pub(crate) mod secrets;

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::sync::Arc;

use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::desired::{Desired, Settings};
use ballast_operator::cluster::plan::{Singleton, Step};
use ballast_operator::cluster::validate::validate;
use ballast_operator::crd::conditions::{self, ConditionState, Status};
use ballast_operator::crd::{StoreBackup, StoreCluster, StoreClusterStatus};
use ballast_operator::{clock, quantity};
use rand::prelude::*;
use serde::Deserialize;
use serde_json::{Value, json};

use self::accounts::Auth;
use self::archiver::Archiver;
use self::group::Raft;
use self::in_place::InPlace;
use self::kubelet::{CheckPod, Claim, Pod};
use self::mirror::Move;
use self::restore::RestorePod;
use self::secrets::Secrets;
use crate::operator::Operator;

/// A midnight in UTC.
pub(crate) const START: i64 = 20_000 * 86_400;
pub(crate) const MIB: i64 = 1 << 20;
const BACKUP_SECS: i64 = 20;

pub(crate) mod image {
    pub(crate) const FIRST: &str = "ballast:0.7.0";
    pub(crate) const PATCHED: &str = "ballast:0.7.1";
    /// Cannot be pulled, so it fails the check.
    pub(crate) const MISSING: &str = "ballast:0.7.2";
    /// Passes the check, and crashes as a member.
    pub(crate) const CRASHING: &str = "ballast:0.7.3";
    /// Passes the check, and reports intact data as damaged.
    pub(crate) const MISREADING: &str = "ballast:0.7.4";
    pub(crate) const BAD: [&str; 3] = [MISSING, CRASHING, MISREADING];
}

/// `PodInputs` with its hash, which is too slow to compute in every pass.
pub(crate) struct Inputs {
    pub hash: String,
    pub image: String,
    pub quota: i64,
    /// The memory limit in bytes.
    pub memory: i64,
    /// The hash of what a check pod must try.
    pub checked_hash: String,
    /// Each member demands a node of its own.
    pub spreads: bool,
}

impl Inputs {
    pub(crate) fn of(inputs: PodInputs) -> Arc<Self> {
        let limits = inputs
            .pod
            .resources
            .as_ref()
            .and_then(|r| r.limits.as_ref());
        Arc::new(Self {
            hash: inputs.hash(),
            checked_hash: inputs.checked_hash(),
            spreads: inputs.pod.spread.is_some(),
            memory: limits.map_or(i64::MAX, |all| quantity::bytes(&all["memory"]).unwrap()),
            image: inputs.image,
            quota: inputs.quota_bytes,
        })
    }

    pub(crate) fn release(&self) -> String {
        self.image.trim_start_matches("ballast:").to_owned()
    }
}

/// The simulated time, and the next moment at which the model changes by itself.
#[derive(Clone)]
pub(crate) struct Clock {
    pub now: i64,
    pub next_event: Option<i64>,
}

impl Clock {
    /// Whether `time` has come. If not, the simulation will not skip past it.
    pub(crate) fn reached(&mut self, time: i64) -> bool {
        if time > self.now {
            self.next_event = Some(self.next_event.map_or(time, |next| next.min(time)));
        }
        time <= self.now
    }
}

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent faults")]
pub(crate) struct World {
    pub clock: Clock,
    pub rng: SmallRng,
    spec: Value,
    pub desired: Arc<Desired>,
    /// What the spec calls for, with the quota that the last pass found safe.
    pub inputs: Arc<Inputs>,
    pub status: StoreClusterStatus,
    /// An earlier status, as a backup program holds it.
    pub saved_status: Option<Box<StoreClusterStatus>>,
    /// The parsed `status.stableInputs`.
    pub stable: Option<Arc<Inputs>>,
    pub claims: Vec<Claim>,
    /// A person has written the `whenDeleted: Delete` of the spec.
    pub has_owners_word: bool,
    pub pods: BTreeMap<Ordinal, Pod>,
    pub check: Option<CheckPod>,
    pub restore: Option<RestorePod>,
    pub in_place: InPlace,
    pub archiver: Archiver,
    pub moving: Move,
    pub services: Vec<Singleton>,
    /// `minAvailable` of the disruption budget.
    pub budget: Option<usize>,
    pub secrets: Secrets,
    pub backups: Vec<StoreBackup>,
    pub backups_fail: bool,
    /// No node has room for another volume.
    pub nodes_full: bool,
    /// An admission webhook for pods is down, so that none is created, not even in a dry run.
    pub webhook_is_down: bool,
    /// The network plugin fails, so that no new pod of a member or of a check gets its sandbox.
    pub sandboxes_fail: bool,
    /// A member with a lower memory limit is killed before it has opened its data.
    pub memory_needed: i64,
    pub raft: Raft,
    pub auth: Auth,
    pub operator: Operator,
    /// The steps that were carried out, and when.
    pub steps: Vec<(i64, Step)>,
    /// The first invariant that was broken.
    pub violation: Option<&'static str>,
    /// None while nothing is traced, which is faster.
    pub trace: Option<String>,
}

impl World {
    /// A StoreCluster named `s` that was just created, with `patch` applied to a minimal spec.
    pub(crate) fn new(patch: Value) -> Self {
        let mut spec = json!({ "image": image::FIRST, "storage": { "size": "8Gi" } });
        merge(&mut spec, patch);
        let desired = desired(&spec, 1);
        Self {
            clock: Clock {
                now: START,
                next_event: None,
            },
            rng: SmallRng::seed_from_u64(0),
            inputs: Inputs::of(PodInputs::of(&desired)),
            has_owners_word: spec["storage"]["whenDeleted"] == "Delete",
            spec,
            desired,
            status: StoreClusterStatus::default(),
            saved_status: None,
            stable: None,
            claims: Vec::new(),
            pods: BTreeMap::new(),
            check: None,
            restore: None,
            in_place: InPlace::default(),
            archiver: Archiver::default(),
            moving: Move::default(),
            services: Vec::new(),
            budget: None,
            secrets: Secrets::default(),
            backups: Vec::new(),
            backups_fail: false,
            nodes_full: false,
            webhook_is_down: false,
            sandboxes_fail: false,
            memory_needed: 0,
            raft: Raft::default(),
            auth: Auth::default(),
            operator: Operator::default(),
            steps: Vec::new(),
            violation: None,
            trace: None,
        }
    }

    /// Merges `patch` into the spec.
    pub(crate) fn edit(&mut self, patch: Value) {
        self.log(format_args!("EDIT {patch}"));
        if let Some(policy) = patch["storage"]["whenDeleted"].as_str() {
            self.has_owners_word = policy == "Delete";
        }
        merge(&mut self.spec, patch);
        self.desired = desired(&self.spec, self.desired.generation.unwrap() + 1);
        self.inputs = Inputs::of(PodInputs::of(&self.desired));
        self.operator.attempts.clear();
    }

    pub(crate) fn start_trace(&mut self) {
        self.trace = Some(format!("spec {}\n{}", self.spec, self.describe()));
    }

    pub(crate) fn log(&mut self, line: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            trace.push_str(&format!("{:>6}s {line}\n", self.clock.now - START));
        }
    }

    /// Lets `secs` pass, and everything but the operator act.
    pub(crate) fn tick(&mut self, secs: i64) {
        self.clock = Clock {
            now: self.clock.now + secs,
            next_event: None,
        };
        self.run_restore();
        self.run_mirror();
        self.run_pods();
        self.run_volumes();
        self.run_group(secs);
        self.compare_members();
        self.run_in_place(secs);
        self.probe_pods();
        self.run_backups();
        self.run_archiver();
        self.check_admission();
    }

    fn run_backups(&mut self) {
        for backup in self.backups.iter_mut().filter(|b| !b.is_finished()) {
            let (status, now) = (
                backup.status.get_or_insert_default(),
                clock::at(self.clock.now),
            );
            let started = status.start_time.get_or_insert(now.clone()).0.as_second();
            if self.clock.reached(started + BACKUP_SECS) {
                let outcome = if self.backups_fail {
                    Status::False
                } else {
                    Status::True
                };
                let state = ConditionState::new(outcome, "Simulated", "");
                conditions::set(
                    &mut status.conditions,
                    conditions::SUCCEEDED,
                    state,
                    None,
                    &now,
                );
                status.completion_time = Some(now);
                status.cluster_id = Some(self.raft.cluster_id().to_string());
            }
        }
    }

    /// The trace and the present state.
    pub(crate) fn report(&self) -> String {
        format!(
            "{}{}",
            self.trace.as_deref().unwrap_or_default(),
            self.describe()
        )
    }

    fn describe(&self) -> String {
        let members = self.raft.members.iter().map(|peer| {
            let role = if peer.entry.learner {
                "learner"
            } else {
                "voter"
            };
            let leads = if Some(peer.entry.id) == self.raft.leader {
                ", leader"
            } else {
                ""
            };
            format!(
                "  member {}: {} {role}{leads}\n",
                peer.entry.id, peer.entry.peer_url
            )
        });
        let pods = self.pods.iter().map(|(n, Pod { facts: p, .. })| {
            let state = (p.presence, p.transport, &p.state);
            format!("  pod s-{n}: {} {} {state:?}\n", p.claim, p.image)
        });
        let claims = self.claims.iter().map(
            |Claim {
                 facts, disk, node, ..
             }| {
                let (mark, state) = (facts.marks.member_id, (facts.presence, node, disk.defect));
                format!(
                    "  claim {}: marked {mark:?}, holds {:?} {state:?}\n",
                    facts.name, disk.id
                )
            },
        );
        members.chain(pods).chain(claims).collect()
    }
}

fn desired(spec: &Value, generation: i64) -> Arc<Desired> {
    let mut cluster = StoreCluster::new("s", Deserialize::deserialize(spec).unwrap());
    cluster.metadata.namespace = Some("ns".into());
    cluster.metadata.uid = Some("uid".into());
    cluster.metadata.generation = Some(generation);
    cluster.metadata.creation_timestamp = Some(clock::at(START));
    let settings = Settings {
        store_repository: "ballast".into(),
        pull_secrets: Vec::new(),
        agent_image: "ballast-operator".into(),
        agent_pull_policy: "Never".into(),
        compaction_patience_secs: 1200,
        node_patience_secs: 600,
    };
    Arc::new(validate(&cluster, &settings).unwrap())
}

fn merge(target: &mut Value, patch: Value) {
    match patch {
        Value::Object(fields) => {
            for (key, value) in fields {
                merge(&mut target[key], value);
            }
        }
        value => *target = value,
    }
}
