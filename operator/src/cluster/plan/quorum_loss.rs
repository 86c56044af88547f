//! Explains a store without a quorum. The remedies that keep all data come first.

use super::pods::is_overdue;
use super::{ReasonExt, Step, backups};
use crate::cluster::desired::names::ordinal_of;
use crate::cluster::lost_node;
use crate::cluster::view::{PodState, Slot, View};
use crate::cluster::wait::Reason;
use crate::crd::MemberStatus;

/// Explains why the group could not be read. The advice for a lost quorum can lose writes, so it is
/// given only if a member is known to be missing.
pub(super) fn explain(view: &View) -> Option<Step> {
    // A single member has no quorum to lose. A ready pod has one that only the operator cannot see.
    if !view.is_replicated() || view.slots.values().any(Slot::pod_is_ready) {
        let error = view.group_error.as_ref()?;
        return Some(Reason::StoreUnreachable.wait(format!("the store is unreachable: {error}")));
    }

    // The status has the last member list that a quorum gave.
    let missing: Vec<String> = (view.last_status.members.iter())
        .filter(|member| member.id.is_some())
        .filter_map(|member| why_missing(view, member))
        .collect();
    if missing.is_empty() {
        return None;
    }

    let (remedies, restore) = (lossless_remedies(view), restore_advice(view));
    let advice = if remedies.is_empty() {
        format!("bring a majority of the members back, or {restore}")
    } else {
        let remedies = remedies.join(", and ");
        format!("to lose nothing, {remedies}; only if no majority can return, {restore}")
    };
    Some(Reason::QuorumLost.wait(format!("no quorum: {}; {advice}", missing.join(", "))))
}

/// Why this member cannot help to form a quorum. None if it can, or may still be starting.
fn why_missing(view: &View, member: &MemberStatus) -> Option<String> {
    let name = &member.name;
    let slot = view.slots.get(&ordinal_of(&view.desired.name, name)?);
    let Some(slot) = slot.filter(|slot| slot.usable_volume().is_some()) else {
        return Some(format!("{name} has lost its volume"));
    };

    if slot.is_rolled_back() {
        return Some(format!("{name} was set back and lacks writes"));
    }

    // A member that was restarted without a quorum is sound but silent, so its start counts too.
    let is_running = slot.report().is_some() || slot.started_at().is_some();
    let had_time_to_start = slot.pod.as_ref().is_some_and(|pod| is_overdue(view, pod));
    let is_down = !is_running && had_time_to_start;

    match slot.lost_node() {
        Some(node) => Some(format!("{name} is down with node {}", node.name)),
        None if slot.disk_is_full() => is_down.then(|| format!("{name} is down with a full disk")),
        None => is_down.then(|| format!("{name} is down")),
    }
}

/// What brings members back with their data, as far as the causes are known.
fn lossless_remedies(view: &View) -> Vec<String> {
    let edit = format!("`kubectl edit stc {}`", view.desired.name);
    let slots = || {
        view.slots
            .values()
            .filter(|slot| slot.usable_volume().is_some())
    };
    let mut remedies = Vec::from_iter(lost_node::advice(slots().filter_map(Slot::lost_node)));

    if slots().any(Slot::disk_is_full) {
        remedies.push(format!("raise spec.storage.size with {edit}"));
    }
    let mut failing = view
        .pods()
        .filter(|pod| matches!(pod.state, PodState::Failing { .. }));
    if failing.any(|pod| pod.oom_killed_at.is_some()) {
        remedies.push(format!("raise spec.resources.limits.memory with {edit}"));
    }

    let is_pending = |slot: &&Slot| {
        (slot.usable_pod()).is_some_and(|pod| matches!(pod.state, PodState::Unschedulable(_)))
    };
    if let Some(name) = slots().find(is_pending).map(|slot| view.name(slot)) {
        remedies.push(format!(
            "give the pending pods a node (see `kubectl describe pod {name}`)"
        ));
    }
    remedies
}

/// How to get a store back that has no quorum. The sources are tried in the order of how recent
/// their data is: a member's volume, a survivor, the archive, the last backup.
pub(super) fn restore_advice(view: &View) -> String {
    let store = &view.desired.name;

    if view.only_copies().next().is_some() {
        return format!("choose a side, as `kubectl ballast status {store}` explains");
    }

    let may_hold_data =
        |slot: &Slot| slot.volume_with_data().is_some() && view.other_cluster(slot).is_none();
    if view.slots.values().any(may_hold_data) {
        return format!("go on from the newest data with `kubectl ballast recover {store}`");
    }

    if let Some(advice) = backups::survivor_advice(view) {
        return advice;
    }

    let restore = format!("kubectl ballast restore {store} --in-place");
    let last_backup = view.last_status.last_backup.as_ref();

    // Only the archiver's own report is recent enough to show that a backup is ahead of it.
    let archived = view
        .archiver
        .state()
        .filter(|state| state.restorable_to.is_some());
    let is_backup_newer =
        (last_backup.zip(archived)).is_some_and(|(backup, state)| backup.revision > state.revision);
    let archive = view.last_status.archive.as_ref();
    if archive.is_some_and(|archive| archive.restorable_to.is_some()) && !is_backup_newer {
        return format!("restore the archive with `{restore} --at latest`");
    }

    let backup = last_backup.map_or("BACKUP", |backup| &backup.name);
    format!("restore a backup with `{restore} --from {backup}`")
}
