//! Tests the life cycle of a StoreCluster on a real Kubernetes whose control plane runs on Ballast.
//!
//! The test drives the operator only through Kubernetes objects, as a user would. It uses the
//! store's API only to write and verify data. Its manifests are those of release 0.1.0: one member,
//! plain text, backups on a claim. `operator_scenarios` covers larger stores.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::kv_client::KvClient;
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest,
};
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::kubernetes::operator::{self, condition};
use ballast_e2e::kubernetes::{addons, forward};
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::wait_for;
use ballast_packaging::RELEASE;
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::events::v1::Event;
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(900);
const MINUTE: Duration = Duration::from_secs(60);
/// A restored store starts at a revision that follows the clock, and has had 14 digits since 2024.
const RESTORED_REVISIONS: std::ops::Range<i64> = 10_i64.pow(13)..10_i64.pow(14);
/// Number of 100 KiB values to write and delete: enough to exceed `minSize`, 16 MiB.
const FILLED: i32 = 240;

const STORE: &str = r#"
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata: {name: life, namespace: default}
spec:
  version: 0.1.0
  storage: {size: 1Gi}
  quota: 128Mi
  backup:
    schedule: "@every 15s"
    retention: {count: 2}
    storage: {pvc: {size: 1Gi}}
  defragmentation: {minSize: 16Mi, minFreeRatioPercent: 50, minIntervalSeconds: 10}
"#;

const ON_DEMAND: &str = r"
apiVersion: ballast.dev/v1alpha1
kind: StoreBackup
metadata: {name: by-hand, namespace: default}
spec: {clusterRef: {name: life}}
";

const RESTORED: &str = r"
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata: {name: again, namespace: default}
spec:
  version: 0.1.0
  storage: {size: 1Gi}
  quota: 128Mi
  bootstrap: {restore: {backupRef: {name: by-hand}, bumpRevision: 1000000000}}
";

#[tokio::test]
async fn a_store_is_backed_up_defragmented_kept_within_quota_and_restored() -> Result<()> {
    let _guard = Guard("operator".to_owned());
    tokio::time::timeout(TIMEOUT, run())
        .await
        .context("the test timed out")?
}

async fn run() -> Result<()> {
    let progress = Progress::new();
    let cluster = Cluster::up(Options::full("operator")?, &progress).await?;
    operator::install(&cluster, &progress).await?;
    let world = World {
        client: cluster.client(0).await?,
        cluster,
        forwarders: AtomicU32::new(0),
    };
    addons::apply(&world.cluster.kubeconfig(0), STORE)?;
    operator::wait_cluster_ready(&world.client, "life", 3 * MINUTE).await?;

    a_third_backup_prunes_the_first(&world)
        .await
        .context("scheduled backups")?;
    world
        .patch(json!({ "backup": { "suspend": true } }))
        .await?;
    an_emptied_store_is_defragmented(&world)
        .await
        .context("defragmentation")?;
    a_full_quota_shows_as_no_space_and_is_not_lowered(&world)
        .await
        .context("quota")?;
    a_restored_store_holds_the_same_at_a_later_revision(&world)
        .await
        .context("restore")?;
    an_update_that_cannot_run_keeps_the_pod(&world)
        .await
        .context("updates")?;
    a_retained_volume_wins_over_a_restore(&world)
        .await
        .context("retained volume")?;
    a_refused_spec_says_why(&world)?;
    a_store_is_scaled_by_the_admin_of_its_namespace(&world)?;
    nothing_waits_for_an_uninstalled_operator(&world)
}

struct World {
    client: Client,
    cluster: Cluster,
    /// Number of port forwarders started so far.
    forwarders: AtomicU32,
}

impl World {
    /// Runs kubectl with the space-separated arguments in `line`.
    fn kubectl(&self, line: &str) -> Result<String> {
        let arguments: Vec<&str> = line.split(' ').collect();
        addons::kubectl(&self.cluster.kubeconfig(0), &arguments, "")
    }

