//! Has a real kube-apiserver encode a node, its Lease, a pod's life and its Events, as templates.
//!
//! No controller and no kubelet runs, so this writes what they would. The templates are kept in the
//! cache, so only the first run needs root and a kube-apiserver.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::control_plane::StoreKind;
use ballast_e2e::load::requests::get;
use ballast_e2e::servers::store_server::Client;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::template::{Mark, NAME_BYTES, Owner, Shape, Template};
use crate::apiserver;
use crate::application::{reference, send};

/// Later than any object's creation, so the templates replace it by the time of the write.
const NOW: &str = "2099-01-01T00:00:00Z";
const NOW_PRECISELY: &str = "2099-01-01T00:00:00.987654Z";
/// Long enough for kube-apiserver's clock to show another second.
const NEXT_SECOND: Duration = Duration::from_millis(1_100);
/// These numbers give a pod 10 KB, a large pod 100 KB, and a node 15 KB.
const VARIABLES: usize = 22;
const LARGE_ANNOTATION_BYTES: usize = 90_000;
const IMAGES: usize = 50;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Sample {
    pub(super) key: Template,
    pub(super) value: Template,
}

/// The nine versions of a pod, and its five Events.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Life {
    pub(super) versions: Vec<Sample>,
    pub(super) events: Vec<Sample>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Samples {
    /// kube-apiserver's version.
    pub(super) version: String,
    pub(super) node: Sample,
    pub(super) lease: Sample,
    pub(super) pod: Life,
    pub(super) large_pod: Life,
}

impl Samples {
    /// Reads the samples from the cache, or makes them if the code that made them has changed.
    pub(super) async fn load() -> Result<Self> {
        let code =
            Sha256::digest([include_str!("samples.rs"), include_str!("template.rs")].concat());
        let folder = paths::cache()?.join("bench-nodes");
        let path = folder.join(format!("objects-{}.json", hex::encode(&code[..8])));
        if let Ok(Ok(samples)) = std::fs::read(&path).map(|json| serde_json::from_slice(&json)) {
            return Ok(samples);
        }
        let samples = Box::pin(Self::make()).await?;
        std::fs::create_dir_all(folder)?;
        std::fs::write(path, serde_json::to_vec(&samples)?)?;
        Ok(samples)
    }

    async fn make() -> Result<Self> {
        let (_guard, cluster) = apiserver::start("bench-nodes", StoreKind::Etcd).await?;
        let maker = Maker {
            api: cluster.client(0).await?,
            store: apiserver::store_client(&cluster)?,
            marks: RefCell::default(),
        };
        let node = maker.node().await?;
        Ok(Self {
            version: tools::kubernetes_version()?,
            lease: maker.lease(&node).await?,
            node: maker.sample("minions", &node).await?,
            pod: maker.life(&node, 64).await?,
            large_pod: maker.life(&node, LARGE_ANNOTATION_BYTES).await?,
        })
    }
}

/// Sends objects to kube-apiserver, and notes the texts in them that are to vary.
struct Maker {
    api: kube::Client,
    store: Client,
    marks: RefCell<Vec<Mark>>,
}

impl Maker {
    fn mark(&self, text: &str, shape: Shape, owner: Owner) -> String {
        let text = text.to_owned();
        self.marks.borrow_mut().push(Mark {
            text: text.clone(),
            shape,
            owner,
        });
        text
    }

    /// Makes up a text that occurs nowhere else, and marks it.
    fn text(&self, bytes: usize, shape: Shape, owner: Owner) -> String {
        let digits = hex::encode(Sha256::digest(self.marks.borrow().len().to_string()));
        self.mark(
            &digits.repeat(bytes.div_ceil(digits.len()))[..bytes],
            shape,
            owner,
        )
    }

    fn name(&self, owner: Owner) -> String {
        self.text(NAME_BYTES, Shape::Name, owner)
    }

    fn hex(&self, bytes: usize, owner: Owner) -> String {
        self.text(bytes, Shape::Hex, owner)
    }

    fn uid(&self, owner: Owner) -> String {
        self.text(36, Shape::Uid, owner)
    }

