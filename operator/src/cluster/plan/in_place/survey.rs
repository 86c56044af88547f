//! Finds the stopped member with the newest log, as an election would: by term, then by index.
//!
//! The members are read offline, because one that restarts without a leader answers no call. A
//! database's revision would mislead, since the log may be ahead of it. After a mismatch the
//! member's side counts first, because a newer log says nothing of the data below it.

use super::stop_old_members::{choices, is_overdue};
use super::{Halt, InPlaceStep, Restore, fill};
use crate::cluster::plan::Step;
use crate::cluster::view::{JobState, Slot, Survey, View};
use crate::crd::{RestorePhase, SurveyStatus};

/// The time that a survey's pod gets to start if something is known to be in its way, or its member
/// was declared stopped.
const HINDERED_SECS: i64 = 20;
/// The time that any other survey's pod gets to attach its volume and pull its image.
const START_SECS: i64 = 180;

/// What has come of the attempt to read one volume.
enum Reading {
    Done(Survey),
    /// A result may still come.
    Awaited,
    /// The volume cannot be read for this reason, so it may hold anything.
    Unreadable(String),
}

/// A volume from which the store could go on. The best one is the greatest, so the order of the
/// fields is the order of the comparison.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate<'a> {
    /// If the members' data has differed, the side with the higher revision ranks first, and a
    /// member that is known to be wrong last. Otherwise all ranks are equal.
    data_rank: u8,
    term: u64,
    index: u64,
    claim: &'a str,
}

/// A member whose volume cannot be read, and that the user has not given up.
struct Unreadable<'a> {
    slot: &'a Slot,
    why: String,
}

/// Has every volume read, and ends with the step that records the best one. A volume that cannot be
/// read may be the newest, so only the user can have it left out.
///
/// `closed_secs` is the time since the old members stopped, which is when the survey began.
pub(super) fn compare(restore: &Restore<'_>, closed_secs: i64) -> Result<Step, Halt> {
    let view = restore.view;
    let mut status = restore.status.clone();
    let mut findings = Vec::new();
    let mut candidates = Vec::new();
    let mut unreadable = Vec::new();
    let mut is_awaited = false;

    for slot in view.slots.values() {
        // A claim that was never bound, or whose PersistentVolume is gone, has nothing to read.
        let volume = slot.usable_volume();
        let Some(volume) = volume.filter(|volume| !volume.pending && !volume.lost) else {
            continue;
        };
        let claim = volume.name.as_str();
        if restore.has_side() && !status.side_volumes.contains(&volume.name) {
            findings.push(format!("{claim}: not of the side that is kept"));
            continue;
        }

        match read(restore, slot, closed_secs)? {
            Reading::Awaited => is_awaited = true,
            Reading::Unreadable(why) if restore.is_declared_stopped(slot) => {
                findings.push(format!("{claim}: left out, as declared: {why}"));
            }
            Reading::Unreadable(why) => unreadable.push(Unreadable { slot, why }),
            Reading::Done(survey) => {
                // Even a damaged volume shows a revision that the restored store must exceed.
                if survey.cluster_id == view.cluster_id() {
                    status.known_revision = status.known_revision.max(Some(survey.revision));
                }

                if let Some(why) = why_unfit(view, &survey) {
                    findings.push(format!("{claim}: {why}"));
                    continue;
                }
                let Survey { term, index, .. } = survey;
                findings.push(format!("{claim}: term {term}, index {index}"));
                candidates.push(Candidate {
                    data_rank: view.data_rank(slot),
                    term,
                    index,
                    claim,
                });
            }
        }
    }

    // No volume wins until every other one is accounted for.
    check_none_is_unreadable(view, &unreadable)?;
    if is_awaited {
        return Err(Halt::store_closed("comparing the members' logs"));
    }

    let best_claim = candidates.into_iter().max().map(|best| best.claim);
    status.survey = Some(SurveyStatus {
        best_volume: best_claim.map(str::to_owned),
        findings,
    });
    Ok(restore.record(status, RestorePhase::Stopping, verdict(restore, best_claim)))
}

/// Interprets the state of the pod that reads the slot's volume. Halts to create that pod.
fn read(restore: &Restore<'_>, slot: &Slot, closed_secs: i64) -> Result<Reading, Halt> {
    let start_secs = if restore.is_declared_stopped(slot) {
        HINDERED_SECS
    } else {
        START_SECS
    };

    Ok(match job_state(restore, slot)? {
        // The check failed before it found out whose data this is.
        JobState::Surveyed(Survey {
            cluster_id: None,
            problem: Some(why),
            ..
        })
        | JobState::Evicted { message: why, .. }
        | JobState::Failed(why) => Reading::Unreadable(why),
        JobState::Surveyed(survey) => Reading::Done(survey),
        JobState::Pending(Some(why)) if closed_secs >= HINDERED_SECS => Reading::Unreadable(why),
        JobState::Pending(None) if closed_secs >= start_secs => {
            Reading::Unreadable("its pod does not start".to_owned())
        }
        JobState::Pending(_) | JobState::Running | JobState::Filled(_) => Reading::Awaited,
    })
}

fn job_state(restore: &Restore<'_>, slot: &Slot) -> Result<JobState, Halt> {
    // A member that may still run may also still write to its volume.
    if slot.own_pod().is_some() {
        let is_late = restore.is_declared_stopped(slot) || is_overdue(restore.view, slot);
        return Ok(JobState::Pending(
            is_late.then(|| "its pod has not stopped".into()),
        ));
    }

    let view = restore.view;
    match fill::job(view, &view.desired.survey_pod(slot.ordinal))? {
        Some(job) => Ok(job.state.clone()),
        None => Err(Halt::from(InPlaceStep::SurveyVolume {
            restore: restore.uid.to_owned(),
            ordinal: slot.ordinal,
        })),
    }
}

/// Why the store cannot go on from a volume that was read.
fn why_unfit(view: &View, survey: &Survey) -> Option<String> {
    if let Some(id) = survey.cluster_id
        && !view.is_our_cluster(id)
    {
        return Some(format!("holds the cluster {id}"));
    }
    if let Some(problem) = &survey.problem {
        return Some(problem.clone());
    }

    let has_data = survey.cluster_id.is_some() && survey.index > 0;
    (!has_data).then(|| "holds no data".to_owned())
}

/// Halts for the user's decision. The message explains the first member, and the status lists all.
fn check_none_is_unreadable(view: &View, unreadable: &[Unreadable<'_>]) -> Result<(), Halt> {
    let Some(Unreadable { slot, why }) = unreadable.first() else {
        return Ok(());
    };

    let slots: Vec<&Slot> = unreadable.iter().map(|volume| volume.slot).collect();
    let message = format!(
        "the volume of {} may hold the newest data, and cannot be read: {why}; {}",
        view.name(slot),
        choices(&slots, "mend that")
    );
    let members = slots.iter().map(|slot| view.name(slot));
    Err(Halt::needs_decision(message, members.collect()))
}

fn verdict(restore: &Restore<'_>, best_claim: Option<&str>) -> String {
    let view = restore.view;
    match best_claim {
        Some(claim) if restore.has_side() => {
            format!("volume {claim} has the newest log of the side that is kept")
        }
        Some(claim) if view.slots.values().any(|slot| view.is_wrong(slot)) => {
            format!("volume {claim} has the best data of members that differ")
        }
        Some(claim) => format!("volume {claim} has the newest log"),
        None => "no member's volume can be used".to_owned(),
    }
}
