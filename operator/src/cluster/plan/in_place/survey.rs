//! Finds the stopped member with the newest log, as an election would: by term, then by index.
//!
//! The members are read offline, because one that restarts without a leader answers no call. A
//! database's revision would mislead, since the log may be ahead of it. After a mismatch the
//! member's side counts first, because a newer log says nothing of the data below it.

use super::{Halt, InPlaceStep, Restore, fill};
use crate::cluster::plan::Step;
use crate::cluster::view::{JobState, Presence, Slot, Survey, View};
use crate::cluster::wait::Reason;
use crate::crd::{RestorePhase, SurveyStatus};

/// The time that a pod gets to start if something is said to be in its way, or its member was
/// declared stopped.
const HINDERED_SECS: i64 = 20;
/// The time that any other pod gets to attach its volume and pull its image.
const START_SECS: i64 = 180;

/// Ends with the step that records the result. Only the user can have a volume left out that may be
/// the newest.
pub(super) fn compare(restore: &Restore<'_>, closed_secs: i64) -> Result<Step, Halt> {
    let (view, mut status) = (restore.view, restore.status.clone());
    let (mut found, mut usable) = (SurveyStatus::default(), Vec::new());
    let (mut is_awaited, mut stuck) = (false, Vec::new());
    for slot in view.slots.values() {
        let Some(volume) = slot.usable_volume().filter(|v| !v.pending && !v.lost) else {
            continue;
        };
        let is_declared = restore.is_declared(slot);
        let outcome = match read(restore, slot)? {
            JobState::Surveyed(Survey {
                cluster_id: None,
                problem: Some(why),
                ..
            })
            | JobState::Evicted { message: why, .. }
            | JobState::Failed(why) => Err(why),
            JobState::Surveyed(survey) => Ok(survey),
            JobState::Pending(Some(why)) if closed_secs >= HINDERED_SECS => Err(why),
            JobState::Pending(None)
                if closed_secs
                    >= if is_declared {
                        HINDERED_SECS
                    } else {
                        START_SECS
                    } =>
            {
                Err("its pod does not start".to_owned())
            }
            _ => {
                is_awaited = true;
                continue;
            }
        };
        let finding = match outcome {
            Ok(survey) => {
                if survey.cluster_id == view.cluster_id() {
                    status.known_revision = status.known_revision.max(Some(survey.revision));
                }
                unfit(restore, &survey).unwrap_or_else(|| {
                    usable.push(((survey.term, survey.index), &volume.name));
                    format!("term {}, index {}", survey.term, survey.index)
                })
            }
            Err(why) if is_declared => format!("left out, as declared: {why}"),
            Err(why) => {
                stuck.push((view.name(slot), why));
                continue;
            }
        };
        found.findings.push(format!("{}: {finding}", volume.name));
    }
    if let Some((name, why)) = stuck.first() {
        let why = format!(
            "the volume of {name} may hold the newest data, and cannot be read: {why}; mend that, \
             or add the member to spec.stoppedMembers to do without its data"
        );
        let names = stuck.into_iter().map(|(name, _)| name).collect();
        return Err(Halt::Wait(Reason::RestoreNeedsDecision, why, names));
    }
    if is_awaited {
        let why = "comparing the members' logs".to_owned();
        return Err(Halt::Wait(Reason::StoreClosed, why, Vec::new()));
    }
    found.best_volume = best(view, usable);
    let message = match &found.best_volume {
        Some(claim) if view.slots.values().any(|slot| view.is_wrong(slot)) => {
            format!("volume {claim} has the best data of members that differ")
        }
        Some(claim) => format!("volume {claim} has the newest log"),
        None => "no member's volume can be used".to_owned(),
    };
    status.survey = Some(found);
    Ok(restore.record(status, RestorePhase::Stopping, message))
}

/// The claim with the newest log, among those of the best side of a mismatch.
fn best<Log: Ord>(view: &View, usable: Vec<(Log, &String)>) -> Option<String> {
    let rank = |claim: &String| {
        let is_own = |slot: &&Slot| slot.volume.iter().any(|volume| volume.name == *claim);
        let slot = view.slots.values().find(is_own)?;
        Some(view.data_rank(slot))
    };

    let ranked = (usable.into_iter()).map(|(log, claim)| (rank(claim), log, claim));
    ranked.max().map(|(.., claim)| claim.clone())
}

/// The state of the pod that reads the slot's volume. Halts to create it.
fn read(restore: &Restore<'_>, slot: &Slot) -> Result<JobState, Halt> {
    let view = restore.view;
    if (slot.pod.as_ref()).is_some_and(|pod| pod.presence != Presence::Foreign) {
        return Ok(JobState::Pending(Some("its pod has not stopped".into())));
    }
    match fill::job(view, &view.desired.survey_pod(slot.ordinal))? {
        Some(job) => Ok(job.state.clone()),
        None => Err(InPlaceStep::SurveyVolume {
            restore: restore.uid.to_owned(),
            ordinal: slot.ordinal,
        }
        .into()),
    }
}

/// Why the store cannot go on from this volume.
fn unfit(restore: &Restore<'_>, survey: &Survey) -> Option<String> {
    match survey.cluster_id {
        Some(id) if !restore.view.is_our_cluster(id) => Some(format!("holds the cluster {id}")),
        _ if survey.problem.is_some() => survey.problem.clone(),
        Some(_) if survey.index > 0 => None,
        _ => Some("holds no data".to_owned()),
    }
}
