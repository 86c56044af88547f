//! Tests the planner: each case changes a healthy store and checks the next step.

use crate::support::fake_store::StoreReport;
use crate::support::{CREATED, NOW, UID, answer, backup, desired, desired_with, healthy, report};
use ballast_api::MemberId;
use ballast_operator::clock;
use ballast_operator::cluster::desired::Desired;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::memory::StrandedVolumes;
use ballast_operator::cluster::plan::{Attempt, DefragCause, Step, StopCause, plan};
use ballast_operator::cluster::view::{Presence, View, VolumeMarks};
use ballast_operator::crd::LastDefragmentation;
use ballast_operator::store::{Alarm, AlarmType};
use serde_json::json;

/// The step for a healthy store after `change`.
fn step(desired: &Desired, change: impl FnOnce(&mut View)) -> Step {
    let mut view = healthy(desired);
    change(&mut view);
    plan(&view, &[]).step
}

fn lose_pod(view: &mut View) {
    let volume = view.slots.remove(&Ordinal(0)).unwrap().volume.unwrap();
    view.add_volume(volume);
    view.set_group(None);
}

#[test]
fn a_healthy_store_is_left_alone_until_its_next_backup() {
    let decision = plan(&healthy(&desired()), &[]);
    assert_eq!(decision.step, Step::Idle);
    assert_eq!(decision.requeue_secs, 30);
}

#[test]
fn a_paused_store_is_only_watched_and_says_what_would_be_done() {
    let d = desired_with(json!({ "paused": true }));
    let step = step(&d, lose_pod);
    assert_eq!(step.name(), "Paused");
    assert!(step.message(&d).ends_with("next: creating pod sample-0"));
}

/// An empty volume would start a new, empty store under the same name.
#[test]
fn a_backup_alone_proves_that_a_store_ran() {
    for (backups, want) in [
        (vec![], "CreateVolume"),
        (vec![backup("b", UID, Some(true))], "VolumeLost"),
    ] {
        let got = step(&desired(), |o| {
            o.slots.clear();
            o.last_status.cluster_id = None;
            o.backups.all = backups;
            o.set_group(None);
        });
        assert_eq!(got.name(), want);
    }
}

#[test]
fn a_pod_of_an_older_spec_is_replaced_but_not_under_a_backup() {
    let mut view = healthy(&desired());
    view.inputs = "newer".to_owned();
    assert_eq!(
        plan(&view, &[]).step,
        Step::DeletePod(Ordinal(0), StopCause::OutOfDate)
    );
    view.backups.all = vec![backup("sample-1", UID, None)];
    view.backups.running = vec!["sample-1".to_owned()];
    assert_eq!(plan(&view, &[]).step.name(), "WaitingForBackup");
    view.set_group(None);
    view.slot_mut(Ordinal(0)).healthy = false;
    assert_eq!(
        plan(&view, &[]).step,
        Step::DeletePod(Ordinal(0), StopCause::OutOfDate),
        "a pod that does not serve would block its own repair"
    );
}

#[test]
fn a_corrupt_single_member_is_only_reported() {
    let alarm = Alarm {
        member: Some(MemberId(1)),
        kind: AlarmType::Corrupt,
    };
    let step = step(&desired(), |o| o.group.as_mut().unwrap().alarms.push(alarm));
    assert_eq!(step.name(), "Corrupt");
}

/// Sets the sizes that the store reports, in MiB. Its quota is 1024 MiB.
fn set_sizes(view: &mut View, size: i64, in_use: i64, no_space: bool) {
    answer(
        view,
        &StoreReport {
            db_size: size << 20,
            db_size_in_use: in_use << 20,
            no_space_members: Vec::from_iter(no_space.then_some(MemberId(1))),
            ..report()
        },
    );
}

#[test]
fn defragmentation_follows_its_rule() {
    const RUN: Step = Step::Defragment(Ordinal(0), DefragCause::Rule);
    for (name, size, in_use, secs_since_last, failures, want) in [
        ("at both thresholds", 100, 55, None, 0, RUN),
        ("too small", 99, 1, None, 0, Step::Idle),
        ("too full", 500, 400, None, 0, Step::Idle),
        ("too soon", 500, 10, Some(599), 0, Step::Idle),
        ("late enough", 500, 10, Some(600), 0, RUN),
        ("in backoff", 500, 10, None, 1, Step::Idle),
    ] {
        let got = step(&desired(), |o| {
            set_sizes(o, size, in_use, false);
            o.last_status.last_defragmentation = secs_since_last.map(|ago| LastDefragmentation {
                member: None,
                time: clock::at(NOW - ago),
                before_bytes: 0,
                after_bytes: 0,
                in_use_bytes: None,
            });
            o.last_status.defragmentation_failures = failures;
            o.last_status.last_defragmentation_attempt_time =
                (failures > 0).then(|| clock::at(NOW - 59));
        });
        assert_eq!(got, want, "{name}");
    }
}

