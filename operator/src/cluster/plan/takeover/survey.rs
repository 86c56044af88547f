//! Finds the stopped member with the newest log, as an election would: by term, then by index.
//!
//! The members are read offline, because one that restarts without a leader answers no call. A
//! database's revision would mislead, since the log may be ahead of it.

use super::{Halt, Restore, TakeoverStep, fill};
use crate::cluster::plan::Step;
use crate::cluster::view::{JobState, Presence, Slot, Survey};
use crate::cluster::wait::Reason;
use crate::crd::{RestorePhase, SurveyStatus};

/// Ends with the step that records the result. A member that was declared stopped is read if that
/// succeeds before `patient_until`. No other is left out, since its volume may be the newest.
pub(super) fn compare(restore: &Restore<'_>, patient_until: i64) -> Result<Step, Halt> {
    let (view, mut status) = (restore.view, restore.status.clone());
    let is_patient = view.now < patient_until;
    let (mut found, mut usable) = (SurveyStatus::default(), Vec::new());
    let (mut is_awaited, mut stuck) = (false, Vec::new());
    for slot in view.slots.values() {
        let Some(volume) = slot.usable_volume().filter(|v| !v.pending && !v.lost) else {
            continue;
        };
        let finding = match read(restore, slot)? {
            JobState::Surveyed(survey) => unfit(restore, &survey).unwrap_or_else(|| {
                status.known_revision = status.known_revision.max(Some(survey.revision));
                usable.push(((survey.term, survey.index), &volume.name));
                format!("term {}, index {}", survey.term, survey.index)
            }),
            _ if restore.is_declared(slot) && !is_patient => {
                "declared stopped, and not read".to_owned()
            }
            JobState::Failed(why) => {
                stuck.push((view.name(slot), why));
                continue;
            }
            JobState::Pending(why) if !is_patient => {
                let why = why.unwrap_or_else(|| "its pod does not start".to_owned());
                stuck.push((view.name(slot), why));
                continue;
            }
            _ => {
                is_awaited = true;
                continue;
            }
        };
        found.findings.push(format!("{}: {finding}", volume.name));
    }
    if let Some((name, why)) = stuck.first() {
        let why = format!(
            "the volume of {name} cannot be read ({why}), and may hold the newest data: bring its \
             node back, or add the member to spec.stoppedMembers to do without it"
        );
        let names = stuck.into_iter().map(|(name, _)| name).collect();
        return Err(Halt::Wait(Reason::RestoreNeedsDecision, why, names));
    }
    if is_awaited {
        let why = "comparing the members' logs".to_owned();
        return Err(Halt::Wait(Reason::StoreClosed, why, Vec::new()));
    }
    found.best_volume = usable.into_iter().max().map(|(_, claim)| claim.clone());
    let message = match &found.best_volume {
        Some(claim) => format!("volume {claim} has the newest log"),
        None => "no member's volume can be used".to_owned(),
    };
    status.survey = Some(found);
    Ok(restore.record(status, RestorePhase::Stopping, message))
}

/// The state of the pod that reads the slot's volume. Halts to create it.
fn read(restore: &Restore<'_>, slot: &Slot) -> Result<JobState, Halt> {
    let view = restore.view;
    if (slot.pod.as_ref()).is_some_and(|pod| pod.presence != Presence::Foreign) {
        return Ok(JobState::Pending(Some("its pod has not stopped".into())));
    }
    match fill::job(view, &view.desired.survey_pod(slot.ordinal))? {
        Some(job) => Ok(job.state.clone()),
        None => Err(TakeoverStep::SurveyVolume {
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
