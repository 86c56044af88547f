//! Tests that the authority lasts as long as the data, and that its loss is never silent.

use std::time::Duration;

use serde_json::{Value, json};

use super::{acknowledge, converge_undisturbed, goes_on, is_set, metric};
use crate::support::world::{BUDGETS, CLUSTERS, SECRETS, SERVICES, World};

fn metadata(world: &World, secret: &str) -> Value {
    world.kube.get(SECRETS, secret).unwrap()["metadata"].clone()
}

fn owned_secrets(world: &World) -> Vec<String> {
    let mut names = world.kube.names(SECRETS);
    names.retain(|name| metadata(world, name)["ownerReferences"][0].is_object());
    names
}

fn delete_secrets(world: &World) {
    for name in world.kube.names(SECRETS) {
        world.kube.force_delete(SECRETS, &name);
    }
}

#[tokio::test]
async fn a_client_goes_on_when_a_retained_store_is_deleted_and_applied_again() {
    let world = World::replicated(json!({ "storage": { "whenDeleted": "Retain" } })).await;
    let (client, spec) = (
        world.credentials("sample-client"),
        world.cluster()["spec"].clone(),
    );
    // A deletion in the foreground takes all that is owned, before any finalizer runs.
    assert_eq!(owned_secrets(&world), [""; 0]);
    let options = &metadata(&world, "sample-ca")["annotations"]["argocd.argoproj.io/sync-options"];
    assert!(options.to_string().contains("Prune=false"), "{options}");
    world.kube.delete(CLUSTERS, "sample");
    world.settle().await;
    for collection in [SERVICES, BUDGETS] {
        for name in world.kube.names(collection) {
            world.kube.force_delete(collection, &name);
        }
    }

    world.apply(spec);
    world.edit(json!({ "backup": null }));
    world.converge().await;
    world.assert_up_to_date();
    assert!(goes_on(&world, &client));
}

#[tokio::test]
async fn secrets_that_are_handed_back_with_a_former_owner_lose_it() {
    let world = World::replicated(json!({})).await;
    let client = world.credentials("sample-client");
    let mut former = world.pod("sample-0")["metadata"]["ownerReferences"].take();
    former[0]["uid"] = json!("former");
    for name in world.kube.names(SECRETS) {
        let change = json!({ "metadata": { "ownerReferences": former } });
        world.kube.change(SECRETS, &name, change);
    }

    converge_undisturbed(&world).await;

    world.assert_up_to_date();
    assert_eq!(owned_secrets(&world), [""; 0]);
    assert_eq!(world.credentials("sample-client"), client);
}

#[tokio::test]
async fn a_secret_from_before_a_rotation_locks_nobody_out() {
    for stale in ["sample-ca", "sample-client"] {
        let world = World::replicated(json!({ "tls": { "overlapSeconds": 0 } })).await;
        let saved = world.kube.get(SECRETS, stale).unwrap();
        world.edit(json!({ "tls": { "authorityGeneration": 1 } }));
        world.converge().await;
        world.edit(json!({ "tls": { "overlapSeconds": null } }));
        let client = world.credentials("sample-client");
        world.kube.put(SECRETS, saved);
        world.converge().await;
        assert!(goes_on(&world, &client), "{stale}");
        assert!(goes_on(&world, &world.credentials("sample-client")));
        assert_eq!(is_set(&world, "ClientRestartNeeded"), stale == "sample-ca");
    }
}

#[tokio::test]
async fn an_older_copy_of_the_authority_gives_clients_as_long_as_its_deletion_does() {
    let world = World::replicated(json!({ "tls": { "overlapSeconds": 0 } })).await;
    let saved = world.kube.get(SECRETS, "sample-ca").unwrap();
    world.edit(json!({ "tls": { "authorityGeneration": 1 } }));
    world.converge().await;
    world.edit(json!({ "tls": { "overlapSeconds": null } }));
    let client = world.credentials("sample-client");

    world.kube.put(SECRETS, saved);
    world.converge().await;
    super::let_pass(&world, 30);
    world.converge().await;

    assert!(goes_on(&world, &client));
}