#[test]
fn a_full_store_is_compacted_defragmented_or_disarmed_as_its_sizes_demand() {
    for (size, in_use, want) in [
        (
            1024,
            700,
            Step::Defragment(Ordinal(0), DefragCause::NoSpace),
        ),
        (1024, 950, Step::Compact(7)),
        (900, 890, Step::DisarmNoSpace),
    ] {
        let got = step(&desired(), |o| set_sizes(o, size, in_use, true));
        assert_eq!(got, want, "{in_use} of {size} MiB in use");
    }
}

#[test]
fn defragmentation_can_be_switched_off_and_waits_for_a_backup() {
    let empty = |o: &mut View| {
        let report = StoreReport {
            db_size_in_use: 1 << 20,
            ..report()
        };
        answer(o, &report);
    };
    assert_eq!(
        step(&desired(), empty),
        Step::Defragment(Ordinal(0), DefragCause::Rule)
    );
    let off = desired_with(json!({ "defragmentation": { "mode": "Disabled" } }));
    assert_eq!(step(&off, empty), Step::Idle);
    let busy = step(&desired(), |o| {
        empty(o);
        o.backups.all = vec![backup("sample-1", UID, None)];
        o.backups.running = vec!["sample-1".to_owned()];
    });
    assert_eq!(busy, Step::Idle);
}

#[test]
fn a_due_backup_is_created_once_and_named_after_its_scheduled_time() {
    let d = desired();
    let at = |now, change: fn(&mut View)| {
        step(&d, |o| {
            o.now = now;
            change(o);
        })
    };
    let due = |n: i64| Step::CreateBackup {
        name: format!("sample-2026030100{n:02}00"),
        due: CREATED + 60 * n,
    };
    assert_eq!(at(CREATED + 119, |_| {}), Step::Idle);
    assert_eq!(at(CREATED + 120, |_| {}), due(2));
    assert_eq!(
        at(CREATED + 400, |_| {}),
        due(6),
        "only the latest missed backup is taken"
    );
    assert_eq!(
        at(CREATED + 120, |o| o.backups.all =
            vec![backup("sample-1", UID, None)]),
        Step::Idle
    );
    assert_eq!(
        at(CREATED + 120, |o| o.backups.all =
            vec![backup("sample-20260301000200", UID, None)]),
        due(2),
        "the step is repeated until the status records it"
    );
    assert_eq!(
        at(CREATED + 61, |o| o.last_status.last_schedule_time = None),
        due(1)
    );
}

#[test]
fn no_backup_is_scheduled_while_suspended_or_without_a_schedule() {
    for change in [
        json!({ "backup": { "suspend": true } }),
        json!({ "backup": { "schedule": null } }),
    ] {
        let d = desired_with(change.clone());
        assert_eq!(step(&d, |o| o.now = CREATED + 4000), Step::Idle, "{change}");
    }
}

/// Matching by name or counting failures could delete the last good backup.
#[test]
fn retention_counts_successes_of_this_very_store_and_deletes_the_oldest() {
    let d = desired();
    let kept = |names: &[(&str, &str, Option<bool>)]| {
        step(&d, |o| {
            o.backups.all = names
                .iter()
                .map(|(n, uid, ok)| backup(n, uid, *ok))
                .collect();
        })
    };
    let ok = Some(true);
    let delete = |name: &str| Step::DeleteBackup {
        name: name.to_owned(),
    };
    assert_eq!(kept(&[("s-1", UID, ok), ("s-2", UID, ok)]), Step::Idle);
    assert_eq!(
        kept(&[("s-3", UID, ok), ("s-1", UID, ok), ("s-2", UID, ok)]),
        delete("s-1")
    );
    assert_eq!(
        kept(&[
            ("s-1", UID, ok),
            ("s-2", UID, Some(false)),
            ("s-3", UID, Some(false))
        ]),
        Step::Idle,
        "failed ones do not push out the last good one"
    );
    assert_eq!(
        kept(&[
            ("s-1", "an-older-store", ok),
            ("s-2", UID, ok),
            ("s-3", UID, ok)
        ]),
        Step::Idle
    );
    let by_hand = step(&d, |o| {
        o.backups.all = ["s-1", "s-2", "s-3"].map(|n| backup(n, UID, ok)).into();
        o.backups.all[0].metadata.labels = None;
    });
    assert_eq!(by_hand, Step::Idle, "an on-demand backup is never pruned");
    let failed: Vec<_> = ["f-1", "f-2", "f-3", "f-4"]
        .map(|n| (n, UID, Some(false)))
        .into();
    assert_eq!(kept(&failed), delete("f-1"));
}