    /// Waits until a StoreCluster is Degraded and its message contains `fragment`.
    async fn wait_degraded(&self, name: &str, fragment: &str) -> Result<Value> {
        self.wait_status(name, fragment, 2 * MINUTE, |object| {
            let status = &object.data["status"];
            condition(object, "Degraded", "True")
                && status["message"].to_string().contains(fragment)
        })
        .await
    }

    async fn status(&self, kind: &str, name: &str) -> Result<Value> {
        let object = operator::api(self.client.clone(), kind).get(name).await?;
        Ok(object.data["status"].clone())
    }

    async fn patch(&self, spec: Value) -> Result<()> {
        let patch = Patch::Merge(json!({ "spec": spec }));
        operator::api(self.client.clone(), "StoreCluster")
            .patch("life", &PatchParams::default(), &patch)
            .await?;
        Ok(())
    }

    async fn backups(&self) -> Result<Vec<DynamicObject>> {
        let listed = operator::api(self.client.clone(), "StoreBackup");
        Ok(listed.list(&ListParams::default()).await?.items)
    }

    /// A channel to a store's client Service, from outside of the cluster's network.
    async fn connect(&self, name: &str) -> Result<Channel> {
        let service = operator::service_address(&self.client, &format!("{name}-client")).await?;
        let inside = SocketAddr::new(service, 2379);
        // Each channel gets its own forwarder, because earlier channels are still in use.
        let forwarders = self.forwarders.fetch_add(1, Ordering::Relaxed);
        let forwarder = format!("forward-{name}-{forwarders}");
        let state = self.cluster.state();
        let (_, outside) = forward::start(state, &forwarder, self.cluster.namespace(), inside)?;
        let channel = Channel::from_shared(format!("http://{outside}"))?.connect_lazy();
        // kube-proxy learns of a ready member no sooner than the operator does.
        wait_for("the Service routes", Duration::from_mins(1), || async {
            let request = RangeRequest {
                key: "k".into(),
                ..RangeRequest::default()
            };
            KvClient::new(channel.clone()).range(request).await?;
            Ok(Some(channel.clone()))
        })
        .await
    }

    /// Waits for a status that describes the current spec and that `wanted` accepts.
    async fn wait_status(
        &self,
        name: &str,
        what: &str,
        deadline: Duration,
        wanted: impl Fn(&DynamicObject) -> bool,
    ) -> Result<Value> {
        let clusters = operator::api(self.client.clone(), "StoreCluster");
        wait_for(what, deadline, || async {
            let object = clusters.get(name).await?;
            let status = &object.data["status"];
            let is_current = status["observedGeneration"].as_i64() == object.metadata.generation;
            ensure!(is_current && wanted(&object), "{status}");
            Ok(Some(status.clone()))
        })
        .await
    }
}

async fn a_third_backup_prunes_the_first(world: &World) -> Result<()> {
    let succeeded = || async {
        let mut names: Vec<String> = world
            .backups()
            .await?
            .iter()
            .filter(|b| condition(b, "Succeeded", "True"))
            .map(DynamicObject::name_any)
            .collect();
        names.sort();
        anyhow::Ok(names)
    };
    let first_two = wait_for("two scheduled backups", 2 * MINUTE, || async {
        let names = succeeded().await?;
        ensure!(names.len() >= 2, "there are {names:?}");
        Ok(Some(names))
    })
    .await?;
    let first = &first_two[0];
    ensure!(
        first.starts_with("life-20"),
        "{first} is not named after its scheduled time"
    );
    let status = world.status("StoreBackup", first).await?;
    let path = status["location"]["path"].as_str();
    let path = path.context("the backup has no location")?;
    wait_for("a third backup, and the first gone", 2 * MINUTE, || async {
        let names = succeeded().await?;
        let newer = names.iter().any(|name| !first_two.contains(name));
        let left = world
            .backups()
            .await?
            .iter()
            .any(|backup| backup.name_any() == *first);
        ensure!(newer && !left, "there are {names:?}");
        Ok(Some(()))
    })
    .await?;
    let (node, folder) = backup_folder(world).await?;
    let files = world
        .cluster
        .node(&node)?
        .run(&["find", &folder, "-type", "f"])?;
    ensure!(
        !files.contains(path),
        "the file of {first} is still there: {files}"
    );
    ensure!(
        files.contains(".db"),
        "the files of the newer backups are missing: {files}"
    );
    Ok(())
}

