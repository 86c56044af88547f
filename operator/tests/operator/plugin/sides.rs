//! Tests the commands for a store whose members differ, or that has lost writes.

use ballast_api::ballast::v1::Loss;
use ballast_operator::clock;
use serde_json::json;

use super::{assert_has, carry_out, run};
use crate::archive;
use crate::mismatch::outvoted;
use crate::support::world::{BACKUPS, CLUSTERS, RESTORES, World};

async fn reach(world: &World, revision: i64) {
    world.store.state().revision = Some(revision);
    world.settle().await;
}

#[tokio::test]
async fn status_gives_both_choices_and_a_bare_recover_names_the_outvoted_member() {
    let world = &World::replicated(json!({})).await;
    world.edit(json!({ "backup": null }));
    let refusal = run(world, "recover sample --keep 0 --yes").await;
    assert_has(&refusal.unwrap_err(), "nothing to recover");

    world.store.state().mismatches = vec![outvoted(2, 0), outvoted(2, 1)];
    world.settle().await;
    let status = run(world, "status sample -n default").await.unwrap();
    for fragment in [
        "shell sample sample-2 -n default -- etcdctl snapshot save sample-2.db`",
        "recover sample -n default`. LOST: the writes held only by the majority",
        "--keep sample-0 -n default`. LOST: the writes held only by the outvoted member sample-2",
    ] {
        assert_has(&status, fragment);
    }

    let plan = run(world, "recover sample --dry-run").await.unwrap();
    assert_has(&plan, "with the data of the outvoted member sample-2");
    assert_has(&plan, "keep: sample-2");
    assert_has(
        &run(world, "accept-loss sample").await.unwrap_err(),
        "choose a side",
    );
}

#[tokio::test]
async fn the_plan_of_a_recovery_names_the_clients_that_it_shuts_out() {
    let world = &World::replicated(json!({})).await;
    world.store.state().mismatches = vec![outvoted(2, 0)];
    world.settle().await;

    let user = |name, managed| json!({ "name": name, "managed": managed, "exists": true });
    let permissions = json!([{ "prefix": "/kept/", "access": "ReadWrite" }]);
    let change = json!({
        "spec": {
            "tls": { "mode": "Enabled" },
            "auth": { "mode": "Enabled" },
            "clients": [
                { "name": "slipped" },
                { "name": "foreign" },
                { "name": "kept", "permissions": permissions },
            ],
        },
        "status": { "auth": {
            "enabled": true,
            "users": [user("slipped", true), user("foreign", false), user("kept", true)],
        } },
    });
    world.kube.change(CLUSTERS, "sample", change);

    let plan = run(world, "recover sample --dry-run").await.unwrap();
    assert_has(&plan, "SHUT OUT afterwards: slipped.");
}

#[tokio::test(start_paused = true)]
async fn the_way_back_from_a_recovery_is_never_the_volume_that_was_restored() {
    let world = &World::replicated(json!({})).await;
    world.store.state().mismatches = vec![outvoted(2, 0)];
    world.settle().await;
    run(world, "recover sample --yes --wait=false")
        .await
        .unwrap();

    for (first, is_named) in [("other", true), ("kept", false)] {
        let restored = json!({
            "source": "pvc://kept", "revision": 3, "startRevision": 900, "clusterID": "e1",
        });
        let status = json!({ "phase": "Growing", "restored": restored, "oldVolumes": [first] });
        world
            .kube
            .change(RESTORES, "sample-restore-1", json!({ "status": status }));

        let refusal = run(world, "recover sample --abort").await.unwrap_err();
        assert_eq!(refusal.contains("--from-volume"), is_named, "{refusal}");
    }
}

#[tokio::test]
async fn a_backup_can_name_its_member() {
    let world = &World::running(json!({})).await;
    assert_has(
        &run(world, "backup sample --member 7").await.unwrap_err(),
        "no member 7",
    );

    run(world, "backup sample --member 0 --name one --wait=false")
        .await
        .unwrap();
    let backup = world.kube.get(BACKUPS, "one").unwrap();
    assert_eq!(
        backup["metadata"]["annotations"]["ballast.dev/without-quorum"],
        "sample-0"
    );
}

#[tokio::test(start_paused = true)]
async fn a_revision_that_goes_back_is_reported_until_that_loss_is_accepted() {
    let world = &World::replicated(json!({})).await;
    let before = world.cluster();
    reach(world, 50).await;
    assert_eq!(world.cluster(), before, "a new revision causes a write");

    reach(world, 49).await;
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert_eq!(world.status_and_reason("Degraded"), "True WritesLost");
    assert!(world.event_reasons().contains(&"WritesLost".to_owned()));
    assert_eq!(world.store.state().losses.len(), 1);
    assert_has(
        &run(world, "status sample").await.unwrap(),
        "lacks writes up to revision 50",
    );

    carry_out(world, "accept-loss sample --keep-revision").await;
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    assert_eq!(world.store.state().losses, []);

    // The request does not cover the next loss. Without the flag, a restore raises the revision.
    reach(world, 20).await;
    assert_eq!(world.status_and_reason("WritesLost"), "True WritesLost");
    run(world, "accept-loss sample --yes --wait=false")
        .await
        .unwrap();
    let restore = world.kube.get(RESTORES, "sample-restore-1").unwrap();
    assert_eq!(restore["spec"]["source"]["survivor"]["keep"], "sample-0");
}

#[tokio::test(start_paused = true)]
async fn a_loss_that_the_archiver_has_found_names_its_timeline() {
    let world = &World::replicated(json!({})).await;
    world.store.state().losses.push(Loss {
        seen_revision: 5,
        timeline: "first".to_owned(),
        ..Loss::default()
    });
    world.settle().await;
    assert_has(
        &world.message(),
        "--in-place --at latest --timeline first -n default`",
    );

    // The store has passed that revision, so it is not restarted.
    carry_out(world, "accept-loss sample").await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    assert!(world.kube.names(RESTORES).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_store_that_lost_writes_have_stopped_is_not_ready_but_is_archived_and_backed_up() {
    let world = &World::replicated(archive::spec(json!({}))).await;
    let through_service = world.flag(archive::POD, "--endpoints").unwrap();
    world.store.state().revision = Some(5);
    world.store.state().losses.push(Loss {
        seen_revision: 50,
        stops: true,
        ..Loss::default()
    });
    world.converge().await;
    assert_eq!(world.status_and_reason("Ready"), "False WritesLost");
    assert_has(&world.message(), "serves no keys until you choose");

    // The client Service leads to no pod that is not ready.
    let endpoints = world.flag(archive::POD, "--endpoints").unwrap();
    assert_has(&endpoints, "https://sample-2.sample.default.svc:2379");

    let backup = json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreBackup",
        "metadata": { "name": "first", "creationTimestamp": clock::now() },
        "spec": { "clusterRef": { "name": "sample" } },
    });
    world.kube.put(BACKUPS, backup);
    world.settle_backup("first").await;
    let backup = world.kube.get(BACKUPS, "first").unwrap();
    assert_eq!(backup["status"]["conditions"][0]["reason"], "Running");

    let refusal = run(world, "recover sample --yes").await.unwrap_err();
    assert_has(&refusal, "has a quorum");

    carry_out(world, "accept-loss sample --keep-revision").await;
    world.converge().await;
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert_eq!(
        world.flag(archive::POD, "--endpoints"),
        Some(through_service)
    );
}
