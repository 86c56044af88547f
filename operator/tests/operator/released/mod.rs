//! Tests that objects written by a released operator stay valid, and that its stores are adopted
//! without a restart from the floor on.
//!
//! The fixtures were dumped from a real cluster and are never edited.

mod auth;
mod jump;

use std::collections::BTreeMap;
use std::sync::Arc;

use ballast_api::{ClusterId, MemberId};
use ballast_operator::cluster::build::hash;
use ballast_operator::cluster::build::secret::{authority_data, subject};
use ballast_operator::cluster::desired::Desired;
use ballast_operator::cluster::desired::names::{Holder, Ordinal};
use ballast_operator::cluster::validate::validate;
use ballast_operator::controller::{Reconcile, reconcile};
use ballast_operator::crd::{StoreBackup, StoreCluster, StoreRestore};
use ballast_operator::store::Member;
use ballast_operator::tls::{self, Credentials};
use k8s_openapi::ByteString;
use kube::core::cel::{validate_cel, validate_cel_update};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::support::fake_store::StoreReport;
use crate::support::world::World;
use crate::support::{report, settings};

const FIRST: &str = include_str!("../../released/0.1.0/objects.yaml");
const SECOND: &str = include_str!("../../released/0.2.0/objects.yaml");
const THIRD: &str = include_str!("../../released/0.2.0-cc67d14/objects.yaml");
const FOURTH: &str = include_str!("../../released/0.3.0/objects.yaml");
const FIFTH: &str = include_str!("../../released/0.4.0/objects.yaml");
const SIXTH: &str = include_str!("../../released/0.5.0/objects.yaml");
const SIXTH_WITH_AUTH: &str = include_str!("../../released/0.5.0/auth.yaml");
const SEVENTH: &str = include_str!("../../released/0.6.0/objects.yaml");

/// The objects of one kind in a dump, which has a list for each namespace.
fn dumped(dump: &str, kind: &str) -> Vec<Value> {
    let mut items: Vec<Value> = yaml_serde::Deserializer::from_str(dump)
        .map(|list| Value::deserialize(list).unwrap())
        .flat_map(|list| list["items"].as_array().unwrap().clone())
        .collect();
    items.retain(|item| item["kind"] == kind);
    assert!(!items.is_empty(), "{kind}");
    items
}

#[test]
fn released_objects_round_trip_and_pass_validation() {
    let of_all = |kind| {
        [FIRST, SECOND, THIRD, SIXTH, SEVENTH]
            .map(|dump| dumped(dump, kind))
            .concat()
    };
    let stores = [
        FIRST,
        SECOND,
        THIRD,
        FOURTH,
        FIFTH,
        SIXTH,
        SIXTH_WITH_AUTH,
        SEVENTH,
    ]
    .map(|dump| dumped(dump, "StoreCluster"));
    for object in stores.concat() {
        let mut cluster: StoreCluster = serde_json::from_value(object.clone()).unwrap();
        assert_eq!(json!(cluster), object);
        validate_cel_update(&cluster, &cluster).unwrap();
        cluster.status = None;
        validate_cel(&cluster).unwrap();
    }
    for object in of_all("StoreBackup") {
        let backup: StoreBackup = serde_json::from_value(object.clone()).unwrap();
        assert_eq!(json!(backup), object);
        validate_cel_update(&backup, &backup).unwrap();
    }
    for object in dumped(THIRD, "StoreRestore") {
        let restore: StoreRestore = serde_json::from_value(object.clone()).unwrap();
        assert_eq!(json!(restore), object);
        validate_cel_update(&restore, &restore).unwrap();
    }
}

#[tokio::test]
async fn a_store_of_the_seventh_release_keeps_its_members_its_archiver_and_its_backup() {
    let world = World::new();
    world.store.state().archiver = Some(crate::archive::current());

    assert_adopted(&world, SEVENTH).await;
    assert_kept(&world, &dumped(SEVENTH, "Service"));
    assert_kept(&world, &dumped(SEVENTH, "PodDisruptionBudget"));
    assert_eq!(world.cluster()["status"]["columns"]["release"], "0.6.0");
    assert_eq!(world.status_and_reason("Archiving"), "True ArchiveCurrent");
}

