//! Tests the planner: each case changes a healthy store and checks the next step.

use crate::support::{CREATED, NOW, UID, backup, desired, desired_with, healthy, report};
use ballast_operator::clock;
use ballast_operator::cluster::build::helper::RestoreSource;
use ballast_operator::cluster::build::pod::Start;
use ballast_operator::cluster::observe::{Observed, StoreView};
use ballast_operator::cluster::plan::{
    Attempt, DefragCause, ReplaceCause, ServiceKind, Step, Wait, plan,
};
use ballast_operator::cluster::validate::Desired;
use ballast_operator::crd::LastDefragmentation;
use ballast_operator::store_client::StoreReport;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use serde_json::json;

/// The step for a healthy store after `change`.
fn step(desired: &Desired, change: impl FnOnce(&mut Observed)) -> Step {
    let mut observed = healthy(desired);
    change(&mut observed);
    plan(desired, &observed).step
}

fn wait_reason(step: &Step) -> &'static str {
    match step {
        Step::Wait(wait) => wait.name(),
        other => panic!("{other:?} is not a wait"),
    }
}

fn fresh(observed: &mut Observed) {
    *observed = Observed {
        now: NOW,
        ..Observed::default()
    };
}

fn deletion_time() -> Time {
    clock::at(NOW)
}

#[test]
fn a_healthy_store_is_left_alone_until_its_next_backup() {
    let decision = plan(&desired(), &healthy(&desired()));
    assert_eq!(decision.step, Step::Idle);
    assert_eq!(decision.requeue_secs, 30);
}

#[test]
fn objects_are_created_one_at_a_time_and_in_order() {
    let d = desired();
    let whole = healthy(&d);
    let mut now = Observed {
        now: NOW,
        ..Observed::default()
    };
    assert_eq!(plan(&d, &now).step, Step::ApplyService(ServiceKind::Peer));
    now.peer_service.clone_from(&whole.peer_service);
    assert_eq!(plan(&d, &now).step, Step::ApplyService(ServiceKind::Client));
    now.client_service.clone_from(&whole.client_service);
    assert_eq!(plan(&d, &now).step, Step::CreateVolume);
    now.volume.clone_from(&whole.volume);
    assert_eq!(plan(&d, &now).step, Step::CreateBackupVolume);
    now.backup_volume.clone_from(&whole.backup_volume);
    assert_eq!(plan(&d, &now).step, Step::CreatePod(Start::New));
}

#[test]
fn a_paused_store_is_only_watched() {
    let d = desired_with(json!({ "paused": true }));
    assert_eq!(wait_reason(&step(&d, fresh)), "Paused");
    assert_eq!(wait_reason(&step(&d, |o| o.pod = None)), "Paused");
}

#[test]
fn a_new_store_with_several_replicas_is_not_created() {
    let d = desired_with(json!({ "replicas": 3 }));
    let step = step(&d, fresh);
    let Step::Wait(wait) = &step else {
        panic!("{step:?}")
    };
    assert_eq!(wait.name(), "ReplicasNotSupported");
    assert!(wait.needs_intervention());
    assert!(wait.message().contains("replicas 3"), "{}", wait.message());
}

#[test]
fn an_object_that_is_being_deleted_is_waited_for_and_never_acted_on() {
    let d = desired_with(json!({ "backup": null }));
    let deleted = |change: fn(&mut Observed)| wait_reason(&step(&d, change));
    assert_eq!(
        deleted(|o| o.pod.as_mut().unwrap().metadata.deletion_timestamp = Some(deletion_time())),
        "ObjectTerminating"
    );
    assert_eq!(
        deleted(|o| o.volume.as_mut().unwrap().metadata.deletion_timestamp = Some(deletion_time())),
        "VolumeTerminating"
    );
    assert_eq!(
        deleted(
            |o| o.peer_service.as_mut().unwrap().metadata.deletion_timestamp =
                Some(deletion_time())
        ),
        "ObjectTerminating"
    );
}

#[test]
fn an_object_of_another_owner_is_never_taken_over() {
    let d = desired();
    let other = OwnerReference {
        controller: Some(true),
        uid: "somebody-else".to_owned(),
        ..OwnerReference::default()
    };
    let step = step(&d, |o| {
        o.volume.as_mut().unwrap().metadata.owner_references = Some(vec![other]);
    });
    assert_eq!(wait_reason(&step), "NameTaken");
}

#[test]
fn a_service_that_only_happens_to_have_the_name_is_left_alone() {
    let step = step(&desired(), |o| {
        let service = o.peer_service.as_mut().unwrap();
        service.metadata.labels = None;
        service.metadata.owner_references = None;
    });
    assert_eq!(wait_reason(&step), "NameTaken");
}

