//! Tests `erase` on what the operator leaves. Its pods run the real agent on a bucket on loopback.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError::Timeout};
use std::thread;
use std::time::Duration;

use ballast_archive::documents::{self, ArchiveDocument, Lineage, TimelineDocument};
use ballast_archive::layout::{Name, Object, Position, SegmentName, Writer};
use ballast_operator::crd::labels::FORMER_ARCHIVES_ANNOTATION;
use ballast_testkit::s3::{FakeS3, variables};
use jiff::Timestamp;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{assert_has, run};
use crate::archive::ago;
use crate::support::fake_kube::LOG_ANNOTATION;
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, RESTORES, SECRETS, World};
use crate::support::{UID, backup, report};

const ERASE: &str = "erase sample --yes --timeout 2m";
/// The folder of all stores that have had the name.
const NAMESAKES: &str = "all/default/sample";
const OTHER_UID: &str = "aaaaaaaa-2222-3333-4444-555555555555";
const ALL_CLUSTERS: &str = "apis/ballast.dev/v1alpha1/storeclusters";
const FINALIZER: &str = "ballast.dev/backup";

/// A namespace and a bucket in which the store `sample` has run.
struct Tenant {
    world: World,
    service: Arc<FakeS3>,
    /// The bucket's Secret, as a pod sees it.
    secrets: TempDir,
}

impl Tenant {
    /// The store has an archive, and the StoreBackups `in-bucket` and `on-claim`.
    async fn running() -> Self {
        let (world, service) = (World::new(), Arc::new(FakeS3::start()));
        let secrets = TempDir::new().unwrap();
        for (name, value) in variables(&service.endpoint) {
            fs::write(secrets.path().join(name), value).unwrap();
        }
        let tenant = Self {
            world,
            service,
            secrets,
        };
        tenant.deploy_operator();

        let world = &tenant.world;
        world.apply(json!({
            "version": "0.7.0",
            "replicas": 1,
            "clients": [{ "name": "app" }],
            "backup": { "archive": { "storage": { "s3": tenant.bucket() } } },
        }));
        let uid = json!({ "metadata": { "uid": UID } });
        world.kube.change(CLUSTERS, "sample", uid);
        world.store.set_report(Some(report()));
        world.converge().await;

        tenant.write_archive(&format!("{NAMESAKES}/{UID}"), "abc");
        tenant.add_backup_in_bucket("in-bucket");
        tenant.add_backup_on_claim("on-claim", "sample-backup");
        tenant
    }

    async fn deleted() -> Self {
        let tenant = Self::running().await;
        tenant.world.kube.delete(CLUSTERS, "sample");
        tenant.world.settle().await;
        tenant
    }

    fn deploy_operator(&self) {
        let env = json!([
            { "name": "STORE_REPOSITORY", "value": "ballast" },
            { "name": "OPERATOR_IMAGE", "value": "operator:1" },
        ]);
        let labels = json!({ "app.kubernetes.io/name": "ballast-operator" });
        let deployment = json!({
            "metadata": { "name": "op", "namespace": "system", "labels": labels },
            "spec": { "template": { "spec": { "containers": [{ "name": "op", "env": env }] } } },
            "status": { "readyReplicas": 1 },
        });
        self.world.kube.put("apis/apps/v1/deployments", deployment);
    }

    fn bucket(&self) -> Value {
        json!({
            "bucket": "backups",
            "prefix": "all",
            "endpoint": self.service.endpoint,
            "credentialsSecretRef": { "name": "s3" },
        })
    }

    fn access(&self) -> String {
        let endpoint = &self.service.endpoint;
        format!("--endpoint {endpoint} --credentials-secret s3")
    }

    fn upload(&self, key: &str, content: &[u8]) {
        let objects = &mut self.service.state().objects;
        objects.insert(key.to_owned(), content.to_vec());
    }

    /// An archive of this cluster that ended an hour ago.
    fn write_archive(&self, folder: &str, cluster_id: &str) {
        let name = timeline();
        let about = TimelineDocument {
            name,
            lineage: Lineage::first(cluster_id),
            release: String::new(),
            reason: String::new(),
            previous: None,
            replaces: Vec::new(),
        };
        let store = "default/sample".to_owned();
        let (about, archive) = (
            documents::encode(&about),
            documents::encode(&ArchiveDocument { store }),
        );
        let encrypted = false;

        for (key, content) in [
            ("archive.json".to_owned(), &archive[..]),
            (Object::Timeline.key(name), &about[..]),
            (Object::Base(name).key(name), b"document"),
            (Object::BaseData { name, encrypted }.key(name), b"data"),
            (segment(ago(3600), 1), b"changes"),
            (format!("records/000001-{}.json", name.writer), b"record"),
        ] {
            self.upload(&format!("{folder}/archive/{key}"), content);
        }
    }

