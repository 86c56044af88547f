//! Tests when backups start and expire, and what waits for them.

use ballast_api::{ClusterId, MemberId};
use ballast_operator::clock;
use ballast_operator::cluster::build::backup::build_survivor_backup;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::{Step, plan};
use ballast_operator::cluster::view::{Presence, Response, View};
use ballast_operator::crd::{MemberStatus, StoreBackup};
use ballast_operator::store::MemberReport;
use serde_json::{Value, json};

use super::bucket::spec;
use super::{
    REPORT, backup_object, complete, succeeded_condition, with_completed_backup,
    with_running_backup,
};
use crate::support::fake_store::StoreReport;
use crate::support::world::{BACKUPS, CLAIMS, PODS, SERVICES, World};
use crate::support::{CREATED, NOW, UID, backup, desired, desired_with, healthy, merge, report};

fn pending<T>(view: &View, pick: impl Fn(Step) -> Option<T>) -> Option<T> {
    plan(view, &[]).pending.into_iter().find_map(pick)
}

fn expired(view: &View) -> Option<String> {
    pending(view, |step| match step {
        Step::DeleteBackup { name } => Some(name),
        _ => None,
    })
}

fn is_backup_due(view: &View) -> bool {
    pending(view, |s| {
        matches!(s, Step::CreateBackup { .. }).then_some(())
    })
    .is_some()
}

fn ended_at(name: &str, succeeded: bool, time: i64) -> StoreBackup {
    let mut backup = backup(name, UID, Some(succeeded));
    backup.status.as_mut().unwrap().completion_time = Some(clock::at(time));
    backup
}

#[test]
fn retention_spares_backups_below_the_minimum_age() {
    let with_age = |mut change: Value, secs: i64| {
        let retention = json!({ "backup": { "retention": { "minAgeSeconds": secs } } });
        merge(&mut change, retention);
        change
    };
    for (change, min_age) in [
        (spec(json!({})), 86_400),
        (with_age(spec(json!({})), 60), 60),
        (with_age(json!({}), 600), 600),
    ] {
        let mut view = healthy(&desired_with(change));
        view.backups.all = ["s-1", "s-2", "s-3"].map(|n| ended_at(n, true, NOW)).into();
        view.now = NOW + min_age - 1;
        assert_eq!(expired(&view), None, "{min_age}");
        view.now += 1;
        assert_eq!(expired(&view).unwrap(), "s-1");
    }
}

#[tokio::test]
async fn a_store_that_is_applied_again_on_its_volumes_goes_on_with_its_backups() {
    let retain = json!({ "storage": { "whenDeleted": "Retain" } });
    let world = World::running(retain.clone()).await;
    let labels = json!({
        "ballast.dev/scheduled": "true",
        "ballast.dev/cluster-uid": world.cluster()["metadata"]["uid"],
    });
    for name in ["s-1", "s-2", "s-3"] {
        complete(&world, name).await;
        let change = json!({ "metadata": { "labels": labels } });
        world.kube.change(BACKUPS, name, change);
    }
    world.kube.force_delete(PODS, "sample-0");
    for service in world.kube.names(SERVICES) {
        world.kube.force_delete(SERVICES, &service);
    }
    world.apply(retain);
    world.converge().await;
    assert_eq!(world.condition("BackupReady")["status"], "True");
    world.settle_backup("s-1").await;
    assert_eq!(world.kube.names(PODS), ["s-1-remove", "sample-0"]);
}

#[test]
fn a_schedule_time_in_the_future_stops_no_backup() {
    let mut view = healthy(&desired());
    view.now = CREATED + 120;
    view.last_status.last_schedule_time = Some(clock::at(NOW + 86_400));
    assert!(is_backup_due(&view));
}

#[test]
fn a_backup_from_the_future_does_not_push_out_a_real_one() {
    let mut view = healthy(&desired());
    view.backups.all = vec![
        ended_at("s-1", true, NOW),
        ended_at("s-2", true, NOW),
        ended_at("s-9", true, NOW + 86_400),
    ];
    assert_eq!(expired(&view), None);
}

