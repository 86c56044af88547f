//! Steps about a store's data: the samples, backups, full volumes, quota and defragmentation.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::host::{command, paths, tools};
use ballast_e2e::kubernetes::{addons, node, s3, sample};
use ballast_e2e::progress::Progress;
use futures::{StreamExt as _, TryStreamExt as _};
use serde_json::Value;
use tonic::transport::Channel;

use super::store::Store;
use super::world::{is, list, text, until};

const VALUES_PER_MIB: usize = 16;
/// The live data of the store that is defragmented. `BALLAST_LARGE_MIB` overrides it.
const LARGE_MIB: usize = 1024;
/// The disk that this store needs, in multiples of its live data. Each of three members has a
/// database and a log of one and a half times that size, and then the defragmented copy. The rest
/// is a margin.
const LARGE_DISK_FACTOR: usize = 13;
const BACKUP: &str = r"
apiVersion: ballast.dev/v1alpha1
kind: StoreBackup
metadata: {name: saved}
spec: {clusterRef: {name: store}}
";

pub(crate) fn create_minimal(store: &Store<'_>) -> Result<()> {
    let manifest = include_str!("../../../../docs/kubernetes/samples/minimal.yaml");
    ensure!(manifest.lines().count() <= 9);
    store.apply(manifest)?;
    store.settle()?;
    let row = store.kubectl("get stc --no-headers")?;
    store.say(row.trim());
    ensure!(row.contains("3/3") && is(&store.status()?, "Encrypted"));
    Ok(())
}

/// What `make up` ends with.
pub(crate) fn tenant(store: &Store<'_>) -> Result<()> {
    let world = store.world;
    world
        .runtime
        .block_on(sample::install(&world.cluster, &Progress::new()))?;
    let tenant = world.cluster.kubeconfig(sample::API_SERVER);
    addons::apply(
        &tenant,
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: greeting}",
    )?;
    let sample = Store::new(world, "default", sample::NAME);
    let stored = range(
        &sample,
        sample.connect()?,
        "/registry/configmaps/default",
        0,
    )?;
    ensure!(
        stored.kvs.iter().any(|kv| kv.key.ends_with(b"/greeting")),
        "the tenant's object is not in the store"
    );
    let status = sample.status()?;
    let nodes: BTreeSet<_> = list(&status["members"])
        .iter()
        .map(|m| text(&m["node"]))
        .collect();
    ensure!(nodes.len() == 2 && is(&status, "Encrypted"), "{status}");
    sample.wait_status("the sample archives", |status| is(status, "Archiving"))?;
    first_undelete(&sample)?;
    world
        .runtime
        .block_on(sample::wait_backup(&world.cluster))?;
    if world.guard.is_some() {
        // The sample is never idle, which would disturb later scenarios.
        world.cluster.process(sample::CONTROLLERS)?.kill()?;
        sample.kubectl("delete deployment/tenant-apiserver stc/sample --wait=false")?;
    }
    Ok(())
}

