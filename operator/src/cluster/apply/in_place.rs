//! Applies the steps of a restore in place.

use futures::future::try_join_all;
use kube::ResourceExt;
use serde_json::json;

use super::{Applied, Applier, required};
use crate::clock;
use crate::cluster::build::in_place::{build_fill_pod, build_survey_pod};
use crate::cluster::build::marks::{present, retention_text, volume_annotations_patch};
use crate::cluster::build::volume::build_data_volume;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::plan::InPlaceStep;
use crate::crd::labels::{
    OLD_VOLUMES_ANNOTATION, REPLACED_ANNOTATION, RETIRED_ANNOTATION, STAGED_AFTER_ANNOTATION,
    STAGED_FOR_ANNOTATION, VERIFY_REQUEST,
};
use crate::crd::{RestorePhase, StoreRestore};

impl Applier<'_> {
    pub(super) async fn restore_in_place(&self, step: &InPlaceStep) -> Applied {
        let (view, desired, objects) = (self.view, &self.view.desired, self.objects);
        let claim = |name: &String| required(self.live.claims.get(name));
        match step {
            InPlaceStep::Record { restore, status } => {
                let mut all = view.in_place.restores.iter();
                let live = required(all.find(|it| it.name_any() == *restore))?;
                let (old, new) = (json!(live.status), json!(status));
                let writing = objects.write_status::<StoreRestore>(&live.metadata, old, new);
                writing.await?;
                if status.phase == Some(RestorePhase::Failed) {
                    self.test_source(live).await?;
                }
                Ok(())
            }
            InPlaceStep::StageVolume {
                restore,
                closed,
                marks,
                bytes,
            } => {
                let name = view.next_volume_name(Ordinal::FIRST);
                let mut claim = build_data_volume(desired, name, *bytes, marks);
                claim.annotations_mut().extend(present([
                    (STAGED_FOR_ANNOTATION, Some(restore.clone())),
                    (STAGED_AFTER_ANNOTATION, closed.map(|time| time.to_string())),
                ]));
                self.create(&claim).await
            }
            InPlaceStep::FillVolume(fill) => self.create_helper(&build_fill_pod(view, fill)).await,
            InPlaceStep::SurveyVolume { restore, ordinal } => {
                let pod = build_survey_pod(desired, restore, self.volume(*ordinal)?);
                self.create_helper(&pod).await
            }
            InPlaceStep::DeleteJob { name, force: false } => {
                self.delete(self.live.pods.get(name)).await
            }
            InPlaceStep::DeleteJob { name, force: true } => Ok(objects
                .force_delete(required(self.live.pods.get(name))?)
                .await?),
            InPlaceStep::StopMembers => {
                let running = view.slots.values().filter(|s| s.usable_pod().is_some());
                let pods = running.map(|slot| self.live.pods.get(&view.name(slot)));
                let deletions: Vec<_> = pods.map(|pod| self.delete(pod)).collect();
                try_join_all(deletions).await.map(drop)
            }
            InPlaceStep::Switch {
                claim: name,
                marks,
                retention,
            } => {
                let mut annotations = volume_annotations_patch(marks);
                annotations[OLD_VOLUMES_ANNOTATION] = json!(retention_text(*retention));
                self.annotate(claim(name)?, annotations).await
            }
            // Unlike a retained claim, a replaced one follows `whenDeleted`.
            InPlaceStep::RetireVolume(name, retention) => {
                let annotations = json!({
                    RETIRED_ANNOTATION: clock::at(view.now),
                    REPLACED_ANNOTATION: retention_text(*retention),
                });
                self.annotate(claim(name)?, annotations).await
            }
            InPlaceStep::AbandonPod(ordinal) => {
                Ok(objects.force_delete(self.pod(*ordinal)?).await?)
            }
        }
    }

    /// Asks for a restore test of the backup from which a restore has failed. Only that test tells
    /// a damaged file, which must no longer count, from any other cause.
    async fn test_source(&self, restore: &StoreRestore) -> Applied {
        let named = restore.spec.source.backup_ref.as_ref();
        let source = self.view.in_place.sources.iter().find(|backup| {
            named.is_some_and(|named| named.name == backup.name_any()) && backup.has_written()
        });
        match source {
            Some(backup) => {
                self.annotate(backup, json!({ VERIFY_REQUEST: restore.uid() }))
                    .await
            }
            None => Ok(()),
        }
    }
}
