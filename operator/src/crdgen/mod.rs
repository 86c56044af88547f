//! Generates the CRD files from the types in `crd/`, one per kind, and their page in the manual.
//!
//! `tests/operator/generated.rs` fails if any of them is stale.

mod page;

use std::path::Path;
use std::{fs, io};

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::CustomResourceExt;
use serde_json::{Value, json};

pub use self::page::page;
use crate::crd::labels::RELEASE_ANNOTATION;
use crate::crd::{StoreBackup, StoreCluster, StoreRestore};

/// The directories with the generated files, relative to the repository root.
pub const FOLDERS: [&str; 2] = ["crds", "charts/ballast-operator/crds"];

/// The page that describes every field, relative to the repository root.
pub const PAGE: &str = "docs/reference/crds.md";

/// Fields of a StoreCluster whose types are those of a pod. `kubectl explain pod.spec` describes
/// their parts; repeating that would make the CRD four times as large.
pub const POD_FIELDS: [&str; 4] = [
    "affinity",
    "imagePullSecrets",
    "tolerations",
    "topologySpreadConstraints",
];

/// Writes every CRD to each of `FOLDERS`, and their `PAGE`.
pub fn write(root: &Path) -> io::Result<()> {
    for folder in FOLDERS {
        fs::create_dir_all(root.join(folder))?;
        for (name, yaml) in all() {
            fs::write(root.join(folder).join(name), yaml)?;
        }
    }
    let path = root.join(PAGE);
    fs::create_dir_all(path.parent().unwrap_or(root))?;
    fs::write(path, page())
}

/// Every CRD as (file name, YAML).
pub fn all() -> Vec<(String, String)> {
    let file = |crd: &Value| {
        let plural = crd["spec"]["names"]["plural"].as_str().unwrap_or_default();
        let yaml = yaml_serde::to_string(crd).expect("a CRD is plain data");
        (format!("{plural}.yaml"), yaml)
    };
    definitions().iter().map(file).collect()
}

/// Every CRD as it is installed.
pub fn definitions() -> Vec<Value> {
    let mut cluster = definition(&StoreCluster::crd());
    // Flux and `helm --wait` take an object without a status for ready.
    let schema = &mut cluster["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
    schema["properties"]["status"]["default"] = json!({ "observedGeneration": -1 });
    vec![
        cluster,
        definition(&StoreBackup::crd()),
        definition(&StoreRestore::crd()),
    ]
}

fn definition(crd: &CustomResourceDefinition) -> Value {
    let mut value = json!(crd);
    normalize(&mut value, false);
    value["metadata"]["annotations"][RELEASE_ANNOTATION] = env!("CARGO_PKG_VERSION").into();
    value
}

/// Drops `nullable` and the descriptions inside `POD_FIELDS`, and prints bounds as integers.
fn normalize(value: &mut Value, in_pod_field: bool) {
    match value {
        Value::Object(map) => {
            map.remove("nullable");
            if in_pod_field {
                map.remove("description");
            }
            for (key, child) in map {
                match child.as_f64() {
                    Some(bound) if key == "minimum" || key == "maximum" => {
                        *child = Value::from(bound as i64);
                    }
                    _ if POD_FIELDS.contains(&key.as_str()) => {
                        let own = child["description"].take();
                        normalize(child, true);
                        child["description"] = own;
                    }
                    _ => normalize(child, in_pod_field),
                }
            }
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| normalize(item, in_pod_field)),
        _ => {}
    }
}

/// Every CRD in one stream of YAML documents.
pub fn stream() -> String {
    all()
        .into_iter()
        .flat_map(|(_, yaml)| ["---\n".to_owned(), yaml])
        .collect()
}