/// An empty volume would start a new, empty store under the same name.
#[test]
fn a_lost_volume_of_a_store_that_ran_is_never_replaced_by_an_empty_one() {
    let d = desired();
    assert_eq!(wait_reason(&step(&d, |o| o.volume = None)), "VolumeLost");
    let never_ran = step(&d, |o| {
        o.volume = None;
        o.last_status.cluster_id = None;
    });
    assert_eq!(never_ran, Step::CreateVolume);
}

#[test]
fn the_pod_of_a_store_that_ran_before_starts_as_existing() {
    assert_eq!(
        step(&desired(), |o| o.pod = None),
        Step::CreatePod(Start::Existing)
    );
}

/// After a node shutdown, its pods stay Succeeded or Failed permanently.
#[test]
fn a_pod_that_ended_is_replaced() {
    for phase in ["Succeeded", "Failed"] {
        let step = step(&desired(), |o| {
            o.pod.as_mut().unwrap().status.as_mut().unwrap().phase = Some(phase.to_owned());
        });
        assert_eq!(step, Step::DeletePod(ReplaceCause::Terminated), "{phase}");
    }
}

#[test]
fn a_pod_of_an_older_spec_is_replaced_but_not_under_a_backup() {
    let d = desired();
    let newer = desired_with(json!({ "quota": "2Gi" }));
    let mut observed = healthy(&d);
    assert_eq!(
        plan(&newer, &observed).step,
        Step::DeletePod(ReplaceCause::OutOfDate)
    );
    observed.backups = vec![backup("sample-1", UID, None)];
    assert_eq!(
        wait_reason(&plan(&newer, &observed).step),
        "WaitingForBackup"
    );
    observed
        .pod
        .as_mut()
        .unwrap()
        .status
        .as_mut()
        .unwrap()
        .conditions = None;
    assert_eq!(
        plan(&newer, &observed).step,
        Step::DeletePod(ReplaceCause::OutOfDate),
        "a pod that never became ready would block its own repair"
    );
}

#[test]
fn the_wait_for_a_failing_pod_quotes_the_kubelet() {
    let step = step(&desired(), |o| {
        let status = json!({
            "phase": "Pending",
            "conditions": [{ "type": "Ready", "status": "False" }],
            "containerStatuses": [{
                "name": "store", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": { "waiting": { "reason": "ImagePullBackOff", "message": "no such image" } },
            }],
        });
        o.pod.as_mut().unwrap().status = Some(serde_json::from_value(status).unwrap());
        o.store = StoreView::NoAddress;
    });
    let Step::Wait(Wait::PodFailing { detail }) = step else {
        panic!("{step:?}")
    };
    assert!(
        detail.contains("ImagePullBackOff") && detail.contains("no such image"),
        "{detail}"
    );
}

#[test]
fn a_store_that_does_not_answer_is_waited_for() {
    let step = step(&desired(), |o| {
        o.store = StoreView::Unreachable("refused".to_owned());
    });
    assert_eq!(wait_reason(&step), "StoreUnreachable");
}

#[test]
fn a_wrong_cluster_id_and_a_corrupt_alarm_are_reported() {
    let wrong_cluster = step(&desired(), |o| {
        o.store = StoreView::Up(StoreReport {
            cluster_id: 0xdef,
            ..report()
        });
    });
    assert_eq!(wait_reason(&wrong_cluster), "WrongCluster");
    let corrupt = step(&desired(), |o| {
        let report = StoreReport {
            corrupt: true,
            ..report()
        };
        o.store = StoreView::Up(report);
    });
    assert_eq!(wait_reason(&corrupt), "Corrupt");
}

/// Sets the sizes that the store reports, in MiB. Its quota is 1024 MiB.
fn set_sizes(observed: &mut Observed, size: i64, in_use: i64, no_space: bool) {
    observed.store = StoreView::Up(StoreReport {
        db_size: size << 20,
        db_size_in_use: in_use << 20,
        no_space_members: Vec::from_iter(no_space.then_some(1)),
        ..report()
    });
}