    fn add_backup_in_bucket(&self, name: &str) {
        let key = format!("{NAMESAKES}/{UID}/{name}-0123abcd.db.zst");
        self.upload(&key, b"snapshot");
        let uri = format!("s3://backups/{key}");
        let artifact = json!({ "uri": uri, "s3": self.bucket(), "key": key });
        self.add_backup(name, json!({ "location": null, "artifact": artifact }));
    }

    fn add_backup_on_claim(&self, name: &str, claim: &str) {
        let location = json!({ "claimName": claim, "path": format!("{UID}/{name}-0123abcd.db") });
        self.add_backup(name, json!({ "location": location }));
    }

    fn add_backup(&self, name: &str, status: Value) {
        let kube = &self.world.kube;
        kube.put(BACKUPS, json!(backup(name, UID, Some(true))));
        let metadata = json!({ "uid": format!("0123abcd-{name}"), "finalizers": [FINALIZER] });
        let change = Value::from_iter([("metadata", metadata), ("status", status)]);
        kube.change(BACKUPS, name, change);
    }

    /// The names of all claims, Secrets and StoreBackups, and the keys in the bucket.
    fn everything(&self) -> BTreeSet<String> {
        let names = [CLAIMS, SECRETS, BACKUPS].map(|kind| self.world.kube.names(kind));
        let keys: Vec<String> = self.service.state().objects.keys().cloned().collect();
        names.into_iter().flatten().chain(keys).collect()
    }

    fn has_folder(&self, uid: &str) -> bool {
        let folder = format!("{NAMESAKES}/{uid}/");
        self.everything().iter().any(|key| key.starts_with(&folder))
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        self.run_with(line, |_verb| {}).await
    }

    /// Runs the command beside a kubelet, which calls `before` with the verb of each agent.
    async fn run_with(&self, line: &str, before: impl Fn(&str)) -> Result<String, String> {
        let kubelet = Box::pin(async {
            loop {
                tokio::time::sleep(Duration::from_millis(10)).await;
                for name in self.world.kube.names(PODS) {
                    let pod = self.world.pod(&name);
                    if pod["status"].is_null() && name.starts_with("ballast-") {
                        before(pod["spec"]["containers"][0]["args"][1].as_str().unwrap());
                        self.run_agent(&name, &pod["spec"]["containers"][0]);
                    }
                }
            }
        });
        tokio::select! {
            output = Box::pin(run(&self.world, line)) => output,
            never = kubelet => never,
        }
    }

    fn run_agent(&self, pod: &str, container: &Value) {
        assert_eq!(container["image"], "operator:1");
        let secrets = self.secrets.path().to_str().unwrap();
        let args = container["args"].as_array().unwrap().iter();
        let output = Command::new(env!("CARGO_BIN_EXE_ballast-operator"))
            .args(args.map(|arg| arg.as_str().unwrap().replace("/etc/ballast/s3", secrets)))
            .env_clear()
            .env("SSL_CERT_FILE", "/dev/null")
            .env("AWS_METADATA_ENDPOINT", &self.service.endpoint)
            .output()
            .unwrap();

        let log = String::from_utf8([output.stderr, output.stdout].concat()).unwrap();
        let logged = json!({ "metadata": { "annotations": { LOG_ANNOTATION: log } } });
        self.world.kube.change(PODS, pod, logged);
        let code = output.status.code().unwrap();
        self.world.container_ends(pod, code, &log);
    }
}

fn timeline() -> Name {
    Name {
        time: "2026-03-01T00:00:00Z".parse().unwrap(),
        writer: Writer(1),
    }
}

/// The key of the segment that adds this revision.
fn segment(time: Timestamp, revision: i64) -> String {
    let position = |revision| Position { revision, index: 1 };
    let name = SegmentName {
        time,
        from: position(revision - 1),
        to: position(revision),
        writer: timeline().writer,
    };
    name.key(timeline())
}

fn store(namespace: &str, spec: Value) -> Value {
    let metadata = json!({ "name": "other", "namespace": namespace });
    Value::from_iter([("metadata", metadata), ("spec", spec)])
}

