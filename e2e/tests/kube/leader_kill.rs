//! Kills the leader of three members under a kube-apiserver, during a rollout of 200 pods.
//!
//! Objects are stored as JSON, so the API server's responses can be compared with each member's
//! data field by field. Every list must equal the store at the list's revision. A watch opened
//! before the kill must deliver each change in the store's history once and in order.
//!
//! There is no node: the test marks pods ready, as a kubelet would.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::event::EventType;
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::kubernetes::control_plane::{store_address, store_name};
use ballast_e2e::kubernetes::{addons, forward};
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::Client as Store;
use ballast_e2e::wait::{now, wait_for};
use futures::StreamExt as _;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Pod, ServiceAccount};
use kube::Client;
use kube::api::{Api, Patch, PatchParams, WatchEvent};
use pb::watch_request::RequestUnion;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};

const BUDGET: Duration = Duration::from_mins(6);
const MEMBERS: u16 = 3;
const REPLICAS: i32 = 200;
/// The leader is killed when this many pods of the second version exist.
const KILL_AT: usize = 60;
const ROLLOUT_TIMEOUT: Duration = Duration::from_mins(2);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Pods that are made ready at the same time.
const CONCURRENT_UPDATES: usize = 8;

const PODS: &str = "/api/v1/namespaces/default/pods";
const PODS_STORED: &str = "pods/default/";
/// The kinds to compare: each one's API path and its key prefix below `/registry/`.
const KINDS: [(&str, &str); 9] = [
    ("/api/v1/pods", "pods/"),
    ("/apis/apps/v1/replicasets", "replicasets/"),
    ("/apis/apps/v1/deployments", "deployments/"),
    ("/api/v1/events", "events/"),
    ("/api/v1/namespaces", "namespaces/"),
    ("/api/v1/serviceaccounts", "serviceaccounts/"),
    ("/api/v1/configmaps", "configmaps/"),
    ("/api/v1/services", "services/specs/"),
    (
        "/apis/rbac.authorization.k8s.io/v1/clusterroles",
        "clusterroles/",
    ),
];

const WORKLOAD: &str = r"
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: default}
spec:
  replicas: 200
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web, version: v1}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: web, image: ballast.dev/e2e/web:1}]
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_and_watches_stay_correct_when_the_leader_is_killed_during_a_rollout() -> Result<()> {
    let _guard = Guard("members".to_owned());
    tokio::time::timeout(BUDGET, run())
        .await
        .context("the test exceeded its time limit")?
}

async fn run() -> Result<()> {
    let mut options = Options::api_only("members", 1)?;
    options.store_members = MEMBERS;
    options.api_flags = vec![
        "--storage-media-type=application/json".to_owned(),
        // The whole history is read at the end.
        "--etcd-compaction-interval=0".to_owned(),
    ];
    let cluster = Cluster::up(options, &Progress::new()).await?;
    let stores = member_clients(&cluster)?;
    cluster.start_controllers(&["--kube-api-qps=100", "--kube-api-burst=200"])?;
    let client = cluster.client(0).await?;
    let accounts: Api<ServiceAccount> = Api::namespaced(client.clone(), "default");
    wait_for("the default ServiceAccount", TIMEOUT, || async {
        Ok(accounts.get_opt("default").await?.map(|_| ()))
    })
    .await?;

    let start_revision = list(&client, PODS, "").await?.revision;
    let (new_pods, pods_to_be_ready) = unbounded_channel();
    let received = Arc::new(Received::default());
    let watching = tokio::spawn({
        let watch = watch_pods(
            client.clone(),
            start_revision,
            Arc::clone(&received),
            new_pods,
        );
        async move { say(&format!("the watch ended: {:?}", watch.await)) }
    });
    let kubelet = tokio::spawn(make_ready(client.clone(), pods_to_be_ready));

    addons::apply(&cluster.kubeconfig(0), WORKLOAD)?;
    rolled_out(&client, "v1").await?;
    roll_out_second(&client).await?;
    let count = || received.count(|change| change.is_new("v2"));
    wait_for("the rollout is under way", ROLLOUT_TIMEOUT, || async {
        Ok((count() >= KILL_AT).then_some(()))
    })
    .await?;
    let leader = leader(&stores).await?;
    let pods_at_kill = count();
    cluster.process(&store_name(leader))?.kill()?;
    let killed = now();
    let others: Vec<usize> = (0..stores.len())
        .filter(|&index| index != usize::from(leader))
        .collect();
    wait_for("the rollout continues", TIMEOUT, || async {
        Ok((count() > pods_at_kill).then_some(()))
    })
    .await?;
    let stalled = killed.elapsed();
    // Lists must also be consistent in the middle of the rollout.
    compare(&client, &stores, &others, &KINDS[..1]).await?;
    rolled_out(&client, "v2").await?;
    let took = killed.elapsed();
    compare(&client, &stores, &others, &KINDS).await?;

    cluster.restart_store_member(leader)?;
    let all: Vec<usize> = (0..stores.len()).collect();
    compare(&client, &stores, &all, &KINDS).await?;
    equal_hashes(&stores).await?;
    let changes = check_watch(&stores[usize::from(leader)], start_revision, &received).await?;
    ensure!(!watching.is_finished(), "the watch ended");
    watching.abort();
    kubelet.abort();
    say(&format!(
        "the leader was killed with {pods_at_kill} new pods; the next came after {stalled:?}, the \
         last after {took:?}; the watch delivered {changes} changes and resumed {} times",
        received.resumed()
    ));
    Ok(())
}

