//! Makes the StoreCluster of a move from the flags and the file of `--spec`.
//!
//! Promises: no part of the file is dropped silently. The API server judges the fields of the spec.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::cluster::quorum::FAULT_TOLERANT_SIZE;
use ballast_operator_core::crd::StoreCluster;
use kube::Resource as _;
use kube::api::{ApiResource, DynamicObject};
use serde_json::{Value, json};

use super::MoveArgs;
use crate::output::note;
use crate::session::Session;

/// The StoreCluster with the `given` fields, and defaults for the others.
pub(super) fn manifest(session: &Session<'_>, name: &str, given: Value) -> Value {
    let mut spec = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "replicas": FAULT_TOLERANT_SIZE,
        "storage": { "size": "8Gi" },
        "quota": "45%",
    });
    merge(&mut spec, given);

    let resource = ApiResource::erase::<StoreCluster>(&());
    let object = DynamicObject::new(name, &resource).within(session.objects.namespace);
    json!(object.data(json!({ "spec": spec })))
}

/// The fields of the spec that the flags name.
pub(super) fn given(args: &MoveArgs) -> Result<Value> {
    let mut spec = match &args.spec {
        Some(path) => read(path).with_context(|| format!("--spec {}", path.display()))?,
        None => json!({}),
    };
    if let Some(size) = &args.size {
        merge(&mut spec, json!({ "storage": { "size": size } }));
    }

    let mut mirror = json!({ "endpoints": urls("--from", &args.from)? });
    if let Some(secret) = &args.secret {
        mirror["secretRef"] = json!({ "name": secret });
    }
    merge(&mut spec, json!({ "bootstrap": { "mirror": mirror } }));
    Ok(spec)
}

/// The values of a flag that takes URLs with a scheme and a port.
pub(super) fn urls<'a>(flag: &str, values: &'a [String]) -> Result<Vec<&'a str>> {
    let trimmed = values.iter().map(|url| url.trim());
    let urls: Vec<_> = trimmed.filter(|url| !url.is_empty()).collect();

    for url in &urls {
        let has_port = url
            .trim_end_matches('/')
            .rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        ensure!(
            (url.starts_with("http://") || url.starts_with("https://")) && has_port,
            "{flag} {url}: write each URL in full, as in https://etcd-0.etcd:2379"
        );
    }
    Ok(urls)
}

/// The spec in a file, which holds either its fields or a whole StoreCluster.
fn read(path: &Path) -> Result<Value> {
    // YAML's own type refuses a key that comes twice, of which JSON's would keep the last.
    let text = std::fs::read_to_string(path)?;
    let mut yaml: yaml_serde::Value = yaml_serde::from_str(&text)?;
    yaml.apply_merge()?;
    let Value::Object(mut fields) = serde_json::to_value(yaml)? else {
        bail!("it holds no fields");
    };
    let Some(spec) = fields.remove("spec") else {
        return Ok(fields.into());
    };

    ensure!(spec.is_object(), "its spec holds no fields");
    for (key, value) in &fields {
        match key.as_str() {
            "status" => {}
            "apiVersion" => {
                let known = StoreCluster::api_version(&());
                ensure!(*value == *known, "its apiVersion is not {known}");
            }
            "kind" => ensure!(value == "StoreCluster", "its kind is not StoreCluster"),
            "metadata" => note("--spec: only the file's spec is used, and not its metadata"),
            _ => bail!("unknown field {key:?} beside spec"),
        }
    }
    Ok(spec)
}

fn merge(target: &mut Value, fields: Value) {
    match fields {
        Value::Object(fields) if target.is_object() => {
            for (key, value) in fields {
                merge(&mut target[key], value);
            }
        }
        value => *target = value,
    }
}
