//! Tests what a restore says about the clients that read their CA only when they start.

use std::time::Duration;

use serde_json::json;

use super::{assert_has, run};
use crate::archive::{ago, bucket};
use crate::support::backup;
use crate::support::world::{BACKUPS, CLUSTERS, RESTORES, SECRETS, World};

const GOES_ON: &str = "kube-apiserver goes on.";
const NEW_CA: &str = "RESTART every client that has run since before, such as kube-apiserver";
const PREDECESSORS: &str = "--from s3://backups/all/default/sample";

/// A store with TLS that was created ten minutes ago. Its CA is of just now.
async fn applied_again() -> World {
    let backup = json!({ "storage": { "pvc": null, "s3": bucket() } });
    let world = World::replicated(json!({ "replicas": 1 })).await;
    world.edit(json!({ "backup": backup }));

    let created = json!({ "metadata": { "creationTimestamp": ago(600) } });
    world.kube.change(CLUSTERS, "sample", created);
    world
}

async fn plan(world: &World, flags: &str) -> String {
    let line = format!("restore sample --in-place --dry-run {flags}");
    run(world, &line).await.unwrap()
}

#[tokio::test]
async fn the_plan_says_that_clients_must_restart_if_their_ca_went_with_a_predecessor() {
    let world = &applied_again().await;
    let uid = world.cluster()["metadata"]["uid"].take();
    let uid = uid.as_str().unwrap();
    for (name, of) in [("own", uid), ("earlier", "other")] {
        world.kube.put(BACKUPS, json!(backup(name, of, Some(true))));
    }

    for (flags, must_restart) in [
        (format!("{PREDECESSORS} --at 20m-ago"), true),
        (format!("{PREDECESSORS} --at latest"), true),
        (format!("{PREDECESSORS}/other/file.db"), true),
        ("--from earlier".to_owned(), true),
        (format!("{PREDECESSORS}/{uid}/archive --at latest"), false),
        ("--from own".to_owned(), false),
    ] {
        let printed = plan(world, &flags).await;
        let said = (printed.contains(NEW_CA), printed.contains(GOES_ON));
        assert_eq!(said, (must_restart, !must_restart), "{flags}: {printed}");
    }
}

#[tokio::test]
async fn the_plan_lets_clients_go_on_if_the_store_has_kept_their_ca() {
    let world = &applied_again().await;
    let since = json!({ "ballast.dev/authority-since": ago(3600).as_second().to_string() });
    let inherited = json!({ "metadata": { "annotations": since } });
    world.kube.change(SECRETS, "sample-ca", inherited);

    for (point, expected) in [
        ("20m-ago", GOES_ON),
        ("latest", "has kept its CA"),
        // That data is of a still earlier store.
        ("2h-ago", NEW_CA),
    ] {
        let printed = plan(world, &format!("{PREDECESSORS} --at {point}")).await;
        assert_has(&printed, expected);
    }
}

#[tokio::test]
async fn the_plan_says_that_clients_must_restart_if_the_store_has_lost_its_ca() {
    let world = &World::replicated(json!({})).await;
    for name in world.kube.names(SECRETS) {
        world.kube.force_delete(SECRETS, &name);
    }
    world.converge().await;
    let uid = world.cluster()["metadata"]["uid"].take();
    let own = backup("own", uid.as_str().unwrap(), Some(true));
    world.kube.put(BACKUPS, json!(own));

    let printed = plan(world, "--from own").await;

    assert_has(&printed, "has lost its CA");
    assert!(!printed.contains(GOES_ON), "{printed}");
}

#[tokio::test(start_paused = true)]
async fn a_finished_restore_repeats_that_clients_must_restart() {
    let world = &applied_again().await;
    let line = format!("restore sample --in-place --yes {PREDECESSORS} --at latest");
    let operator = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let done = json!({ "status": { "phase": "Done" } });
        world.kube.change(RESTORES, "sample-restore-1", done);
    };

    let (output, ()) = tokio::join!(run(world, &line), operator);

    assert_has(&output.unwrap(), NEW_CA);
}

#[tokio::test]
async fn a_restore_into_a_new_store_says_that_its_ca_is_new() {
    let world = &applied_again().await;
    let earlier = backup("earlier", "other", Some(true));
    world.kube.put(BACKUPS, json!(earlier));
    let mut authority = world.kube.get(SECRETS, "sample-ca").unwrap();
    authority["metadata"]["name"] = json!("new-ca");
    world.kube.put(SECRETS, authority);

    let output = run(world, "restore new --from earlier --wait=false").await;

    assert_has(&output.unwrap(), NEW_CA);
}
