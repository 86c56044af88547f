//! A StoreRestore as the planner sees it, and the steps that write its status.

use kube::ResourceExt;

use super::InPlaceStep;
use crate::clock;
use crate::cluster::plan::Step;
use crate::cluster::view::{Slot, View};
use crate::crd::{RestorePhase, StoreRestore, StoreRestoreStatus};

pub(super) struct Restore<'a> {
    pub view: &'a View,
    pub object: &'a StoreRestore,
    pub uid: &'a str,
    pub status: StoreRestoreStatus,
}

impl<'a> Restore<'a> {
    pub(super) fn new(view: &'a View, object: &'a StoreRestore) -> Self {
        Self {
            view,
            object,
            uid: object.metadata.uid.as_deref().unwrap_or_default(),
            status: object.status.clone().unwrap_or_default(),
        }
    }

    /// Whether its data comes from the survivors of a lost quorum.
    pub(super) fn is_recovery(&self) -> bool {
        self.object.spec.source.survivor.is_some()
    }

    /// Whether the old members must not run.
    pub(super) fn is_closed(&self) -> bool {
        matches!(
            self.status.phase,
            Some(RestorePhase::Stopping | RestorePhase::Switched)
        )
    }

    /// Since when the old members have been known to be stopped.
    pub(super) fn closed_at(&self) -> Option<i64> {
        Some(self.status.closed_time.as_ref()?.0.as_second())
    }

    /// The claim decides. The status is asked only because a repair may have replaced that claim.
    pub(super) fn has_switched(&self) -> bool {
        let (view, status) = (self.view, &self.status);
        let restored = status.restored.as_ref().map(|it| it.cluster_id.clone());
        (view.volumes().chain(view.old_volumes()))
            .any(|volume| volume.staged_for.as_deref() == Some(self.uid))
            || status.phase == Some(RestorePhase::Growing)
            || (status.phase == Some(RestorePhase::Switched)
                && restored == view.cluster_id().map(|id| id.to_string()))
    }

    /// Whether the user has declared the member stopped.
    pub(super) fn is_declared(&self, slot: &Slot) -> bool {
        (self.object.spec.stopped_members).contains(&self.view.name(slot))
    }

    pub(super) fn enter(&self, phase: RestorePhase, message: impl Into<String>) -> Step {
        self.record(self.status.clone(), phase, message)
    }

    /// Forgets all that was learnt while the store was closed.
    pub(super) fn start_over(&self) -> Step {
        let status = StoreRestoreStatus {
            conditions: self.status.conditions.clone(),
            known_revision: self.status.known_revision,
            ..StoreRestoreStatus::default()
        };
        self.record(status, RestorePhase::Preparing, "starting over")
    }

    /// The step that records a wait, unless the status has it.
    pub(super) fn update(
        &self,
        phase: RestorePhase,
        message: String,
        unreachable: Vec<String>,
    ) -> Option<Step> {
        let mut status = self.status.clone();
        status.enter(phase, message, self.object, &clock::at(self.view.now));
        status.unreachable_members = unreachable;
        (status != self.status).then(|| self.write(status))
    }

    pub(super) fn record(
        &self,
        mut status: StoreRestoreStatus,
        phase: RestorePhase,
        message: impl Into<String>,
    ) -> Step {
        status.enter(phase, message, self.object, &clock::at(self.view.now));
        self.write(status)
    }

    fn write(&self, status: StoreRestoreStatus) -> Step {
        let (restore, status) = (self.object.name_any(), Box::new(status));
        InPlaceStep::Record { restore, status }.into()
    }

    /// What was restored, and what may be lost.
    pub(super) fn outcome(&self) -> String {
        let status = &self.status;
        let Some(restored) = &status.restored else {
            return "the store was restored".to_owned();
        };
        let mut text = format!(
            "restored revision {} from {}",
            restored.revision, restored.source
        );
        if let Some(time) = &restored.time {
            text += &format!(", as of {}", time.0);
        }
        if let Some(known) = status.known_revision {
            text += &format!("; the highest known revision of the old store is {known}");
        }
        if let Some((until, time)) = status.served_until.as_ref().zip(restored.time.as_ref()) {
            let later = (until.0.as_second() - time.0.as_second()).max(0);
            text += &format!("; it served for at most about {later} seconds after that time");
        }
        if self.is_recovery() {
            text += "; later writes may have been acknowledged, and are lost";
        }
        text
    }
}
