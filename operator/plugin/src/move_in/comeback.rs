//! Foresees whether the source's pods would start again after an abort.
//!
//! A pod keeps running when the rules of admission, a quota, its node or its Secrets change, but
//! its successor does not start. A second pod cannot be tried on the source's data, so this asks
//! about each. What the user may not read or try is passed over with a warning.

use anyhow::{Context as _, Result, bail, ensure};
use ballast_operator_core::cluster::node_fit;
use ballast_operator_core::cluster::quota::Exchange;
use ballast_operator_core::crd::labels::{CLUSTER_LABEL, SERVING_LABEL};
use k8s_openapi::api::core::v1::{LimitRange, Node, Pod, ResourceQuota};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::source::{Workload, items};
use crate::output::note;
use crate::session::Session;

/// Fails if a pod of `workload` would not start again. `object` is what Kubernetes has of it.
pub(super) async fn require(
    session: &Session<'_>,
    workload: &Workload,
    object: &Value,
) -> Result<()> {
    let source = Source { session, workload };
    let Some(selector) = pod_selector(object) else {
        return Ok(());
    };
    let pods: Vec<Pod> = source
        .list(&["pods", &format!("--selector={selector}")])
        .await?;
    let Some(running) = pods.first() else {
        return Ok(());
    };

    let next = next_pod(object, &json!(running));
    source.require_admission(&next, running).await?;
    source.require_inputs(&next).await?;
    source
        .require_nodes(&serde_json::from_value(next)?, &pods)
        .await
}

/// Reads the source's Kubernetes cluster and namespace.
struct Source<'a> {
    session: &'a Session<'a>,
    workload: &'a Workload,
}

impl Source<'_> {
    async fn require_admission(&self, next: &Value, running: &Pod) -> Result<()> {
        let file = NamedTempFile::new().context("create a temporary file")?;
        serde_json::to_writer(&file, next)?;
        let manifest = format!("--filename={}", file.path().display());
        let create = ["create", "--dry-run=server", "--validate=false", &manifest];
        let Err(error) = self.ask(&create).await else {
            return Ok(());
        };

        // The dry run still counts the pod that is to be stopped.
        let exchange = Exchange {
            new: &serde_json::from_value(next.clone())?,
            stopped: &[running],
        };
        ensure!(
            exchange.fits_refusal(&error.to_string()) == Some(true),
            error
        );

        let quotas: Vec<ResourceQuota> = self.list(&["resourcequotas"]).await?;
        let ranges: Vec<LimitRange> = self.list(&["limitranges"]).await?;
        match exchange.objection(&quotas, &ranges) {
            Some(why) => bail!("its next pod would be refused: {why}"),
            None => Ok(()),
        }
    }

    async fn require_inputs(&self, next: &Value) -> Result<()> {
        let mut inputs = Vec::new();
        add_inputs(&next["spec"], &mut inputs);
        inputs.sort();
        inputs.dedup();

        for input in inputs {
            let found = self
                .ask(&["get", "--ignore-not-found", "-oname", "--", &input])
                .await?;
            let is_missing = found.is_some_and(|name| name.trim().is_empty());
            ensure!(!is_missing, "its pods need {input}, which does not exist");
        }
        Ok(())
    }

    /// The volumes may tie each pod to its node.
    async fn require_nodes(&self, next: &Pod, pods: &[Pod]) -> Result<()> {
        let specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
        for name in specs.filter_map(|spec| spec.node_name.as_ref()) {
            let by_name = format!("--field-selector=metadata.name={name}");
            let nodes: Vec<Node> = self.list(&["nodes", &by_name]).await?;
            if let Some(why) = nodes.iter().find_map(|node| node_fit::obstacle(node, next)) {
                bail!("a pod could not return to its node: {why}");
            }
        }
        Ok(())
    }

    async fn list<K: DeserializeOwned>(&self, words: &[&str]) -> Result<Vec<K>> {
        let Some(json) = self.ask(&[&["get", "-ojson"], words].concat()).await? else {
            return Ok(Vec::new());
        };
        let mut list: Value = serde_json::from_str(&json)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Returns kubectl's output, or None if the user lacks the right.
    async fn ask(&self, words: &[&str]) -> Result<Option<String>> {
        match self.workload.kubectl(self.session, words).await {
            Err(error) if lacks_right(&error.to_string()) => {
                note(&format!(
                    "warning: the source's pods may not start again: {error}"
                ));
                Ok(None)
            }
            answer => answer.map(Some),
        }
    }
}