/// The node and the directory of the backup volume.
async fn backup_folder(world: &World) -> Result<(String, String)> {
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(world.client.clone(), "default");
    let claim = claims.get("life-backup").await?;
    let node = claim.annotations()["volume.kubernetes.io/selected-node"].clone();
    let volume = claim.spec.and_then(|s| s.volume_name);
    let volume = volume.context("the claim is not bound")?;
    let volumes: Api<PersistentVolume> = Api::all(world.client.clone());
    let spec = volumes.get(&volume).await?.spec;
    let local = spec.and_then(|s| s.local);
    Ok((
        node,
        local.context("the volume is not a local volume")?.path,
    ))
}

async fn an_emptied_store_is_defragmented(world: &World) -> Result<()> {
    let mut kv = KvClient::new(world.connect("life").await?);
    for n in 0..100 {
        let value = format!("value {n}").into_bytes();
        put(&mut kv, &format!("keep/{n:03}"), value).await?;
    }
    fill(&kv, "fill", FILLED).await?;
    let request = DeleteRangeRequest {
        key: "fill/".into(),
        range_end: "fill0".into(),
        ..DeleteRangeRequest::default()
    };
    let deleted = kv.delete_range(request).await?.into_inner();
    ensure!(
        deleted.deleted == i64::from(FILLED),
        "{} keys were deleted",
        deleted.deleted
    );
    let revision = deleted
        .header
        .context("the response has no header")?
        .revision;
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    kv.compact(compaction).await?;
    let status = world
        .wait_status("life", "a defragmentation", 3 * MINUTE, |object| {
            object.data["status"]["lastDefragmentation"].is_object()
        })
        .await?;
    let last = &status["lastDefragmentation"];
    let before = last["beforeBytes"].as_i64();
    let after = last["afterBytes"].as_i64();
    let (before, after) = before.zip(after).context("the status lacks a size")?;
    ensure!(
        before >= 16 << 20 && after < before / 2,
        "the database went from {before} to {after} bytes"
    );
    let events: Api<Event> = Api::namespaced(world.client.clone(), "default");
    wait_for("the event Defragmented", MINUTE, || async {
        let received = events.list(&ListParams::default()).await?;
        let mut reasons = received.iter().map(|event| event.reason.as_deref());
        Ok(reasons.any(|r| r == Some("Defragmented")).then_some(()))
    })
    .await?;
    ensure!(
        count(&mut kv, "keep/", "keep0").await? == 100,
        "the defragmentation lost keys"
    );
    Ok(())
}

fn runs_with(store: &DynamicObject, quota_mib: i64) -> bool {
    condition(store, "Ready", "True") && store.data["status"]["sizes"]["quota"] == quota_mib << 20
}