#[tokio::test]
async fn a_backup_from_the_future_is_reported_and_does_not_count_as_recent() {
    let world = with_completed_backup(json!({})).await;
    let future = json!({ "status": { "completionTime": "2200-01-01T00:00:00Z" } });
    world.kube.change(BACKUPS, "b", future);
    world.edit(json!({ "version": "0.7.0" }));
    world.converge().await;
    assert_eq!(world.status_and_reason("BackupReady"), "False TimeInFuture");
    assert!(world.cluster()["status"]["lastBackup"].is_null());
    assert!(world.kube.names(BACKUPS)[1].contains("-pre-"));

    let world = with_running_backup(json!({})).await;
    let future = json!({ "status": { "startTime": "2200-01-01T00:00:00Z" } });
    world.kube.change(BACKUPS, "b", future);
    world.settle_backup("b").await;
    assert!(succeeded_condition(&world, "b").contains("in the future"));
}

#[test]
fn a_last_backup_that_failed_is_repeated_under_a_new_name_after_a_pause() {
    let mut view = healthy(&desired());
    view.slot_mut(Ordinal(0)).volume.as_mut().unwrap().presence = Presence::Terminating;
    let next = |view: &View| {
        pending(view, |step| match step {
            Step::CreateSafetyBackup { name } => Some(name),
            _ => None,
        })
    };
    let first = next(&view).unwrap();
    view.backups.all.push(ended_at(&first, false, NOW));
    assert_eq!(next(&view), None);
    view.now += 30;
    let second = next(&view).expect("the backup is repeated");
    assert_ne!(first, second);
    view.backups.all = vec![ended_at(&second, true, NOW)];
    assert_eq!(next(&view), None);
}

#[tokio::test]
async fn a_roll_waits_neither_for_a_pod_that_does_not_run_nor_under_nospace() {
    for no_space in [false, true] {
        let world = with_running_backup(json!({})).await;
        if no_space {
            world.make_ready("b-run");
            world.store.set_report(Some(StoreReport {
                db_size: 1 << 30,
                db_size_in_use: 1 << 30,
                no_space_members: vec![MemberId(1)],
                ..report()
            }));
        }
        let before = world.pod("sample-0")["metadata"]["uid"].take();
        world.edit(json!({ "quota": "2Gi" }));
        world.settle().await;
        assert_ne!(world.pod("sample-0")["metadata"]["uid"], before);
    }
}

#[test]
fn a_roll_that_advances_defers_scheduled_backups_and_a_stuck_one_does_not() {
    let mut view = healthy(&desired());
    view.now = CREATED + 120;
    view.slot_mut(Ordinal(0)).pod.as_mut().unwrap().created = view.now;
    assert!(is_backup_due(&view));
    view.inputs = "newer".to_owned();
    assert!(!is_backup_due(&view));
    view.now += 300;
    assert!(is_backup_due(&view));
}

#[tokio::test]
async fn a_failed_attempt_is_repeated_after_a_pause() {
    let world = with_running_backup(json!({})).await;
    world.container_ends("b-run", 1, "SlowDown");
    world.settle_backup("b").await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
    assert!(succeeded_condition(&world, "b").contains("SlowDown"));
    super::end_pause(&world, "b").await;
    assert_eq!(world.kube.names(PODS), ["b-run", "sample-0"]);
}

#[tokio::test]
async fn a_backup_pod_checks_the_cluster_and_is_not_evicted_to_save_cost() {
    let world = with_running_backup(json!({})).await;
    assert_eq!(world.flag("b-run", "--cluster-id").unwrap(), "abc");
    let pod = world.pod("b-run");
    assert!(!pod["spec"].to_string().contains("--without-quorum"));
    let annotations = &pod["metadata"]["annotations"];
    assert_eq!(annotations["karpenter.sh/do-not-disrupt"], "true");
}

/// A store of three in which `sample-0` has lost its volume and no member has a leader.
async fn without_quorum(change: Value) -> World {
    let world = World::replicated(change).await;
    world.store.state().leader = None;
    world.kube.force_delete(PODS, "sample-0");
    world.kube.force_delete(CLAIMS, "data-sample-0");
    for pod in ["sample-1", "sample-2"] {
        let status = json!({ "conditions": [{ "type": "Ready", "status": "False" }] });
        world.kube.change(PODS, pod, json!({ "status": status }));
    }
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True QuorumLost");
    world
}

/// The same, while the claims of the two survivors are being deleted.
async fn without_lasting_volumes(change: Value) -> World {
    let world = without_quorum(change).await;
    let advice = world.condition("Degraded")["message"].to_string();
    assert!(
        advice.contains("`kubectl ballast recover sample -n default`"),
        "{advice}"
    );
    for claim in ["data-sample-1", "data-sample-2"] {
        world.mark_terminating(CLAIMS, claim);
    }
    world.settle().await;
    world
}

