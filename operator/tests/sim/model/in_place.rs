//! Models StoreRestores, the pods that work for them, and the writes that a restore must not lose.

use ballast_api::MemberId;
use ballast_archive::floor::AHEAD_BUMP_MIN;
use ballast_operator::agent::revision_floor;
use ballast_operator::clock;
use ballast_operator::cluster::build::in_place::{Fill, FillSource};
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::InPlaceStep;
use ballast_operator::cluster::view::{Filled, Job, JobState, Presence, Survey, View};
use ballast_operator::crd::{RestorePhase, RestoredData, StoreRestore};
use ballast_operator::store::Scheme;
use kube::ResourceExt;
use rand::prelude::*;
use serde_json::{Value, json};

use super::World;
use super::group::{LOG_END, founder};
use super::kubelet::{Defect, Node};

/// No object has this key.
pub(crate) const MISSING_KEY: &str = "missing.db";
/// The revision of every backup.
const BACKUP_REVISION: i64 = 1000;
const GRACE_SECS: i64 = 5;

#[derive(Clone, Default)]
pub(crate) struct InPlace {
    pub restores: Vec<StoreRestore>,
    pub jobs: Vec<JobPod>,
    /// Members that still run on a silent node although their pod was deleted, and their claims.
    pub ghosts: Vec<(MemberId, String)>,
    /// Revisions a second. With 0 the members' logs are not followed.
    pub write_rate: i64,
    /// The highest revision that an earlier epoch has served.
    pub served_before: i64,
    /// When the store last had a working majority.
    pub last_served: i64,
    /// What happened that no step shows, for the totals.
    pub events: Vec<&'static str>,
    /// The leader of the last tick, and its claim.
    leading: Option<(MemberId, String)>,
}

/// The end of a member's log.
#[derive(Clone, Copy, Default)]
pub(crate) struct Log {
    pub term: u64,
    pub index: u64,
    /// The last committed revision in it.
    pub revision: i64,
    /// The database's revision, which is written later.
    pub stored: i64,
}

#[derive(Clone)]
pub(crate) struct JobPod {
    pub facts: Job,
    fill: Option<(Box<Fill>, Option<i64>, u32, Scheme)>,
    acts_at: i64,
}

impl World {
    /// Applies a StoreRestore for the cluster ID that the user sees.
    pub(crate) fn restore_in_place(&mut self, source: &Value) {
        let name = format!("r{}", self.in_place.restores.len());
        self.log(format_args!("STORERESTORE {name} {source}"));
        let id = self.status.cluster_id.clone();
        let spec = json!({
            "clusterRef": { "name": "s" },
            "replacesClusterID": id.unwrap_or_else(|| self.raft.cluster_id().to_string()),
            "source": source,
            "keepOldVolumesSeconds": 0,
        });
        let mut restore = StoreRestore::new(&name, serde_json::from_value(spec).unwrap());
        restore.metadata.uid = Some(format!("{name}-{}", self.rng.random::<u32>()));
        restore.metadata.creation_timestamp = Some(clock::at(self.clock.now));
        self.in_place.restores.push(restore);
        self.operator.pending.push(InPlaceStep::StopMembers.into());
    }

    /// Sets `spec.abort`, if the CRD's rule allows that.
    pub(crate) fn abort(&mut self, index: usize) -> bool {
        let restore = &mut self.in_place.restores[index];
        let phase = restore.phase();
        let is_allowed = !matches!(
            phase,
            Some(RestorePhase::Switched | RestorePhase::Growing | RestorePhase::Done)
        );
        if is_allowed {
            restore.spec.abort = Some(true);
        }
        self.log(format_args!("ABORT in {phase:?}: {is_allowed}"));
        is_allowed
    }

    pub(crate) fn observe_in_place(&self, view: &mut View) {
        let open = self.in_place.restores.iter().filter(|it| !it.is_finished());
        view.in_place.restores = open.cloned().collect();
        let jobs = self.in_place.jobs.iter();
        view.in_place.jobs = jobs.map(|job| job.facts.clone()).collect();
    }

