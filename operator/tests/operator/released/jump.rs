//! Tests that the stores of older releases are left alone, and come up by way of hibernation.

use ballast_operator::crd::{StoreBackup, StoreCluster};
use serde_json::{Value, json};

use super::{
    FIFTH, FIRST, FOURTH, SECOND, SIXTH, THIRD, assert_kept, assert_same_trust, collection,
    converge, current, dumped, issue_secrets, run_members, text,
};
use crate::support::report;
use crate::support::world::{CLAIMS, PODS, SERVICES, World};

pub(super) const TODAY: &str = env!("CARGO_PKG_VERSION");

/// The store of this name with its pods, claims and Services, and with members that answer.
pub(super) struct OlderStore {
    pub(super) world: World,
    object: Value,
    pods: Vec<Value>,
    claims: Vec<Value>,
    secrets: Vec<Value>,
}

impl OlderStore {
    pub(super) fn load(dump: &str, name: &str) -> Self {
        let of_store = |kind| {
            let mut objects = dumped(dump, kind);
            objects.retain(|object| object["metadata"]["labels"]["ballast.dev/cluster"] == name);
            objects
        };
        let [pods, claims, services] = ["Pod", "PersistentVolumeClaim", "Service"].map(of_store);
        let mut stores = dumped(dump, "StoreCluster").into_iter();
        let object = stores
            .find(|store| store["metadata"]["name"] == name)
            .unwrap();

        let world = World::new();
        for object in pods.iter().chain(&claims).chain(&services).chain([&object]) {
            world.kube.put(&collection(object), object.clone());
        }
        run_members(&world, &object);

        // The first release wrote no Secret.
        let has_secrets = object["status"]["certificates"].is_array();
        let secrets = if has_secrets {
            issue_secrets(&world, &object)
        } else {
            Vec::new()
        };
        Self {
            world,
            object,
            pods,
            claims,
            secrets,
        }
    }

    fn condition(&self, type_: &str) -> Value {
        let store = current(&self.world, &self.object);
        let mut all = store["status"]["conditions"].as_array().unwrap().iter();
        all.find(|condition| condition["type"] == type_)
            .cloned()
            .unwrap_or_default()
    }

    /// Asserts that a deletion of the StoreCluster would take no claim and no certificate along.
    fn assert_protected(&self) {
        for object in self.claims.iter().chain(&self.secrets) {
            let owners = &current(&self.world, object)["metadata"]["ownerReferences"];
            assert!(owners[0].is_null(), "{}", object["metadata"]["name"]);
        }
    }
}

#[tokio::test]
async fn an_older_store_keeps_its_pods_untouched_and_its_data_is_protected() {
    for (dump, name, release) in [
        (FIRST, "restored", "0.1.0"),
        (SECOND, "sample", "0.2.0"),
        (THIRD, "sample", "0.2.0"),
        (FOURTH, "prod", "0.3.0"),
        (FIFTH, "sample", "0.4.0"),
        (SIXTH, "sample", "0.5.0"),
    ] {
        let store = OlderStore::load(dump, name);
        let world = &store.world;
        let pods = || Vec::from_iter(store.pods.iter().map(|pod| current(world, pod)));
        let before = pods();

        // A new version alone is no way up.
        for spec in [json!({}), json!({ "version": TODAY })] {
            (world.kube).change(&collection(&store.object), name, json!({ "spec": spec }));
            converge::<StoreCluster>(world, &store.object).await;

            assert_eq!(pods(), before, "{release}");
            let message = store.condition("Unmanaged")["message"].to_string();
            assert!(
                message.contains(&format!("runs release {release}")),
                "{message}"
            );
            assert!(message.contains("--replicas=0"), "{message}");
            assert_eq!(store.condition("Ready")["status"], "True", "{release}");
        }
        assert_kept(world, &store.claims);
        store.assert_protected();
        assert_eq!(store.condition("Retained")["status"], "True", "{release}");
    }
}

