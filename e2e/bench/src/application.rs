//! Creates the Kubernetes objects of one made-up application, for the benchmark of disk use.
//!
//! No controller and no kubelet runs, so this writes what they would. Names, digests, ids and
//! secrets are random: they do not compress, as in a real cluster. kube-apiserver adds its defaults
//! and managed fields.

use anyhow::{Context as _, Result};
use ballast_e2e::load::requests::random_bytes;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};

/// Creates a namespace with a ServiceAccount, a Secret, a ConfigMap, a Service, a Deployment, its
/// ReplicaSet, and 1 to 12 running pods with an Event each.
pub(crate) async fn create(client: &kube::Client, number: u64) -> Result<()> {
    let name = format!("app-{}", random_hex(5));
    let metadata = json!({
        "name": name,
        "labels": {"app.kubernetes.io/name": name, "app.kubernetes.io/version": random_hex(4)},
    });
    let labels = &metadata["labels"];
    let post = async |group: &str, kind: &str, object: Value| {
        send(
            client,
            Method::POST,
            &format!("/{group}/namespaces/{name}/{kind}"),
            &object,
        )
        .await
    };
    send(
        client,
        Method::POST,
        "/api/v1/namespaces",
        &json!({"metadata": metadata}),
    )
    .await?;
    post("api/v1", "serviceaccounts", json!({"metadata": metadata})).await?;
    let key = STANDARD.encode(STANDARD.encode(random_bytes(2_000)));
    post(
        "api/v1",
        "secrets",
        json!({"metadata": metadata, "data": {"tls.pem": key}}),
    )
    .await?;
    let settings: Value = (0..number % 30)
        .map(|_| (format!("option-{}", random_hex(3)), random_hex(12)))
        .collect();
    post(
        "api/v1",
        "configmaps",
        json!({"metadata": metadata, "data": settings}),
    )
    .await?;
    let spec = json!({"selector": labels, "ports": [{"name": "http", "port": 80}]});
    post(
        "api/v1",
        "services",
        json!({"metadata": metadata, "spec": spec}),
    )
    .await?;

    let replicas = 1 + number % 12;
    let mut pod = json!({"metadata": {"labels": labels}, "spec": pod_spec(&name)});
    let spec = json!({"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod});
    let controller = json!({"metadata": metadata, "spec": spec});
    post("apis/apps/v1", "deployments", controller.clone()).await?;
    let set = post("apis/apps/v1", "replicasets", controller).await?;
    pod["metadata"]["generateName"] = json!(format!("{name}-{}-", random_hex(5)));
    pod["metadata"]["ownerReferences"] = json!([reference(&set)]);
    for _ in 0..replicas {
        pod["spec"]["nodeName"] = json!(format!("node-{}", random_hex(1)));
        let mut pod = post("api/v1", "pods", pod.clone()).await?;
        pod["status"] = running(&pod);
        let pod_name = pod["metadata"]["name"]
            .as_str()
            .context("the pod has no name")?;
        let path = format!("/api/v1/namespaces/{name}/pods/{pod_name}/status");
        send(client, Method::PUT, &path, &pod).await?;
        let mut event = json!({
            "metadata": {"name": format!("{pod_name}.{}", random_hex(8))},
            "involvedObject": reference(&pod),
            "type": "Normal",
            "reason": "Scheduled",
            "message": format!("{pod_name} runs on {}", pod["spec"]["nodeName"]),
        });
        event["involvedObject"]["namespace"] = json!(name);
        post("api/v1", "events", event).await?;
    }
    Ok(())
}

fn pod_spec(name: &str) -> Value {
    let container = |number: u16| {
        let variable =
            |_| json!({"name": format!("SETTING_{}", random_hex(4)), "value": random_hex(10)});
        json!({
            "name": format!("part-{number}"),
            "image": format!("images.invalid/{name}@sha256:{}", random_hex(32)),
            "env": (0..rand::random_range(0..16)).map(variable).collect::<Value>(),
            "envFrom": [{"configMapRef": {"name": name}}],
            "ports": [{"containerPort": 8_080 + number}],
            "resources": {"requests": {
                "cpu": format!("{}m", rand::random_range(10..900)),
                "memory": "256Mi",
            }},
            "readinessProbe": {"httpGet": {"path": "/ready", "port": 8_080 + number}},
            "volumeMounts": [{"name": "tls", "mountPath": "/etc/tls", "readOnly": true}],
        })
    };
    json!({
        "serviceAccountName": name,
        "containers": (0..rand::random_range(1..=3)).map(container).collect::<Value>(),
        "volumes": [{"name": "tls", "secret": {"secretName": name}}],
    })
}

/// The status that a kubelet reports for this pod.
fn running(pod: &Value) -> Value {
    let time = &pod["metadata"]["creationTimestamp"];
    let conditions = ["PodScheduled", "Initialized", "ContainersReady", "Ready"]
        .map(|kind| json!({"type": kind, "status": "True", "lastTransitionTime": time}));
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let statuses = containers.map(|container| {
        json!({
            "name": container["name"],
            "image": container["image"],
            "imageID": container["image"],
            "containerID": format!("containerd://{}", random_hex(32)),
            "ready": true,
            "state": {"running": {"startedAt": time}},
        })
    });
    let [node, host]: [u8; 2] = rand::random();
    json!({
        "phase": "Running",
        "qosClass": pod["status"]["qosClass"],
        "startTime": time,
        "hostIP": format!("10.250.0.{node}"),
        "podIP": format!("10.244.{node}.{host}"),
        "conditions": conditions,
        "containerStatuses": statuses.collect::<Value>(),
    })
}

pub(crate) fn reference(object: &Value) -> Value {
    let metadata = &object["metadata"];
    json!({
        "apiVersion": object["apiVersion"],
        "kind": object["kind"],
        "name": metadata["name"],
        "uid": metadata["uid"],
    })
}

fn random_hex(bytes: usize) -> String {
    hex::encode(random_bytes(bytes))
}

/// Sends an object and returns it as it was stored.
pub(crate) async fn send(
    client: &kube::Client,
    method: Method,
    path: &str,
    object: &Value,
) -> Result<Value> {
    let request = http::Request::builder()
        .method(method)
        .uri(format!("{path}?fieldManager=bench&fieldValidation=Strict"))
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(serde_json::to_vec(object)?)?;
    client
        .request(request)
        .await
        .with_context(|| path.to_owned())
}
