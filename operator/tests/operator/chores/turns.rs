//! Tests that the maintenance of many stores is staggered: by their schedules, and by a limit.

use std::collections::BTreeSet;

use ballast_operator::clock;
use ballast_operator::cluster::plan::Step;
use ballast_operator::cluster::status;
use ballast_operator::cluster::turns::{Ticket, Turns};
use ballast_operator::cluster::validate::validate;
use ballast_operator::cluster::view::{Chore, Defragmentation, View};
use serde_json::json;

use crate::archive::single;
use crate::support::fake_store::StoreReport;
use crate::support::world::{BACKUPS, CLUSTERS, PODS, World};
use crate::support::{CREATED, answer, backup, cluster_with, healthy, report, settings};

const HOUR: i64 = 3600;

fn fragmented() -> StoreReport {
    StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    }
}

/// A store that needs a defragmentation, and a backup every hour.
struct Simulated {
    view: View,
    next_pass: i64,
    backup_ends: Option<i64>,
    defragmentation_ends: Option<i64>,
}

impl Simulated {
    fn new(number: usize) -> Self {
        let mut cluster = cluster_with(json!({ "backup": { "schedule": "@hourly" } }));
        cluster.metadata.namespace = Some(format!("tenant-{number}"));
        let mut view = healthy(&validate(&cluster, &settings()).unwrap());
        answer(&mut view, &fragmented());
        Self {
            view,
            next_pass: 0,
            backup_ends: None,
            defragmentation_ends: None,
        }
    }

    fn running(&self, now: i64) -> usize {
        let ends = [self.backup_ends, self.defragmentation_ends];
        ends.iter().filter(|end| **end > Some(now)).count()
    }

    fn pass(&mut self, turns: &Turns, now: i64) {
        let view = &mut self.view;
        if self.backup_ends.is_some_and(|end| end <= now) {
            view.backups.all = vec![backup("b", &view.desired.uid, Some(true))];
        }
        if self.defragmentation_ends.is_some_and(|end| end <= now) {
            view.defragmentation = None;
            answer(view, &report());
        }
        view.now = now;
        view.chores.deferred.clear();
        let decision = turns.plan(view, &[]);
        let done = decision.step.is_action();
        view.last_status = status::compute(view, &decision, done, &[]);
        self.next_pass = now + if done { 1 } else { decision.requeue_secs };
        match decision.step {
            Step::CreateBackup { .. } => {
                let mut running = backup("b", &view.desired.uid, None);
                running.metadata.creation_timestamp = Some(clock::at(now));
                view.backups.all = vec![running];
                assert_eq!(self.backup_ends.replace(now + 20), None);
            }
            Step::Defragment(..) => {
                view.defragmentation = Some(Defragmentation::Running);
                assert_eq!(self.defragmentation_ends.replace(now + 10), None);
            }
            step => assert!(!done, "{step:?}"),
        }
    }
}

#[test]
fn fifty_stores_on_one_schedule_never_exceed_the_limit_and_all_finish() {
    let mut stores: Vec<_> = (0..50).map(Simulated::new).collect();
    let (turns, start, mut most) = (Turns::new(3), CREATED + HOUR, 0);
    let is_done = |store: &Simulated, now| {
        store.backup_ends.and(store.defragmentation_ends).is_some() && store.running(now) == 0
    };
    let end = (start..start + HOUR).find(|now| {
        for store in stores.iter_mut().filter(|it| it.next_pass <= *now) {
            store.pass(&turns, *now);
        }
        most = most.max(stores.iter().map(|store| store.running(*now)).sum());
        stores.iter().all(|store| is_done(store, *now))
    });
    assert_eq!(most, 3);
    assert!(end.is_some(), "not all finish before the next backups");
}

#[test]
fn places_go_in_order_of_arrival_and_expire() {
    let turns = Turns::new(1);
    let [a, b, c] = ["a", "b", "c"].map(|name| Ticket::new(Chore::Backup, "default", name));
    assert!(turns.take(&a, 0).is_ok());
    assert!(turns.take(&b, 590).is_err() && turns.take(&c, 599).is_err());
    // The job of `a` hangs.
    turns.observe(&a, Some(0), 600);
    assert!(turns.take(&c, 600).is_err() && turns.take(&b, 600).is_ok());
    // `c` stops asking, and so holds nobody up.
    turns.forget(&b, 601);
    assert!(turns.take(&a, 601).is_err() && turns.take(&a, 690).is_ok());

    let restarted = Turns::new(1);
    restarted.observe(&a, Some(690), 700);
    assert!(restarted.take(&b, 700).is_err());
    let unlimited = Turns::new(0);
    assert!([a, b, c].iter().all(|it| unlimited.take(it, 0).is_ok()));
}

