//! The objects that the tests delete.

use serde_json::{Value, json};

/// An object of the API version and kind in `of`, at `namespace/name` or `name`.
pub(super) fn object(of: &str, path: &str, mut rest: Value) -> Value {
    let (api_version, kind) = of.split_once(' ').unwrap_or(("v1", of));
    let (namespace, name) = path.split_once('/').unwrap_or(("", path));
    (rest["apiVersion"], rest["kind"]) = (json!(api_version), json!(kind));
    rest["metadata"]["name"] = json!(name);
    if !namespace.is_empty() {
        rest["metadata"]["namespace"] = json!(namespace);
    }
    rest
}

pub(super) fn namespace(name: &str) -> Value {
    object("Namespace", name, json!({}))
}

pub(super) fn settings(path: &str, value: &str) -> Value {
    object("ConfigMap", path, json!({ "data": { "value": value } }))
}

pub(super) fn secret(path: &str) -> Value {
    object(
        "Secret",
        path,
        json!({ "data": { "password": "AP8Kc2VjcmV0" } }),
    )
}

/// `owner` is an object from the API server.
pub(super) fn owned(mut object: Value, owner: &Value) -> Value {
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": owner["apiVersion"],
        "kind": owner["kind"],
        "name": owner["metadata"]["name"],
        "uid": owner["metadata"]["uid"],
        "blockOwnerDeletion": true,
    }]);
    object
}

pub(super) fn template(app: &str) -> Value {
    json!({
        "metadata": { "labels": { "app": app } },
        "spec": { "containers": [{ "name": "main", "image": "example.com/main:1" }] },
    })
}

fn workload(path: &str) -> Value {
    let app = path.replace('/', "-");
    json!({ "spec": { "selector": { "matchLabels": { "app": app } }, "template": template(&app) } })
}

pub(super) fn deployment(path: &str) -> Value {
    object("apps/v1 Deployment", path, workload(path))
}

/// Its claim is `data-NAME-0`, and is deleted with it.
pub(super) fn stateful_set(path: &str) -> Value {
    let mut set = object("apps/v1 StatefulSet", path, workload(path));
    let data = json!({ "metadata": { "name": "data" }, "spec": claim_spec() });
    set["spec"]["volumeClaimTemplates"] = json!([data]);
    set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({ "whenDeleted": "Delete" });
    set
}

pub(super) fn job(path: &str) -> Value {
    let mut template = template("job");
    template["spec"]["restartPolicy"] = json!("Never");
    object(
        "batch/v1 Job",
        path,
        json!({ "spec": { "template": template } }),
    )
}

pub(super) fn service(path: &str) -> Value {
    let app = path.replace('/', "-");
    let spec = json!({ "selector": { "app": app }, "ports": [{ "name": "a", "port": 80 }] });
    object("Service", path, json!({ "spec": spec }))
}

fn claim_spec() -> Value {
    json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } })
}

pub(super) fn claim(path: &str) -> Value {
    object(
        "PersistentVolumeClaim",
        path,
        json!({ "spec": claim_spec() }),
    )
}

/// A retained volume for the claim at `path`, named `NAMESPACE-CLAIM`.
pub(super) fn volume(path: &str) -> Value {
    let (namespace, name) = path.split_once('/').unwrap_or_default();
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": { "storage": "1Gi" },
        "csi": { "driver": "example.com", "volumeHandle": path },
        "claimRef": { "namespace": namespace, "name": name },
        "persistentVolumeReclaimPolicy": "Retain",
    });
    object(
        "PersistentVolume",
        &path.replace('/', "-"),
        json!({ "spec": spec }),
    )
}

pub(super) fn definition(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let open = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let spec = json!({
        "group": "example.com",
        "scope": "Namespaced",
        "names": { "kind": kind, "plural": plural },
        "versions": [{
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": { "openAPIV3Schema": open },
            "subresources": { "status": {} },
            "additionalPrinterColumns": [
                { "name": "Size", "type": "integer", "jsonPath": ".spec.size" },
            ],
        }],
    });
    let of = "apiextensions.k8s.io/v1 CustomResourceDefinition";
    object(
        of,
        &format!("{plural}.example.com"),
        json!({ "spec": spec }),
    )
}

pub(super) fn custom(kind: &str, path: &str) -> Value {
    let spec = json!({ "spec": { "size": i64::MAX, "path": path } });
    object(&format!("example.com/v1 {kind}"), path, spec)
}
