//! Answers questions about a StoreRestore, and builds the steps that write its status.

use kube::ResourceExt;

use super::InPlaceStep;
use crate::clock;
use crate::cluster::plan::Step;
use crate::cluster::view::{Slot, View};
use crate::crd::{RestorePhase, StoreRestore, StoreRestoreStatus};

/// A StoreRestore, with the view of its store.
pub(super) struct Restore<'a> {
    pub view: &'a View,
    pub object: &'a StoreRestore,
    pub uid: &'a str,
    /// The object's status, or an empty one if it has none yet.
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

    /// Whether the operator has yet to give the restore its first phase.
    pub(super) fn is_new(&self) -> bool {
        self.status.phase.is_none()
    }

    /// Whether the restore's data comes from the survivors of a lost quorum.
    pub(super) fn is_recovery(&self) -> bool {
        self.object.spec.source.survivor.is_some()
    }

    /// The member whose side the user has chosen.
    pub(super) fn kept_member(&self) -> Option<&'a str> {
        self.object.spec.source.survivor.as_ref()?.keep.as_deref()
    }

    /// Whether this is a recovery that keeps one side of members that differ.
    pub(super) fn has_side(&self) -> bool {
        !self.status.side_volumes.is_empty()
    }

    /// Whether this is a recovery that must look at neither the archive nor the backups.
    pub(super) fn ignores_archive(&self) -> bool {
        let recovery = self.object.spec.source.survivor.as_ref();
        self.has_side() || recovery.is_some_and(|recovery| recovery.ignore_archive == Some(true))
    }

    /// Whether the restore keeps the store closed, so that the old members must not run.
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

    /// Whether the restore has committed. The phase `Switched` does not show that, because it is
    /// written before the commit.
    pub(super) fn has_switched(&self) -> bool {
        let view = self.view;

        // The commit makes the staged claim one of the store's, and a later restore an old one.
        let mut committed = view.volumes().chain(view.old_volumes());
        if committed.any(|volume| volume.staged_for.as_deref() == Some(self.uid)) {
            return true;
        }

        // A repair may have replaced that claim since, and then only the status can tell.
        match self.status.phase {
            Some(RestorePhase::Growing) => true,
            Some(RestorePhase::Switched) => {
                let restored = self.status.restored.as_ref();
                let restored_id = restored.map(|data| data.cluster_id.clone());
                restored_id == view.cluster_id().map(|id| id.to_string())
            }
            _ => false,
        }
    }

    /// Whether the user has declared the member stopped.
    pub(super) fn is_declared_stopped(&self, slot: &Slot) -> bool {
        let declared = &self.object.spec.stopped_members;
        declared.contains(&self.view.name(slot))
    }

    /// The step that sets the phase and the message, and keeps the rest of the status.
    pub(super) fn enter(&self, phase: RestorePhase, message: impl Into<String>) -> Step {
        self.record(self.status.clone(), phase, message)
    }

    /// The step that goes back to `Preparing`, and forgets what was learnt while the store was
    /// closed. The known revision is kept, because the restored store must still start above it.
    pub(super) fn start_over(&self) -> Step {
        let status = StoreRestoreStatus {
            conditions: self.status.conditions.clone(),
            known_revision: self.status.known_revision,
            ..StoreRestoreStatus::default()
        };
        self.record(status, RestorePhase::Preparing, "starting over")
    }

    /// The step that records a wait or a progress, unless the status already says the same.
    pub(super) fn record_if_changed(
        &self,
        phase: RestorePhase,
        message: String,
        unreachable_members: Vec<String>,
    ) -> Option<Step> {
        let mut status = self.status.clone();
        status.enter(phase, message, self.object, &clock::at(self.view.now));
        status.unreachable_members = unreachable_members;
        (status != self.status).then(|| self.write(status))
    }

    /// The step that writes `status`, with this phase and message.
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
        Step::from(InPlaceStep::Record {
            restore: self.object.name_any(),
            status: Box::new(status),
        })
    }

    /// The final message, which says what was restored and what may be lost.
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

        // These two bound the loss, in revisions and in time. Between sides, the time does not.
        if let Some(known) = status.known_revision {
            text += &format!("; the highest known revision of the old store is {known}");
        }
        if let Some((until, time)) = status.served_until.as_ref().zip(restored.time.as_ref())
            && !self.has_side()
        {
            let later = (until.0.as_second() - time.0.as_second()).max(0);
            text += &format!("; it served for at most about {later} seconds after that time");
        }

        if self.has_side() {
            text += "; writes that only other sides or the archive held are lost";
        } else if self.is_recovery() {
            text += "; later writes may have been acknowledged, and are lost";
        }
        text
    }
}