/// Returns a client for each member, through ports forwarded into the cluster's namespace.
fn member_clients(cluster: &Cluster) -> Result<Vec<Store>> {
    (0..MEMBERS)
        .map(|index| {
            let name = format!("door-{}", store_name(index));
            let to = store_address(index);
            let (_, address) = forward::start(cluster.state(), &name, cluster.namespace(), to)?;
            Store::at(&address.to_string())
        })
        .collect()
}

/// Returns the leader's index.
async fn leader(stores: &[Store]) -> Result<u16> {
    wait_for("a leader", TIMEOUT, || async {
        for (index, store) in (0..).zip(stores) {
            let mut maintenance = store.maintenance.clone();
            let status = maintenance.status(pb::StatusRequest {}).await?.into_inner();
            if status.leader == status.header.context("no header")?.member_id {
                return Ok(Some(index));
            }
        }
        Ok(None)
    })
    .await
}

// The rollout.

async fn roll_out_second(client: &Client) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    let labels = json!({ "app": "web", "version": "v2" });
    let patch = json!({ "spec": { "template": { "metadata": { "labels": labels } } } });
    let patch = Patch::Merge(patch);
    deployments
        .patch("web", &PatchParams::default(), &patch)
        .await?;
    Ok(())
}

/// Waits until all replicas are ready and of this version.
async fn rolled_out(client: &Client, version: &str) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(client.clone(), "default");
    wait_for(
        &format!("{version} is rolled out"),
        ROLLOUT_TIMEOUT,
        || async {
            let deployment = deployments.get("web").await?;
            let status = deployment.status.unwrap_or_default();
            ensure!(
                status.observed_generation == deployment.metadata.generation
                    && status.updated_replicas == Some(REPLICAS)
                    && status.available_replicas == Some(REPLICAS)
                    && status.replicas == Some(REPLICAS),
                "{status:?}"
            );
            Ok(Some(()))
        },
    )
    .await?;
    let pods = list(client, PODS, "").await?.objects;
    let label = |pod: &Value| pod["metadata"]["labels"]["version"] == version;
    let right = pods.values().filter(|(_, pod)| label(pod)).count();
    ensure!(
        (right, pods.len()) == (REPLICAS as usize, REPLICAS as usize),
        "{right} of {} pods are of {version}",
        pods.len()
    );
    Ok(())
}

