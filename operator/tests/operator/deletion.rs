//! Tests what outlasts a deleted StoreCluster, also one that has the default of earlier releases.
//!
//! The fake API server collects no garbage, so these tests also look at the owner references.

use ballast_operator::clock;
use ballast_operator::crd::labels::RETIRED_ANNOTATION;
use serde_json::{Value, json};

use crate::archive;
use crate::support::printed::assert_commands_parse;
use crate::support::world::{BUDGETS, CLAIMS, CLUSTERS, PODS, SECRETS, SERVICES, World};

/// Three claims, and the Secrets of the CA, the members, the operator, the backups and a client.
const ALL: usize = 10;

fn policy(when_deleted: &str) -> Value {
    json!({ "storage": { "whenDeleted": when_deleted } })
}

impl World {
    /// The number of claims and Secrets that Kubernetes would delete with the StoreCluster.
    fn doomed(&self) -> usize {
        let is_owned = |collection, name: &String| {
            self.kube.get(collection, name).unwrap()["metadata"]["ownerReferences"][0].is_object()
        };
        let count = |collection| {
            let names = self.kube.names(collection);
            names
                .iter()
                .filter(|name| is_owned(collection, name))
                .count()
        };
        count(CLAIMS) + count(SECRETS)
    }

    /// Deletes the StoreCluster. Returns the number of claims and Secrets that outlast it.
    pub(crate) async fn delete_store(&self) -> usize {
        self.kube.delete(CLUSTERS, "sample");
        self.settle().await;
        assert!(self.kube.get(CLUSTERS, "sample").is_none());
        self.kube.names(CLAIMS).len() + self.kube.names(SECRETS).len() - self.doomed()
    }

    /// A store as the operator of release 0.6.0 has left it, with `metadata` on its StoreCluster.
    async fn with_old_default(metadata: Value) -> Self {
        let world = Self::replicated(policy("Delete")).await;
        let mut conditions = world.cluster()["status"]["conditions"].take();
        let all = conditions.as_array_mut().unwrap();
        all.retain(|condition| condition["type"] != "Retained");

        let change = json!({ "metadata": metadata, "status": { "conditions": conditions } });
        world.kube.change(CLUSTERS, "sample", change);
        for claim in world.kube.names(CLAIMS) {
            let change =
                json!({ "metadata": { "annotations": { "ballast.dev/known-policy": null } } });
            world.kube.change(CLAIMS, &claim, change);
        }
        let owners = world.pod("sample-0")["metadata"]["ownerReferences"].take();
        for collection in [CLAIMS, SECRETS] {
            for name in world.kube.names(collection) {
                let change = json!({ "metadata": { "ownerReferences": owners } });
                world.kube.change(collection, &name, change);
            }
        }

        assert_eq!(world.doomed(), ALL);
        world
    }

    /// Deletes the StoreCluster, and creates one with this spec.
    pub(crate) async fn apply_again(&self, mut spec: Value) {
        self.delete_store().await;
        for collection in [SERVICES, BUDGETS] {
            for name in self.kube.names(collection) {
                self.kube.force_delete(collection, &name);
            }
        }

        spec["backup"] = Value::Null;
        self.apply(spec);
        self.converge().await;
    }
}

fn managed_by(operation: &str) -> Value {
    let fields = json!({ "f:spec": { "f:storage": { "f:whenDeleted": {} } } });
    json!({ "managedFields": [{ "manager": "helm", "operation": operation, "fieldsV1": fields }] })
}

fn last_applied(manifest: &Value) -> Value {
    let manifest = manifest.to_string();
    json!({ "annotations": { "kubectl.kubernetes.io/last-applied-configuration": manifest } })
}

#[tokio::test]
async fn by_default_a_store_comes_back_with_its_volumes_and_its_certificates() {
    let world = World::replicated(json!({})).await;
    assert_eq!(world.doomed(), 0);
    assert_eq!(world.status_and_reason("Retained"), "True Retain");
    let (client, claims) = (world.credentials("sample-client"), world.kube.names(CLAIMS));

    world.apply_again(world.cluster()["spec"].take()).await;

    world.assert_up_to_date();
    assert!(world.event_reasons().contains(&"DataRemains".to_owned()));
    assert_eq!(world.credentials("sample-client"), client);
    assert_eq!((world.kube.names(CLAIMS), world.doomed()), (claims, 0));
}

