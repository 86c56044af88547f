//! Tests stores whose clients have permissions, and that have no `spec.auth`.

use ballast_operator::store::accounts::Accounts;
use serde_json::{Value, json};

use super::{client, open_with_limited_clients, shared};
use crate::in_place::from_bucket;
use crate::support::report;
use crate::support::world::{CLAIMS, CLUSTERS, PODS, SECRETS, World};

fn has_secret(world: &World, client: &str) -> bool {
    let name = format!("sample-client-{client}");
    world.kube.get(SECRETS, &name).is_some()
}

fn images(world: &World) -> Vec<Value> {
    let image = |name: &String| world.pod(name)["spec"]["containers"][0]["image"].take();
    world.kube.names(PODS).iter().map(image).collect()
}

#[tokio::test]
async fn a_new_store_is_closed_from_its_first_pod_and_stays_so_without_its_permissions() {
    let world = shared(json!({ "auth": null })).await;
    world.assert_up_to_date();
    world.assert_says("Authenticated", "True AccountsMatch", "limited");
    assert!(world.flag("sample-0", "--await-role").is_some());
    assert!(world.accounts().users.contains_key("a"));

    // Its claims remember that when the StoreCluster is gone.
    let mut spec = world.cluster()["spec"].take();
    spec["clients"] = Value::Null;
    world.change_to(json!({ "clients": null })).await;
    assert!(!world.accounts().users.contains_key("a"));
    world.apply_again(spec).await;
    world.assert_says("Authenticated", "True AccountsMatch", "limited");
}

#[tokio::test]
async fn the_empty_claim_of_a_store_that_never_ran_does_not_leave_its_successor_open() {
    let world = World::new();
    world.apply(json!({ "version": "0.7.0", "backup": null }));
    world.settle().await;
    assert_eq!(world.kube.names(CLAIMS), ["data-sample-0"]);

    world.store.set_report(Some(report()));
    let spec = json!({ "version": "0.7.0", "clients": [client("a", "/a/")] });
    world.apply_again(spec).await;

    world.assert_says("Authenticated", "True AccountsMatch", "limited");
}

#[tokio::test]
async fn only_disabled_opens_such_a_store_and_then_for_good() {
    let world = shared(json!({ "auth": null })).await;
    let pods = world.pod_uids();
    for loophole in [
        json!({ "tls": { "plaintext": "Allowed" } }),
        json!({ "tls": { "mode": "Disabled", "plaintext": null } }),
        json!({ "tls": null, "options": { "unsafe-ignore-auth": "true" } }),
    ] {
        world.change_to(loophole).await;
        world.assert_says("Degraded", "True InvalidSpec", "spec.auth");
        assert_eq!(world.pod_uids(), pods);
    }

    let opened = json!({ "options": null, "auth": { "mode": "Disabled" } });
    world.change_to(opened).await;
    world.change_to(json!({ "auth": null })).await;
    assert!(!world.accounts().enabled);
}

#[tokio::test]
async fn a_store_that_could_not_be_closed_is_not_founded_until_it_has_no_permissions() {
    let supplied = json!({ "member": "m", "operator": "o", "backup": "b" });
    for (mut obstacle, cause) in [
        (json!({ "tls": { "mode": "Disabled" } }), "plain text"),
        (json!({ "tls": { "plaintext": "Allowed" } }), "plain text"),
        (json!({ "tls": { "secrets": supplied } }), "secrets.client"),
    ] {
        obstacle["auth"] = Value::Null;
        let world = shared(obstacle).await;
        world.assert_says("Degraded", "True AuthRefused", cause);
        assert!(world.kube.names(CLAIMS).is_empty(), "{cause}");

        world
            .change_to(json!({ "tls": null, "clients": null }))
            .await;
        world.assert_up_to_date();
        assert!(!world.accounts().enabled, "{cause}");
    }
}

