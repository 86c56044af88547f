//! Steps for a store of the simplest kind: one member, plain text, backups on a claim.
//!
//! The steps drive the operator only through Kubernetes objects, as a user would. They use the
//! store's API only to write and verify data. Each builds on the data of the steps before it.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::watch_client::WatchClient;
use ballast_api::etcdserverpb::watch_request::RequestUnion;
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::kubernetes::{addons, operator};
use ballast_packaging::RELEASE;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::store::Store;
use super::world::{TIMEOUT, is, list, text, until};

/// A restored store starts at a revision that follows the clock, and has had 14 digits since 2024.
const RESTORED_REVISIONS: std::ops::Range<i64> = 10_i64.pow(13)..10_i64.pow(14);
/// Number of 100 KiB values to write and delete: enough to exceed `minSize`, 16 MiB.
const FILLED: i64 = 240;

/// Without its request, the member starves beside the API server of another scenario.
const STORE: &str = r#"
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata: {name: store}
spec:
  version: 0.7.0
  tls: {mode: Disabled}
  storage: {size: 1Gi}
  quota: 128Mi
  resources: {requests: {cpu: 200m}}
  backup:
    schedule: "@every 15s"
    retention: {count: 2}
    storage: {pvc: {size: 1Gi}}
  defragmentation: {minSize: 16Mi, minFreeRatioPercent: 50, minIntervalSeconds: 10}
"#;

const RESTORED: &str = r"
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata: {name: again}
spec:
  version: 0.7.0
  tls: {mode: Disabled}
  storage: {size: 1Gi}
  quota: 128Mi
  resources: {requests: {cpu: 200m}}
  bootstrap: {restore: {backupRef: {name: saved}, bumpRevision: 1000000000}}
";

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    store.apply(STORE)?;
    wait_ready(store)
}

/// A third backup prunes the first.
pub(crate) fn prune_backups(store: &Store<'_>) -> Result<()> {
    let first_two = until("two scheduled backups", || {
        let names = succeeded_backups(store)?;
        ensure!(names.len() >= 2, "there are {names:?}");
        Ok(names)
    })?;
    let first = &first_two[0];
    ensure!(
        first.starts_with("store-20"),
        "{first} is not named after its scheduled time"
    );
    let backup = store.get_custom(&format!("storebackups/{first}"))?;
    let path = backup["status"]["location"]["path"].as_str();
    let path = path.context("the backup has no location")?;

    until("a third backup, and the first gone", || {
        let names = succeeded_backups(store)?;
        let has_newer = names.iter().any(|name| !first_two.contains(name));
        let all = store.get_custom("storebackups")?;
        let is_first = |backup: &Value| backup["metadata"]["name"] == **first;
        ensure!(
            has_newer && !list(&all["items"]).iter().any(is_first),
            "there are {names:?}"
        );
        Ok(())
    })?;

    let files = files_on_the_backup_volume(store)?;
    ensure!(
        !files.contains(path),
        "the file of {first} is still there: {files}"
    );
    ensure!(
        files.contains(".db"),
        "the files of the newer backups are missing: {files}"
    );
    store.patch("backup: {suspend: true}")
}

/// Their names, oldest first.
fn succeeded_backups(store: &Store<'_>) -> Result<Vec<String>> {
    let backups = store.get_custom("storebackups")?;
    let mut names: Vec<String> = list(&backups["items"])
        .iter()
        .filter(|backup| is(&backup["status"], "Succeeded"))
        .map(|backup| text(&backup["metadata"]["name"]).to_owned())
        .collect();
    names.sort();
    Ok(names)
}

