//! Carries out a step on the model, with the same writes as `cluster/apply`.
//!
//! `World::call` precedes each write. It is where the operator dies or a request is refused.

use ballast_operator::cluster::build::backup::{
    build_backup, build_scheduled_backup, build_survivor_backup,
};
use ballast_operator::cluster::build::helper::{Helper, build_restore_pod};
use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::build::pod::Start;
use ballast_operator::cluster::desired::names::{Holder, Ordinal, parse_volume_name};
use ballast_operator::cluster::plan::{
    DefragCause, InPlaceStep, Singleton, Step, StopCause, comeback, is_relocating,
};
use ballast_operator::cluster::view::{MemberPod, PodMarks, Presence, View, Volume, VolumeMarks};
use ballast_operator::crd::StoreBackup;
use ballast_operator::store::accounts::AccountChange;
use ballast_operator::store::{Alarm, AlarmType, Change, Member, Scheme};
use kube::ResourceExt;

use crate::model::kubelet::{CheckPod, Claim, Pod, Sandbox, WEBHOOK_FAILS};
use crate::model::restore::RestorePod;
use crate::model::secrets::Files;
use crate::model::{Inputs, World};
use crate::observe::wanted_budget;

const DEFRAGMENTATION_SECS: i64 = 20;

type Applied = Result<(), &'static str>;

fn volume(view: &View, ordinal: Ordinal) -> &Volume {
    view.slots[&ordinal].volume.as_ref().unwrap()
}

fn creates_pod(step: &Step) -> bool {
    match step {
        Step::InPlace(step) => matches!(
            **step,
            InPlaceStep::FillVolume(_) | InPlaceStep::SurveyVolume { .. }
        ),
        _ => matches!(
            step,
            Step::CreatePod { .. }
                | Step::CheckUpdate(_)
                | Step::RestorePod(_)
                | Step::StartMirror(_)
                | Step::StartArchiver
        ),
    }
}