    /// Creates an object and marks its UID.
    async fn create(&self, path: &str, object: &Value, owner: Owner) -> Result<Value> {
        let created = send(&self.api, Method::POST, path, object).await?;
        self.mark(text(&created["metadata"]["uid"])?, Shape::Uid, owner);
        Ok(created)
    }

    /// Returns the last version of an object that the store has held, even if it is deleted.
    async fn sample(&self, resource: &str, object: &Value) -> Result<Sample> {
        let name = text(&object["metadata"]["name"])?;
        let key = match object["metadata"]["namespace"].as_str() {
            Some(namespace) => format!("/registry/{resource}/{namespace}/{name}"),
            None => format!("/registry/{resource}/{name}"),
        };
        let mut request = get(key.clone().into());
        for revision in (1..=self.store.current_revision().await?).rev() {
            request.revision = revision;
            let response = self.store.kv.clone().range(request.clone()).await?;
            if let Some(stored) = response.into_inner().kvs.pop() {
                let marks = self.marks.borrow();
                return Ok(Sample {
                    key: Template::new(&stored.key, &marks),
                    value: Template::new(&stored.value, &marks),
                });
            }
        }
        bail!("kube-apiserver has not stored {key}")
    }

    async fn node(&self) -> Result<Value> {
        let name = format!("node-{}", self.name(Owner::Node));
        let metadata = json!({"name": name, "labels": {
            "kubernetes.io/hostname": name,
            "kubernetes.io/arch": "amd64",
            "kubernetes.io/os": "linux",
            "node.kubernetes.io/instance-type": "standard-16",
            "topology.kubernetes.io/region": "region-1",
            "topology.kubernetes.io/zone": "region-1a",
        }});
        let spec = json!({"providerID": format!("machines://{}", self.hex(20, Owner::Node))});
        let node = json!({"metadata": metadata, "spec": spec});
        let mut node = self.create("/api/v1/nodes", &node, Owner::Node).await?;
        tokio::time::sleep(NEXT_SECOND).await;
        let conditions = [
            ("MemoryPressure", "False", "KubeletHasSufficientMemory"),
            ("DiskPressure", "False", "KubeletHasNoDiskPressure"),
            ("PIDPressure", "False", "KubeletHasSufficientPID"),
            ("Ready", "True", "KubeletReady"),
        ]
        .map(|(kind, status, reason)| {
            json!({
                "type": kind, "status": status, "reason": reason,
                "message": format!("the kubelet reports {kind} as {status}"),
                "lastHeartbeatTime": NOW,
                "lastTransitionTime": node["metadata"]["creationTimestamp"],
            })
        });
        // Nodes that run the same applications have the same images.
        let image = |number| {
            let [team, name, tag, digest] =
                [10, 16, 40, 64].map(|bytes| self.hex(bytes, Owner::Application));
            let name = format!("images.invalid/production/team-{team}/service-{name}");
            let names = [format!("{name}@sha256:{digest}"), format!("{name}:{tag}")];
            json!({"names": names, "sizeBytes": 900_000_000 / (number + 1)})
        };
        let resources = json!({"cpu": "16", "memory": "65838212Ki", "pods": "110", "ephemeral-storage": "200Gi"});
        node["status"] = json!({
            "capacity": resources,
            "allocatable": resources,
            "conditions": conditions,
            "addresses": [
                {"type": "InternalIP", "address": self.mark("10.250.111.111", Shape::Address, Owner::Node)},
                {"type": "Hostname", "address": name},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10_250}},
            "nodeInfo": {
                "machineID": self.hex(32, Owner::Node),
                "systemUUID": self.uid(Owner::Node),
                "bootID": self.uid(Owner::Node),
                "kernelVersion": "6.1.0-37-amd64",
                "osImage": "Debian GNU/Linux 12 (bookworm)",
                "containerRuntimeVersion": "containerd://2.1.4",
                "kubeletVersion": "v1.34.3",
                "operatingSystem": "linux",
                "architecture": "amd64",
            },
            "images": (0..IMAGES).map(image).collect::<Value>(),
        });
        send(
            &self.api,
            Method::PUT,
            &format!("/api/v1/nodes/{name}/status"),
            &node,
        )
        .await
    }

    async fn lease(&self, node: &Value) -> Result<Sample> {
        let name = text(&node["metadata"]["name"])?;
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
        let lease = json!({
            "metadata": {"name": name, "ownerReferences": [reference(node)]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": 40},
        });
        let mut lease = self.create(path, &lease, Owner::Node).await?;
        tokio::time::sleep(NEXT_SECOND).await;
        lease["spec"]["renewTime"] = json!(NOW_PRECISELY);
        send(&self.api, Method::PUT, &format!("{path}/{name}"), &lease).await?;
        self.sample("leases", &lease).await
    }

    /// Creates a pod of a ReplicaSet, in a new namespace. Its annotation is its own.
    async fn pod(&self, annotation_bytes: usize) -> Result<Value> {
        let application = format!("app-{}", self.name(Owner::Application));
        let named = json!({"metadata": {"name": application}});
        send(&self.api, Method::POST, "/api/v1/namespaces", &named).await?;
        let path = format!("/api/v1/namespaces/{application}");
        send(
            &self.api,
            Method::POST,
            &format!("{path}/serviceaccounts"),
            &named,
        )
        .await?;
        let shared = |bytes| self.hex(bytes, Owner::Application);
        let container = |number: u16| {
            let variable =
                |_| json!({"name": format!("SETTING_{}", shared(8)), "value": shared(20)});
            json!({
                "name": format!("part-{number}"),
                "image": format!("images.invalid/{application}@sha256:{}", shared(64)),
                "env": (0..VARIABLES).map(variable).collect::<Value>(),
                "ports": [{"containerPort": 8_080 + number}],
                "resources": {"requests": {"cpu": "250m", "memory": "256Mi"}},
                "readinessProbe": {"httpGet": {"path": "/ready", "port": 8_080 + number}},
                "volumeMounts": [{"name": "tls", "mountPath": "/etc/tls", "readOnly": true}],
            })
        };
        let hash = shared(10);
        let set = format!("{application}-{hash}");
        let shape = if annotation_bytes == LARGE_ANNOTATION_BYTES {
            Shape::Base64
        } else {
            Shape::Hex
        };
        let pod = json!({
            "metadata": {
                "name": format!("{set}-{}", self.name(Owner::Object)),
                "generateName": format!("{set}-"),
                "labels": {"app.kubernetes.io/name": application, "pod-template-hash": hash},
                "annotations": {"settings": self.text(annotation_bytes, shape, Owner::Object)},
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": set,
                    "uid": self.uid(Owner::Application), "controller": true,
                }],
            },
            "spec": {
                "serviceAccountName": application,
                "containers": [container(0), container(1)],
                "volumes": [{"name": "tls", "secret": {"secretName": application}}],
            },
        });
        let pod = self
            .create(&format!("{path}/pods"), &pod, Owner::Object)
            .await?;
        // kube-apiserver has added the token's volume, with a random end to its name.
        let volume = text(&pod["spec"]["volumes"][1]["name"])?;
        self.mark(
            volume.trim_start_matches("kube-api-access-"),
            Shape::Hex,
            Owner::Object,
        );
        Ok(pod)
    }

    /// Takes a pod through its life: created, bound, three statuses, deleted gracefully, two more
    /// statuses, and the update with which kube-apiserver removes it.
    async fn life(&self, node: &Value, annotation_bytes: usize) -> Result<Life> {
        let pod = self.pod(annotation_bytes).await?;
        let mut versions = vec![self.sample("pods", &pod).await?];
        let metadata = &pod["metadata"];
        let (namespace, name) = (text(&metadata["namespace"])?, text(&metadata["name"])?);
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        let binding = json!({"metadata": {"name": name}, "target": reference(node)});
        send(
            &self.api,
            Method::POST,
            &format!("{path}/binding"),
            &binding,
        )
        .await?;
        versions.push(self.sample("pods", &pod).await?);
        let address = self.mark("10.244.222.222", Shape::Address, Owner::Object);
        let ids = [0, 1].map(|_| self.hex(64, Owner::Object));
        let report = async |state| {
            let mut pod = send(&self.api, Method::GET, &path, &Value::Null).await?;
            pod["status"] = status(&pod, node, state, &address, &ids);
            send(&self.api, Method::PUT, &format!("{path}/status"), &pod).await?;
            self.sample("pods", &pod).await
        };
        let delete = async |seconds: u32| {
            let options = json!({"gracePeriodSeconds": seconds});
            send(&self.api, Method::DELETE, &path, &options).await?;
            self.sample("pods", &pod).await
        };
        for state in [State::Waiting, State::Running, State::Ready] {
            versions.push(report(state).await?);
        }
        tokio::time::sleep(NEXT_SECOND).await;
        versions.push(delete(30).await?);
        for state in [State::Running, State::Ended] {
            versions.push(report(state).await?);
        }
        versions.push(delete(0).await?);
        let events = self.events(&pod, text(&node["metadata"]["name"])?).await?;
        Ok(Life { versions, events })
    }

    async fn events(&self, pod: &Value, node: &str) -> Result<Vec<Sample>> {
        let metadata = &pod["metadata"];
        let (namespace, name) = (text(&metadata["namespace"])?, text(&metadata["name"])?);
        let mut subject = reference(pod);
        subject["namespace"] = json!(namespace);
        let mut events = Vec::new();
        for (reason, message) in [
            (
                "Scheduled",
                format!("Assigned {namespace}/{name} to {node}"),
            ),
            (
                "Pulled",
                format!("The image of {namespace} is already present on the machine"),
            ),
            ("Created", "Created container part-0".to_owned()),
            ("Started", "Started container part-0".to_owned()),
            ("Killing", "Stopping container part-0".to_owned()),
        ] {
            let event = json!({
                "metadata": {"name": format!("{name}.18f3a2{}", self.name(Owner::Object))},
                "involvedObject": subject,
                "type": "Normal", "reason": reason, "message": message, "count": 1,
                "source": {"component": "kubelet", "host": node},
                "firstTimestamp": NOW, "lastTimestamp": NOW,
                "reportingComponent": "kubelet", "reportingInstance": node,
            });
            let path = format!("/api/v1/namespaces/{namespace}/events");
            let event = self.create(&path, &event, Owner::Object).await?;
            events.push(self.sample("events", &event).await?);
        }
        Ok(events)
    }
}

