//! Tests `storage.autoGrow`: when volumes grow, how far, and what stops them.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::{Step, plan};
use ballast_operator::cluster::view::{View, Volume};
use ballast_operator::cluster::{effective, status};
use ballast_operator::crd::StoreCluster;
use serde_json::{Value, json};

use super::{MIB, RUNAWAY, fill, first_report, message, sized, usage};
use crate::support::world::{CLAIMS, World};
use crate::support::{NOW, answer, desired_with, healthy, merge};

/// The members report a quota of 1 GiB.
fn spec(change: Value) -> Value {
    let storage = json!({ "size": "4Gi", "autoGrow": { "maxSize": "10Gi" } });
    let mut spec = json!({ "storage": storage, "quota": "25%" });
    merge(&mut spec, change);
    spec
}

/// A store that has held that much for a while.
fn holding(change: Value, mib: i64, live_mib: i64) -> View {
    let mut view = healthy(&desired_with(spec(change)));
    answer(&mut view, &sized(mib, false));
    view.desired = effective::resolve(&view, None).into();
    view.chores.usage = Some(usage(mib, live_mib));
    view.chores.short_since = Some(NOW - 5);
    view
}

fn volume(view: &mut View) -> &mut Volume {
    view.slot_mut(Ordinal(0)).volume.as_mut().unwrap()
}

/// What is pending, with the size of a growth in MiB.
fn pending(view: &View) -> String {
    let name = |step: &Step| match step {
        Step::GrowVolume(_, bytes) => (bytes / MIB).to_string(),
        step => step.name().to_owned(),
    };
    let all: Vec<_> = plan(view, &[]).pending.iter().map(name).collect();
    all.join(" ")
}

#[test]
fn live_data_grows_a_volume_and_history_does_not() {
    let rule = |rule| json!({ "storage": { "autoGrow": rule } });
    for (change, mib, live_mib, wanted) in [
        (json!({}), 700, 700, ""),
        (json!({}), 730, 730, "6144"),
        (json!({}), 1000, 730, "6144"),
        (json!({}), 1000, 700, ""),
        (rule(json!({ "stepPercent": 100 })), 730, 730, "8192"),
        (rule(json!({ "maxSize": "5Gi" })), 730, 730, "5120"),
        (
            rule(json!({ "maxSize": "4Gi" })),
            730,
            730,
            "VolumeAtMaxSize",
        ),
        (rule(json!({ "maxSize": "4Gi" })), 1000, 10, ""),
        (rule(json!({ "maxSize": "3Gi" })), 730, 730, "InvalidSpec"),
        (rule(Value::Null), 730, 730, ""),
        // A larger volume would not raise this quota.
        (json!({ "quota": "1Gi" }), 900, 900, ""),
    ] {
        let view = holding(change.clone(), mib, live_mib);
        assert_eq!(pending(&view), wanted, "{change}: {live_mib} of {mib} MiB");
    }
}

#[test]
fn a_volume_grows_when_its_live_data_could_not_be_defragmented() {
    for (live_mib, wanted) in [(600, "6144"), (100, "LowDiskSpace")] {
        let mut view = holding(json!({ "quota": "1Gi" }), 600, live_mib);
        first_report(&mut view).disk_free = Some(900 * MIB);
        assert_eq!(pending(&view), wanted);
    }
}

#[test]
fn the_room_that_the_log_will_take_is_not_free() {
    for (log_mib, wanted) in [(0, ""), (320, "6144")] {
        let mut view = holding(json!({ "quota": "1Gi" }), 200, 100);
        let report = first_report(&mut view);
        (report.disk_free, report.log_growth) = (Some(1200 * MIB), Some(log_mib * MIB));
        assert_eq!(pending(&view), wanted);
    }
}

#[test]
fn growth_waits_for_certainty_for_the_last_growth_and_for_its_interval() {
    type Change = fn(&mut View);
    let cases: [(Change, &str); 8] = [
        (|view| view.chores.short_since = Some(NOW - 4), ""),
        (|view| view.chores.usage = None, ""),
        (|view| volume(view).capacity = Some(MIB), "VolumeResizing"),
        (|view| first_report(view).quota = 1000 * MIB, ""),
        (|view| grown_at(view, NOW - 21_599), "WaitingToGrow"),
        (|view| grown_at(view, NOW - 21_600), "6144"),
        (|view| grown_at(view, NOW + 86_400), "6144"),
        (|view| volume(view).pending = true, ""),
    ];
    for (n, (change, wanted)) in cases.into_iter().enumerate() {
        let mut view = holding(json!({}), 800, 800);
        change(&mut view);
        assert_eq!(pending(&view), wanted, "case {n}");
    }
}

