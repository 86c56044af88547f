//! Restores stores in place and recovers them from a lost quorum, through the plugin.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, maintenance_client::MaintenanceClient};
use ballast_e2e::host::process::{Process, Program};
use ballast_e2e::host::tools;
use ballast_e2e::kubernetes::{s3, sample};
use ballast_e2e::suites::is_long;
use ballast_e2e::wait::now;
use futures::StreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::runtime::{WatchStreamExt as _, reflector, watcher};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};

use super::advice;
use super::archive::{archived, expect_value};
use super::data::{range, s3_backups};
use super::load::{self, Load};
use super::store::Store;
use super::world::{is, list, text, until};

const TENANT_MIB: usize = 100;
const OBJECTS_PER_MIB: usize = 4;
const OUTAGE_MAX: Duration = Duration::from_secs(45);
const RESTORE_MAX: Duration = Duration::from_mins(3);
const STALE_CACHE_MAX: Duration = Duration::from_mins(1);
const RECOVERY_MAX: Duration = Duration::from_mins(2);

/// The resource version of each ConfigMap of the tenant's default namespace.
type Versions = BTreeMap<String, String>;

/// Runs a command that makes a StoreRestore, and returns that object when it is done.
fn carry_out(store: &Store<'_>, line: &str) -> Result<Value> {
    let output = store.plugin(&format!("{line} --yes --timeout=5m -o json"))?;
    Ok(serde_json::from_str(&output)?)
}

pub(super) fn expect_refusal(result: Result<String>, fragment: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("no {fragment:?}"))?;
    ensure!(format!("{error:#}").contains(fragment), "{error:#}");
    Ok(())
}

fn expect_phase(store: &Store<'_>, name: &str, phase: &str) -> Result<()> {
    until(phase, || {
        let status = &store.get_custom(&format!("storerestores/{name}"))?["status"];
        ensure!(status["phase"] == phase, "{status}");
        store.say(&format!("{phase}: {}", text(&status["message"])));
        Ok(())
    })
}

fn manifest(name: &str, spec: &Value) -> String {
    let (version, metadata) = ("ballast.dev/v1alpha1", json!({ "name": name }));
    json!({ "apiVersion": version, "kind": "StoreRestore", "metadata": metadata, "spec": spec })
        .to_string()
}

/// Prints a time. Only the long run, which has the machine to itself, holds it to its bound.
pub(super) fn report(store: &Store<'_>, what: &str, time: Duration, bound: Duration) -> Result<()> {
    let line = format!("{what}: {time:.1?}, of at most {bound:?}");
    store.say(&line);
    ensure!(time <= bound || !is_long(), line);
    Ok(())
}

/// Of the roles that Kubernetes aggregates, only `admin` may replace a store's data.
pub(crate) fn rights(store: &Store<'_>) -> Result<()> {
    for role in ["view", "edit", "admin"] {
        store.kubectl(&format!(
            "create rolebinding {role} --clusterrole={role} --user={role}"
        ))?;
    }
    let may = |role: &str, verb: &str| store.kubectl(&format!("auth can-i {verb} --as={role}"));
    until("admin may", || may("admin", "create storerestores"))?;
    for role in ["view", "edit"] {
        until("the role is bound", || may(role, "get storeclusters"))?;
        ensure!(may(role, "create storerestores").is_err(), "{role} may");
    }
    Ok(())
}

/// Mistakes and an abort cost nothing, a rollback works, and its manifest works only once.
pub(crate) fn roll_back_once(store: &Store<'_>) -> Result<()> {
    let time = archived(store, "before")?;
    archived(store, "after")?;
    let line = format!("restore store --in-place --at {time}");
    let containers = store.containers()?;
    expect_refusal(store.plugin(&line), "add --yes")?;
    let early = "2021-01-01T00:00:00Z";
    let too_early = format!("restore store --in-place --at {early} --yes");
    expect_refusal(store.plugin(&too_early), "before the oldest point")?;
    let spec = json!({
        "clusterRef": { "name": store.name },
        "replacesClusterID": store.status()?["clusterID"],
        "source": { "archive": { "time": early } },
    });
    store.apply(&manifest("too-early", &spec))?;
    expect_phase(store, "too-early", "Failed")?;
    ensure!(store.containers()? == containers, "a member was stopped");

    store.plugin(&format!("{line} --yes --wait=false"))?;
    let aborted = store.plugin("restore store --in-place --abort")?;
    ensure!(aborted.contains("Aborted"), aborted);
    expect_value(store, "after")?;

    store.plugin(&format!("{line} --yes --wait=false"))?;
    store.say(store.plugin(&format!("{line} --timeout=5m"))?.trim());
    expect_value(store, "before")?;
    let done = store.get_custom("storerestores/store-restore-2")?;
    store.apply(&manifest("again", &done["spec"]))?;
    expect_phase(store, "again", "Rejected")
}