async fn a_full_quota_shows_as_no_space_and_is_not_lowered(world: &World) -> Result<()> {
    world.patch(json!({ "quota": "8Mi" })).await?;
    let what = "the store runs with the lower quota";
    let runs_lower = |object: &DynamicObject| runs_with(object, 8);
    world
        .wait_status("life", what, 2 * MINUTE, runs_lower)
        .await?;
    let (kv, round) = (
        KvClient::new(world.connect("life").await?),
        AtomicU32::new(0),
    );
    fill(&kv, "live", 32).await?;
    // The operator ends the alarm for as long as a defragmentation makes room.
    let (refused, status) = wait_for("NOSPACE is visible", 2 * MINUTE, || async {
        let prefix = format!("more/{}", round.fetch_add(1, Ordering::Relaxed));
        let Err(refused) = fill(&kv, &prefix, 16).await else {
            bail!("the writes were accepted");
        };
        let object = world.kubectl("get storecluster life -o json")?;
        let object: DynamicObject = serde_json::from_str(&object)?;
        let status = object.data["status"].clone();
        let is_visible =
            condition(&object, "NoSpace", "True") && status["alarms"] == json!(["NOSPACE"]);
        Ok(is_visible.then_some((refused, status)))
    })
    .await?;
    ensure!(
        refused.to_string().contains("database space exceeded"),
        refused
    );
    let message = status["message"].as_str().unwrap_or_default();
    ensure!(message.contains("NOSPACE"), "kubectl shows {message:?}");

    world.patch(json!({ "quota": "4Mi" })).await?;
    world.wait_degraded("life", "is too small").await?;
    world.wait_status("life", what, MINUTE, runs_lower).await?;

    world.patch(json!({ "quota": "128Mi" })).await?;
    // The operator may end the alarm before it has restarted the member with the new quota.
    world
        .wait_status("life", "NOSPACE is disarmed", 2 * MINUTE, |object| {
            runs_with(object, 128) && condition(object, "NoSpace", "False")
        })
        .await?;
    wait_for("writes are accepted again", MINUTE, || async {
        put(&mut kv.clone(), "one/more", b"z".to_vec()).await?;
        Ok(Some(()))
    })
    .await
}

async fn a_restored_store_holds_the_same_at_a_later_revision(world: &World) -> Result<()> {
    let mut old = KvClient::new(world.connect("life").await?);
    let before = read_contents(&mut old).await?;
    addons::apply(&world.cluster.kubeconfig(0), ON_DEMAND)?;
    let taken = wait_for("the on-demand backup succeeds", 2 * MINUTE, || async {
        let backups = world.backups().await?;
        let ours = backups.into_iter().find(|b| b.name_any() == "by-hand");
        let ours = ours.context("the backup does not exist")?;
        ensure!(
            condition(&ours, "Succeeded", "True"),
            "{}",
            ours.data["status"]
        );
        Ok(Some(ours.data["status"].clone()))
    })
    .await?;
    let revision = taken["revision"].as_i64();
    let revision = revision.context("the backup has no revision")?;
    ensure!(
        revision >= before.revision,
        "{revision} is older than the store"
    );
    // A write after the backup must not appear in the restored store.
    put(&mut old, "after/backup", b"x".to_vec()).await?;

    addons::apply(&world.cluster.kubeconfig(0), RESTORED)?;
    operator::wait_cluster_ready(&world.client, "again", 3 * MINUTE).await?;
    let channel = world.connect("again").await?;
    let mut new = KvClient::new(channel.clone());
    let after = read_contents(&mut new).await?;
    ensure!(
        after.pairs == before.pairs,
        "the restored store holds other data"
    );
    ensure!(
        RESTORED_REVISIONS.contains(&after.revision),
        "the restored store is at {}, the backup at {revision}",
        after.revision
    );
    watch_is_compacted(channel, revision).await?;
    let status = world.status("StoreCluster", "again").await?;
    ensure!(status["restore"]["backupName"] == "by-hand", "{status}");
    let old_id = world.status("StoreCluster", "life").await?["clusterID"].clone();
    ensure!(
        status["clusterID"] != old_id,
        "the restored store has the old cluster ID"
    );
    Ok(())
}