/// Marks each new pod as running and ready, as its kubelet would.
async fn make_ready(client: Client, names: UnboundedReceiver<String>) {
    let pods: Api<Pod> = Api::namespaced(client, "default");
    let names = UnboundedReceiverStream::new(names);
    names
        .for_each_concurrent(CONCURRENT_UPDATES, |name| {
            let pods = pods.clone();
            async move {
                let ready = json!({ "type": "Ready", "status": "True" });
                let patch = Patch::Merge(
                    json!({ "status": { "phase": "Running", "conditions": [ready] } }),
                );
                // Retry, since the store may have no leader.
                loop {
                    match pods
                        .patch_status(&name, &PatchParams::default(), &patch)
                        .await
                    {
                        Ok(_) => return,
                        Err(kube::Error::Api(status)) if status.code == 404 => return,
                        Err(_) => tokio::time::sleep(Duration::from_millis(200)).await,
                    }
                }
            }
        })
        .await;
}

// The watch.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Added,
    Modified,
    Deleted,
}

/// One change of a pod.
#[derive(Clone, Debug, PartialEq)]
struct Change {
    kind: Kind,
    name: String,
    revision: i64,
    /// The object as stored, or null for a deletion.
    object: Value,
}

impl Change {
    /// Whether this is the creation of a pod of the given version.
    fn is_new(&self, version: &str) -> bool {
        self.kind == Kind::Added && self.object["metadata"]["labels"]["version"] == version
    }
}

/// The changes that a watch received over all its streams, and how often it resumed.
#[derive(Debug, Default)]
struct Received(Mutex<(Vec<Change>, usize)>);

impl Received {
    fn add(&self, change: Change) {
        let mut received = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        received.0.push(change);
    }

    fn resume(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1 += 1;
    }

    fn resumed(&self) -> usize {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1
    }

    fn count(&self, is: impl Fn(&Change) -> bool) -> usize {
        let received = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        received.0.iter().filter(|change| is(change)).count()
    }

    fn changes(&self) -> Vec<Change> {
        let received = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        received.0.clone()
    }
}

/// Watches all pods after revision `from`, and resumes when a stream ends. Returns only on error.
async fn watch_pods(
    client: Client,
    mut from: i64,
    received: Arc<Received>,
    new_pods: UnboundedSender<String>,
) -> Result<()> {
    loop {
        let path = format!("{PODS}?watch=1&allowWatchBookmarks=true&resourceVersion={from}");
        let request = http::Request::get(path).body(Vec::new())?;
        let Ok(stream) = client.request_events::<Value>(request).await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let mut stream = std::pin::pin!(stream);
        // A read error counts as the end of the stream.
        while let Some(Ok(event)) = stream.next().await {
            let (kind, object) = match event {
                WatchEvent::Added(object) => (Kind::Added, object),
                WatchEvent::Modified(object) => (Kind::Modified, object),
                WatchEvent::Deleted(object) => (Kind::Deleted, object),
                WatchEvent::Bookmark(mark) => {
                    let at = mark.metadata.resource_version.parse()?;
                    ensure!(at >= from, "a bookmark of {at} after {from}");
                    from = at;
                    continue;
                }
                WatchEvent::Error(status) => bail!("watch error after {from}: {status:?}"),
            };
            let change = Change {
                kind,
                name: name_of(&object)?,
                revision: revision_of(&object)?,
                object: match kind {
                    Kind::Deleted => Value::Null,
                    _ => as_stored(object),
                },
            };
            ensure!(
                change.revision > from,
                "after {from} the watch delivered {change:?}"
            );
            from = change.revision;
            if kind == Kind::Added {
                // If the receiver is gone, the rollout stalls and fails the test.
                let _ = new_pods.send(change.name.clone());
            }
            received.add(change);
        }
        received.resume();
    }
}