    pub(crate) fn apply_in_place(
        &mut self,
        view: &View,
        step: &InPlaceStep,
    ) -> Result<(), &'static str> {
        match step {
            InPlaceStep::Record { restore, status } => {
                let mut all = self.in_place.restores.iter_mut();
                all.find(|it| it.name_any() == *restore).unwrap().status = Some(*status.clone());
            }
            InPlaceStep::StageVolume {
                restore,
                closed,
                marks,
                bytes,
            } => {
                self.create_claim(view, Ordinal::FIRST, marks)?;
                let facts = &mut self.claims.last_mut().unwrap().facts;
                (facts.staged_for, facts.staged_after) = (Some(restore.clone()), *closed);
                facts.requested = *bytes;
            }
            InPlaceStep::FillVolume(fill) => {
                let (above, scheme) = (view.known_revision(), view.transport.scheme());
                let job = self.create_job(view.desired.fill_pod(), &fill.restore, &fill.claim);
                if let FillSource::Volume { claim, .. } = &fill.source {
                    job.facts.source_claim = Some(claim.clone());
                }
                job.fill = Some((fill.clone(), above, view.in_place.epoch + 1, scheme));
            }
            InPlaceStep::SurveyVolume { restore, ordinal } => {
                let claim = &view.slots[ordinal].volume.as_ref().unwrap().name;
                self.create_job(view.desired.survey_pod(*ordinal), restore, claim);
            }
            InPlaceStep::DeleteJob { name, force: true } => {
                self.in_place.jobs.retain(|job| job.facts.name != *name);
            }
            InPlaceStep::DeleteJob { name, force: false } => {
                let mut jobs = self.in_place.jobs.iter();
                self.delete_job(jobs.position(|job| job.facts.name == *name).unwrap());
            }
            InPlaceStep::StopMembers => {
                let running = view.slots.values().filter(|s| s.usable_pod().is_some());
                for (n, slot) in running.enumerate() {
                    if n > 0 {
                        self.call()?;
                    }
                    self.delete_pod(slot.ordinal);
                }
            }
            InPlaceStep::Switch {
                claim,
                marks,
                retention,
            } => {
                let facts = &mut self.claim_mut(claim).facts;
                (facts.marks, facts.old_volumes) = (marks.clone(), Some(*retention));
                self.hand_over(claim);
            }
            InPlaceStep::RetireVolume(claim, retention) => {
                let facts = &mut self.claim_mut(claim).facts;
                (facts.retired, facts.replaced) = (true, Some(*retention));
            }
            InPlaceStep::AbandonPod(ordinal) => drop(self.pods.remove(ordinal)),
        }
        Ok(())
    }

    /// Makes the cluster on this claim the one that the model follows.
    fn hand_over(&mut self, claim: &str) {
        let mut jobs = self.in_place.jobs.iter();
        let (.., epoch, scheme) = jobs.find_map(|job| job.fill.clone()).unwrap();
        let index = self.claim_index(claim).unwrap();
        let (disk, had_data) = (self.claims[index].disk, self.raft.has_data);
        let outvoted = self.raft.sides.fork.map_or(0, |fork| fork.revision);
        self.in_place.served_before = self
            .in_place
            .served_before
            .max(self.raft.revision)
            .max(outvoted);
        self.begin_epoch(epoch, index, scheme);
        // The disk may have been emptied since its check.
        self.claims[index].disk = disk;
        (self.raft.revision, self.raft.has_data) = (disk.log.revision, had_data);
        self.in_place.leading = None;
    }

    fn create_job(&mut self, name: String, restore: &str, claim: &str) -> &mut JobPod {
        let facts = Job {
            name,
            presence: Presence::Current,
            deadline: None,
            restore: restore.to_owned(),
            claim: claim.to_owned(),
            source_claim: None,
            state: JobState::Pending(None),
        };
        let acts_at = self.soon();
        let fill = None;
        self.in_place.jobs.push(JobPod {
            facts,
            fill,
            acts_at,
        });
        self.in_place.jobs.last_mut().unwrap()
    }

    pub(crate) fn delete_job(&mut self, index: usize) {
        let (now, soon) = (self.clock.now, self.soon());
        let JobPod { facts, acts_at, .. } = &mut self.in_place.jobs[index];
        (facts.presence, *acts_at) = (Presence::Terminating, soon);
        facts.deadline.get_or_insert(now + GRACE_SECS);
    }

    /// Precedes the deletion of a member's pod.
    pub(super) fn leave_ghost(&mut self, ordinal: Ordinal) {
        let pod = &self.pods[&ordinal];
        if let Some(process) = pod.process.filter(|_| self.is_silent(&pod.facts.claim)) {
            self.in_place
                .ghosts
                .push((process.id, pod.facts.claim.clone()));
        }
    }

    fn is_silent(&self, claim: &str) -> bool {
        (self.claim_index(claim)).is_some_and(|index| self.claims[index].node == Node::Silent)
    }

    /// Whether the members that really run, seen or not, could take a write.
    pub(crate) fn could_serve(&self) -> bool {
        let is_ghost = |id| self.in_place.ghosts.iter().any(|ghost| ghost.0 == id);
        let voters = || self.raft.voters();
        let running = voters().filter(|it| self.process(it).is_some() || is_ghost(it.entry.id));
        running.count() * 2 > voters().count()
    }

    pub(super) fn run_in_place(&mut self, secs: i64) {
        if self.in_place.write_rate == 0 {
            return;
        }
        let mut ghosts = std::mem::take(&mut self.in_place.ghosts);
        ghosts.retain(|(_, claim)| self.is_silent(claim));
        self.in_place.ghosts = ghosts;
        self.write(secs);
        for mut job in std::mem::take(&mut self.in_place.jobs) {
            if self.run_job(&mut job) {
                self.in_place.jobs.push(job);
            }
        }
    }

    /// Clients write whenever they can, also to members that Kubernetes takes for gone.
    fn write(&mut self, secs: i64) {
        let leader = self.raft.leader.filter(|_| self.raft.has_data);
        // A leader that is cut off goes on appending entries that are never committed.
        if let Some((_, claim)) = self
            .in_place
            .leading
            .take()
            .filter(|it| Some(it.0) != leader)
            && let Some(index) = self.claim_index(&claim)
            && self.claims[index].node == Node::Partitioned
        {
            self.claims[index].disk.log.index += 1 << 40;
        }
        let is_haunted = !self.in_place.ghosts.is_empty() && self.could_serve();
        if leader.is_none() && !is_haunted {
            return;
        }
        self.check_serving();
        self.in_place.last_served = self.clock.now;
        if self.raft.alarms.is_empty() && !self.raft.awaits_choice() {
            self.raft.revision += secs * self.in_place.write_rate;
        }
        let (raft, ghosts) = (&self.raft, &self.in_place.ghosts);
        for claim in self
            .claims
            .iter_mut()
            .filter(|it| it.disk.applied == LOG_END)
        {
            let process = self
                .pods
                .get(&claim.facts.ordinal)
                .and_then(|pod| pod.process);
            let follows =
                process.is_some_and(|p| claim.disk.id == Some(p.id) && p.active_since.is_some());
            let is_ghost = ghosts
                .iter()
                .any(|it| claim.disk.id == Some(it.0) && raft.member(it.0).is_some());
            if follows || is_ghost {
                claim.disk.log = Log {
                    term: raft.term,
                    index: raft.revision as u64 + raft.term,
                    revision: raft.revision,
                    stored: raft.revision - self.rng.random_range(0..20) * self.in_place.write_rate,
                };
            }
            if let Some(id) = leader.filter(|id| claim.disk.id == Some(*id)) {
                self.in_place.leading = Some((id, claim.facts.name.clone()));
            }
        }
    }

    /// Returns whether the pod still exists.
    fn run_job(&mut self, job: &mut JobPod) -> bool {
        let index = self.claim_index(&job.facts.claim);
        let source = match job.fill.as_ref().map(|(fill, ..)| &fill.source) {
            Some(FillSource::Volume { claim, .. }) => self.claim_index(claim),
            _ => index,
        };
        let is_down = |index: usize| {
            matches!(
                self.claims[index].node,
                Node::Silent | Node::Down | Node::Lost
            )
        };
        if job.facts.state == JobState::Running && index.into_iter().chain(source).any(is_down) {
            // Kubernetes evicts it in the end, and its successor finds no node.
            job.facts.state = JobState::Pending(Some("no node fits".into()));
            return true;
        }
        if !self.clock.reached(job.acts_at) {
            return true;
        }
        if job.facts.deadline.is_some() {
            return false;
        }
        let both = index.zip(source);
        match (&job.facts.state, both) {
            (JobState::Pending(_), Some((to, from)))
                if self.schedule(from) && self.schedule(to) =>
            {
                job.facts.state = JobState::Running;
                job.acts_at = self.clock.now + self.pick(&[0, 2, 40]);
                self.clock.reached(job.acts_at.max(self.clock.now + 1));
            }
            (JobState::Pending(_), _) => {
                job.facts.state = JobState::Pending(Some("no node fits".into()));
            }
            (JobState::Running, Some((to, from))) if job.fill.is_some() => {
                job.facts.state = self.fill(job, to, from);
            }
            (JobState::Running, Some((index, _))) => {
                job.facts.state = JobState::Surveyed(self.survey(index));
            }
            (JobState::Running, None) => return false,
            _ => {}
        }
        true
    }

    fn survey(&self, index: usize) -> Survey {
        let disk = self.claims[index].disk;
        let epoch = disk.id.map(|id| (id.0 >> 12) as u32);
        Survey {
            cluster_id: epoch.map(|epoch| founder(epoch).0),
            term: disk.log.term,
            index: disk.log.index.max(u64::from(disk.applied == LOG_END)),
            revision: disk.log.stored,
            problem: (disk.defect == Some(Defect::Damaged)).then(|| "damaged".to_owned()),
        }
    }

    /// Like the agent, it keeps what an earlier pod of the same restore has written.
    fn fill(&mut self, job: &JobPod, to: usize, from: usize) -> JobState {
        let (fill, above, epoch, _) = job.fill.as_ref().unwrap();
        let source = self.claims[from].disk;
        let (revision, source_cluster) = match &fill.source {
            FillSource::Backup(backup) if backup.file.uri().ends_with(MISSING_KEY) => {
                return JobState::Failed("no such object".into());
            }
            FillSource::Volume { .. } => match self.survey(from) {
                Survey {
                    cluster_id: Some(id),
                    problem: None,
                    ..
                } => (source.log.revision, Some(id.to_string())),
                _ => return JobState::Failed("the volume is damaged or empty".into()),
            },
            _ => (BACKUP_REVISION, None),
        };
        let (cluster_id, member_id) = founder(*epoch);
        let disk = &mut self.claims[to].disk;
        if disk.id.is_none() {
            let floor = revision_floor(clock::at(self.clock.now).0);
            let seen = revision.max(above.unwrap_or(0));
            let start = if seen < floor {
                floor
            } else {
                seen + AHEAD_BUMP_MIN
            };
            (disk.id, disk.applied) = (Some(member_id), LOG_END);
            disk.log = Log {
                revision: start,
                stored: revision,
                ..Log::default()
            };
        }
        if disk.defect == Some(Defect::Damaged) {
            return JobState::Failed("the restored data fails its check".into());
        }
        let data = RestoredData {
            revision: disk.log.stored,
            start_revision: disk.log.revision,
            cluster_id: cluster_id.to_string(),
            ..RestoredData::default()
        };
        JobState::Filled(Box::new(Filled {
            cluster_id,
            member_id,
            source_cluster,
            data,
        }))
    }
}
