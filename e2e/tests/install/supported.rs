//! Tests that a supported release of Kubernetes takes the plain manifest, the chart, the samples
//! and the operator's own objects.
//!
//! Each suite names its release in `BALLAST_KUBERNETES`. The API server has no nodes and no
//! controllers.
//! Not here: stores that run (`tutorial`), and the chart's other behaviour (`chart`).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::tools::releases;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::addons;
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_packaging::RELEASE;
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::chart::harness::{ApiServer, assert_fails, helm, items, text};

/// Some samples also hold objects of these other projects, whose CRDs are not installed.
const FOREIGN_GROUPS: [&str; 2] = ["cert-manager.io/", "kamaji.clastix.io/"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubernetes_takes_the_operator_and_all_samples() -> Result<()> {
    let progress = Progress::new();
    let guard = Guard(format!("supported-{}", std::process::id()));
    tools::ensure(&["helm"], &progress)?;
    let api = ApiServer(Cluster::up(Options::api_only(&guard.0, 1)?, &progress).await?);
    the_api_server_is_of_the_chosen_release(&api)?;

    // No controller creates the ServiceAccount that every pod needs.
    api.kubectl("create serviceaccount default")?;
    api.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")?;

    the_plain_manifest_is_applied_and_deleted(&api)?;
    api.helm("install operator . --set networkPolicy.enabled=true")?;
    wait_for_crds(&api)?;

    every_sample_is_created_and_edited(&api)?;
    the_operators_objects_keep_every_field(&api)?;
    a_prefix_quota_takes_the_same_sizes_as_a_volume(&api)?;
    the_operator_starts_a_store(&api)?;

    api.helm("uninstall operator")
}

fn the_api_server_is_of_the_chosen_release(api: &ApiServer) -> Result<()> {
    if let Some(release) = releases::chosen()? {
        let version = api.kubectl("get --raw /version")?;
        let expected = format!("\"v{}.", release.name);
        assert!(version.contains(&expected), "{version}");
    }
    Ok(())
}

/// The manifest is rendered as in `packaging/release`. A client-side apply copies each CRD into an
/// annotation, whose size is limited.
fn the_plain_manifest_is_applied_and_deleted(api: &ApiServer) -> Result<()> {
    let manifest = stdout(&mut helm(&format!(
        "template ballast-operator . --namespace ballast-system --include-crds --no-hooks \
         --kube-version {}.0",
        releases::OLDEST
    ))?)?;

    api.kubectl("create namespace ballast-system")?;
    send(api, "apply", &manifest)?;
    wait_for_crds(api)?;
    send(api, "delete", &manifest).map(drop)
}

/// The edit runs the rules that compare an object with its previous version.
fn every_sample_is_created_and_edited(api: &ApiServer) -> Result<()> {
    for sample in objects_in("docs/kubernetes/samples")? {
        let version = text(&sample["apiVersion"]);
        let is_foreign = FOREIGN_GROUPS
            .iter()
            .any(|group| version.starts_with(group));
        if is_foreign {
            continue;
        }

        create_whole(api, "create", &sample)?;

        // Several samples give their store the same name, so each is deleted before the next.
        if version.starts_with("ballast.dev/") {
            send(api, "label edited=true", &sample.to_string())?;
            send(api, "delete", &sample.to_string())?;
        }
    }

    // The harness would run the samples' Jobs as if they were hooks of the chart.
    api.kubectl("delete jobs --all").map(drop)
}

fn the_operators_objects_keep_every_field(api: &ApiServer) -> Result<()> {
    // Some of the pods refer to these two.
    api.kubectl("create serviceaccount uploader")?;
    api.kubectl("create priorityclass high --value=1")?;

    for object in objects_in("operator/tests/golden")? {
        // Admission learns of the PriorityClass from a cache.
        wait_for_blocking("the object is admitted", TIMEOUT, || {
            create_whole(api, "create --dry-run=server", &object).map(Some)
        })?;
    }
    Ok(())
}

/// Kubernetes' own parser judges the size of a volume, and a pattern judges that of a quota.
fn a_prefix_quota_takes_the_same_sizes_as_a_volume(api: &ApiServer) -> Result<()> {
    let create = |size: &Value| {
        let mut store = store();
        store["spec"]["storage"]["size"] = size.clone();
        store["spec"]["prefixQuotas"] = json!([{ "prefix": "/*/", "size": size }]);
        send(api, "create --dry-run=server", &store.to_string())
    };

    let right = json!([
        1, "1", "500M", "0.05Gi", ".5Gi", "+01.Gi", "1e9", "1E", "1m"
    ]);
    for size in items(&right) {
        create(size)?;
    }

    let wrong = json!([
        0, -1, "", "0", "0.0Gi", "-1Gi", "Gi", "1GB", "1 Gi", "1K", "45%"
    ]);
    for size in items(&wrong) {
        let refusal = create(size).expect_err(&size.to_string()).to_string();
        for field in ["spec.storage.size", "spec.prefixQuotas[0].size"] {
            assert!(refusal.contains(field), "{size}: {refusal}");
        }
    }
    Ok(())
}

/// The operator has only the permissions that the chart grants.
fn the_operator_starts_a_store(api: &ApiServer) -> Result<()> {
    let operator = api.operator("operator")?;
    send(api, "create", &store().to_string())?;

    let started = wait_for_blocking("the first pod and the status", TIMEOUT, || {
        api.get("pod/store-0")?;
        let store = api.get("storecluster/store")?;
        Ok((store["status"]["observedGeneration"] == 1).then_some(()))
    });
    started.with_context(|| operator.log())?;
    let log = operator.log();
    assert!(!log.contains("cannot check the CRDs"), "{log}");

    api.kubectl("scale storecluster/store --replicas=5")?;
    let restore =
        json!({ "spec": { "bootstrap": { "restore": { "backupRef": { "name": "b" } } } } });
    let edit = format!("patch storecluster/store --type=merge -p {restore}");
    assert_fails(api.kubectl(&edit), "must not be added");
    Ok(())
}

fn store() -> Value {
    json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreCluster",
        "metadata": { "name": "store" },
        "spec": { "version": RELEASE, "replicas": 3, "storage": { "size": "4Gi" } },
    })
}