#[tokio::test]
async fn a_restored_store_is_closed_by_default_only_if_its_data_is_closed() {
    let closed = shared(json!({})).await.accounts();
    for accounts in [closed, Accounts::default()] {
        let (world, is_closed) = (World::new(), accounts.enabled);
        world.store.state().accounts = accounts;
        world.apply(json!({
            "version": "0.7.0",
            "backup": null,
            "bootstrap": { "restore": from_bucket()["source"] },
            "clients": [client("a", "/a/")],
        }));
        world.settle().await;
        world.container_ends("sample-restore", 0, "1000");
        world.store.set_report(Some(report()));
        world.converge().await;

        assert_eq!(world.accounts().enabled, is_closed);
        assert_eq!(has_secret(&world, "a"), is_closed);
        assert!(!world.accounts().users.contains_key("b"));
    }
}

#[tokio::test]
async fn an_open_store_stays_open_when_it_is_applied_again() {
    let world = open_with_limited_clients().await;
    let certificate = world.credentials("sample-client-a");

    world.apply_again(world.cluster()["spec"].take()).await;

    world.assert_up_to_date();
    assert_eq!(world.accounts(), Accounts::default());
    assert_eq!(world.flag("sample-0", "--await-role"), None);
    assert_eq!(world.credentials("sample-client-a"), certificate);
}

#[tokio::test]
async fn an_open_store_reissues_certificates_and_issues_none_to_a_new_limited_client() {
    let world = open_with_limited_clients().await;
    for lost in ["sample-client-a", "sample-client-b"] {
        world.kube.force_delete(SECRETS, lost);
    }
    let clients = [
        client("a", "/a/"),
        client("b", "/b/"),
        client("c", "/c/"),
        json!({ "name": "d" }),
    ];
    world.change_to(json!({ "clients": clients })).await;

    let issued = ["a", "b", "c", "d"].map(|client| has_secret(&world, client));
    assert_eq!(issued, [true, true, false, true]);
    world.assert_says("Degraded", "True AuthRefused", "sample-client-c");

    let decided = json!({ "auth": { "mode": "Disabled" } });
    world.change_to(decided).await;
    assert!(has_secret(&world, "c"));
}

#[tokio::test]
async fn an_open_store_takes_other_changes_but_no_new_version_until_its_owner_decides() {
    let world = open_with_limited_clients().await;
    let first = world.pod_uids();
    world.change_to(json!({ "quota": "2Gi" })).await;
    let pods = world.pod_uids();
    assert_ne!(pods, first);

    world.change_to(json!({ "version": "0.7.1" })).await;
    world.assert_says("Degraded", "True AuthRefused", "spec.auth.mode");
    assert_eq!(world.pod_uids(), pods);

    world.kube.force_delete(PODS, "sample-0");
    world.converge().await;
    assert_eq!(images(&world), ["ballast:0.7.0"], "after an eviction");

    let decided = json!({ "auth": { "mode": "Disabled" } });
    world.change_to(decided).await;
    assert_eq!(images(&world), ["ballast:0.7.1"]);
}

#[tokio::test]
async fn an_open_store_finishes_an_update_that_has_begun() {
    let disabled = json!({ "mode": "Disabled" });
    let spec = json!({ "replicas": 3, "auth": disabled, "update": { "soakSeconds": 0 } });
    let world = shared(spec).await;

    world.edit(json!({ "version": "0.7.1" }));
    let revert_once_begun = || {
        let has_begun = world
            .kube
            .get(PODS, "sample-2")
            .is_some_and(|pod| pod["spec"]["containers"][0]["image"] == "ballast:0.7.1");
        if has_begun && !world.cluster()["spec"]["auth"].is_null() {
            let change = json!({ "spec": { "auth": null } });
            world.kube.change(CLUSTERS, "sample", change);
        }
    };
    world.converge_checking(revert_once_begun).await;

    world.assert_says("AuthWarning", "True PermissionsNotApplied", "Enabled");
    assert_eq!(images(&world), ["ballast:0.7.1"; 3]);
}
