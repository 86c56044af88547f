//! Tests the routine work on stores: who compacts, what fills them, their growth and their turns.

mod compaction;
mod growth;
mod turns;

use ballast_api::MemberId;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::plan::plan;
use ballast_operator::cluster::view::{Response, View};
use ballast_operator::crd::PrefixUsage;
use ballast_operator::store::{MemberReport, Usage};
use serde_json::{Value, json};

use crate::archive::{archiving, current, single};
use crate::support::fake_store::StoreReport;
use crate::support::world::World;
use crate::support::{NOW, answer, desired_with, healthy, report};

const MIB: i64 = 1 << 20;
const RUNAWAY: &str = "/registry/configmaps/";

/// ConfigMaps of that many MiB, of which so many are live, and a few Pods.
fn usage(mib: i64, live_mib: i64) -> Usage {
    let row = |prefix: &str, mib, live_mib| PrefixUsage {
        prefix: prefix.to_owned(),
        keys: 3,
        bytes: mib * MIB,
        live_bytes: live_mib * MIB,
    };
    Usage {
        quotas: Vec::new(),
        bytes: (mib + 1) * MIB,
        live_bytes: (live_mib + 1) * MIB,
        prefixes: vec![row(RUNAWAY, mib, live_mib), row("/registry/pods/", 1, 1)],
    }
}

fn sized(mib: i64, no_space: bool) -> StoreReport {
    StoreReport {
        db_size: mib * MIB,
        db_size_in_use: mib * MIB,
        no_space_members: Vec::from_iter(no_space.then_some(MemberId(1))),
        ..report()
    }
}

/// Makes the members of a current release hold that many MiB.
fn fill(world: &World, mib: i64, live_mib: i64, no_space: bool) {
    world.store.set_report(Some(sized(mib, no_space)));
    let mut state = world.store.state();
    state.history.get_or_insert_default();
    state.usage = usage(mib, live_mib);
}

fn first_report(view: &mut View) -> &mut MemberReport {
    match &mut view.slot_mut(Ordinal(0)).response {
        Response::Report(report) => report,
        other => panic!("{other:?}"),
    }
}

fn message(world: &World, condition: &str) -> String {
    world.condition(condition)["message"].to_string()
}

fn recorded(world: &World) -> Value {
    world.cluster()["status"]["usage"]["prefixes"][0].clone()
}

#[tokio::test]
async fn the_largest_prefixes_are_recorded_from_80_percent_without_a_write_on_every_pass() {
    let world = single(json!({})).await;
    fill(&world, 800, 10, false);
    world.converge().await;
    assert_eq!(recorded(&world), Value::Null);

    fill(&world, 830, 10, false);
    world.converge().await;
    assert_eq!(recorded(&world)["bytes"], 830 * MIB);
    assert_eq!(world.status_and_reason("NoSpace"), "False SpaceAvailable");
    assert!(message(&world, "NoSpace").contains(RUNAWAY));

    fill(&world, 835, 10, false);
    world.pass().await.unwrap();
    assert_eq!(world.kube.writes(), [""; 0]);
}

#[tokio::test]
async fn what_raised_the_alarm_is_recorded_before_the_compaction_and_outlasts_it() {
    let world = single(json!({})).await;
    fill(&world, 1024, 10, true);
    world.pass().await.unwrap();
    assert_eq!(world.store.calls(), [""; 0]);
    let named = format!("{RUNAWAY} (1.0 GiB, 10.0 MiB of it live), /registry/pods/");
    assert!(message(&world, "NoSpace").contains(&named));
    world.pass().await.unwrap();
    assert_eq!(world.store.calls(), ["compact"]);

    world.store.state().usage = usage(10, 10);
    world.pass().await.unwrap();
    assert!(message(&world, "NoSpace").contains(&named));
    fill(&world, 20, 10, true);
    world.converge().await;
    assert_eq!(world.store.calls(), ["disarm"]);
    assert!(!message(&world, "NoSpace").contains(RUNAWAY));
    assert_eq!(recorded(&world)["bytes"], 1024 * MIB);
}

#[tokio::test]
async fn the_compaction_follows_as_soon_as_the_archive_has_the_last_revision() {
    let world = archiving(json!({})).await;
    fill(&world, 1024, 10, true);
    world.converge().await;
    assert_eq!(world.store.calls(), [""; 0]);
    assert_eq!(world.status_and_reason("Progressing"), "True SavingHistory");
    let mut state = current();
    state.revision = 7;
    world.store.state().archiver = Some(state);
    world.pass().await.unwrap();
    assert_eq!(world.store.calls(), ["compact"]);
}

/// The status may be unwritable for as long as the alarm lasts.
#[test]
fn neither_the_archiver_nor_the_status_holds_the_compaction_for_more_than_ten_seconds() {
    for spec in [json!({}), crate::archive::spec(json!({}))] {
        for (age, wanted) in [(0, "SavingHistory"), (9, "SavingHistory"), (10, "Compact")] {
            let mut view = healthy(&desired_with(spec.clone()));
            answer(&mut view, &sized(1024, true));
            view.chores.usage = Some(usage(1024, 10));
            view.chores.no_space_since = Some(NOW - age);
            let pending = plan(&view, &[]).pending;
            assert!(pending.iter().any(|it| it.name() == wanted), "{pending:?}");
        }
    }
}
