//! Computes the parts of the status that describe the group and its members.

use ballast_api::MemberId;

use crate::cluster::desired::names::ordinal_of;
use crate::cluster::plan::{Step, is_outdated};
use crate::cluster::view::{Defragmentation, Slot, View, has_run_older_release};
use crate::crd::{MemberStatus, StoreClusterStatus, StoreSizes, role};
use crate::store::{AlarmType, Group, MemberReport};

/// A size is refreshed when it has changed by at least this much, and by at least 5%.
const SIZE_CHANGE_BYTES_MIN: i64 = 1 << 20;

pub(super) fn record(status: &mut StoreClusterStatus, view: &View, done: Option<&Step>) {
    let present = view
        .slots
        .values()
        .filter(|slot| view.has_member(slot) || slot.usable_pod().is_some());
    status.members = present.map(|slot| member(view, slot, done)).collect();
    match &view.group {
        Some(group) => record_group(status, view, group),
        None => keep_vanished_members(status, view),
    }
    status.replicas = Some(view.slots.values().filter_map(Slot::own_pod).count() as i32);
    status.ready_replicas = status.members.iter().filter(|member| member.ready).count() as i32;
    status.leader = view.leader().map(|slot| view.name(slot));

    // The next pods of an older store are meant to run a newer release, even under the same tag.
    if status.replicas == Some(0) && has_run_older_release(status) {
        for member in &mut status.members {
            member.release = None;
        }
    }
}

fn record_group(status: &mut StoreClusterStatus, view: &View, group: &Group) {
    // Recorded once. From then on a missing volume is `VolumeLost`, and another ID `WrongCluster`.
    status
        .cluster_id
        .get_or_insert_with(|| group.cluster_id.to_string());
    status.member_id = Some(format!("{:x}", MemberId::to_wire(group.leader)));
    status.alarms = alarms(group, |_| true);
    if let Some(pod) = view.leader().and_then(Slot::usable_pod) {
        status.image = Some(pod.image.clone());
    }
    if let Some(report) = view.largest() {
        status.version = Some(report.version.clone());
        refresh(&mut status.sizes, report);
    }
}

/// Without a quorum, a member whose claim and pod are gone is known only from the last status.
fn keep_vanished_members(status: &mut StoreClusterStatus, view: &View) {
    for old in view
        .last_status
        .members
        .iter()
        .filter(|old| old.id.is_some())
    {
        if status.members.iter().all(|member| member.name != old.name) {
            status.members.push(MemberStatus {
                role: None,
                ready: false,
                node: None,
                sizes: None,
                ..old.clone()
            });
        }
    }
    status
        .members
        .sort_by_key(|member| ordinal_of(&view.desired.name, &member.name));
}

fn member(view: &View, slot: &Slot, done: Option<&Step>) -> MemberStatus {
    let name = view.name(slot);
    let id = slot.member_id();
    let hex = id.map(|id| id.to_string());
    let mut earlier = view.last_status.members.iter();
    let earlier = earlier.find(|old| old.name == name && (old.id == hex || hex.is_none()));
    let earlier = earlier.cloned().unwrap_or_default();
    let stopped = done.is_some_and(|step| step.stops(slot.ordinal));
    let role = slot
        .member
        .as_ref()
        .map(|member| match (member.learner, view.is_leader(slot)) {
            (true, _) => role::LEARNER,
            (false, true) => role::LEADER,
            (false, false) => role::FOLLOWER,
        });
    let mut status = MemberStatus {
        name,
        id: hex.or(earlier.id),
        role: role.map(str::to_owned),
        ready: slot.is_serving() && !stopped,
        up_to_date: slot.usable_pod().is_some() && !is_outdated(view, slot),
        endpoint: view.desired.client_url(slot.ordinal, view.client_scheme()),
        node: slot.pod.as_ref().and_then(|pod| pod.node.clone()),
        volume: slot.volume.as_ref().map(|volume| volume.name.clone()),
        mismatch: view.standing(slot),
        only_copy: view.may_hold_only_copy(slot).then_some(true),
        sizes: earlier.sizes.filter(|_| slot.volume.is_some()),
        ..earlier
    };
    if let Some(group) = &view.group {
        status.alarms = alarms(group, |member| id.is_some() && member == id);
    }
    if let Some(report) = slot.report() {
        status.release = Some(report.release.clone());
        refresh(&mut status.sizes, report);
    }
    if let Some(Defragmentation::Ended(run)) = &view.defragmentation
        && run.member.as_ref() == Some(&status.name)
    {
        status.last_defragmentation_time = Some(run.time.clone());
    }
    status
}

fn alarms(group: &Group, concerns: impl Fn(Option<MemberId>) -> bool) -> Vec<String> {
    [AlarmType::Nospace, AlarmType::Corrupt]
        .iter()
        .filter(|kind| {
            group
                .alarms
                .iter()
                .any(|alarm| alarm.kind == **kind && concerns(alarm.member))
        })
        .map(|kind| kind.as_str_name().to_owned())
        .collect()
}

fn refresh(recorded: &mut Option<StoreSizes>, report: &MemberReport) {
    let sizes = report.sizes();
    if recorded.as_ref().is_none_or(|old| differs(old, &sizes)) {
        *recorded = Some(sizes);
    }
}

fn differs(old: &StoreSizes, new: &StoreSizes) -> bool {
    let far = |a: i64, b: i64| (a - b).abs() >= SIZE_CHANGE_BYTES_MIN.max(a.abs() / 20);
    old.quota != new.quota
        || far(old.db_size, new.db_size)
        || far(old.db_size_in_use, new.db_size_in_use)
}