fn wait_for_crds(api: &ApiServer) -> Result<()> {
    wait_for_blocking("the CRDs are served", TIMEOUT, || {
        api.kubectl("get storeclusters,storebackups,storerestores")?;
        Ok(Some(()))
    })
}

/// Runs kubectl with space-separated arguments on a manifest.
fn send(api: &ApiServer, arguments: &str, manifest: &str) -> Result<String> {
    let arguments: Vec<&str> = arguments.split(' ').chain(["--filename=-"]).collect();
    addons::kubectl(&api.0.kubeconfig(0), &arguments, manifest)
}

/// Creates an object with this command of kubectl, and fails unless all of its fields arrive. An
/// API server refuses a field that it does not know, but silently drops one whose feature is off.
fn create_whole(api: &ApiServer, command: &str, object: &Value) -> Result<()> {
    let name = format!(
        "{}/{}",
        text(&object["kind"]),
        text(&object["metadata"]["name"])
    );
    let created = send(api, &format!("{command} -ojson"), &object.to_string())?;

    let dropped = dropped_fields(&name, object, &serde_json::from_str(&created)?);
    ensure!(dropped.is_empty(), "the API server dropped {dropped:?}");
    Ok(())
}

/// The paths of the fields that `sent` has and `kept` lacks.
fn dropped_fields(path: &str, sent: &Value, kept: &Value) -> Vec<String> {
    // Kubernetes omits most fields that have the zero value of their type.
    let is_zero = [Value::Null, json!(false), json!(0), json!("")].contains(sent);

    match sent {
        Value::Object(fields) => fields
            .iter()
            .flat_map(|(name, field)| dropped_fields(&format!("{path}.{name}"), field, &kept[name]))
            .collect(),
        Value::Array(list) => list
            .iter()
            .enumerate()
            .flat_map(|(index, item)| dropped_fields(&format!("{path}[]"), item, &kept[index]))
            .collect(),
        _ if kept.is_null() && !is_zero => vec![path.to_owned()],
        _ => Vec::new(),
    }
}

/// The objects in all files of one of the repository's folders.
fn objects_in(folder: &str) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for entry in fs::read_dir(paths::repository().join(folder))? {
        let yaml = fs::read_to_string(entry?.path())?;
        for document in yaml_serde::Deserializer::from_str(&yaml) {
            objects.push(Value::deserialize(document)?);
        }
    }

    ensure!(!objects.is_empty(), "{folder} has no objects");
    Ok(objects)
}

#[test]
fn a_dropped_field_is_found_and_an_omitted_zero_is_ignored() {
    let sent = json!({ "containers": [{ "name": "a", "tty": false, "sleep": { "seconds": 5 } }] });
    let kept = json!({ "containers": [{ "name": "a", "defaulted": true }] });
    let dropped = dropped_fields("Pod", &sent, &kept);
    assert_eq!(dropped, ["Pod.containers[].sleep.seconds"]);
}