/// How far a pod's containers have come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Running,
    Ready,
    Ended,
}

/// The status that a kubelet reports for a pod with this address and these container IDs.
fn status(pod: &Value, node: &Value, state: State, address: &str, ids: &[String]) -> Value {
    let (time, ready) = (&pod["metadata"]["creationTimestamp"], state == State::Ready);
    let conditions = [
        ("PodScheduled", true),
        ("Initialized", true),
        (
            "PodReadyToStartContainers",
            ready || state == State::Running,
        ),
        ("ContainersReady", ready),
        ("Ready", ready),
    ]
    .map(|(kind, holds)| {
        let status = if holds { "True" } else { "False" };
        json!({"type": kind, "status": status, "lastTransitionTime": time})
    });
    let (phase, progress) = match state {
        State::Waiting => (
            "Pending",
            json!({"waiting": {"reason": "ContainerCreating"}}),
        ),
        State::Running | State::Ready => ("Running", json!({"running": {"startedAt": time}})),
        State::Ended => (
            "Succeeded",
            json!({"terminated": {"exitCode": 0, "startedAt": time, "finishedAt": NOW}}),
        ),
    };
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let statuses = containers.zip(ids).map(|(container, id)| {
        let mut status = json!({
            "name": container["name"], "image": container["image"],
            "ready": ready, "state": progress,
        });
        if state != State::Waiting {
            status["imageID"] = container["image"].clone();
            status["containerID"] = json!(format!("containerd://{id}"));
        }
        status
    });
    let mut status = json!({
        "phase": phase,
        "qosClass": pod["status"]["qosClass"],
        "startTime": time,
        "hostIP": node["status"]["addresses"][0]["address"],
        "conditions": conditions,
        "containerStatuses": statuses.collect::<Value>(),
    });
    if state != State::Waiting {
        status["podIP"] = json!(address);
    }
    status
}

fn text(value: &Value) -> Result<&str> {
    value
        .as_str()
        .context("kube-apiserver's response lacks a field")
}