/// Deletes the members' volumes, and returns when the operator reports the outage.
pub(crate) fn lose_volumes(store: &Store<'_>, members: &[Value]) -> Result<()> {
    // Otherwise the operator would save the store between the deletions.
    store.patch("paused: true")?;
    store.wait_status("the pause", |_| true)?;
    let names = |m: &Value| format!("pvc/{} pod/{}", text(&m["volume"]), text(&m["name"]));
    let names: Vec<String> = members.iter().map(names).collect();
    store.kubectl(&format!("delete --grace-period=1 {}", names.join(" ")))?;
    store.patch("paused: false")?;
    let status = store.wait_status("the outage", |status| {
        is(status, "Degraded") && !is(status, "Ready")
    })?;
    store.say(text(&status["message"]));
    Ok(())
}

/// Three members, and an archive with the default settings.
pub(crate) fn fields() -> String {
    let backup = s3_backups(s3::BUCKET).replacen('{', "{archive: {}, ", 1);
    format!("replicas: 3, quota: 45%, {backup}")
}

pub(crate) fn create(store: &Store<'_>) -> Result<()> {
    store.create(&fields())?;
    store.wait_status("the archive is current", |status| is(status, "Archiving"))?;
    Ok(())
}

/// The leader and a follower lose their volumes under load.
pub(crate) fn recover(store: &Store<'_>) -> Result<()> {
    let load = Load::start(store, 200)?;
    load.first_after(2000)?;
    expect_refusal(store.plugin("recover store --yes"), "has a quorum")?;
    let survivor = store.member("role", "Follower")?;
    let mut lost = list(&store.status()?["members"]).to_vec();
    lost.retain(|member| member["name"] != survivor["name"]);
    lose_volumes(store, &lost)?;

    let pod = store.get(&format!("pods/{}", text(&survivor["name"])))?;
    let tls = store.tls(&store.credentials("client")?);
    let channel = store.connect_to(text(&pod["status"]["podIP"]), Some(tls))?;
    let status = store.call(MaintenanceClient::new(channel).status(pb::StatusRequest {}))?;
    let in_survivor = status.header.context("no header")?.revision;
    let state = store.get("pods/store-archive:2381/proxy/state")?;
    let in_archive = state["revision"].as_i64().context("no revision")?;

    let start = now();
    let advised = advice::in_status(store, "ballast recover")?;
    let done = carry_out(store, advised.trim_start_matches("ballast "))?;
    let whole = start.elapsed();
    let restored = &done["status"]["restored"];
    store.say(&done["status"].to_string());
    let stated = restored["revision"].as_i64().context("no revision")?;
    let floor = restored["startRevision"].as_i64().context("no start")?;
    let serves = load.first_after(floor)?.time - start;
    let writes = load.writes();
    drop(load);

    let found = range(store, store.connect()?, load::PREFIX, 0)?.kvs;
    let found: BTreeMap<_, _> = (found.iter().map(|kv| (&kv.key[..], kv.mod_revision))).collect();
    let measured = found.values().copied().filter(|it| *it < floor).max();
    ensure!(
        measured == Some(stated) && stated >= in_survivor.max(in_archive),
        "{stated} is stated and {measured:?} measured; the survivor had {in_survivor}, and the \
         archive {in_archive}"
    );
    let (gone, kept): (Vec<_>, Vec<_>) =
        (writes.iter()).partition(|write| write.revision > stated && write.revision < floor);
    for write in &kept {
        let revision = found.get(write.key.as_bytes());
        ensure!(revision == Some(&write.revision), "{} is lost", write.key);
    }
    store.say(&format!(
        "revision {stated}: the survivor had {in_survivor}, the archive {in_archive}; {} \
         acknowledged writes are there, and {} were in neither; three members after {whole:.1?}",
        kept.len(),
        gone.len()
    ));
    report(store, "the store serves", serves, RECOVERY_MAX)
}