fn files_on_the_backup_volume(store: &Store<'_>) -> Result<String> {
    let claim = store.get("persistentvolumeclaims/store-backup")?;
    let node = text(&claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"]);
    let volume = claim["spec"]["volumeName"].as_str();
    let volume = volume.context("the claim is not bound")?;

    let world = store.world;
    let volume = world.get(&format!("/api/v1/persistentvolumes/{volume}"))?;
    let folder = volume["spec"]["local"]["path"].as_str();
    let folder = folder.context("the volume is not a local volume")?;
    world
        .cluster
        .node(node)?
        .run(&["find", folder, "-type", "f"])
}

/// An emptied store is defragmented.
pub(crate) fn defragment_when_emptied(store: &Store<'_>) -> Result<()> {
    let mut kv = KvClient::new(store.connect_with(None)?);
    for number in 0..100 {
        let value = format!("value {number}");
        store.call(kv.put(put(&format!("keep/{number:03}"), value)))?;
    }
    fill(store, &kv, "fill", FILLED)?;

    let deletion = store.call(kv.delete_range(pb::DeleteRangeRequest {
        key: "fill/".into(),
        range_end: "fill0".into(),
        prev_kv: false,
    }))?;
    let deleted = deletion.deleted;
    ensure!(deleted == FILLED, "{deleted} keys were deleted");
    let header = deletion.header.context("the response has no header")?;
    store.call(kv.compact(pb::CompactionRequest {
        revision: header.revision,
        physical: true,
    }))?;

    let status = store.wait_status("a defragmentation", |status| {
        status["lastDefragmentation"].is_object()
    })?;
    let last = &status["lastDefragmentation"];
    let sizes = last["beforeBytes"]
        .as_i64()
        .zip(last["afterBytes"].as_i64());
    let (before, after) = sizes.context("the status lacks a size")?;
    ensure!(
        before >= 16 << 20 && after < before / 2,
        "the database went from {before} to {after} bytes"
    );

    until("the event Defragmented", || {
        let events = store.get("events?fieldSelector=reason=Defragmented")?;
        ensure!(!list(&events["items"]).is_empty());
        Ok(())
    })?;
    let kept = store.call(kv.range(range("keep/", "keep0")))?;
    ensure!(kept.count == 100, "the defragmentation lost keys");
    Ok(())
}

/// A full quota shows as NOSPACE and is not lowered.
pub(crate) fn fill_quota(store: &Store<'_>) -> Result<()> {
    let runs_with = |status: &Value, quota_mib: i64| {
        is(status, "Ready") && status["sizes"]["quota"] == quota_mib << 20
    };
    let wait_for_lower_quota = || {
        store.wait_status("the store runs with the lower quota", |status| {
            runs_with(status, 8)
        })
    };
    store.patch("quota: 8Mi")?;
    wait_for_lower_quota()?;
    let mut kv = KvClient::new(store.connect_with(None)?);
    fill(store, &kv, "live", 32)?;

    // The operator ends the alarm for as long as a defragmentation makes room.
    let mut round = 0;
    let (refusal, status) = until("NOSPACE is visible", || {
        round += 1;
        let Err(refusal) = fill(store, &kv, &format!("more/{round}"), 16) else {
            bail!("the writes were accepted");
        };
        let status = store.status()?;
        ensure!(is(&status, "NoSpace") && status["alarms"] == json!(["NOSPACE"]));
        Ok((refusal, status))
    })?;
    ensure!(
        refusal.message().contains("database space exceeded"),
        refusal
    );
    let message = text(&status["message"]);
    ensure!(message.contains("NOSPACE"), "kubectl shows {message:?}");

    store.patch("quota: 4Mi")?;
    wait_degraded(store, "is too small")?;
    wait_for_lower_quota()?;

    // The operator may end the alarm before it has restarted the member with the new quota.
    store.patch("quota: 128Mi")?;
    store.wait_status("NOSPACE is disarmed", |status| {
        let has_space =
            |condition: &Value| condition["type"] == "NoSpace" && condition["status"] == "False";
        runs_with(status, 128) && list(&status["conditions"]).iter().any(has_space)
    })?;
    until("writes are accepted again", || {
        store.call(kv.put(put("one/more", "z")))?;
        Ok(())
    })
}

/// A restored store holds the same at a later revision.
pub(crate) fn restore_from_claim(store: &Store<'_>) -> Result<()> {
    let before = read_contents(store)?;
    let revision = super::data::back_up(store)?;
    ensure!(
        revision >= before.revision,
        "{revision} is older than the store"
    );
    // A write after the backup must not appear in the restored store.
    let mut kv = KvClient::new(store.connect_with(None)?);
    store.call(kv.put(put("after/backup", "x")))?;

    let restored = Store::new(store.world, store.namespace, "again");
    restored.apply(RESTORED)?;
    wait_ready(&restored)?;

    let after = read_contents(&restored)?;
    ensure!(
        after.pairs == before.pairs,
        "the restored store holds other data"
    );
    ensure!(
        RESTORED_REVISIONS.contains(&after.revision),
        "the restored store is at {}, the backup at {revision}",
        after.revision
    );
    expect_compacted_watch(&restored, revision)?;

    let status = restored.status()?;
    ensure!(status["restore"]["backupName"] == "saved", "{status}");
    ensure!(
        status["clusterID"] != store.status()?["clusterID"],
        "the restored store has the old cluster ID"
    );
    Ok(())
}

/// A watch from a revision of the old store must be canceled as compacted.
fn expect_compacted_watch(store: &Store<'_>, revision: i64) -> Result<()> {
    let create = pb::WatchCreateRequest {
        key: "keep/".into(),
        range_end: "keep0".into(),
        start_revision: revision,
        ..Default::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
    let mut client = WatchClient::new(store.connect_with(None)?);
    let mut responses = store.call(client.watch(requests))?;

    let canceled = async {
        while let Some(response) = responses.message().await? {
            if response.canceled || response.compact_revision > 0 {
                return Ok(response.compact_revision);
            }
        }
        bail!("the stream ended")
    };
    let in_time = async { tokio::time::timeout(TIMEOUT, canceled).await };
    let compacted = store.world.inside.block_on(in_time);
    let compacted = compacted.context("the watch was not canceled")??;
    ensure!(
        compacted >= revision,
        "the compact revision is only {compacted}"
    );
    Ok(())
}

/// An update that cannot run keeps the pod.
pub(crate) fn updates_that_cannot_run(store: &Store<'_>) -> Result<()> {
    let pod = || anyhow::Ok(store.get("pods/store-0")?["metadata"]["uid"].take());
    let before = pod()?;

    let on_no_node = format!("version: v{RELEASE}, nodeSelector: {{a: b}}");
    for (change, cause) in [
        (
            "version: 9.9.9, imagePullPolicy: Never",
            "ErrImageNeverPull",
        ),
        (&on_no_node, "cannot be scheduled"),
        (
            "nodeSelector: null, resources: {requests: {cpu: '900'}}",
            "Insufficient cpu",
        ),
        (
            "resources: {requests: {cpu: '2'}, limits: {cpu: '1'}}",
            "less than or equal to",
        ),
    ] {
        store.patch(change)?;
        wait_degraded(store, cause)?;
        ensure!(pod()? == before, "the pod was replaced in spite of {cause}");
    }

    store.patch("resources: {requests: {cpu: 50m}, limits: {cpu: '2'}}")?;
    store.kubectl("wait storecluster/store --for=condition=Ready --timeout=120s")?;
    ensure!(pod()? != before, "Ready was reported for the old pod");
    Ok(())
}

/// A retained volume wins over a restore.
pub(crate) fn retain_volume(store: &Store<'_>) -> Result<()> {
    let restored = Store::new(store.world, store.namespace, "again");
    // The quota is invalid, which must not prevent `Retain` from taking effect.
    restored.patch("quota: 9Gi, storage: {whenDeleted: Retain}")?;
    let before = restored.status()?["clusterID"].take();
    restored.kubectl("delete storecluster again --timeout=120s")?;

    restored.apply(&RESTORED.replace("saved", "pruned"))?;
    wait_degraded(&restored, "holds an earlier store")?;

    restored.patch("bootstrap: null")?;
    wait_ready(&restored)?;
    ensure!(
        restored.status()?["clusterID"] == before,
        "the store did not keep its data"
    );
    Ok(())
}

/// A refused spec says why. The API server enforces the CRD's CEL rules.
pub(crate) fn refused_specs(store: &Store<'_>) -> Result<()> {
    for (spec, cause) in [
        ("replicas: 10", "less than or equal to 9"),
        ("quota: 512MB", "such as 8Gi"),
        (
            "prefixQuotas: [{prefix: /a/*, size: 1Gi}]",
            "a whole segment",
        ),
        ("prefixQuotas: [{prefix: /*/, size: 1GB}]", "should match"),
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
        let Err(refusal) = store.patch(spec) else {
            bail!("{spec} was accepted");
        };
        let message = format!("{refusal:#}");
        ensure!(message.contains(cause), "{spec}: {message}");
    }
    Ok(())
}

/// A store is scaled by the admin of its namespace.
pub(crate) fn scale_as_admin(store: &Store<'_>) -> Result<()> {
    store.kubectl("create rolebinding owner --clusterrole=admin --user=owner")?;
    wait_ready(store)?;

    store.kubectl("--as=owner scale storecluster/store --replicas=3")?;
    store.wait_status("three members are ready", |status| {
        is(status, "Ready") && status["readyReplicas"] == 3
    })?;

    let table = store.kubectl("--as=owner get storecluster store")?;
    let cells = ["True", "3/3", RELEASE];
    ensure!(cells.iter().all(|cell| table.contains(cell)), "{table}");
    Ok(())
}

/// Nothing waits for an uninstalled operator. The step installs it again, for later scenarios.
pub(crate) fn uninstall(store: &Store<'_>) -> Result<()> {
    super::data::back_up(store)?;

    let world = store.world;
    let uninstall = ["uninstall", "ballast-operator", "-n", operator::NAMESPACE];
    addons::helm(&world.cluster.kubeconfig(0), &uninstall)?;
    let deleted = store.kubectl("delete storeclusters,storebackups --all --timeout=60s");

    let install = operator::install_chart(&world.cluster);
    world.runtime.block_on(install)?;
    deleted.map(drop)
}

fn wait_ready(store: &Store<'_>) -> Result<()> {
    let is_ready = |status: &Value| is(status, "Ready");
    store.wait_status("the store is ready", is_ready).map(drop)
}

/// Waits until the store is Degraded, with a message that contains `cause`.
fn wait_degraded(store: &Store<'_>, cause: &str) -> Result<()> {
    let names_cause =
        |status: &Value| is(status, "Degraded") && text(&status["message"]).contains(cause);
    store.wait_status(cause, names_cause).map(drop)
}

/// Writes `count` incompressible values of 100 KiB below a prefix, several at a time.
fn fill(store: &Store<'_>, kv: &KvClient<Channel>, prefix: &str, count: i64) -> tonic::Result<()> {
    let puts = stream::iter(0..count).map(|number| async move {
        let mut noise = vec![0_u8; 100 << 10];
        rand::fill(noise.as_mut_slice());
        let request = put(&format!("{prefix}/{number:03}"), noise);
        kv.clone().put(request).await.map(drop)
    });
    let all = puts.buffer_unordered(16).try_collect();
    store.world.inside.block_on(all)
}

fn put(key: &str, value: impl Into<Vec<u8>>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.into().into(),
        ..Default::default()
    }
}

fn range(from: &'static str, to: &'static str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: from.into(),
        range_end: to.into(),
        ..Default::default()
    }
}

/// Keys and values, and the revision they were read at.
#[derive(Default)]
struct Contents {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    revision: i64,
}

/// Reads all small values and a sample of the large ones, to stay below the message size limit.
fn read_contents(store: &Store<'_>) -> Result<Contents> {
    let mut kv = KvClient::new(store.connect_with(None)?);
    let mut contents = Contents::default();
    for (from, to) in [
        ("keep/", "keep0"),
        ("one/", "one0"),
        ("after/", "after0"),
        ("live/000", "live/001"),
        ("live/016", "live/017"),
        ("live/031", "live/032"),
    ] {
        let response = store.call(kv.range(range(from, to)))?;
        let header = response.header.context("the response has no header")?;
        contents.revision = header.revision;
        for pair in response.kvs {
            contents.pairs.push((pair.key.into(), pair.value.into()));
        }
    }

    let count = contents.pairs.len();
    ensure!(count >= 103, "only {count} keys were found");
    Ok(contents)
}