#[tokio::test]
async fn retained_objects_that_lose_their_labels_stay_the_stores() {
    let world = World::replicated(json!({})).await;
    let (client, pods) = (world.credentials("sample-client"), world.pod_uids());
    for collection in [CLAIMS, SECRETS] {
        for name in world.kube.names(collection) {
            let change = json!({ "metadata": { "labels": null } });
            world.kube.change(collection, &name, change);
        }
    }

    world.converge().await;

    world.assert_up_to_date();
    assert_eq!(world.credentials("sample-client"), client);
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn delete_is_enough_in_a_new_store_also_on_the_volumes_of_a_retained_one() {
    let world = World::replicated(policy("Delete")).await;
    assert_eq!(world.status_and_reason("Retained"), "False Delete");

    let spec = world.cluster()["spec"].take();
    world.edit(policy("Retain"));
    world.converge().await;
    world.apply_again(spec).await;
    assert_eq!(world.delete_store().await, 0);
}

#[tokio::test]
async fn a_change_to_retain_counts_although_the_operator_has_not_seen_it() {
    let world = World::replicated(policy("Delete")).await;
    assert_eq!(world.doomed(), 0);

    world.edit(policy("Retain"));
    assert_eq!(world.delete_store().await, ALL);
}

#[tokio::test]
async fn delete_follows_kubernetes_cascade_also_after_the_garbage_collector_has_acted() {
    let orphan = |world: &World, service: &str| {
        let change = json!({ "metadata": { "ownerReferences": null } });
        world.kube.change(SERVICES, service, change);
    };
    let in_foreground = |world: &World, service: &str| world.kube.force_delete(SERVICES, service);

    for (collect, left) in [(orphan as fn(&World, &str), ALL), (in_foreground, 0)] {
        let world = World::replicated(policy("Delete")).await;
        for service in world.kube.names(SERVICES) {
            collect(&world, &service);
        }
        assert_eq!(world.delete_store().await, left);
    }
}

#[tokio::test]
async fn delete_spares_a_retained_claim_a_copy_and_what_has_another_owner() {
    let world = World::replicated(policy("Delete")).await;
    let claim = world.kube.get(CLAIMS, "data-sample-0").unwrap();
    for name in ["my-copy", "data-sample-7"] {
        let mut copy = claim.clone();
        copy["metadata"]["name"] = json!(name);
        world.kube.put(CLAIMS, copy);
    }
    let retired = json!({ "annotations": { RETIRED_ANNOTATION: clock::now() } });
    (world.kube).change(CLAIMS, "data-sample-7", json!({ "metadata": retired }));
    let owner = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": "mine", "uid": "mine" });
    let owned = json!({ "metadata": { "ownerReferences": [owner] } });
    world.kube.change(SECRETS, "sample-client", owned);

    world.delete_store().await;

    assert_eq!(world.kube.names(CLAIMS), ["data-sample-7", "my-copy"]);
    assert_eq!(world.kube.names(SECRETS), ["sample-client"]);
}

#[tokio::test]
async fn a_store_that_never_answered_deletes_nothing_of_an_earlier_one() {
    let world = World::replicated(json!({})).await;
    let mut spec = world.cluster()["spec"].take();
    spec["storage"]["whenDeleted"] = json!("Delete");
    world.store.set_report(None);
    world.apply_again(spec).await;

    let later = clock::at(clock::now().0.as_second() + 1);
    let change = json!({ "metadata": { "creationTimestamp": later } });
    world.kube.change(CLUSTERS, "sample", change);
    let before = (world.kube.names(CLAIMS), world.kube.names(SECRETS));

    world.delete_store().await;
    assert_eq!(
        (world.kube.names(CLAIMS), world.kube.names(SECRETS)),
        before
    );
    assert_eq!(before.0.len(), 3);
}

#[tokio::test]
async fn one_pass_protects_an_older_store_and_changes_neither_its_spec_nor_its_pods() {
    let unrelated = last_applied(&json!({ "spec": { "storage": { "size": "4Gi" } } }));
    let output = json!({
        "storage": { "whenDeleted": "Delete" },
        "defragmentation": {},
        "imagePullPolicy": "IfNotPresent",
        "paused": false,
        "security": {},
    });
    let last_applied_output = last_applied(&json!({ "spec": output }));
    for (metadata, edit) in [
        (managed_by("Update"), json!({})),
        (last_applied_output, json!({})),
        (unrelated, json!({ "paused": true })),
        (json!({}), json!({ "replicas": "unreadable" })),
    ] {
        let world = World::with_old_default(metadata).await;
        world.edit(edit.clone());
        let (spec, pods) = (world.cluster()["spec"].take(), world.pod_uids());

        world.pass().await.unwrap();
        assert_eq!(world.doomed(), 0, "{edit}");

        world.converge().await;
        assert_eq!(world.doomed(), 0, "{edit}");
        assert_eq!(
            (world.cluster()["spec"].take(), world.pod_uids()),
            (spec, pods)
        );
    }
}

#[tokio::test]
async fn an_older_store_that_is_deleted_before_its_first_pass_keeps_its_data() {
    let world = World::with_old_default(json!({})).await;
    assert_eq!(world.delete_store().await, ALL);
}

#[tokio::test]
async fn the_status_says_how_to_confirm_an_old_delete() {
    let world = World::with_old_default(json!({})).await;
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Retained"),
        "True DeleteUnconfirmed"
    );
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    let message = world.condition("Retained")["message"].to_string();
    assert_commands_parse(&message);
    assert!(
        message.contains("ballast.dev/confirm-delete=true"),
        "{message}"
    );

    // This may be the stored object, which a user has read and applied again.
    (world.kube).change(
        CLUSTERS,
        "sample",
        json!({ "metadata": managed_by("Apply") }),
    );
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Retained"),
        "True DeleteUnconfirmed"
    );

    let confirmation = json!({ "annotations": { "ballast.dev/confirm-delete": "true" } });
    (world.kube).change(CLUSTERS, "sample", json!({ "metadata": confirmation }));
    world.converge().await;
    assert_eq!(world.delete_store().await, 0);
}