/// Runs the manual's example as it is written, with the variables that `make up` prints.
fn first_undelete(store: &Store<'_>) -> Result<()> {
    let cluster = &store.world.cluster;
    let tenant = cluster.kubeconfig(sample::API_SERVER);
    // A cluster of `make up` may have seen the example before.
    addons::kubectl(&tenant, &["delete", "ns/shop", "--ignore-not-found"], "")?;
    let folders = [paths::plugin_binary(), tools::path("kubectl")?].map(|it| it.with_file_name(""));
    let printed = command::stdout(
        Command::new("/bin/sh")
            .args(["-euc", &sample::first_undelete()?])
            .env("PATH", std::env::join_paths(folders)?)
            .env("KUBECONFIG", cluster.kubeconfig(0))
            .env("TENANT", tenant),
    )?;
    ensure!(
        printed.contains(r#"tea: "3""#) && printed.contains("ballast.dev/undeleted-from"),
        "the ConfigMap did not come back:\n{printed}"
    );
    Ok(())
}

/// The spec's field for backups to this bucket.
pub(crate) fn s3_backups(bucket: &str) -> String {
    format!(
        "backup: {{storage: {{s3: {{endpoint: '{}', bucket: {bucket}, credentialsSecretRef: {{name: {}}}}}}}}}",
        s3::ENDPOINT,
        s3::SECRET
    )
}

/// Takes the backup `saved`, and returns its revision.
pub(crate) fn back_up(store: &Store<'_>) -> Result<i64> {
    store.apply(BACKUP)?;
    until("the backup succeeds", || {
        let status = &store.get_custom("storebackups/saved")?["status"];
        ensure!(is(status, "Succeeded"), "{status}");
        status["revision"].as_i64().context("it has no revision")
    })
}

pub(crate) fn restore_from_s3(store: &Store<'_>) -> Result<()> {
    store.change(&s3_backups(s3::BUCKET))?;
    let revision = back_up(store)?;
    let restored = Store::new(store.world, store.namespace, "restored");
    restored.create("replicas: 3, bootstrap: {restore: {backupRef: {name: saved}}}")?;
    let then = range(store, store.connect()?, "writer", revision)?;
    let tls = restored.tls(&restored.credentials("client")?);
    for pod in restored.pods()? {
        let channel = restored.connect_to(text(&pod["status"]["podIP"]), Some(tls.clone()))?;
        let now = range(&restored, channel, "writer", 0)?;
        ensure!(
            then.count > 0 && then.kvs == now.kvs,
            "the {} keys of {} are not the {} that were saved",
            now.count,
            pod["metadata"]["name"],
            then.count
        );
        let (old, new) = then.header.zip(now.header).context("no header")?;
        // It follows the clock.
        ensure!(new.revision.to_string().len() == 14 && new.revision > old.revision);
        ensure!(new.cluster_id != old.cluster_id);
    }
    store
        .kubectl("delete stc/restored storebackup/saved --timeout=4m")
        .map(drop)
}

/// The directory of a member's volume, on its node.
pub(crate) fn volume_path(store: &Store<'_>, member: &Value) -> Result<String> {
    let claim = store.get(&format!(
        "persistentvolumeclaims/{}",
        text(&member["volume"])
    ))?;
    let volume = store.world.get(&format!(
        "/api/v1/persistentvolumes/{}",
        text(&claim["spec"]["volumeName"])
    ))?;
    Ok(text(&volume["spec"]["local"]["path"]).to_owned())
}

/// Leaves no free byte on the leader's volume, and writes until that member stops serving.
pub(crate) fn exhaust_volume(store: &Store<'_>) -> Result<()> {
    let (leader, channel) = (store.leader()?, store.connect()?);
    let path = &volume_path(store, &leader)?;
    let node = store.world.cluster.node(text(&leader["node"]))?;
    node.run(&["mountpoint", path])
        .context("the volume has no size limit")?;
    for shift in (12..=30).rev() {
        // Each size that still fits is taken; the others fail.
        let _ = node.run(&[
            "fallocate",
            &format!("--length={}", 1 << shift),
            &format!("{path}/filler-{shift}"),
        ]);
    }
    until("the member runs out of space", || {
        let written = fill(store, &channel, "fill", 2);
        let pod = store.get(&format!("pods/{}", text(&leader["name"])))?;
        ensure!(
            !is(&pod["status"], "Ready"),
            "it is ready; last write: {written:?}"
        );
        Ok(())
    })
}

pub(crate) fn full_volume(store: &Store<'_>) -> Result<()> {
    let leader = store.leader()?;
    exhaust_volume(store)?;
    store.patch("storage: {size: 2Gi}")?;
    // The quota grows with the volume, of which the filler still takes half.
    store.wait_status("all serve, and the lack of room is reported", |status| {
        status["readyReplicas"] == 3 && status["columns"]["status"] == "LowDiskSpace"
    })?;
    let path = volume_path(store, &leader)?;
    let node = store.world.cluster.node(text(&leader["node"]))?;
    node.run(&["find", &path, "-name", "filler-*", "-delete"])?;
    store.settle()?;
    store.member("id", text(&leader["id"])).map(drop)
}

/// Writes below each prefix until the store refuses with NOSPACE.
pub(crate) fn exhaust_quota(store: &Store<'_>, prefix: fn(usize) -> String) -> Result<()> {
    let channel = store.connect()?;
    for round in 0..200 {
        if let Err(error) = fill(store, &channel, &prefix(round), 1) {
            ensure!(error.to_string().contains("database space exceeded"), error);
            return Ok(());
        }
    }
    bail!("the store accepted 200 MiB")
}

/// History fills the quota, and the alarm ends without help.
pub(crate) fn no_space(store: &Store<'_>) -> Result<()> {
    exhaust_quota(store, |_| "same".to_owned())?;
    store.wait_status("NOSPACE ends", |status| {
        status["compactedRevision"].is_number() && list(&status["alarms"]).is_empty()
    })?;
    store.settle()
}

/// Creates a large store, a third of whose database is free.
pub(crate) fn create_fragmented(store: &Store<'_>) -> Result<()> {
    let mib = std::env::var("BALLAST_LARGE_MIB").map_or(Ok(LARGE_MIB), |mib| mib.parse())?;
    let disk_bytes = u64::try_from((LARGE_DISK_FACTOR * mib) << 20)?;
    node::ensure_room(store.world.cluster.state(), disk_bytes)?;

    store.create(
        "replicas: 3, storage: {size: 16Gi}, quota: 8Gi, defragmentation: {mode: Disabled}",
    )?;
    let channel = store.connect()?;
    for prefix in ["overwritten", "kept", "overwritten"] {
        fill(store, &channel, prefix, mib / 2)?;
    }
    let header = range(store, channel.clone(), "absent", 0)?.header;
    let revision = header.context("no header")?.revision;
    store.call(KvClient::new(channel).compact(pb::CompactionRequest {
        revision,
        physical: true,
    }))?;
    store.settle()
}

pub(crate) fn defragment(store: &Store<'_>) -> Result<()> {
    let leader = store.leader()?;
    store.patch("defragmentation: {mode: Automatic, minSize: 1Mi, minFreeRatioPercent: 15}")?;
    let is_done = |member: &Value| member["lastDefragmentationTime"].is_string();
    let status = store.wait_status("all members are defragmented", |status| {
        list(&status["members"]).iter().all(is_done)
    })?;
    let last = &status["lastDefragmentation"];
    store.say(&last.to_string());
    ensure!(last["member"] == leader["name"], "the leader was not last");
    ensure!(last["afterBytes"].as_i64() < last["beforeBytes"].as_i64());
    store.settle()
}

/// Reads all keys below `prefix/`.
pub(crate) fn range(
    store: &Store<'_>,
    channel: Channel,
    prefix: &str,
    revision: i64,
) -> Result<pb::RangeResponse> {
    let request = pb::RangeRequest {
        key: format!("{prefix}/").into(),
        range_end: format!("{prefix}0").into(),
        revision,
        ..Default::default()
    };
    Ok(store.call(
        KvClient::new(channel)
            .max_decoding_message_size(usize::MAX)
            .range(request),
    )?)
}

/// Writes incompressible values below `prefix/`.
pub(crate) fn fill(store: &Store<'_>, channel: &Channel, prefix: &str, mib: usize) -> Result<()> {
    // An unoptimised random number generator would take minutes for a gigabyte.
    let noise = File::open("/dev/urandom")?;
    let numbers = futures::stream::iter(0..mib * VALUES_PER_MIB).map(Ok);
    store
        .world
        .inside
        .block_on(numbers.try_for_each_concurrent(16, async |n| {
            let mut value = vec![0; (1 << 20) / VALUES_PER_MIB];
            (&noise).read_exact(&mut value)?;
            let request = pb::PutRequest {
                key: format!("{prefix}/{n}").into(),
                value: value.into(),
                ..Default::default()
            };
            KvClient::new(channel.clone()).put(request).await?;
            Ok(())
        }))
}