/// Lets other stores take all three places, or give them up.
fn occupy(world: &World, busy: bool) {
    let now = clock::now().0.as_second();
    for name in ["a", "b", "c"] {
        let ticket = Ticket::new(Chore::Backup, "others", name);
        let turns = &world.ctx.memory.turns;
        turns.observe(&ticket, busy.then_some(now), now);
    }
}

#[tokio::test]
async fn routine_work_waits_for_its_turn_but_a_request_and_the_end_of_nospace_do_not() {
    let world = &single(json!({ "backup": { "storage": { "pvc": { "size": "2Gi" } } } })).await;
    occupy(world, true);
    world.store.set_report(Some(fragmented()));
    world.edit(json!({ "backup": { "schedule": "0 0 1 1 *" } }));
    let long_ago = json!({ "metadata": { "creationTimestamp": "2020-01-01T00:00:00Z" } });
    world.kube.change(CLUSTERS, "sample", long_ago);
    world.converge().await;
    let operations = world.cluster()["status"]["operations"].to_string();
    assert_eq!(operations.matches("WaitingForTurn").count(), 2);
    assert!(world.store.calls().is_empty() && world.kube.names(BACKUPS).is_empty());
    world.assert_up_to_date();

    let request = json!({ "metadata": { "annotations": { "ballast.dev/defragment": "" } } });
    world.kube.change(PODS, "sample-0", request);
    defragments(world).await;
    let full = json!({ "defragmentation": { "minIntervalSeconds": 0 } });
    world.edit(full);
    world.store.set_report(Some(StoreReport {
        db_size_in_use: 20 << 20,
        ..super::sized(1024, true)
    }));
    defragments(world).await;
    assert!(world.kube.names(BACKUPS).is_empty());

    occupy(world, false);
    world.converge().await;
    assert_eq!(world.kube.names(BACKUPS).len(), 1);
}

async fn defragments(world: &World) {
    world.pass().await.unwrap();
    tokio::task::yield_now().await;
    assert_eq!(world.store.calls(), ["defragment"]);
    world.converge().await;
}

#[tokio::test]
async fn a_scheduled_proof_waits_for_its_turn_and_a_requested_one_does_not() {
    for is_requested in [false, true] {
        let world = &World::running(json!({ "backup": { "verify": {} } })).await;
        let uid = world.cluster()["metadata"]["uid"].take();
        let finished = backup("b", uid.as_str().unwrap(), Some(true));
        world.kube.put(BACKUPS, json!(finished));
        let is_proving = async || {
            world.settle_backup("b").await;
            world.kube.get(BACKUPS, "b").unwrap()["status"]["verifyStartTime"].is_string()
        };
        occupy(world, true);
        assert!(!is_proving().await);
        if is_requested {
            let request = json!({ "metadata": { "annotations": { "ballast.dev/verify": "1" } } });
            world.kube.change(BACKUPS, "b", request);
        } else {
            occupy(world, false);
        }
        assert!(is_proving().await);
        let counts = world.ctx.memory.turns.counts(clock::now().0.as_second());
        assert_eq!(counts, (if is_requested { 4 } else { 1 }, 0));
    }
}

#[test]
fn spread_seconds_delay_each_stores_schedules_by_a_fixed_time_of_its_own() {
    let delay = |number: usize| {
        let spec = json!({ "schedule": "@hourly", "spreadSeconds": 1800, "verify": {} });
        let mut cluster = cluster_with(json!({ "backup": spec }));
        cluster.metadata.uid = Some(format!("uid-{number}"));
        let backup = validate(&cluster, &settings()).unwrap().backup.unwrap();
        let (schedule, proofs) = backup.schedule.zip(backup.verify_schedule).unwrap();
        let first = schedule.next_after(CREATED - 1, CREATED).unwrap();
        assert_eq!(proofs.next_after(CREATED - 1, CREATED), Some(first));
        assert_eq!(schedule.next_after(first, CREATED), Some(first + HOUR));
        let due = |until| schedule.last_due(first, until, CREATED);
        assert_eq!(due(first + HOUR - 1), None);
        assert_eq!(due(first + HOUR), Some(first + HOUR));
        first - CREATED
    };
    let thirds: BTreeSet<_> = (0..50).map(|number| delay(number) / 601).collect();
    assert_eq!(thirds, [0, 1, 2].into());
    assert_eq!(delay(1), 1765);
}