#[tokio::test]
async fn a_deleted_authority_is_announced_and_the_old_certificates_stay_in_use() {
    let world = World::replicated(json!({})).await;
    let client = world.credentials("sample-client");
    world.kube.force_delete(SECRETS, "sample-ca");
    converge_undisturbed(&world).await;
    assert_eq!(
        world.status_and_reason("ClientRestartNeeded"),
        "True RotatingAuthority"
    );
    assert!(world.message().contains("authority"));
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    super::let_pass(&world, 30);
    converge_undisturbed(&world).await;
    assert!(goes_on(&world, &client));
}

#[tokio::test]
async fn a_store_that_lost_all_secrets_is_degraded_and_keeps_its_members_until_clients_restart() {
    let world = World::replicated(json!({})).await;
    let (client, pods) = (world.credentials("sample-client"), world.pod_uids());
    delete_secrets(&world);
    world.converge().await;
    world.assert_up_to_date();
    assert!(!goes_on(&world, &client));
    assert_eq!(world.status_and_reason("Degraded"), "True AuthorityLost");
    assert!(world.event_reasons().contains(&"AuthorityLost".to_owned()));
    assert_eq!(metric(&world), 1);

    world.edit(json!({ "quota": "2Gi" }));
    world.converge().await;
    assert_eq!(world.pod_uids(), pods);
    acknowledge(&world);
    world.converge().await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    assert_eq!(metric(&world), 0);
    assert_ne!(world.pod_uids(), pods);
}

#[tokio::test]
async fn losing_the_members_secrets_during_an_overlap_is_reported() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "tls": { "authorityGeneration": 1 } }));
    world.converge().await;
    world.kube.force_delete(SECRETS, "sample-1-tls");
    world.converge().await;
    assert_eq!(world.status_and_reason("Degraded"), "True AuthorityLost");
}

#[tokio::test]
async fn putting_a_lost_authority_back_lets_its_clients_in_again() {
    let world = World::replicated(json!({})).await;
    let client = world.credentials("sample-client");
    let saved = world.kube.get(SECRETS, "sample-ca").unwrap();
    delete_secrets(&world);
    world.converge().await;
    world.kube.put(SECRETS, saved);
    world.converge().await;
    assert!(goes_on(&world, &client));
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
}

/// Hands back all of these Secrets at once, as Velero or a Git sync would.
fn hand_back(world: &World, saved: &[Value]) {
    for secret in saved {
        world.kube.put(SECRETS, secret.clone());
    }
}

/// A store whose Secrets were saved, and whose authority was then deleted.
async fn saved_before_a_new_authority(change: Value) -> (World, Vec<Value>) {
    let world = World::replicated(change).await;
    let names = world.kube.names(SECRETS);
    let saved = names
        .iter()
        .filter_map(|it| world.kube.get(SECRETS, it))
        .collect();
    // The ends of certificates are whole seconds.
    tokio::time::sleep(Duration::from_secs(1)).await;
    world.kube.force_delete(SECRETS, "sample-ca");
    world.converge().await;
    (world, saved)
}

#[tokio::test]
async fn all_secrets_from_before_a_rotation_are_reported_because_clients_lose_the_members() {
    let (world, saved) =
        saved_before_a_new_authority(json!({ "tls": { "overlapSeconds": 0 } })).await;
    let client = world.credentials("sample-client");
    hand_back(&world, &saved);
    world.converge().await;
    assert!(!goes_on(&world, &client));
    assert_eq!(world.status_and_reason("Degraded"), "True AuthorityLost");
    assert!(goes_on(&world, &world.credentials("sample-client")));
    acknowledge(&world);
    world.converge().await;
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
}

#[tokio::test]
async fn handing_back_all_secrets_before_the_members_have_switched_ends_a_rotation() {
    let (world, saved) = saved_before_a_new_authority(json!({})).await;
    assert!(is_set(&world, "ClientRestartNeeded"));
    hand_back(&world, &saved);
    converge_undisturbed(&world).await;
    world.assert_up_to_date();
    assert!(!is_set(&world, "ClientRestartNeeded"));
}
