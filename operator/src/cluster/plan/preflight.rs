//! Plans what must succeed before a working member is stopped for a changed spec.
//!
//! ```text
//! run the new image and flags on the member's node -> check the release -> have a recent backup
//! ```

use kube::ResourceExt;

use super::questions::is_outdated;
use super::{Next, Step, archive, blocker};
use crate::cluster::build::helper::Helper;
use crate::cluster::version::{FIRST_RELEASE, is_release, may_follow};
use crate::cluster::view::{CheckState, Presence, Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::objects::is_terminating;

/// The next step, or None when the member may be restarted.
pub(super) fn plan(view: &View, slot: &Slot) -> Next {
    let gains_tls = |had: bool| view.transport.has_tls() && !had;
    let Some(pod) = slot
        .usable_pod()
        .filter(|pod| pod.needs_check || gains_tls(pod.transport.has_tls()))
    else {
        return Ok(None);
    };
    let Some(check) = &view.check else {
        return Ok(Some(Step::CheckUpdate(slot.ordinal)));
    };
    if check.presence != Presence::Current || check.ordinal != slot.ordinal {
        let blocked = blocker(check.presence, "Pod", || {
            Helper::Check.pod_name(&view.desired)
        });
        return Ok(blocked.or(Some(Step::DeleteHelper(Helper::Check))));
    }
    let release = match &check.state {
        CheckState::Passed { release } => release,
        CheckState::Failed(why) => {
            return Err(failed(view, &format!("the new spec cannot run: {why}")));
        }
        CheckState::Running => {
            let name = view.name(slot);
            return Err(Reason::CheckingUpdate
                .because(format!("checking the new spec before restarting {name}")));
        }
    };
    let is_rollback = view.stable_inputs.as_ref() == Some(&view.inputs);
    if is_rollback || pod.image == view.desired.image {
        return Ok(None);
    }
    if !view.desired.update.allow_any_version {
        let why = "neither the check pod's log nor the tag gives the new release \
                   (see update.allowAnyVersion)";
        let to = release.as_deref().filter(|text| is_release(text));
        let to = to.ok_or_else(|| failed(view, why))?;
        let mut running = view
            .reports()
            .map(|r| r.release.as_deref().unwrap_or(FIRST_RELEASE));
        if let Some(from) = running.find(|from| !may_follow(from, to)) {
            let why =
                format!("release {to} cannot follow {from}: go up one minor release at a time");
            return Err(failed(view, &why));
        }
    }
    backup(view)
}

/// Requires a recent backup, or a current archive, before the first member gets a new image.
fn backup(view: &View) -> Next {
    let desired = &view.desired;
    let max_age = desired.update.backup_max_age_secs;
    let needed = desired.backup.is_some()
        && max_age > 0
        && view.group.is_some()
        && view.pods().all(|pod| pod.image != desired.image);
    if !needed || archive::is_current(view, max_age) {
        return Ok(None);
    }
    let good = view.backups.all.iter().filter(|b| b.is_good(view.now));
    let mut times = good.filter_map(|backup| backup.ended(view.now));
    if times.any(|time| view.now - time <= max_age) {
        return Ok(None);
    }
    let name = format!(
        "{}-pre-{:.4}-{}",
        desired.name,
        desired.uid,
        desired.generation.unwrap_or(0)
    );
    let Some(backup) = view.backups.all.iter().find(|b| b.name_any() == name) else {
        return Ok(Some(Step::CreateSafetyBackup { name }));
    };
    match backup.outcome().filter(|_| !is_terminating(backup)) {
        Some(true) => Ok(None),
        None => Err(Reason::WaitingForBackup.because(format!("waiting for backup {name} before the upgrade"))),
        Some(false) => Err(Reason::UpdateCheckFailed.because(format!(
            "the upgrade needs a backup, and {name} failed: retry with `kubectl delete stb {name}`, \
             or set spec.update.backupMaxAgeSeconds to 0"
        ))),
    }
}

fn failed(view: &View, why: &str) -> Wait {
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
    let needed = view
        .slots
        .get(&check.ordinal)
        .is_some_and(|slot| slot.usable_volume().is_some() && is_outdated(view, slot));
    (!needed).then_some(Step::DeleteHelper(Helper::Check))
}