/// Reconciles the objects of a dump, and checks that no pod, claim or backup is replaced.
async fn assert_adopted(world: &World, dump: &str) {
    let kinds = [
        "Pod",
        "PersistentVolumeClaim",
        "StoreCluster",
        "StoreBackup",
        "Service",
        "PodDisruptionBudget",
    ];
    let [pods, claims, stores, backups, services, budgets] = kinds.map(|kind| dumped(dump, kind));
    for all in [&pods, &claims, &stores, &backups, &services, &budgets] {
        for object in all {
            world.kube.put(&collection(object), object.clone());
        }
    }
    for backup in &backups {
        converge::<StoreBackup>(world, backup).await;
        let after = current(world, backup);
        assert_eq!(reasons(&after), reasons(backup), "{}", after["status"]);
    }
    for store in &stores {
        assert_store_adopted(world, store).await;
    }
    assert_kept(world, &[pods, claims, backups].concat());
}

/// Reconciles a store whose members run, and checks that its status and its authority stay.
async fn assert_store_adopted(world: &World, store: &Value) {
    run_members(world, store);
    let secrets = issue_secrets(world, store);
    converge::<StoreCluster>(world, store).await;
    let after = current(world, store);
    assert_eq!(reasons(&after), reasons(store), "{}", after["status"]);
    for field in ["clusterID", "endpoint", "restore", "stableInputs"] {
        assert_eq!(after["status"][field], store["status"][field], "{field}");
    }
    assert_same_trust(world, &secrets);
}

/// A running client has loaded its authority, and does not read it again.
fn assert_same_trust(world: &World, secrets: &[Value]) {
    for secret in secrets {
        let trust = |secret: &Value| secret["data"]["ca.crt"].clone();
        assert_eq!(trust(&current(world, secret)), trust(secret));
    }
}