#[tokio::test]
async fn a_survivor_is_saved_at_once_and_the_advice_names_its_file() {
    let world = without_lasting_volumes(json!({ "backup": { "suspend": true } })).await;
    let [name] = world.kube.names(BACKUPS).try_into().unwrap();
    let advice = || world.condition("Degraded")["message"].to_string();
    assert!(advice().contains("do not restart sample-") && advice().contains(&name));

    let mut waiting = backup_object("a-waiting");
    waiting["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
    waiting["metadata"]["labels"] = json!({ "ballast.dev/cluster": "sample" });
    world.kube.put(BACKUPS, waiting);
    let now = json!({ "metadata": { "creationTimestamp": clock::now() } });
    world.kube.change(BACKUPS, &name, now);
    world.settle_backup(&name).await;
    let pod = format!("{name}-run");
    assert!(world.pod(&pod).to_string().contains("--without-quorum"));
    world.container_ends(&pod, 0, REPORT);
    world.settle_backup(&name).await;
    assert!(succeeded_condition(&world, &name).contains("without a quorum"));

    // The file stays the best source after the survivor has stopped answering.
    for report in [Some(report()), None] {
        world.store.set_report(report);
        world.settle().await;
        let advice = advice();
        assert!(advice.contains(&format!("--from {name}")), "{advice}");
        assert!(advice.contains("pvc://sample-backup/"), "{advice}");
        assert_eq!(world.kube.names(BACKUPS).len(), 2);
    }
    assert!(world.cluster()["status"]["lastBackup"].is_null());
}

#[tokio::test]
async fn without_backup_storage_the_advice_says_how_to_save_the_survivor() {
    let world = without_lasting_volumes(json!({})).await;
    let advice = world.condition("Degraded")["message"].to_string();
    assert!(advice.contains("etcdctl snapshot save"), "{advice}");
    assert!(world.kube.names(BACKUPS).is_empty());
}

#[test]
fn the_survivor_is_the_voter_of_this_cluster_that_has_applied_the_most() {
    let mut view = healthy(&desired_with(json!({ "replicas": 5 })));
    view.slots.clear();
    let answers = [(20, 0xabc), (30, 0xabc), (10, 0xabc), (40, 0xdef)];
    for (ordinal, (applied, cluster_id)) in (0..).map(Ordinal).zip(answers) {
        view.slot_mut(ordinal).response = Response::Report(MemberReport {
            applied,
            cluster_id: ClusterId(cluster_id),
            ..report().of_member(MemberId(ordinal.0.into()), None)
        });
        view.last_status.members.push(MemberStatus {
            name: view.desired.member_name(ordinal),
            id: Some(ordinal.to_string()),
            ..MemberStatus::default()
        });
    }
    view.slot_mut(Ordinal(0)).volume = healthy(&desired()).slot_mut(Ordinal(0)).volume.take();
    view.set_group(None);
    let chosen = pending(&view, |step| match step {
        Step::SaveSurvivor { ordinal, .. } => Some(ordinal),
        _ => None,
    });
    assert_eq!(chosen, Some(Ordinal(1)));
}

#[test]
fn retention_keeps_three_of_the_operators_backups_without_a_quorum_and_all_of_a_users() {
    let mut view = healthy(&desired());
    for n in 1..=4 {
        let mut backup = build_survivor_backup(&view.desired, &format!("saved-{n}"), Ordinal(0));
        backup.status = ended_at("", true, NOW - 10 + n).status;
        view.backups.all.push(backup);
    }
    assert_eq!(expired(&view).unwrap(), "saved-1");
    view.backups.all[0].metadata.labels = None;
    assert_eq!(expired(&view), None);
}

#[test]
fn hibernation_gives_a_new_backup_a_moment_to_start() {
    let mut view = healthy(&desired_with(json!({ "replicas": 0 })));
    view.backups.all = vec![backup("b", UID, None)];
    for (age, want) in [(29, "WaitingForBackup"), (30, "Hibernate(")] {
        view.now = CREATED + 60 + age;
        let pending = format!("{:?}", plan(&view, &[]).pending);
        assert!(pending.contains(want), "{pending}");
    }
}