/// A watch from a revision of the old store must be canceled as compacted.
async fn watch_is_compacted(channel: Channel, revision: i64) -> Result<()> {
    let create = WatchCreateRequest {
        key: "keep/".into(),
        range_end: "keep0".into(),
        start_revision: revision,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = futures::stream::iter([request]).chain(futures::stream::pending());
    let mut answers = WatchClient::new(channel)
        .watch(requests)
        .await?
        .into_inner();
    let compacted = async {
        while let Some(answer) = answers.message().await? {
            if answer.canceled || answer.compact_revision > 0 {
                return anyhow::Ok(answer.compact_revision);
            }
        }
        bail!("the stream ended")
    };
    let received = tokio::time::timeout(MINUTE, compacted).await;
    let at = received.context("the watch was not canceled")??;
    ensure!(at >= revision, "the compact revision is only {at}");
    Ok(())
}

async fn an_update_that_cannot_run_keeps_the_pod(world: &World) -> Result<()> {
    let pod = || world.kubectl("get pod life-0 -o jsonpath={.metadata.uid}");
    let before = pod()?;
    let cpu = |request: &str, limit: &str| json!({ "resources": { "requests": { "cpu": request }, "limits": { "cpu": limit } } });
    for (change, fragment) in [
        (
            json!({ "version": "9.9.9", "imagePullPolicy": "Never" }),
            "ErrImageNeverPull",
        ),
        (
            json!({ "version": format!("v{RELEASE}"), "nodeSelector": { "a": "b" } }),
            "cannot be scheduled",
        ),
        (
            json!({ "nodeSelector": null, "resources": { "requests": { "cpu": "900" } } }),
            "Insufficient cpu",
        ),
        (cpu("2", "1"), "less than or equal to"),
    ] {
        world.patch(change).await?;
        world.wait_degraded("life", fragment).await?;
        ensure!(
            pod()? == before,
            "the pod was replaced in spite of {fragment}"
        );
    }
    world.patch(cpu("50m", "2")).await?;
    world.kubectl("wait storecluster/life --for=condition=Ready --timeout=120s")?;
    ensure!(pod()? != before, "Ready was reported for the old pod");
    Ok(())
}

async fn a_retained_volume_wins_over_a_restore(world: &World) -> Result<()> {
    // The quota is invalid, which must not prevent `Retain` from taking effect.
    let retain = r#"{"spec":{"quota":"9Gi","storage":{"whenDeleted":"Retain"}}}"#;
    world.kubectl(&format!(
        "patch storecluster again --type=merge -p {retain}"
    ))?;
    let cluster_id = || world.kubectl("get storecluster again -o jsonpath={.status.clusterID}");
    let before = cluster_id()?;
    world.kubectl("delete storecluster again --timeout=120s")?;
    let other = RESTORED.replace("by-hand", "pruned");
    addons::apply(&world.cluster.kubeconfig(0), &other)?;
    world
        .wait_degraded("again", "holds an earlier store")
        .await?;
    world.kubectl(r#"patch storecluster again --type=merge -p {"spec":{"bootstrap":null}}"#)?;
    operator::wait_cluster_ready(&world.client, "again", 3 * MINUTE).await?;
    ensure!(cluster_id()? == before, "the store did not keep its data");
    Ok(())
}

fn a_store_is_scaled_by_the_admin_of_its_namespace(world: &World) -> Result<()> {
    world.kubectl("create rolebinding owner --clusterrole=admin --user=owner")?;
    world.kubectl("wait storecluster/life --for=condition=Ready")?;
    world.kubectl("--as=owner scale storecluster/life --replicas=3")?;
    world.kubectl(
        "wait storecluster/life --for=jsonpath={.status.readyReplicas}=3 --timeout=180s",
    )?;
    let table = world.kubectl("--as=owner get storecluster life")?;
    ensure!(
        ["True", "3/3", RELEASE]
            .iter()
            .all(|cell| table.contains(cell)),
        "{table}"
    );
    Ok(())
}

fn nothing_waits_for_an_uninstalled_operator(world: &World) -> Result<()> {
    let uninstall = ["uninstall", "ballast-operator", "-n", operator::NAMESPACE];
    addons::helm(&world.cluster.kubeconfig(0), &uninstall)?;
    world.kubectl("delete storeclusters,storebackups --all --timeout=60s")?;
    Ok(())
}

/// The API server enforces the CRD's CEL rules.
fn a_refused_spec_says_why(world: &World) -> Result<()> {
    for (spec, fragment) in [
        ("replicas: 10", "less than or equal to 9"),
        ("quota: 512MB", "such as 8Gi"),
        (
            "prefixQuotas: [{prefix: /a/*, size: 1Gi}]",
            "a whole segment",
        ),
        ("prefixQuotas: [{prefix: /*/, size: 1GB}]", "such as 8Gi"),
        ("security: {runAsUser: 7}", "must not change"),
        (
            "compaction: {mode: Revision, retention: 1h}",
            "a number in mode Revision",
        ),
        (
            "backup: {schedule: daily, storage: {pvc: {size: 1Gi}}}",
            "must have five cron fields",
        ),
        (
            "bootstrap: {restore: {backupRef: {name: x}}}",
            "must not be added after creation",
        ),
    ] {
        let patch = ["patch", "storecluster", "life", "--type=merge", "--patch"];
        let json = serde_yaml_ng::from_str::<Value>(&format!("spec: {{{spec}}}"))?.to_string();
        let arguments: Vec<&str> = patch.into_iter().chain([json.as_str()]).collect();
        let Err(refusal) = addons::kubectl(&world.cluster.kubeconfig(0), &arguments, "") else {
            bail!("{spec} was accepted");
        };
        let message = format!("{refusal:#}");
        ensure!(message.contains(fragment), "{spec}: {message}");
    }
    Ok(())
}

/// Writes `count` values of 100 KiB below a prefix, several at a time.
async fn fill(kv: &KvClient<Channel>, prefix: &str, count: i32) -> Result<()> {
    let puts = futures::stream::iter(0..count).map(|n| {
        let mut kv = kv.clone();
        let key = format!("{prefix}/{n:03}");
        async move { put(&mut kv, &key, noise()).await }
    });
    let done: Vec<Result<(), tonic::Status>> = puts.buffer_unordered(16).collect().await;
    done.into_iter().collect::<Result<(), _>>()?;
    Ok(())
}

/// 100 KiB of incompressible data.
fn noise() -> Vec<u8> {
    let mut value = vec![0; 100 << 10];
    rand::fill(value.as_mut_slice());
    value
}

async fn put(kv: &mut KvClient<Channel>, key: &str, value: Vec<u8>) -> Result<(), tonic::Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    };
    kv.put(request).await.map(|_| ())
}