/// Asserts that none of the objects was replaced, deleted or given another spec.
fn assert_kept(world: &World, objects: &[Value]) {
    for before in objects {
        let after = current(world, before);
        assert_eq!(after["metadata"]["uid"], before["metadata"]["uid"]);
        assert!(after["metadata"]["deletionTimestamp"].is_null());
        assert_eq!(after["spec"], before["spec"]);
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn collection(object: &Value) -> String {
    let version = text(&object["apiVersion"]);
    let root = if version == "v1" { "api" } else { "apis" };
    let namespace = text(&object["metadata"]["namespace"]);
    let kind = text(&object["kind"]).to_lowercase();
    format!("{root}/{version}/namespaces/{namespace}/{kind}s")
}

fn current(world: &World, object: &Value) -> Value {
    let name = text(&object["metadata"]["name"]);
    let found = world.kube.get(&collection(object), name);
    found.unwrap_or_else(|| panic!("{name} was deleted"))
}

/// The conditions that every release has, except `BackupReady`, which depends on today's date.
fn reasons(object: &Value) -> Vec<[&str; 3]> {
    let types = "Succeeded Ready Progressing NoSpace Degraded Encrypted";
    let all = object["status"]["conditions"].as_array().unwrap().iter();
    all.map(|condition| ["type", "status", "reason"].map(|key| text(&condition[key])))
        .filter(|[type_, ..]| types.split(' ').any(|known| known == *type_))
        .collect()
}

/// Runs passes until one writes nothing.
async fn converge<K: Reconcile>(world: &World, object: &Value) {
    let seen = Arc::new(serde_json::from_value(object.clone()).unwrap());
    for _ in 0..40 {
        reconcile::<K>(Arc::clone(&seen), world.ctx.clone())
            .await
            .unwrap();
        if world.kube.writes().is_empty() {
            return;
        }
    }
    panic!("no convergence: {}", current(world, object)["status"]);
}

/// Makes the members in the store's status answer.
fn run_members(world: &World, store: &Value) {
    let status = &store["status"];
    let id = |value: &Value| u64::from_str_radix(text(value), 16).unwrap();
    world.store.set_report(Some(StoreReport {
        cluster_id: ClusterId(id(&status["clusterID"])),
        ..report()
    }));

    // The first release had one member, and recorded it at the top of the status.
    let (name, namespace) = (
        text(&store["metadata"]["name"]),
        text(&store["metadata"]["namespace"]),
    );
    let endpoint = format!("http://{name}-0.{name}.{namespace}.svc:2379");
    let only_member = vec![json!({ "id": status["memberID"], "endpoint": endpoint })];
    let members = status["members"].as_array().unwrap_or(&only_member).iter();

    let mut state = world.store.state();
    state.members = members
        .map(|member| Member {
            id: MemberId(id(&member["id"])),
            peer_url: text(&member["endpoint"]).replace(":2379", ":2380"),
            learner: false,
        })
        .collect();
    state.leader = Some(state.members[0].id);
    state.revision = status["seenRevision"].as_i64();
    state.release = Some(text(&store["spec"]["version"]).to_owned());
}

/// The dump holds no keys, so this writes the store's Secrets in the layout of its release.
fn issue_secrets(world: &World, store: &Value) -> Vec<Value> {
    let cluster = serde_json::from_value(store.clone()).unwrap();
    let desired = validate(&cluster, &settings()).unwrap();
    let now = ballast_operator::clock::now().0.as_second();
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": store["metadata"] });
    let inherited = current(world, &service)["metadata"].take();
    let bytes = |text: &str| json!(ByteString(text.into()));
    let secret = |name: String, annotations: Value, files: &Credentials| {
        let mut secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": {
            "name": name,
            "namespace": desired.namespace,
            "labels": inherited["labels"],
            "annotations": annotations,
            "ownerReferences": inherited["ownerReferences"],
        } });
        for (key, pem) in [
            ("ca.crt", &files.trust),
            ("tls.crt", &files.certificate),
            ("tls.key", &files.key),
        ] {
            if !pem.is_empty() {
                secret["data"][key] = bytes(pem);
            }
        }
        secret
    };
    let mut all = Vec::new();
    if text(&store["status"]["endpoint"]).starts_with("https:") {
        let mut authority = tls::new_authority(&desired.name, now).unwrap();
        let supplied = supply_secrets(world, store, &desired, &authority);
        let marks = json!({
            "ballast.dev/authority-generation": "0",
            "ballast.dev/authority-since": now.to_string(),
        });
        if !supplied.is_empty() {
            // The operator knows another issuer's authority only as one to trust.
            authority = Credentials {
                trust: authority.trust,
                ..Credentials::default()
            };
        }
        all.push(secret(desired.authority_secret(), marks, &authority));
        let clients = store["spec"]["clients"].as_array().into_iter().flatten();
        let holders = [Holder::Operator, Holder::Backup, Holder::Client]
            .into_iter()
            .chain(clients.map(|client| Holder::NamedClient(text(&client["name"]).to_owned())))
            .chain(Ordinal::below(desired.replicas).map(Holder::Member));
        for holder in holders {
            let subject = subject(&desired, &holder);
            let files = match supplied.get(&subject.common_name) {
                Some(files) => files.clone(),
                None => tls::issue(&authority, &subject, now).unwrap(),
            };
            let marks = json!({
                "ballast.dev/authority": tls::digest(&authority.trust),
                "ballast.dev/authority-since": now.to_string(),
                "ballast.dev/subject": hash(&subject),
            });
            all.push(secret(desired.secret(&holder), marks, &files));
            if let Holder::Member(ordinal) = holder {
                let host = desired.member_host(ordinal);
                world.store.state().loaded.insert(host, files);
            }
        }
    } else {
        let name = desired.secret(&Holder::Client);
        let mut client = secret(name, json!({}), &Credentials::default());
        client["data"]["endpoint"] = bytes(text(&store["status"]["endpoint"]));
        all.push(client);
    }
    for secret in &all {
        world.kube.put(&collection(secret), secret.clone());
    }
    all
}

/// Writes the user's own Secrets that `spec.tls.secrets` names, and returns them by common name.
fn supply_secrets(
    world: &World,
    store: &Value,
    desired: &Desired,
    authority: &Credentials,
) -> BTreeMap<String, Credentials> {
    let now = ballast_operator::clock::now().0.as_second();
    let mut supplied = BTreeMap::new();
    for (field, holder) in [
        ("member", Holder::Member(Ordinal::FIRST)),
        ("operator", Holder::Operator),
        ("backup", Holder::Backup),
        ("client", Holder::Client),
    ] {
        let Some(name) = store["spec"]["tls"]["secrets"][field].as_str() else {
            continue;
        };
        let mut subject = subject(desired, &holder);
        if field == "member" {
            // All members share this certificate.
            let all = Ordinal::below(desired.replicas).skip(1);
            let hosts = all.map(|ordinal| desired.member_host(ordinal));
            subject.hosts.extend(hosts);
        }

        let files = tls::issue(authority, &subject, now).unwrap();
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": name, "namespace": desired.namespace },
            "data": authority_data(&files),
        });
        world.kube.put(&collection(&secret), secret);
        supplied.insert(subject.common_name, files);
    }
    supplied
}