impl World {
    // Long because it is the table from steps to writes.
    pub(crate) fn apply(&mut self, view: &View, step: &Step) -> Applied {
        let (desired, now) = (&view.desired, view.now);
        let id = |n: &Ordinal| view.slots[n].member.as_ref().unwrap().id;
        let claim = |n: &Ordinal| &volume(view, *n).name;
        self.call()?;
        if self.webhook_is_down && (creates_pod(step) || comeback(view, step).is_some()) {
            return Err(WEBHOOK_FAILS);
        }

        match step {
            Step::Apply(Singleton::Budget) => self.budget = Some(wanted_budget(view)),
            Step::Apply(service) => self.services.push(*service),

            Step::CreateVolume(n, marks) => self.create_claim(view, *n, marks)?,
            Step::MarkVolume(n, marks) => self.claim_mut(claim(n)).facts.marks = marks.clone(),
            Step::RecordProgress(n) => {
                let applied = view.slots[n].progress.unwrap().applied;
                self.claim_mut(claim(n)).facts.progress = Some((now, applied));
            }
            Step::UpdateVolume(n) => {
                let claim = self.claim_mut(claim(n));
                (claim.facts.requested, claim.expands_at) = (desired.storage_bytes, Some(now + 10));
            }
            Step::KeepData => self.keep_data()?,
            Step::SetVolumeOwner(name) => {
                let facts = &mut self.claim_mut(name).facts;
                facts.owned = false;
                (facts.inherited, facts.presence) = (false, Presence::Current);
            }
            Step::DeleteVolume(name) => self.claim_mut(name).facts.presence = Presence::Terminating,
            Step::RetainVolume(name) => {
                let facts = &mut self.claim_mut(name).facts;
                (facts.retired, facts.owned) = (true, false);
            }

            Step::CreatePod {
                ordinal,
                start,
                stable,
            } => self.create_pod(view, *ordinal, *start, *stable),
            Step::LabelPod(n, marks) => {
                let pod = self.pod_mut(*n);
                pod.facts.marks = marks.clone();
                pod.founds &= !marks.serving;
            }
            Step::DeletePod(n, StopCause::Abandoned) => drop(self.pods.remove(n)),
            Step::DeletePod(n, cause) => self.stop_pod(view, *n, *cause)?,
            Step::Hibernate(ordinals) => {
                for (index, ordinal) in ordinals.iter().enumerate() {
                    if index > 0 {
                        self.call()?;
                    }
                    self.delete_pod(*ordinal);
                }
            }
            Step::CheckUpdate(n) => {
                let (inputs, tls) = (self.inputs.clone(), view.transport.has_tls());
                self.check = Some(CheckPod {
                    ordinal: *n,
                    inputs,
                    tls,
                    is_for_successor: is_relocating(view, &view.slots[n]),
                    created: now,
                    sandbox: Sandbox::NotTried,
                    ends_at: self.soon(),
                });
            }
            Step::DeleteHelper(Helper::Restore) => self.restore = None,
            Step::DeleteHelper(Helper::Mirror) => self.delete_mirror(),
            Step::StartMirror(task) => self.start_mirror(view, task),
            Step::DeleteHelper(_) => self.check = None,
            Step::RestorePod(source) => {
                self.restore = Some(RestorePod {
                    object: Box::new(build_restore_pod(view, claim(&Ordinal::FIRST), source)),
                    claim: claim(&Ordinal::FIRST).clone(),
                    scheme: view.transport.scheme(),
                    ends_at: self.soon(),
                });
            }
            Step::RecordRestore | Step::RecordSwitch => {
                let restored = self.claim_mut(claim(&Ordinal::FIRST));
                restored.facts.restored_revision = Some(1000);
            }

            Step::AddLearner { ordinal, scheme } => {
                self.change(Change::AddLearner {
                    peer_url: desired.peer_url(*ordinal, *scheme),
                })?;
            }
            Step::PromoteLearner(n) => self.change(Change::Promote(id(n)))?,
            Step::RemoveMember(n, _) => self.change(Change::Remove(id(n)))?,
            Step::SetPeerUrl { ordinal, scheme } => {
                let (id, peer_url) = (id(ordinal), desired.peer_url(*ordinal, *scheme));
                self.change(Change::SetPeerUrl { id, peer_url })?;
            }
            Step::MoveLeader(n) => self.change(Change::MoveLeader(id(n)))?,
            Step::ConfirmLeader(n) => self.pod_mut(*n).facts.requests.lead = false,

            Step::TrustAuthority => self.secrets.trust_authority(view),
            Step::RetireAuthority => self.secrets.retire_authority(),
            Step::IssueCertificate(holder) => {
                let since = view.certificates.leaves[holder].switched_at.unwrap_or(now);
                self.secrets
                    .issue(holder, since, now + desired.tls.validity_secs);

                // A client that still uses plain text reads its Secret again when it turns to TLS.
                if *holder == Holder::Client && view.client_scheme() == Scheme::Http {
                    self.secrets.restart_client();
                }
            }
            Step::UpdateSecret(holder) => {
                self.secrets.leaves.get_mut(holder).unwrap().trust =
                    self.secrets.authority.unwrap().trust;
            }
            Step::DeleteSecret(name) if *name == desired.authority_secret() => {
                self.secrets.drop_authority();
            }
            Step::DeleteSecret(name) => self
                .secrets
                .leaves
                .retain(|holder, _| desired.secret(holder) != *name),

            Step::UpdateAccounts(changes) => self.change_accounts(view, changes)?,
            Step::EnableAuth => self.change_accounts(view, &[AccountChange::Enable])?,
            Step::DisableAuth => self.change_accounts(view, &[AccountChange::Disable])?,
            Step::ConfirmAccounts(role) => {
                self.change_accounts(view, &[AccountChange::AddRole(role.clone())])?;
            }

            Step::Defragment(n, cause) => self.defragment(*n, *cause)?,
            Step::Compact(revision) => self.change(Change::Compact(*revision))?,
            Step::ReportLoss(seen_revision) => self.change(Change::ReportLoss {
                cluster_id: self.raft.cluster_id(),
                seen_revision: *seen_revision,
            })?,
            Step::AcceptLoss => self.change(Change::AcceptLoss)?,
            Step::DisarmNoSpace => self.disarm_no_space(view)?,
            Step::DisarmCorrupt(id) => {
                self.change(Change::Disarm(Alarm {
                    member: Some(*id),
                    kind: AlarmType::Corrupt,
                }))?;
            }

            Step::CreateBackup { name, due } => {
                self.create_backup(build_scheduled_backup(desired, name, *due));
            }
            Step::CreateSafetyBackup { name } => self.create_backup(build_backup(desired, name)),
            Step::SaveSurvivor { name, ordinal } => {
                self.create_backup(build_survivor_backup(desired, name, *ordinal));
            }
            Step::DeleteBackup { name } => self.backups.retain(|backup| backup.name_any() != *name),
            Step::InPlace(step) => self.apply_in_place(view, step)?,
            Step::StartArchiver => self.start_archiver(view),
            Step::StopArchiver(_) => self.stop_archiver(),
            Step::AbandonArchiver => self.remove_archiver(),
            other => panic!("the model has no counterpart of {other:?}"),
        }
        Ok(())
    }