async fn count(kv: &mut KvClient<Channel>, from: &str, to: &str) -> Result<i64> {
    let request = RangeRequest {
        key: from.to_owned().into(),
        range_end: to.to_owned().into(),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(kv.range(request).await?.into_inner().count)
}

/// Keys and values, and the revision they were read at.
struct Contents {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    revision: i64,
}

/// Reads all small values and a sample of the large ones, to stay below the message size limit.
async fn read_contents(kv: &mut KvClient<Channel>) -> Result<Contents> {
    let mut pairs = Vec::new();
    let mut revision = 0;
    for (from, to) in [
        ("keep/", "keep0"),
        ("one/", "one0"),
        ("after/", "after0"),
        ("live/000", "live/001"),
        ("live/016", "live/017"),
        ("live/031", "live/032"),
    ] {
        let request = RangeRequest {
            key: from.into(),
            range_end: to.into(),
            ..RangeRequest::default()
        };
        let answer = kv.range(request).await?.into_inner();
        revision = answer
            .header
            .context("the response has no header")?
            .revision;
        let found = answer.kvs.into_iter();
        pairs.extend(found.map(|kv| (kv.key.to_vec(), kv.value.to_vec())));
    }
    ensure!(pairs.len() >= 103, "only {} keys were found", pairs.len());
    Ok(Contents { pairs, revision })
}