/// Compares the watch's changes with the store's history, and returns their number.
async fn check_watch(store: &Store, from: i64, received: &Received) -> Result<usize> {
    let stored = history(store, from).await?;
    let last = stored.last().context("the history has no pods")?.revision;
    wait_for("the watch delivers the last change", TIMEOUT, || async {
        let reached = received.count(|change| change.revision >= last) > 0;
        Ok(reached.then_some(()))
    })
    .await?;
    let received = received.changes();
    for (index, change) in stored.iter().enumerate() {
        ensure!(
            received.get(index) == Some(change),
            "change {index} of {}: the store's history has\n{change:?}\nand the watch has\n{:?}",
            stored.len(),
            received.get(index)
        );
    }
    ensure!(
        received.len() == stored.len(),
        "the watch has {} changes, the store has {}",
        received.len(),
        stored.len()
    );
    Ok(stored.len())
}

/// Reads all changes of pods after revision `from` from one member.
async fn history(store: &Store, from: i64) -> Result<Vec<Change>> {
    let any = pb::RangeRequest {
        count_only: true,
        ..prefix_range(PODS_STORED)
    };
    let head = store.kv.clone().range(any).await?.into_inner();
    let head = head.header.context("no header")?.revision;
    let range = prefix_range(PODS_STORED);
    let create = pb::WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision: from + 1,
        ..pb::WatchCreateRequest::default()
    };
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let send = async |union| {
        let request_union = Some(union);
        sender.send(pb::WatchRequest { request_union }).await
    };
    send(RequestUnion::CreateRequest(create)).await?;
    let requests = ReceiverStream::new(receiver);
    let mut stream = store.watch.clone().watch(requests).await?.into_inner();
    let mut changes = Vec::new();
    let end = now() + TIMEOUT;
    loop {
        ensure!(now() < end, "reading the history timed out");
        let Ok(next) = tokio::time::timeout(Duration::from_millis(500), stream.next()).await else {
            // Progress marks the end of the history. etcd ignores the request until the watch has
            // caught up, so it is repeated.
            send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await?;
            continue;
        };
        let response = next.context("the store's watch ended")??;
        ensure!(!response.canceled, "{}", response.cancel_reason);
        if response.events.is_empty() && !response.created {
            let at = response.header.context("no header")?.revision;
            ensure!(
                at >= head,
                "progress {at} is below the current revision {head}"
            );
            return Ok(changes);
        }
        for event in response.events {
            let kv = event.kv.context("the event has no key-value")?;
            let key = String::from_utf8(kv.key.to_vec())?;
            let kind = match event.r#type {
                deleted if deleted == EventType::Delete as i32 => Kind::Deleted,
                _ if kv.create_revision == kv.mod_revision => Kind::Added,
                _ => Kind::Modified,
            };
            let name = key.rsplit('/').next().unwrap_or_default();
            changes.push(Change {
                kind,
                name: name.to_owned(),
                revision: kv.mod_revision,
                object: match kind {
                    Kind::Deleted => Value::Null,
                    _ => as_stored(serde_json::from_slice(&kv.value)?),
                },
            });
        }
    }
}

// The lists.

/// Objects and their mod revisions, by key below the kind's prefix.
type Objects = BTreeMap<String, (i64, Value)>;

/// A list and its revision.
struct List {
    revision: i64,
    objects: Objects,
}

/// Lists objects through the API server, which uses its watch cache if the query allows.
async fn list(client: &Client, path: &str, query: &str) -> Result<List> {
    let request = http::Request::get(format!("{path}?{query}")).body(Vec::new())?;
    let mut list: Value = client.request(request).await?;
    let revision = revision_of(&list)?;
    let items = match list["items"].take() {
        Value::Array(items) => items,
        other => bail!("{path} has items {other}"),
    };
    let mut objects = Objects::new();
    for item in items {
        let name = name_of(&item)?;
        let key = match item["metadata"]["namespace"].as_str() {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name,
        };
        let at = revision_of(&item)?;
        let twice = objects.insert(key, (at, as_stored(item)));
        ensure!(twice.is_none(), "{path} has {twice:?} twice");
    }
    Ok(List { revision, objects })
}