#[test]
fn defragmentation_follows_its_rule() {
    const RUN: Step = Step::Defragment(DefragCause::Rule);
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
fn a_full_store_is_defragmented_or_disarmed_only_if_that_leaves_headroom() {
    for (size, in_use, want) in [
        (1024, 700, Step::Defragment(DefragCause::NoSpace)),
        (1024, 950, Step::Idle),
        (900, 890, Step::DisarmNoSpace),
    ] {
        let got = step(&desired(), |o| set_sizes(o, size, in_use, true));
        assert_eq!(got, want, "{in_use} of {size} MiB in use");
    }
}

#[test]
fn defragmentation_can_be_switched_off_and_waits_for_a_backup() {
    let empty = |o: &mut Observed| {
        let report = StoreReport {
            db_size_in_use: 1 << 20,
            ..report()
        };
        o.store = StoreView::Up(report);
    };
    assert_eq!(step(&desired(), empty), Step::Defragment(DefragCause::Rule));
    let off = desired_with(json!({ "defragmentation": { "mode": "Disabled" } }));
    assert_eq!(step(&off, empty), Step::Idle);
    let busy = step(&desired(), |o| {
        empty(o);
        o.backups = vec![backup("sample-1", UID, None)];
    });
    assert_eq!(busy, Step::Idle);
}

#[test]
fn a_due_backup_is_created_once_and_named_after_its_scheduled_time() {
    let d = desired();
    let at = |now, change: fn(&mut Observed)| {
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
        at(CREATED + 120, |o| o.backups =
            vec![backup("sample-1", UID, None)]),
        Step::Idle
    );
    assert_eq!(
        at(CREATED + 120, |o| o.backups =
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
            o.backups = names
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
        o.backups = ["s-1", "s-2", "s-3"].map(|n| backup(n, UID, ok)).into();
        o.backups[0].metadata.labels = None;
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
        o.backups = ["s-1", "s-2", "s-3"]
            .map(|n| backup(n, UID, Some(true)))
            .into();
        o.backups[0].metadata.deletion_timestamp = Some(deletion_time());
    });
    assert_eq!(step, Step::Idle);
}

#[test]
fn a_new_store_waits_for_the_backup_it_is_restored_from() {
    let d = desired_with(json!({
        "bootstrap": { "restore": { "backupRef": { "name": "b" }, "bumpRevision": 5000 } }
    }));
    let new = |change: fn(&mut Observed)| {
        step(&d, |o| {
            o.pod = None;
            o.last_status.cluster_id = None;
            change(o);
        })
    };
    assert_eq!(wait_reason(&new(|_| {})), "RestoreSourceNotReady");
    for outcome in [None, Some(false)] {
        let step = step(&d, |o| {
            o.pod = None;
            o.last_status.cluster_id = None;
            o.restore_backup = Some(backup("b", UID, outcome));
        });
        assert_eq!(wait_reason(&step), "RestoreSourceNotReady", "{outcome:?}");
    }
    let source = RestoreSource {
        claim: "sample-backup".to_owned(),
        path: format!("{UID}/b.db"),
        sha256: "00ff".to_owned(),
        revision: 1000,
        bump_revision: 5000,
    };
    assert_eq!(
        new(|o| o.restore_backup = Some(backup("b", UID, Some(true)))),
        Step::RestorePod(source)
    );
    assert_eq!(
        step(&d, |o| o.pod = None),
        Step::CreatePod(Start::Existing),
        "a store that ran is never restored over"
    );
}

#[test]
fn a_changed_service_is_applied_again() {
    let step = step(&desired(), |o| {
        let spec = o.client_service.as_mut().unwrap().spec.as_mut().unwrap();
        spec.selector = Some([("app".to_owned(), "other".to_owned())].into());
    });
    assert_eq!(step, Step::ApplyService(ServiceKind::Client));
}

#[test]
fn a_step_in_backoff_does_not_block_other_steps() {
    let larger = desired_with(json!({ "storage": { "size": "8Gi" } }));
    let mut observed = healthy(&desired());
    observed.attempts = vec![Attempt {
        step: Step::UpdateVolume,
        count: 5,
        not_before: NOW + 80,
        refusal: Some("cannot expand".to_owned()),
    }];
    for (later, want) in [(0, "Idle"), (30, "CreateBackup"), (80, "UpdateVolume")] {
        observed.now = NOW + later;
        assert_eq!(plan(&larger, &observed).step.name(), want);
    }
}

#[test]
fn a_wait_for_the_user_requeues_at_the_idle_interval() {
    for change in [json!({ "paused": true }), json!({ "replicas": 3 })] {
        let d = desired_with(change);
        assert_eq!(plan(&d, &healthy(&d)).requeue_secs, 30);
    }
}

#[test]
fn space_that_the_last_defragmentation_could_not_return_is_no_reason_for_another() {
    let d = desired_with(json!({ "defragmentation": { "minFreeRatioPercent": 20 } }));
    // Each row has the live MiB out of 200, the seconds since the last attempt, and the step.
    for (live_mib, attempted, want) in [
        (120, 5000, "Idle"),
        (60, 5000, "Defragment"),
        (60, 30, "Idle"),
    ] {
        let got = step(&d, |o| {
            o.store = StoreView::Up(StoreReport {
                db_size_in_use: live_mib << 20,
                ..report()
            });
            o.last_status.last_defragmentation_attempt_time = Some(clock::at(NOW - attempted));
            o.last_status.last_defragmentation = Some(LastDefragmentation {
                time: clock::at(NOW - 4000),
                before_bytes: 500 << 20,
                after_bytes: 200 << 20,
                in_use_bytes: Some(120 << 20),
            });
        });
        assert_eq!(got.name(), want, "{live_mib} MiB, {attempted} s");
    }
}