/// A running kube-apiserver, its informer and its Secret outlast three rollbacks, and a controller
/// manager outlasts none.
pub(crate) fn roll_back_tenant(scenario: &Store<'_>) -> Result<()> {
    // The sample API server runs in the default namespace.
    let store = &Store::new(scenario.world, "default", "store");
    let result = create(store)
        .and_then(|()| roll_back_thrice(store))
        .with_context(|| store.describe());
    store.kubectl("delete deployment/tenant-apiserver --ignore-not-found")?;
    store.delete_with_volumes()?;
    store.kubectl("delete storerestores --all")?;
    result
}

fn roll_back_thrice(store: &Store<'_>) -> Result<()> {
    let (cluster, runtime) = (&store.world.cluster, &store.world.runtime);
    runtime.block_on(sample::start_tenant(cluster, store.name, &[]))?;
    let client = runtime.block_on(cluster.client(sample::API_SERVER))?;
    runtime.block_on(fill(&client))?;
    let maps = Api::<ConfigMap>::namespaced(client, "default");
    let (informer, cache) = reflector::store();
    let events = watcher(maps.clone(), watcher::Config::default().any_semantic());
    let events = reflector(cache, events).default_backoff();
    let informing = runtime.spawn(events.for_each(async |_| ()));
    let caches_equal = |wanted: &Versions| {
        until("the caches equal the store", || {
            let listed = runtime.block_on(maps.list(&ListParams::default().match_any()))?;
            let listed = versions(listed.iter());
            let informed = versions(informer.state().iter().map(AsRef::as_ref));
            ensure!(listed == *wanted, "{listed:?} is cached, not {wanted:?}");
            ensure!(informed == *wanted, "the informer has {informed:?}");
            Ok(())
        })
    };
    let fixed = || {
        let pods = store.get("pods?labelSelector=app=tenant-apiserver")?;
        let container = &pods["items"][0]["status"]["containerStatuses"][0]["containerID"];
        ensure!(container.is_string(), "{pods}");
        Ok((container.clone(), store.get("secrets/store-client")?))
    };
    let (before, load) = (fixed()?, Load::start(store, 20)?);

    for round in ["first", "second", "third"] {
        for name in ["changed", "deleted"] {
            write(store, &maps, name, round)?;
        }
        let wanted = stored(store)?;
        let time = archived(store, round)?;
        for name in ["changed", "created"] {
            write(store, &maps, name, "a mistake")?;
        }
        runtime.block_on(maps.delete("deleted", &DeleteParams::default()))?;
        caches_equal(&stored(store)?)?;
        let controllers = start_leading_controllers(store, round)?;

        let start = now();
        let line = format!("restore store --in-place --at {time}");
        store.plugin(&format!("{line} --yes --wait=false"))?;
        let (done, equal_at) = std::thread::scope(|scope| {
            let equal = scope.spawn(|| caches_equal(&wanted).map(|()| now()));
            let done = carry_out(store, &line).map(|done| (done, start.elapsed()));
            (done, equal.join().expect("it does not panic"))
        });
        let (done, whole) = done?;
        let floor = done["status"]["restored"]["startRevision"].as_i64();
        let back = load.first_after(floor.context("no start")?)?.time;
        ensure!(stored(store)? == wanted, "the store has other objects");
        caches_equal(&wanted)?;
        ensure!(fixed()? == before, "the API server or its Secret changed");
        ensure!(
            !controllers.alive(),
            "a controller has outlived the restore"
        );
        let sizes = &store.status()?["sizes"];
        store.say(&format!("the {round} rollback, of {sizes}"));
        ensure!(sizes["dbSizeInUse"].as_u64() >= Some((TENANT_MIB as u64) << 20));
        report(store, "outage", load.longest_gap(start), OUTAGE_MAX)?;
        report(store, "whole restore", whole, RESTORE_MAX)?;
        report(store, "stale caches", equal_at? - back, STALE_CACHE_MAX)?;
    }
    informing.abort();
    undelete_after_rollback(store, &maps)
}