fn grown_at(view: &mut View, time: i64) {
    volume(view).grown = Some((time, 4096 * MIB));
}

#[test]
fn the_archive_records_the_grown_size_for_a_restore() {
    let mut view = holding(crate::archive::spec(json!({})), 10, 10);
    volume(&mut view).requested = 6144 * MIB;
    view.last_status = status::compute(&view, &plan(&view, &[]), false, &[]);
    let desired = effective::resolve(&view, None);
    let recorded = &desired.archive().unwrap().portable_spec["storage"];
    let wanted = json!({ "size": "6Gi", "autoGrow": { "maxSize": "10Gi" } });
    assert_eq!(*recorded, wanted);
}

fn sizes(world: &World) -> Vec<Value> {
    let size = |name: &String| {
        world.kube.get(CLAIMS, name).unwrap()["spec"]["resources"]["requests"]["storage"].take()
    };
    world.kube.names(CLAIMS).iter().map(size).collect()
}

/// Fills the store with live data, and lets the time pass in which the operator confirms that.
async fn outgrow(world: &World, mib: i64) {
    fill(world, mib, mib, false);
    let before = sizes(world);
    world.pass().await.unwrap();
    assert_eq!(sizes(world), before);
    let cluster: StoreCluster = serde_json::from_value(world.cluster()).unwrap();
    let mut memory = world.ctx.memory.begin_pass(&cluster, 0);
    *memory.short_since.as_mut().unwrap() -= 5;
    world.ctx.memory.save("default", "sample", memory);
    world.converge().await;
}

/// Lets the members report the quota with which their pods run.
async fn follow_quota(world: &World) -> i64 {
    let flag = world.flag("sample-0", "--quota-backend-bytes");
    let quota = flag.unwrap().parse().unwrap();
    world.store.state().quota = Some(quota);
    world.converge().await;
    quota
}

async fn three(rule: Value) -> World {
    let change = json!({ "tls": { "mode": "Disabled" }, "storage": { "autoGrow": rule } });
    World::replicated(spec(change)).await
}

#[tokio::test]
async fn all_volumes_and_the_quota_grow_up_to_the_ceiling_which_names_the_prefixes() {
    let world = &three(json!({ "maxSize": "8Gi", "minIntervalSeconds": 0 })).await;
    let (spec, members) = (world.cluster()["spec"].take(), world.member_ids());
    outgrow(world, 800).await;
    assert_eq!(sizes(world), ["6Gi"; 3]);
    assert_eq!(follow_quota(world).await / MIB, 1535);
    world.assert_up_to_date();

    outgrow(world, 1200).await;
    assert_eq!(sizes(world), ["8Gi"; 3]);
    follow_quota(world).await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    outgrow(world, 1500).await;
    assert_eq!(sizes(world), ["8Gi"; 3]);
    assert_eq!(world.status_and_reason("Degraded"), "True VolumeAtMaxSize");
    assert!(message(world, "Degraded").contains(RUNAWAY));
    assert_eq!(world.cluster()["status"]["grownVolumeBytes"], 8192 * MIB);
    assert_eq!(world.cluster()["spec"], spec);
    assert_eq!(world.member_ids(), members);
}

#[tokio::test]
async fn a_member_that_is_replaced_after_a_growth_gets_the_grown_size_and_stays() {
    let world = &three(json!({})).await;
    outgrow(world, 800).await;
    let (quota, before) = (follow_quota(world).await, world.member_ids());
    let replace = json!({ "metadata": { "annotations": { "ballast.dev/replace": "" } } });
    world.kube.change(CLAIMS, "data-sample-1", replace);
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(world.member_ids(), [before[0], before[2], before[2] + 1]);
    for size in sizes(world) {
        assert!(size == "6Gi" || size == "6442450944", "{size}");
    }
    assert_eq!(follow_quota(world).await, quota);

    // The interval still counts from the growth, and holds back no deployment.
    outgrow(world, 1200).await;
    let operations = world.cluster()["status"]["operations"].take();
    assert_eq!(operations[0]["reason"], "WaitingToGrow");
    world.assert_up_to_date();
}

#[tokio::test]
async fn a_class_that_refuses_makes_the_store_degraded_and_changes_nothing() {
    let world = &three(json!({})).await;
    let pods = world.pod_uids();
    for claim in world.kube.names(CLAIMS) {
        world.kube.refuse(&claim, 403);
    }
    outgrow(world, 800).await;
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True GrowVolumeRefused"
    );
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert_eq!(sizes(world), ["4Gi"; 3]);
    assert_eq!(world.pod_uids(), pods);

    fill(world, 100, 100, false);
    world.converge().await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
}