/// Admission also answers with "forbidden", so only these words tell a refusal by RBAC.
fn lacks_right(message: &str) -> bool {
    let verbs = ["get", "list", "create"];
    verbs
        .iter()
        .any(|verb| message.contains(&format!("cannot {verb} resource")))
}

fn pod_selector(object: &Value) -> Option<String> {
    if object["kind"] == "StoreCluster" {
        let name = object["metadata"]["name"].as_str()?;
        return Some(format!("{CLUSTER_LABEL}={name},{SERVING_LABEL}"));
    }
    let labels = object["spec"]["template"]["metadata"]["labels"].as_object()?;
    let rule = |(key, value): (&String, &Value)| Some(format!("{key}={}", value.as_str()?));
    Some(
        labels
            .iter()
            .map(rule)
            .collect::<Option<Vec<_>>>()?
            .join(","),
    )
}

/// A pod as the workload's controller would create it, under a name that is free.
fn next_pod(object: &Value, running: &Value) -> Value {
    // A StoreCluster has no template, so its pod stands for one.
    let template = object["spec"].get("template").unwrap_or(running);

    let mut volumes: Vec<Value> = items(&template["spec"]["volumes"]).cloned().collect();
    for claim in items(&object["spec"]["volumeClaimTemplates"]) {
        let name = &claim["metadata"]["name"];
        volumes.retain(|volume| volume["name"] != *name);
        volumes.push(json!({ "name": name, "persistentVolumeClaim": { "claimName": name } }));
    }
    let mut spec = template["spec"].clone();
    spec["volumes"] = volumes.into();
    // Only a pod that runs has these.
    spec["nodeName"] = Value::Null;
    spec["ephemeralContainers"] = Value::Null;

    // Policies may demand an owner. Blocking its deletion would need a right of its own.
    let mut owners: Vec<Value> = items(&running["metadata"]["ownerReferences"])
        .cloned()
        .collect();
    for owner in &mut owners {
        owner["blockOwnerDeletion"] = json!(false);
    }

    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let metadata = json!({
        "generateName": format!("{name}-"),
        "labels": running["metadata"]["labels"],
        "annotations": template["metadata"]["annotations"],
        "ownerReferences": owners,
    });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })
}

/// Adds the Secrets and ConfigMaps without which a pod does not start, each as `KIND/NAME`. `part`
/// is the pod's spec, or anything within it.
fn add_inputs(part: &Value, inputs: &mut Vec<String>) {
    items(part).for_each(|item| add_inputs(item, inputs));

    for (field, value) in part.as_object().into_iter().flatten() {
        let kind = match field.as_str() {
            "secret" | "secretRef" | "secretKeyRef" => "secret",
            "configMap" | "configMapRef" | "configMapKeyRef" => "configmap",
            _ => {
                add_inputs(value, inputs);
                continue;
            }
        };
        let name = value["name"].as_str().or(value["secretName"].as_str());
        if let Some(name) = name.filter(|_| value["optional"] != true) {
            inputs.push(format!("{kind}/{name}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_secret_and_config_map_that_is_not_optional_is_an_input() {
        let spec = json!({
            "containers": [{
                "env": [{ "valueFrom": { "secretKeyRef": { "name": "a", "key": "password" } } }],
                "envFrom": [
                    { "configMapRef": { "name": "b" } },
                    { "secretRef": { "name": "spare", "optional": true } },
                ],
            }],
            "volumes": [
                { "name": "tls", "secret": { "secretName": "c" } },
                { "name": "all", "projected": { "sources": [{ "configMap": { "name": "d" } }] } },
            ],
        });

        let mut inputs = Vec::new();
        add_inputs(&spec, &mut inputs);
        assert_eq!(
            inputs,
            ["secret/a", "configmap/b", "secret/c", "configmap/d"]
        );
    }
}