#[tokio::test(start_paused = true)]
async fn erase_shows_what_a_deleted_store_has_left_and_erases_it_only_when_told_to() {
    let tenant = Tenant::deleted().await;
    let before = tenant.everything();

    let shown = tenant.run("erase sample --dry-run").await.unwrap();
    for part in [
        "data-sample-0",
        "sample-backup ",
        "sample-ca",
        "sample-client-app",
        "on-claim",
        &format!("s3://backups/{NAMESAKES}/{UID}"),
        "archive, 1 backup",
    ] {
        assert_has(&shown, part);
    }
    assert!(!shown.contains("KEPT"), "{shown}");
    assert_eq!(tenant.everything(), before);

    tenant.run(ERASE).await.unwrap();
    assert_eq!(tenant.everything(), BTreeSet::new());
    assert_eq!(tenant.world.kube.names(PODS), [""; 0]);
    assert_has(&tenant.run(ERASE).await.unwrap(), "Nothing was found");
}

#[tokio::test(start_paused = true)]
async fn erase_refuses_a_store_that_exists_or_whose_members_still_run() {
    let tenant = Tenant::running().await;
    let before = tenant.everything();
    let refusal = async |line| tenant.run(line).await.unwrap_err();

    assert_has(&refusal(ERASE).await, "only a deleted store");
    tenant.world.kube.delete(CLUSTERS, "sample");
    assert_has(&refusal(ERASE).await, "still being deleted");
    tenant.world.kube.force_delete(CLUSTERS, "sample");
    assert_has(&refusal(ERASE).await, "still runs");
    assert_has(
        &refusal("erase ../x --yes").await,
        "not the name of a store",
    );

    assert_eq!(tenant.everything(), before);
}

#[tokio::test(start_paused = true)]
async fn erase_stops_if_the_store_is_applied_again_meanwhile() {
    let tenant = Tenant::deleted().await;
    let before = tenant.everything();

    let result = tenant.run_with(ERASE, |_verb| tenant.world.apply(json!({})));

    assert_has(&result.await.unwrap_err(), "only a deleted store");
    assert_eq!(tenant.everything(), before);
}

#[tokio::test(start_paused = true)]
async fn erase_leaves_what_users_and_neighbours_have_put_beside_the_store() {
    let tenant = Tenant::deleted().await;
    let (kube, own) = (&tenant.world.kube, tenant.everything());

    let mut copy = kube.get(SECRETS, "sample-client").unwrap();
    copy["metadata"]["name"] = json!("copy");
    kube.put(SECRETS, copy);
    kube.put(
        SECRETS,
        json!({ "metadata": { "name": "sample-client-x" } }),
    );
    let labels = json!({ "ballast.dev/cluster": "sample" });
    let prepared = json!({ "name": "data-sample-1", "labels": labels });
    kube.put(CLAIMS, json!({ "metadata": prepared }));
    for folder in [
        format!("{NAMESAKES}-2/{UID}"),
        format!("all/default-2/sample/{UID}"),
        format!("{NAMESAKES}/nested/store/{OTHER_UID}"),
        format!("{NAMESAKES}/{UID}/nested/store/{OTHER_UID}"),
    ] {
        tenant.write_archive(&folder, "abc");
    }
    for file in ["manual/x-0123abcd.db", &format!("{UID}/etcd.db")] {
        tenant.upload(&format!("{NAMESAKES}/{file}"), b"the user's");
    }
    let others = &tenant.everything() - &own;

    let line = format!("{ERASE} --from s3://backups/all");
    let output = tenant.run(&line).await.unwrap();

    assert_eq!(tenant.everything(), others);
    assert_has(&output, "KEPT: the operator did not make it");
    assert_has(&output, "leaves 7 objects");
}

#[tokio::test(start_paused = true)]
async fn erase_keeps_the_claims_and_secrets_that_another_store_or_a_pod_uses() {
    let tenant = Tenant::deleted().await;
    let (world, kube) = (&tenant.world, &tenant.world.kube);
    let spec = json!({
        "tls": { "secrets": { "client": "sample-client" } },
        "backup": { "storage": { "pvc": { "claimName": "sample-backup" } } },
    });
    kube.put(CLUSTERS, store("default", spec));
    let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": "data-sample-0" } });
    let spec = json!({ "containers": [], "volumes": [volume] });
    kube.put(
        PODS,
        json!({ "metadata": { "name": "debug" }, "spec": spec }),
    );

    // Only the operator can remove a file from a claim that stays.
    let operator = Box::pin(async {
        while kube.get(PODS, "on-claim-remove").is_none() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let backup = kube.get(BACKUPS, "on-claim").unwrap();
            if backup["metadata"]["deletionTimestamp"].is_string() {
                world.backup_pass("on-claim").await.unwrap();
            }
        }
        world.container_ends("on-claim-remove", 0, "");
        world.backup_pass("on-claim").await.unwrap();
    });
    let (output, ()) = tokio::join!(tenant.run(ERASE), operator);

    let output = output.unwrap();
    assert_has(&output, "KEPT: StoreCluster default/other uses it");
    assert_has(&output, "KEPT: Pod debug uses it");
    let kept = ["data-sample-0", "sample-backup", "sample-client"];
    assert_eq!(tenant.everything(), kept.map(str::to_owned).into());
}