#[test]
fn a_terminating_backup_is_not_deleted_again() {
    let step = step(&desired(), |o| {
        o.backups.all = ["s-1", "s-2", "s-3"]
            .map(|n| backup(n, UID, Some(true)))
            .into();
        o.backups.all[0].metadata.deletion_timestamp = Some(clock::at(NOW));
    });
    assert_eq!(step, Step::Idle);
}

#[test]
fn a_new_store_waits_for_the_backup_it_is_restored_from() {
    let d = desired_with(json!({
        "bootstrap": { "restore": { "backupRef": { "name": "b" }, "bumpRevision": 5000 } }
    }));
    for (outcome, want) in [
        (None, "RestoreSourceNotReady"),
        (Some(None), "RestoreSourceNotReady"),
        (Some(Some(false)), "RestoreSourceNotReady"),
        (Some(Some(true)), "RestorePod"),
    ] {
        let got = step(&d, |o| {
            lose_pod(o);
            o.slot_mut(Ordinal(0)).volume.as_mut().unwrap().marks = VolumeMarks {
                has_known_policy: true,
                ..VolumeMarks::default()
            };
            o.last_status.cluster_id = None;
            o.backups.restore_source = outcome.map(|outcome| Box::new(backup("b", UID, outcome)));
        });
        assert_eq!(got.name(), want, "{outcome:?}");
    }
    assert_eq!(
        step(&d, lose_pod).name(),
        "CreatePod",
        "a store that ran is never restored over"
    );
}

#[test]
fn a_step_in_backoff_does_not_block_other_steps() {
    let larger = desired_with(json!({ "storage": { "size": "8Gi" } }));
    let mut view = healthy(&desired());
    view.desired = larger.into();
    let attempts = [Attempt {
        step: Step::UpdateVolume(Ordinal(0)),
        count: 5,
        not_before: NOW + 80,
        refusal: Some("cannot expand".to_owned()),
        failure: Some("cannot expand".to_owned()),
    }];
    for (later, want) in [(0, "Idle"), (30, "CreateBackup"), (80, "UpdateVolume")] {
        view.now = NOW + later;
        assert_eq!(plan(&view, &attempts).step.name(), want);
    }
}

#[test]
fn a_wait_for_the_user_requeues_at_the_idle_interval() {
    for change in [json!({ "paused": true }), json!({ "fenced": ["x"] })] {
        let d = desired_with(change);
        assert_eq!(plan(&healthy(&d), &[]).requeue_secs, 30);
    }
}

#[test]
fn space_that_the_last_defragmentation_could_not_return_is_no_reason_for_another() {
    let d = desired_with(json!({ "defragmentation": { "minFreeRatioPercent": 20 } }));
    // Each row has the live MiB out of 200, and the step.
    for (live_mib, want) in [(120, "Idle"), (60, "Defragment")] {
        let got = step(&d, |o| {
            answer(
                o,
                &StoreReport {
                    db_size_in_use: live_mib << 20,
                    ..report()
                },
            );
            o.last_status.last_defragmentation_attempt_time = Some(clock::at(NOW - 5000));
            o.last_status.last_defragmentation = Some(LastDefragmentation {
                member: None,
                time: clock::at(NOW - 4000),
                before_bytes: 500 << 20,
                after_bytes: 200 << 20,
                in_use_bytes: Some(120 << 20),
            });
        });
        assert_eq!(got.name(), want, "{live_mib} MiB");
    }
}

#[test]
fn a_replaced_member_gets_its_own_last_backup() {
    let mut view = healthy(&desired());
    for id in [1, 2].map(MemberId) {
        let slot = view.slot_mut(Ordinal(0));
        slot.member.as_mut().unwrap().id = id;
        let volume = slot.volume.as_mut().unwrap();
        (volume.presence, volume.marks.member_id) = (Presence::Terminating, Some(id));
        let name = plan(&view, &[])
            .pending
            .into_iter()
            .find_map(|step| match step {
                Step::CreateSafetyBackup { name } => Some(name),
                _ => None,
            });
        let name = name.expect("a last backup is planned");
        view.backups.all.push(backup(&name, UID, Some(true)));
    }
}

#[test]
fn the_delay_for_a_deleted_node_starts_anew_each_time_it_is_deleted() {
    let (mut view, mut memory) = (healthy(&desired()), StrandedVolumes::default());
    let counted_from = [Some(10), Some(20), None, Some(40)].map(|seen| {
        view.slot_mut(Ordinal(0))
            .volume
            .as_mut()
            .unwrap()
            .stranded_since = seen;
        memory.backdate(&mut view);
        view.volumes().next().unwrap().stranded_since
    });
    assert_eq!(counted_from, [Some(10), Some(10), None, Some(40)]);
}