#[tokio::test]
async fn a_delete_that_a_manifest_is_known_to_have_needs_no_confirmation() {
    for metadata in [
        managed_by("Apply"),
        last_applied(&json!({ "spec": policy("Delete") })),
    ] {
        let world = World::with_old_default(metadata).await;
        world.converge().await;
        assert_eq!(world.doomed(), 0);
        assert_eq!(world.delete_store().await, 0);
    }
}

#[tokio::test]
async fn an_older_store_that_is_handed_back_is_not_taken_for_a_new_one() {
    let world = World::with_old_default(json!({})).await;
    world.converge().await;

    world.apply_again(world.cluster()["spec"].take()).await;

    assert_eq!(
        world.status_and_reason("Retained"),
        "True DeleteUnconfirmed"
    );
    world.delete_store().await;
    assert_eq!(world.kube.names(CLAIMS).len(), 3);
}

const EARLIER_URI: &str = "s3://backups/all/default/sample/earlier/archive";
const EARLIER_TIMELINE: &str = "20260301T110000.000Z-6b40ee213f7365";

/// A new store, with the cluster ID `abc` and at revision 7, that finds such an archive.
async fn after_search(cluster_id: &str, revision: i64) -> World {
    let mut spec = archive::spec(json!({}));
    spec["backup"]["schedule"] = Value::Null;
    let world = World::running(spec).await;
    let just_created = json!({ "metadata": { "creationTimestamp": clock::now() } });
    world.kube.change(CLUSTERS, "sample", just_created);
    world.settle().await;
    let flag = world.flag("sample-bucket", "--s3-key").unwrap();
    assert!(flag.starts_with("all/default/sample/"), "{flag}");

    let found = json!({
        "uri": EARLIER_URI, "clusterID": cluster_id, "timeline": EARLIER_TIMELINE,
        "revision": revision,
    });
    world.container_ends("sample-bucket", 0, &found.to_string());
    world.settle().await;
    assert!(world.kube.get(PODS, "sample-bucket").is_none());
    world
}

#[tokio::test]
async fn volumes_that_went_back_while_the_store_was_deleted_have_lost_writes() {
    for (cluster_id, revision) in [("abc", 7), ("f00", 12)] {
        let world = after_search(cluster_id, revision).await;
        assert!(world.condition("WritesLost").is_null());
    }

    let world = after_search("abc", 12).await;
    let loss = &world.kube.get(CLUSTERS, "sample").unwrap()["status"]["lostWrites"];
    assert_eq!(
        (&loss["seenRevision"], &loss["reported"]),
        (&json!(12), &json!(true))
    );
    let message = world.condition("WritesLost")["message"].to_string();
    let source = format!("--from={EARLIER_URI} --at latest --timeline {EARLIER_TIMELINE}");
    assert!(message.contains(&source), "{message}");
}

#[tokio::test]
async fn a_store_names_an_earlier_archive_unless_it_has_that_stores_data() {
    for (cluster_id, is_named) in [("f00", true), ("abc", false)] {
        let world = after_search(cluster_id, 5).await;
        let message = world.condition("EarlierArchive")["message"].to_string();
        assert_eq!(message.contains(EARLIER_URI), is_named, "{message}");
    }
}

#[tokio::test]
async fn a_clients_annotations_are_on_its_secret_alone_and_go_with_the_spec() {
    const COPY: &str = "example.com/copy-to";
    let annotated = |world: &World, key: &str| {
        let mut names = world.kube.names(SECRETS);
        names.retain(|name| {
            world.kube.get(SECRETS, name).unwrap()["metadata"]["annotations"][key].is_string()
        });
        names
    };
    let world = World::replicated(json!({
        "metadata": { "annotations": { "team": "a" } },
        "clients": [{ "name": "a", "annotations": { COPY: "tenant-a" } }, { "name": "b" }],
    }))
    .await;
    assert_eq!(annotated(&world, COPY), ["sample-client-a"]);
    assert_eq!(annotated(&world, "team"), world.kube.names(SECRETS));
    let client = world.credentials("sample-client-a");

    let reserved = json!({ "ballast.dev/subject": "mine" });
    world.edit(json!({ "metadata": null, "clients": [{ "name": "a", "annotations": reserved }] }));
    world.converge().await;

    assert_eq!(annotated(&world, COPY), [""; 0]);
    assert_eq!(annotated(&world, "team"), [""; 0]);
    assert_eq!(world.credentials("sample-client-a"), client);
    assert_eq!(world.status_and_reason("Degraded"), "True InvalidSpec");
}