#[tokio::test(start_paused = true)]
async fn erase_keeps_what_a_store_in_any_namespace_restores_from() {
    let tenant = Tenant::deleted().await;
    let kube = &tenant.world.kube;
    let kept = async |collection: &str, object: Value| {
        kube.put(collection, object);
        let shown = tenant.run("erase sample --dry-run -o json").await.unwrap();
        kube.force_delete(collection, "other");

        let shown: Value = serde_json::from_str(&shown).unwrap();
        let items = shown["items"].as_array().unwrap().iter();
        let kept = items.filter(|item| item["kept"].is_string());
        let names = kept.map(|item| item["name"].as_str().unwrap().replace(UID, "UID"));
        names.collect::<Vec<_>>().join(" ")
    };
    let restoring =
        |namespace, source: &Value| store(namespace, json!({ "bootstrap": { "restore": source } }));
    let folder = format!("in-bucket s3://backups/{NAMESAKES}/UID");
    let of_name = json!({ "storeName": "sample", "storeNamespace": "default" });

    for (source, expected) in [
        (json!({ "archive": of_name }), &*folder),
        (json!({ "archive": { "folder": "s3://backups" } }), &folder),
        (json!({ "archive": { "folder": NAMESAKES } }), &folder),
        (json!({ "key": format!("{NAMESAKES}/{UID}/x.db") }), &folder),
        (json!({ "archive": { "folder": "all/default/sam" } }), ""),
        (json!({ "archive": { "storeName": "sample" } }), ""),
        (json!({ "backupRef": { "name": "in-bucket" } }), ""),
    ] {
        let found = kept(ALL_CLUSTERS, restoring("far", &source)).await;
        assert_eq!(found, expected, "{source}");
    }

    let source = json!({ "backupRef": { "name": "on-claim" } });
    let found = kept(CLUSTERS, restoring("default", &source)).await;
    assert_eq!(found, "sample-backup on-claim");

    let source = json!({ "backupRef": { "name": "in-bucket" } });
    let spec = json!({ "clusterRef": { "name": "other" }, "source": source });
    let mut restore = store("default", spec);
    assert_eq!(kept(RESTORES, restore.clone()).await, folder);
    restore["status"] = json!({ "phase": "Done" });
    assert_eq!(kept(RESTORES, restore).await, "");
}