#[tokio::test]
async fn an_older_store_with_the_old_default_leaves_its_data_when_it_is_deleted() {
    for dump in [FIRST, FIFTH] {
        let store = OlderStore::load(dump, "sample");
        assert_eq!(store.object["spec"]["storage"]["whenDeleted"], "Delete");
        store.world.settle().await;

        store.world.delete_store().await;
        assert_kept(&store.world, &store.claims);
        store.assert_protected();
    }
}

#[tokio::test]
async fn an_older_store_that_is_hibernated_wakes_with_todays_release_on_its_own_data() {
    for dump in [FIRST, FIFTH] {
        let store = OlderStore::load(dump, "sample");
        let (world, before) = (&store.world, &store.object);
        let members = world.store.state().members.clone();
        let replicas = &before["spec"]["replicas"];

        world.edit(json!({ "replicas": 0, "backup": { "suspend": true } }));
        world.settle().await;
        assert_eq!(world.kube.names(PODS), [""; 0]);

        // It does not wake with its own release.
        world.edit(json!({ "replicas": replicas }));
        world.settle().await;
        assert_eq!(world.kube.names(PODS), [""; 0]);

        world.store.state().release = Some(TODAY.to_owned());
        world.edit(json!({ "version": TODAY }));
        world.converge().await;

        world.assert_up_to_date();
        assert_eq!(store.condition("Unmanaged"), Value::Null);
        assert_eq!(world.store.state().members, members);
        for field in ["clusterID", "endpoint"] {
            assert_eq!(world.cluster()["status"][field], before["status"][field]);
        }
        assert_kept(world, &store.claims);
        assert_same_trust(world, &store.secrets);
        for pod in store
            .pods
            .iter()
            .filter(|pod| pod["spec"]["hostname"].is_string())
        {
            assert_is_successor(world, pod);
        }
    }
}

/// Asserts that the pod of this name runs today's release as the same member, and gets clients.
fn assert_is_successor(world: &World, old: &Value) {
    let name = text(&old["metadata"]["name"]);
    let new = world.pod(name);
    assert_eq!(
        new["spec"]["containers"][0]["image"],
        format!("ballast:{TODAY}")
    );
    assert_eq!(world.cluster_state(name), "existing");
    for field in ["/spec/volumes/0", "/spec/hostname", "/spec/subdomain"] {
        assert_eq!(new.pointer(field), old.pointer(field), "{field}");
    }

    let old_flags = old["spec"]["containers"][0]["args"].as_array().unwrap();
    for flag in [
        "--name",
        "--data-dir",
        "--initial-advertise-peer-urls",
        "--listen-client-urls",
    ] {
        let given = format!("{flag}={}", world.flag(name, flag).unwrap());
        assert!(old_flags.contains(&json!(given)), "{given}");
    }

    for service in ["sample", "sample-client"] {
        let service = world.kube.get(SERVICES, service).unwrap();
        for (label, value) in service["spec"]["selector"].as_object().unwrap() {
            assert_eq!(new["metadata"]["labels"][label], *value, "{label}");
        }
    }
}

#[tokio::test]
async fn a_backup_of_the_first_release_is_restored_by_todays() {
    let world = World::new();
    let backup = &dumped(FIRST, "StoreBackup")[0];
    world.kube.put(&collection(backup), backup.clone());
    for claim in dumped(FIRST, "PersistentVolumeClaim") {
        if claim["metadata"]["name"] == backup["status"]["location"]["claimName"] {
            world.kube.put(CLAIMS, claim);
        }
    }
    converge::<StoreBackup>(&world, backup).await;

    let restore = json!({ "backupRef": { "name": backup["metadata"]["name"] } });
    world.apply(json!({ "version": TODAY, "backup": null, "bootstrap": { "restore": restore } }));
    world.settle().await;
    let pod = world.pod("sample-restore");
    assert_eq!(
        pod["spec"]["containers"][0]["image"],
        format!("ballast:{TODAY}")
    );
    assert!(
        pod.to_string()
            .contains(text(&backup["status"]["location"]["path"]))
    );

    world.container_ends("sample-restore", 0, "679");
    world.store.set_report(Some(report()));
    world.converge().await;
    world.assert_up_to_date();
}
