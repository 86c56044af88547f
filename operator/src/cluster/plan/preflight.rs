//! Plans what must succeed before a working member is stopped for a changed spec.
//!
//! ```text
//! run the new image and flags on the member's node -> check the release -> have a recent backup
//! ```

use kube::ResourceExt;

use super::questions::{DECIDE_ON_AUTH, is_outdated, is_relocating, is_version_refused};
use super::{Next, Step, archive, blocker};
use crate::cluster::build::helper::Helper;
use crate::cluster::version::{FLOOR, is_below_floor, is_release, may_follow};
use crate::cluster::view::{CheckState, MemberPod, Presence, Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::crd::labels::REPLACE_REQUEST;
use crate::objects::is_terminating;

/// An upgrade stops after this many of its own backups were lost or found damaged.
const BACKUPS_MAX: u32 = 5;

/// The next step, or None when the member may be restarted.
pub(super) fn plan(view: &View, slot: &Slot) -> Next {
    let Some(pod) = slot.usable_pod().filter(|pod| needs_check(view, pod)) else {
        return Ok(None);
    };

    if is_version_refused(view) {
        return Err(Reason::AuthRefused.because(format!(
            "keeping the current version, because the store does not check its clients' \
             permissions: {DECIDE_ON_AUTH}"
        )));
    }

    if let Some(step) = run_check(view, slot)? {
        return Ok(Some(step));
    }

    // The remaining checks guard an upgrade. They must not bar the way back from one that has
    // failed halfway, to the inputs that all members last ran.
    let is_rollback = view.stable_inputs.as_ref() == Some(&view.inputs);
    if is_rollback || pod.image == view.desired.image {
        return Ok(None);
    }
    check_release(view)?;
    require_backup(view)
}

/// The next step, or None when the member may give up its volume: its successor will find a node.
pub(super) fn placement(view: &View, slot: &Slot) -> Next {
    if !is_relocating(view, slot) {
        return Ok(None);
    }
    run_check(view, slot)
}

/// The next step, or None once the check pod has passed for this member.
fn run_check(view: &View, slot: &Slot) -> Next {
    let (name, check_pod) = (view.name(slot), Helper::Check.pod_name(&view.desired));

    // A store has one check pod. A pod that tried an earlier spec, or another member's node, proves
    // nothing for this member and must make way.
    let Some(check) = &view.check else {
        return Ok(Some(Step::CheckUpdate(slot.ordinal)));
    };
    if check.presence != Presence::Current || check.ordinal != slot.ordinal {
        let wait = blocker(check.presence, "Pod", || check_pod);
        return Ok(Some(wait.unwrap_or(Step::DeleteHelper(Helper::Check))));
    }

    let is_replaced = is_relocating(view, slot);
    let cannot_run = |why| {
        refusal(
            view,
            &format!("the new spec cannot run in pod {check_pod}: {why}"),
        )
    };
    Err(match &check.state {
        CheckState::Passed { .. } => return Ok(None),
        CheckState::Running => {
            let action = if is_replaced {
                "replacing"
            } else {
                "restarting"
            };
            Reason::CheckingUpdate.because(format!(
                "checking the new spec in pod {check_pod} before {action} {name}"
            ))
        }
        CheckState::Failed(why) => cannot_run(why),
        CheckState::Unschedulable(why) if is_replaced => {
            let cause = format!("the successor of {name} would get no node, as {check_pod} shows");
            let mut wait = refusal(view, &format!("{cause}: {why}"));
            if let Some(volume) = (slot.volume.as_ref()).filter(|volume| volume.replace_requested) {
                wait.message += &format!(
                    "; `kubectl annotate pvc {} {REPLACE_REQUEST}-` withdraws the request",
                    volume.name
                );
            }
            wait
        }
        CheckState::Unschedulable(why) => {
            let mut wait = cannot_run(why);
            wait.message += &relocation_advice(view, slot);
            wait
        }
    })
}

/// Continues the message about a pod that gets no node, if the member's volume may be the cause.
pub(super) fn relocation_advice(view: &View, slot: &Slot) -> String {
    // After a change was taken back, the members that had moved must move again.
    let may_have_moved = view.relocated_inputs.is_some() || !view.is_updating();
    let has_volume = slot.usable_volume().is_some_and(|volume| !volume.pending);
    if !may_have_moved || !has_volume || view.group.is_none() || slot.replace_requested() {
        return String::new();
    }

    let (store, name) = (&view.desired.name, view.name(slot));
    format!(
        "; if the placement is right, and the volume of {name} cannot follow it, move the member \
         with `kubectl ballast replace {store} {name}`"
    )
}

/// Whether the pod's successor differs from it in a way that could keep it from starting. TLS is
/// not among a pod's inputs, but it adds flags that may contradict the spec's options.
fn needs_check(view: &View, pod: &MemberPod) -> bool {
    let gains_tls = view.transport.has_tls() && !pod.transport.has_tls();
    pod.needs_check || gains_tls
}

/// Requires that the new release is not below the floor. Unless the spec allows any version, it
/// must also be known, and may follow that of every member that answers.
fn check_release(view: &View) -> Result<(), Wait> {
    let new_release = match view.check.as_ref().map(|check| &check.state) {
        Some(CheckState::Passed { release }) => release.as_deref(),
        _ => None,
    };
    if let Some(older) = new_release.filter(|release| is_below_floor(release)) {
        let why =
            format!("the new release is {older}, and the operator manages only {FLOOR} or later");
        return Err(refusal(view, &why));
    }
    if view.desired.update.allow_any_version {
        return Ok(());
    }

    let Some(to) = new_release.filter(|text| is_release(text)) else {
        let why = "neither the check pod's log nor the tag gives the new release \
                   (see update.allowAnyVersion)";
        return Err(refusal(view, why));
    };

    for report in view.reports() {
        let from = &report.release;
        if !may_follow(from, to) {
            let why =
                format!("release {to} cannot follow {from}: go up one minor release at a time");
            return Err(refusal(view, &why));
        }
    }
    Ok(())
}

/// Requires a recent backup, or a current archive, before the first member gets a new image.
fn require_backup(view: &View) -> Next {
    if !lacks_recent_backup(view) {
        return Ok(None);
    }

    // The names are the same in every pass over this generation of the spec. So the next pass finds
    // the backup, and one that has failed is reported instead of being taken again and again.
    let desired = &view.desired;
    let generation = desired.generation.unwrap_or(0);
    let first = format!("{}-pre-{:.4}-{generation}", desired.name, desired.uid);

    let mut name = first.clone();
    for attempt in 1..=BACKUPS_MAX {
        if attempt > 1 {
            name = format!("{first}-{attempt}");
        }
        let mut backups = view.backups.all.iter();
        let Some(backup) = backups.find(|backup| backup.name_any() == name) else {
            return Ok(Some(Step::CreateSafetyBackup { name }));
        };

        // A backup that is being deleted protects nothing. It is taken again once it is gone.
        if !backup.is_finished() || is_terminating(backup) {
            let message = format!("waiting for backup {name} before the upgrade");
            return Err(Reason::WaitingForBackup.because(message));
        }
        if backup.is_sound() {
            return Ok(None);
        }
        if !backup.has_written() {
            break;
        }
    }

    Err(Reason::UpdateCheckFailed.because(format!(
        "the upgrade needs a backup, and {name} failed: retry with `kubectl delete stb {name}`, \
         or set spec.update.backupMaxAgeSeconds to 0"
    )))
}

/// Whether the upgrade needs a backup, and neither a backup nor the archive is recent enough.
fn lacks_recent_backup(view: &View) -> bool {
    let desired = &view.desired;
    let max_age_secs = desired.update.backup_max_age_secs;

    // A backup needs a quorum, and is meant to hold the data from before the new image touched it.
    let is_configured = desired.backup.is_some() && max_age_secs > 0;
    let upgrade_has_begun = view.pods().any(|pod| pod.image == desired.image);
    if !is_configured || view.group.is_none() || upgrade_has_begun {
        return false;
    }

    // Only the newest file counts. Whatever has destroyed it may have hit the earlier ones too.
    let has_recent_backup = (view.backups.all.iter())
        .filter(|backup| backup.is_good(view.now) || (backup.has_written() && !backup.is_sound()))
        .filter_map(|backup| Some((backup.ended(view.now)?, backup.is_sound())))
        .max()
        .is_some_and(|(ended, is_sound)| is_sound && view.now - ended <= max_age_secs);
    !has_recent_backup && !archive::is_current(view, max_age_secs)
}

/// The wait of an update that cannot go on until the user corrects the spec.
fn refusal(view: &View, why: &str) -> Wait {
    let store = &view.desired.name;
    Reason::UpdateCheckFailed.because(format!(
        "keeping the current pods because {why}; correct the spec with `kubectl edit stc {store}`"
    ))
}

/// Deletes the check pod after its member was restarted or the spec was reverted. The pod names the
/// member's claim, and would delay that claim's deletion.
pub(super) fn clean_up(view: &View) -> Option<Step> {
    let check = view
        .check
        .as_ref()
        .filter(|check| check.presence.is_usable())?;

    let is_needed = view.slots.get(&check.ordinal).is_some_and(|slot| {
        is_relocating(view, slot) || (slot.usable_volume().is_some() && is_outdated(view, slot))
    });
    (!is_needed).then_some(Step::DeleteHelper(Helper::Check))
}