    fn keep_data(&mut self) -> Applied {
        while let Some(index) = self.claims.iter().position(|claim| claim.facts.owned) {
            self.call()?;
            self.claims[index].facts.owned = false;
        }
        Ok(())
    }

    fn stop_pod(&mut self, view: &View, ordinal: Ordinal, cause: StopCause) -> Applied {
        if cause == StopCause::OutOfDate {
            let claim = self.claim_mut(&volume(view, ordinal).name);
            claim.facts.marks.inputs = Some(view.inputs.clone());
            self.call()?;
        }
        if cause.evicts(view, ordinal) && !self.budget_allows(ordinal) {
            return Err("the disruption budget allows no eviction");
        }
        self.delete_pod(ordinal);
        Ok(())
    }

    pub(crate) fn create_claim(
        &mut self,
        view: &View,
        ordinal: Ordinal,
        marks: &VolumeMarks,
    ) -> Applied {
        let (desired, name) = (&view.desired, view.next_volume_name(ordinal));
        if self.claim_index(&name).is_some() {
            return Err("already exists");
        }
        let facts = Volume {
            serial: parse_volume_name(&desired.name, &name).unwrap().1,
            name,
            ordinal,
            presence: Presence::Current,
            marks: marks.clone(),
            class: desired.storage.storage_class_name.clone(),
            requested: view.new_volume_bytes(),
            pending: true,
            ..Volume::default()
        };
        self.claims.push(Claim {
            facts,
            ..Claim::default()
        });
        Ok(())
    }

    fn create_pod(&mut self, view: &View, ordinal: Ordinal, start: Start, stable: bool) {
        let volume = volume(view, ordinal);
        let inputs = match self.stable.as_ref().filter(|_| stable) {
            Some(_) if view.is_relocated(volume) => Inputs::of(PodInputs::relocated(view).unwrap()),
            kept => kept.unwrap_or(&self.inputs).clone(),
        };
        let listed = view
            .slots
            .values()
            .filter(|slot| slot.ordinal == ordinal || view.has_member(slot));
        let initial_cluster = listed.map(|slot| {
            (
                slot.ordinal,
                slot.member
                    .as_ref()
                    .map_or(view.transport.scheme(), Member::scheme),
            )
        });
        let facts = MemberPod {
            presence: Presence::Current,
            marks: PodMarks {
                serving: start == Start::Existing,
                secret: view.secret_mark(ordinal),
            },
            created: view.now,
            since: view.now,
            claim: volume.name.clone(),
            volume_bytes: volume.capacity.or(Some(volume.requested)),
            image: inputs.image.clone(),
            transport: view.transport,
            awaited_role: view.awaits_confirmation().then(|| view.confirmation()),
            inputs: inputs.hash.clone(),
            ..MemberPod::default()
        };
        let pod = Pod {
            facts,
            inputs,
            founds: start == Start::New,
            initial_cluster: initial_cluster.collect(),
            process: None,
            files: Files::default(),
            refresh_at: None,
            acts_at: self.soon(),
            unready_at: None,
            sandbox: Sandbox::NotTried,
        };
        self.pods.entry(ordinal).or_insert(pod);
    }

    fn defragment(&mut self, ordinal: Ordinal, cause: DefragCause) -> Applied {
        if cause == DefragCause::Requested {
            self.pod_mut(ordinal).facts.requests.defragment = false;
            self.call()?;
        }
        let end = self.clock.now + DEFRAGMENTATION_SECS;
        let has_room = self.can_defragment(&self.pods[&ordinal]);
        let process = self.pod_mut(ordinal).process.as_mut().unwrap();
        process.defragments_until = has_room.then_some(end);
        self.operator.defragmenting = Some((ordinal, process.disk.free));
        Ok(())
    }

    fn disarm_no_space(&mut self, view: &View) -> Applied {
        let alarms = view.group.iter().flat_map(|group| &group.alarms);
        for (index, alarm) in alarms.filter(|a| a.kind == AlarmType::Nospace).enumerate() {
            if index > 0 {
                self.call()?;
            }
            self.change(Change::Disarm(*alarm))?;
        }
        Ok(())
    }

    fn create_backup(&mut self, backup: StoreBackup) {
        if self
            .backups
            .iter()
            .all(|other| other.metadata.name != backup.metadata.name)
        {
            self.backups.push(backup);
        }
    }
}
