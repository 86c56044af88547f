//! The `report` command: collects a store's objects, events and logs into one redacted document.
//!
//! It reads no Secret and none of the store's data. A part that cannot be read is replaced by the
//! error, because a report is needed most when something is broken.

use anyhow::Result;
use ballast_operator_core::clock;
use ballast_operator_core::cluster::build::COMPONENT_LABEL;
use ballast_operator_core::cluster::build::archive::ARCHIVE_CONTAINER;
use ballast_operator_core::crd::StoreBackup;
use ballast_operator_core::crd::labels::CLUSTER_LABEL;
use ballast_operator_core::objects::{RequestError, request};
use ballast_operator_core::pod_state;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt;
use kube::api::LogParams;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::output::Output;
use super::problems;
use super::session::Session;

const REDACTED: &str = "REDACTED";
/// The value of a flag or an option is redacted if its name contains one of these.
const SENSITIVE_WORDS: [&str; 4] = ["password", "secret", "token", "credential"];
const LOG_LINES_MAX: i64 = 500;
const LOG_BYTES_MAX: i64 = 1 << 20;

pub(super) async fn report(session: &Session<'_>, name: &str, with_logs: bool) -> Result<Output> {
    let (store, objects) = (session.store(name).await?, &session.objects);
    let selector = &format!("{CLUSTER_LABEL}={name}");
    let pods = objects.list::<Pod>(selector).await;
    let mut logs = Map::new();
    for pod in pods.iter().flatten().filter(|_| with_logs) {
        logs.insert(pod.name_any(), read_logs(session, pod).await);
    }
    let all = json!({
        "stores": [store.object],
        "pods": or_error(pods),
        "backups": or_error(objects.list::<StoreBackup>(selector).await),
        "claims": or_error(objects.list::<PersistentVolumeClaim>(selector).await),
        "services": or_error(objects.list::<Service>(selector).await),
        "budgets": or_error(objects.list::<PodDisruptionBudget>(selector).await),
    });
    let lists = all
        .as_object()
        .into_iter()
        .flat_map(Map::values)
        .filter_map(Value::as_array);
    let names: Vec<_> = lists
        .flatten()
        .map(|object| object["metadata"]["name"].as_str())
        .collect();
    let events = session.events("").await.map(|mut events| {
        events.retain(|event| names.contains(&event.involved_object.name.as_deref()));
        events
    });
    let mut data = json!({
        "time": clock::now(),
        "pluginVersion": env!("CARGO_PKG_VERSION"),
        "kubernetesVersion": objects.client.apiserver_version().await.ok().map(|v| v.git_version),
        "problems": problems::find(session, &store).await,
        "events": or_error(events),
        "objects": all,
        "logs": logs,
    });
    redact("", &mut data);
    Ok(Output { text: None, data })
}

fn or_error(read: Result<impl Serialize, RequestError>) -> Value {
    read.map_or_else(
        |error| json!({ "error": error.to_string() }),
        |value| json!(value),
    )
}

/// The log of the pod's own container, and of its previous run.
async fn read_logs(session: &Session<'_>, pod: &Pod) -> Value {
    let (api, name) = (session.objects.api::<Pod>(), pod.name_any());
    let container = match pod_state::container(pod, ARCHIVE_CONTAINER) {
        Some(archiver) => Some(&archiver.name),
        None => pod.labels().get(COMPONENT_LABEL),
    };
    let read = async |previous| {
        let params = LogParams {
            container: container.cloned(),
            tail_lines: Some(LOG_LINES_MAX),
            limit_bytes: Some(LOG_BYTES_MAX),
            previous,
            ..LogParams::default()
        };
        request::<Pod, _>("read the log of", &name, api.logs(&name, &params)).await
    };
    json!({ "current": or_error(read(false).await), "previous": read(true).await.ok() })
}

/// Hides the places where users and admission webhooks put credentials. `field` holds `value`.
fn redact(field: &str, value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.remove("managedFields");
            for (key, value) in fields {
                let hidden = match field {
                    "annotations" => !key.starts_with("ballast.dev/"),
                    "env" | "httpHeaders" => key == "value",
                    "options" => is_sensitive(key),
                    _ => false,
                };
                if hidden {
                    *value = json!(REDACTED);
                } else {
                    redact(key, value);
                }
            }
        }
        Value::Array(words) if matches!(field, "args" | "command") => redact_flags(words),
        Value::Array(items) => items.iter_mut().for_each(|item| redact(field, item)),
        _ => {}
    }
}

fn redact_flags(words: &mut [Value]) {
    let mut is_value = false;
    for word in words {
        let text = word.as_str().unwrap_or_default().to_owned();
        match text.split_once('=') {
            _ if is_value => *word = json!(REDACTED),
            Some((flag, _)) if is_sensitive(flag) && !flag.contains(' ') => {
                *word = json!(format!("{flag}={REDACTED}"));
            }
            // A shell script.
            _ if is_sensitive(&text) && text.contains(' ') => *word = json!(REDACTED),
            _ => {}
        }
        is_value = text.starts_with('-') && !text.contains('=') && is_sensitive(&text);
    }
}

fn is_sensitive(name: &str) -> bool {
    let name = name.to_lowercase();
    SENSITIVE_WORDS.iter().any(|word| name.contains(word))
}