/// Starts a controller manager with Kubernetes' default leader election, and waits until it leads.
fn start_leading_controllers(store: &Store<'_>, lease: &str) -> Result<Process> {
    let (cluster, runtime) = (&store.world.cluster, &store.world.runtime);
    let kubeconfig = cluster.kubeconfig(sample::API_SERVER);
    let name = format!("{lease}-controllers");
    // This controller has nothing to do without nodes.
    let process = Program::new(&name, tools::path("kube-controller-manager")?)
        .argument(format!("--kubeconfig={}", kubeconfig.display()))
        .argument(format!("--leader-elect-resource-name={lease}"))
        .arguments(["--secure-port=0", "--controllers=ttl-controller"])
        .start(cluster.state())?;

    let client = runtime.block_on(cluster.client(sample::API_SERVER))?;
    let leases = Api::<Lease>::namespaced(client, "kube-system");
    until("the controller manager leads", || {
        Ok(runtime.block_on(leases.get(lease))?)
    })?;
    process.check()?;
    Ok(process)
}

/// The archive has three deletions of this object, each undone by a rollback. The fourth counts.
fn undelete_after_rollback(store: &Store<'_>, maps: &Api<ConfigMap>) -> Result<()> {
    let (cluster, runtime) = (&store.world.cluster, &store.world.runtime);
    runtime.block_on(maps.delete("deleted", &DeleteParams::default()))?;
    let third = store.get_custom("storerestores/store-restore-3")?;
    let floor = third["status"]["restored"]["startRevision"].as_i64();
    let into = cluster.kubeconfig(sample::API_SERVER);
    let line = format!(
        "undelete store default/cm/deleted --into {}",
        into.display()
    );
    let result: Value = serde_json::from_str(&store.plugin(&format!("{line} --yes -o json"))?)?;
    let at: i64 = text(&result["at"])
        .trim_start_matches("revision:")
        .parse()?;
    ensure!(
        at >= floor.context("no start")?,
        "it took an earlier deletion: {result}"
    );
    let back = runtime.block_on(maps.get("deleted"))?;
    ensure!(back.data.is_some_and(|data| data["value"] == "third"));
    Ok(())
}

/// Creates incompressible objects, in a namespace that the checks do not list.
async fn fill(client: &Client) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-public");
    let mut noise = File::open("/dev/urandom")?;
    for number in 0..TENANT_MIB * OBJECTS_PER_MIB {
        let mut bytes = vec![0; (1 << 20) / OBJECTS_PER_MIB];
        noise.read_exact(&mut bytes)?;
        let mut map = ConfigMap {
            binary_data: Some([("noise".to_owned(), ByteString(bytes))].into()),
            ..ConfigMap::default()
        };
        map.metadata.name = Some(format!("noise-{number}"));
        maps.create(&PostParams::default(), &map).await?;
    }
    Ok(())
}

fn write(store: &Store<'_>, maps: &Api<ConfigMap>, name: &str, value: &str) -> Result<()> {
    let patch = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name },
        "data": { "value": value },
    }));
    let (runtime, params) = (&store.world.runtime, PatchParams::apply("test"));
    until("the tenant writes", || {
        Ok(runtime.block_on(maps.patch(name, &params, &patch))?)
    })
    .map(drop)
}

fn versions<'a>(maps: impl Iterator<Item = &'a ConfigMap>) -> Versions {
    maps.map(|map| (map.name_any(), map.resource_version().unwrap_or_default()))
        .collect()
}

/// What the store itself holds.
fn stored(store: &Store<'_>) -> Result<Versions> {
    const FOLDER: &str = "/registry/configmaps/default";
    let found = until("a read", || range(store, store.connect()?, FOLDER, 0))?;
    let versions = found.kvs.iter().map(|kv| {
        let name = String::from_utf8_lossy(&kv.key[FOLDER.len() + 1..]);
        (name.into_owned(), kv.mod_revision.to_string())
    });
    Ok(versions.collect())
}