/// Reads the objects that one member has at a revision.
async fn stored(store: &Store, prefix: &str, revision: i64) -> Result<Objects> {
    let request = pb::RangeRequest {
        revision,
        // Read the member's own data. This fails until the member has reached the revision.
        serializable: true,
        ..prefix_range(prefix)
    };
    let read = || async { Ok(Some(store.kv.clone().range(request.clone()).await?)) };
    let answer = wait_for("a member answers", TIMEOUT, read)
        .await?
        .into_inner();
    let stem = format!("/registry/{prefix}");
    let objects = answer.kvs.into_iter().map(|kv| {
        let key = String::from_utf8(kv.key.to_vec())?;
        let key = key.strip_prefix(&stem).context("wrong prefix")?.to_owned();
        let object = as_stored(serde_json::from_slice(&kv.value)?);
        Ok((key, (kv.mod_revision, object)))
    });
    objects.collect()
}

fn prefix_range(prefix: &str) -> pb::RangeRequest {
    let key = format!("/registry/{prefix}");
    let end = format!("{}0", key.trim_end_matches('/'));
    pb::RangeRequest {
        key: key.into(),
        range_end: end.into(),
        ..pb::RangeRequest::default()
    }
}

/// Lists each kind consistently, from the watch cache and at an exact revision. Compares each list
/// with the given members' data at the list's revision.
async fn compare(
    client: &Client,
    stores: &[Store],
    members: &[usize],
    kinds: &[(&str, &str)],
) -> Result<()> {
    for (path, prefix) in kinds {
        let consistent = wait_for("a list", TIMEOUT, || async {
            Ok(Some(list(client, path, "").await?))
        })
        .await?;
        let exact = format!(
            "resourceVersion={}&resourceVersionMatch=Exact",
            consistent.revision
        );
        let newest = consistent.objects.values().map(|(at, _)| *at).max();
        // The watch cache may lag briefly.
        let cached = wait_for("the watch cache catches up", TIMEOUT, || async {
            let cached = list(client, path, "resourceVersion=0").await?;
            Ok((Some(cached.revision) >= newest).then_some(cached))
        })
        .await?;
        let exact = list(client, path, &exact).await?;
        for (how, received) in [
            ("consistent", consistent),
            ("cached", cached),
            ("exact", exact),
        ] {
            for &member in members {
                let stored = stored(&stores[member], prefix, received.revision).await?;
                if let Some(difference) = difference(&received.objects, &stored) {
                    bail!(
                        "{path}, {how}, at revision {}, and member {member}: {difference}",
                        received.revision
                    );
                }
            }
        }
    }
    Ok(())
}

/// Describes the first object that differs.
fn difference(received: &Objects, stored: &Objects) -> Option<String> {
    let keys = received.keys().chain(stored.keys());
    let key = keys
        .into_iter()
        .find(|key| received.get(*key) != stored.get(*key))?;
    Some(format!(
        "{key} is listed as\n{:?}\nand stored as\n{:?}",
        received.get(key),
        stored.get(key)
    ))
}

async fn equal_hashes(stores: &[Store]) -> Result<()> {
    let mut kv = stores[0].kv.clone();
    let header = kv
        .range(prefix_range(PODS_STORED))
        .await?
        .into_inner()
        .header;
    let revision = header.context("no header")?.revision;
    wait_for("equal hashes", TIMEOUT, || async {
        let mut hashes = Vec::new();
        for store in stores {
            let mut maintenance = store.maintenance.clone();
            let answer = maintenance.hash_kv(pb::HashKvRequest { revision }).await?;
            hashes.push(answer.into_inner().hash);
        }
        ensure!(
            hashes.iter().all(|hash| *hash == hashes[0]),
            "at revision {revision}: {hashes:x?}"
        );
        Ok(Some(()))
    })
    .await
}

/// Removes the fields that only the API server adds, or that lists omit.
fn as_stored(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.remove("apiVersion");
        fields.remove("kind");
    }
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("resourceVersion");
    }
    object
}

fn name_of(object: &Value) -> Result<String> {
    let name = object["metadata"]["name"].as_str().context("no name")?;
    Ok(name.to_owned())
}

fn revision_of(object: &Value) -> Result<i64> {
    let revision = object["metadata"]["resourceVersion"].as_str();
    Ok(revision.context("no revision")?.parse()?)
}