#[tokio::test(start_paused = true)]
async fn erase_takes_a_predecessor_on_the_same_volumes_and_another_namesake_only_by_its_url() {
    let tenant = Tenant::deleted().await;
    let predecessor = "00000000-2222-3333-4444-555555555555";
    tenant.write_archive(&format!("{NAMESAKES}/{predecessor}"), "abc");
    tenant.write_archive(&format!("{NAMESAKES}/{OTHER_UID}"), "def");

    let output = tenant.run(ERASE).await.unwrap();
    let has = [UID, predecessor, OTHER_UID].map(|uid| tenant.has_folder(uid));
    assert_eq!(has, [false, false, true]);

    let advice = output.split("`kubectl ballast ").nth(1).unwrap();
    let advice = advice.split('`').next().unwrap();
    tenant.run(&format!("{advice} --yes")).await.unwrap();
    assert_eq!(tenant.everything(), BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn erase_finds_the_bucket_by_a_claim_by_a_backup_or_by_flags() {
    for lost in [&[BACKUPS][..], &[CLAIMS], &[BACKUPS, CLAIMS, SECRETS]] {
        let tenant = Tenant::deleted().await;
        for collection in lost {
            for name in tenant.world.kube.names(collection) {
                tenant.world.kube.force_delete(collection, &name);
            }
        }

        let output = tenant.run(ERASE).await.unwrap();
        if lost.len() > 1 {
            assert_has(&output, "name it with --from URL");

            // Only its UID tells the folder from that of a silent store in another Kubernetes.
            for (folder, is_kept) in [("", true), (UID, false)] {
                let url = format!("s3://backups/{NAMESAKES}/{folder}");
                let line = format!("{ERASE} --from {url} {}", tenant.access());
                tenant.run(&line).await.unwrap();
                assert_eq!(tenant.has_folder(UID), is_kept);
            }
        }
        assert_eq!(tenant.everything(), BTreeSet::new(), "{lost:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn erase_leaves_an_archive_that_is_still_being_written() {
    let tenant = Tenant::deleted().await;
    let before = tenant.everything();
    let add_segment = |service: &FakeS3, revision| {
        let key = format!("{NAMESAKES}/{UID}/archive/{}", segment(ago(0), revision));
        service.state().objects.insert(key, b"changes".to_vec());
    };

    // The archiver wakes up after the listing.
    let result = tenant.run_with(ERASE, |verb| {
        if verb == "erase" {
            add_segment(&tenant.service, 2);
        }
    });
    assert_has(
        &result.await.unwrap_err(),
        "has changed since it was listed",
    );

    // It goes on writing, on a thread because the kubelet blocks this one while the agent runs.
    let (running, stopped) = mpsc::channel::<()>();
    let service = Arc::clone(&tenant.service);
    let archiver = thread::spawn(move || {
        let pause = Duration::from_millis(200);
        for revision in (3..).take_while(|_| stopped.recv_timeout(pause) == Err(Timeout)) {
            add_segment(&service, revision);
        }
    });
    let result = tenant.run(ERASE).await;
    drop(running);
    archiver.join().unwrap();

    assert_has(&result.unwrap_err(), "is still being written");
    assert!(tenant.everything().is_superset(&before));
}

#[tokio::test(start_paused = true)]
async fn erase_says_what_it_could_not_see_or_erase_and_goes_on_when_it_is_run_again() {
    let tenant = Tenant::deleted().await;
    let (kube, before) = (&tenant.world.kube, tenant.everything());

    tenant.service.state().denied = "list";
    let shown = tenant.run("erase sample --dry-run").await.unwrap();
    assert_has(&shown, &format!("NOT SEEN: s3://backups/{NAMESAKES}"));
    assert_has(&tenant.run(ERASE).await.unwrap_err(), "--skip-unreadable");
    tenant.service.state().denied = "delete";
    assert_has(
        &tenant.run(ERASE).await.unwrap_err(),
        "is not wholly erased",
    );
    assert_eq!(tenant.everything(), before);

    tenant.service.state().denied = "";
    kube.refuse("/sample-ca", 403);
    let error = tenant.run(ERASE).await.unwrap_err();
    assert_has(&error, "cannot delete Secret sample-ca");
    assert_eq!(tenant.everything(), ["sample-ca".to_owned()].into());

    kube.allow_all();
    tenant.run(ERASE).await.unwrap();
    assert_eq!(tenant.everything(), BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn erase_can_skip_an_unreadable_bucket_and_keeps_the_backups_in_it() {
    let tenant = Tenant::deleted().await;
    tenant.service.state().denied = "list";

    let line = format!("{ERASE} --skip-unreadable");
    assert_has(&tenant.run(&line).await.unwrap(), "NOT SEEN");

    assert_eq!(tenant.world.kube.names(CLAIMS), [""; 0]);
    assert_eq!(tenant.world.kube.names(BACKUPS), ["in-bucket"]);
    assert!(tenant.has_folder(UID));
}

#[tokio::test(start_paused = true)]
async fn erase_takes_a_former_archive_in_the_same_bucket_and_names_one_in_another() {
    let tenant = Tenant::deleted().await;
    let folder = format!("earlier/default/sample/{UID}");
    tenant.write_archive(&folder, "abc");
    let uris = format!("s3://backups/{folder}/archive\ns3://far/{folder}/archive");
    let recorded = json!({ "metadata": { "annotations": { FORMER_ARCHIVES_ANNOTATION: uris } } });
    tenant.world.kube.change(CLAIMS, "data-sample-0", recorded);

    let output = tenant.run(ERASE).await.unwrap();

    assert_eq!(tenant.everything(), BTreeSet::new());
    assert_has(&output, &format!("--from s3://far/{folder}/archive"));
}

#[tokio::test(start_paused = true)]
async fn no_new_store_is_restored_or_moved_onto_the_volumes_of_a_deleted_one() {
    let tenant = Tenant::deleted().await;
    let kube = &tenant.world.kube;
    let restore = "restore sample --from on-claim --size 1Gi --wait=false";

    for line in [
        restore,
        "move sample --from http://etcd.test:2379 --size 1Gi --wait=false",
    ] {
        assert_has(&tenant.run(line).await.unwrap_err(), "has left its volumes");
    }
    assert_eq!(kube.names(CLUSTERS), [""; 0]);

    kube.force_delete(CLAIMS, "data-sample-0");
    tenant.run(restore).await.unwrap();
}
