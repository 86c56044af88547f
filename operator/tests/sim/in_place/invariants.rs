//! Judges a restore in place by the model's true state.
//!
//! 1. Two epochs never both have a quorum.
//! 2. No revision is served twice.
//! 3. No old claim is changed or deleted before the switch.
//! 4. An abort loses no write, and a recovery none that a readable volume of the kept side holds.
//! 5. Secrets and Services do not change.

use ballast_operator::cluster::build::in_place::FillSource;
use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::plan::{InPlaceStep, Step};
use ballast_operator::cluster::view::View;
use ballast_operator::crd::{RestorePhase, StoreRestore};

use crate::invariants::{Verdict, ensure};
use crate::model::World;
use crate::model::group::LOG_END;
use crate::model::kubelet::{Claim, Defect};

/// The time after which kube-controller-manager has certainly given up its lease.
const CLOSED_SECS: i64 = 20;

fn reads_archive(source: &FillSource) -> bool {
    matches!(
        source,
        FillSource::Volume {
            or_archive: true,
            ..
        }
    )
}

impl World {
    pub(crate) fn check_in_place_step(&self, view: &View, step: &Step) -> Verdict {
        if self.in_place.write_rate == 0 {
            return Ok(());
        }
        let claim = |name: &str| &self.claims[self.claim_index(name).unwrap()];
        match step {
            Step::CreatePod { ordinal, .. } => {
                let disk = claim(&view.slots[ordinal].volume.as_ref().unwrap().name).disk;
                ensure(
                    disk.id
                        .is_none_or(|id| id.0 >> 12 == u64::from(self.raft.epoch)),
                    "a member of another epoch is started",
                )
            }
            Step::DeleteSecret(name) => {
                let is_restoring = (self.in_place.restores.iter()).any(|it| {
                    matches!(
                        it.phase(),
                        Some(RestorePhase::Switched | RestorePhase::Growing)
                    )
                });
                let mut holders = Ordinal::below(self.desired.replicas)
                    .map(Holder::Member)
                    .chain([Holder::Client]);
                ensure(
                    !(is_restoring && self.raft.epoch > 0 && view.transport.has_tls())
                        || holders.all(|holder| self.desired.secret(&holder) != *name),
                    "a restore in place deletes a Secret",
                )
            }
            Step::InPlace(step) => match &**step {
                InPlaceStep::StopMembers => self.check_closing(),
                InPlaceStep::FillVolume(fill) if reads_archive(&fill.source) => {
                    self.check_archive_is_final()
                }
                InPlaceStep::Switch { claim: name, .. } => self.check_switch(claim(name)),
                InPlaceStep::RetireVolume(name, _) => ensure(
                    !self.is_listed(claim(name)),
                    "an old claim is changed before the switch",
                ),
                InPlaceStep::AbandonPod(n) => ensure(
                    !self.is_listed(claim(&self.pods[n].facts.claim)),
                    "a listed member's pod is force-deleted",
                ),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn is_listed(&self, claim: &Claim) -> bool {
        claim
            .disk
            .id
            .is_some_and(|id| self.raft.member(id).is_some())
    }

    fn is_declared(&self, restore: &StoreRestore, claim: &Claim) -> bool {
        let name = self.desired.member_name(claim.facts.ordinal);
        restore.spec.stopped_members.contains(&name)
    }

    fn check_closing(&self) -> Verdict {
        let is_wanted = |it: &&StoreRestore| !it.is_finished() && it.spec.abort != Some(true);
        let open = || self.in_place.restores.iter().filter(is_wanted);
        ensure(
            open().next().is_some(),
            "the store is closed after an abort",
        )?;
        let pods = self
            .pods
            .values()
            .filter(|pod| pod.facts.deadline.is_none());
        let mut claims =
            pods.filter_map(|pod| Some(&self.claims[self.claim_index(&pod.facts.claim)?]));
        ensure(
            claims.all(|claim| {
                claim.facts.presence.is_usable()
                    || !self.is_listed(claim)
                    || open().any(|restore| self.is_declared(restore, claim))
            }),
            "a pod that keeps a member's claim alive is deleted",
        )
    }

    fn check_switch(&self, staged: &Claim) -> Verdict {
        ensure(!self.could_serve(), "two epochs have a quorum")?;
        ensure(
            self.clock.now - self.in_place.last_served >= CLOSED_SECS,
            "the store is not closed long enough for its controllers",
        )?;
        let mut all = self.in_place.restores.iter();
        let restore = all.find(|it| it.metadata.uid == staged.facts.staged_for);
        let restore = restore.filter(|it| it.spec.abort != Some(true) && !it.is_finished());
        let restore = restore.ok_or("the store switches after an abort")?;
        ensure(
            restore.spec.replaces_cluster_id == self.raft.cluster_id().to_string(),
            "a manifest restores twice",
        )?;

        if let Some(fork) = self.raft.sides.fork
            && let Some(recovery) = &restore.spec.source.survivor
        {
            let outvoted = self.raft.member(fork.id).unwrap().ordinal;
            let is_wanted = (recovery.keep.as_ref())
                .is_none_or(|name| *name == self.desired.member_name(outvoted));
            let survey = restore
                .status
                .as_ref()
                .and_then(|status| status.survey.as_ref());
            let source = survey.and_then(|survey| self.claim_index(survey.best_volume.as_ref()?));
            let is_kept = source.map(|index| self.claims[index].facts.ordinal == outvoted);
            ensure(
                is_kept.is_none_or(|is_kept| is_kept == is_wanted),
                "a recovery keeps the wrong side",
            )?;
            if is_wanted {
                return Ok(());
            }
        }

        let readable = self.claims.iter().filter(|claim| {
            self.is_listed(claim)
                && claim.facts.presence.is_usable()
                && claim.disk.applied == LOG_END
                && !claim
                    .disk
                    .id
                    .is_some_and(|id| self.raft.sides.is_stopped(id))
                && claim.disk.defect != Some(Defect::Damaged)
                && !self.is_declared(restore, claim)
        });
        let newest = readable.map(|claim| claim.disk.log.revision).max();
        ensure(
            restore.spec.source.survivor.is_none()
                || staged.disk.id.is_none()
                || newest <= Some(staged.disk.log.stored),
            "a recovery loses a write that a survivor holds",
        )
    }

    pub(crate) fn check_serving(&mut self) {
        let is_new = self.raft.epoch == 0 || self.raft.revision > self.in_place.served_before;
        self.record(ensure(is_new, "a revision is served twice"));
    }
}
