//! Runs `kubectl ballast history` and `diff` on what a kube-apiserver has stored.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{command, paths};
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::kubernetes::{addons, control_plane, forward};
use ballast_e2e::progress::{Progress, say};
use ballast_plugin::objects::resources::Resource;
use serde::Deserialize;
use serde_json::Value;

const SAMPLES: &str = include_str!("history_samples.yaml");

struct Tenant {
    cluster: Cluster,
    store: SocketAddr,
}

#[tokio::test]
async fn objects_display_as_in_kubectl_and_their_history_is_told() -> Result<()> {
    let _guard = Guard("history".to_owned());
    let cluster = Cluster::up(Options::api_only("history", 1)?, &Progress::new()).await?;
    let (state, address) = (cluster.state(), control_plane::store_address(0));
    let (_, store) = forward::start(state, "door-store", cluster.namespace(), address)?;
    let tenant = Tenant { cluster, store };
    tenant.create_samples()?;
    tenant.compare_each_kind()?;
    tenant.follow_a_deployment()?;
    tenant.hide_a_secret()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Tenant {
    fn kubectl(&self, line: &str, input: &str) -> Result<String> {
        let arguments: Vec<_> = line.split(' ').collect();
        addons::kubectl(&self.cluster.kubeconfig(0), &arguments, input)
    }

    /// As on a control plane's host: no StoreCluster, and no kubeconfig.
    fn plugin(&self, line: &str) -> Result<String> {
        command::stdout(
            Command::new(paths::plugin_binary())
                .env("KUBECONFIG", "/nonexistent")
                .args(line.split(' '))
                .arg(format!("--endpoints=http://{}", self.store))
                .arg("--ballast")
                .arg(paths::server_binary()),
        )
    }

    /// The resources that can be watched, which are those in the store.
    fn discover(&self) -> Result<Vec<Value>> {
        let list = self.kubectl("api-resources --verbs=watch --cached=false -o json", "")?;
        let mut list: Value = serde_json::from_str(&list)?;
        Ok(serde_json::from_value(list["resources"].take())?)
    }

    fn create_samples(&self) -> Result<()> {
        let served = self.discover()?;
        let (mut built_in, mut custom) = (String::new(), String::new());
        for document in yaml_serde::Deserializer::from_str(SAMPLES) {
            let mut sample = Value::deserialize(document)?;
            sample["metadata"]["labels"]["sample"] = "true".into();
            if text(&sample["apiVersion"]).starts_with("example.com/") {
                custom += &sample.to_string();
            } else if served.iter().any(|r| r["kind"] == sample["kind"]) {
                built_in += &sample.to_string();
            }
        }
        self.kubectl("apply -n shop -f -", &built_in)?;
        self.kubectl("wait --for=condition=Established crd --all", "")?;
        self.kubectl("apply -n shop -f -", &custom).map(drop)
    }

    fn compare_each_kind(&self) -> Result<()> {
        let mut served = self.discover()?;
        // The events of this group are a view of the core group's.
        served.retain(|resource| resource["group"] != "events.k8s.io");
        let full_name = |r: &Value| format!("{}.{}", text(&r["name"]), text(&r["group"]));
        let names: Vec<_> = served.iter().map(full_name).collect();
        let flags = "-n shop -l sample -o json --show-managed-fields";
        let all = self.kubectl(&format!("get {} {flags}", names.join(",")), "")?;
        let all: Value = serde_json::from_str(&all)?;
        let mut differences = Vec::new();
        for (resource, name) in served.iter().zip(&names) {
            check_names(resource)?;
            let objects = all["items"].as_array().into_iter().flatten();
            let objects: Vec<_> = objects.filter(|o| o["kind"] == resource["kind"]).collect();
            ensure!(!objects.is_empty(), "history_samples.yaml has no {name}");
            for object in objects {
                let metadata = &object["metadata"];
                let path = [text(&metadata["namespace"]), name, text(&metadata["name"])].join("/");
                let shown = self.plugin(&format!(
                    "history {} --at revision:{} -o json --show-managed-fields --show-secrets",
                    path.trim_start_matches('/'),
                    text(&metadata["resourceVersion"])
                ))?;
                let mut shown: Value = serde_json::from_str(&shown)?;
                // For one release, a kind that has left its beta is still stored as that.
                let stable = text(&object["apiVersion"]);
                if text(&shown["apiVersion"]).starts_with(&format!("{stable}beta")) {
                    say(&format!("{name} is stored as {}", shown["apiVersion"]));
                    shown["apiVersion"] = stable.into();
                }
                if shown != *object {
                    differences.push(format!("kubectl: {object}\nplugin:  {shown}"));
                }
            }
        }
        ensure!(differences.is_empty(), differences.join("\n\n"));
        say(&format!("{} kinds display as in kubectl", served.len()));
        ensure!(self.plugin("history shop/wd/web")?.contains("created"));
        // kubectl reads the YAML as the object that it has.
        let yaml = self.plugin("history shop/cm/web --at latest")?;
        let read = self.kubectl("create --dry-run=client -o jsonpath={.data} -f -", &yaml)?;
        ensure!(read == self.kubectl("get -n shop cm web -o jsonpath={.data}", "")?);
        Ok(())
    }

    fn follow_a_deployment(&self) -> Result<()> {
        self.kubectl("-n shop set image deployment/web web=web:2", "")?;
        let diff = self.plugin("diff shop/deploy/web")?;
        say(&diff);
        ensure!(diff.contains("\n-        image: web:1\n+        image: web:2\n"));
        self.kubectl("-n shop label deployment/web tier=front", "")?;
        self.kubectl(
            "-n shop delete deploy/web --cascade=foreground --wait=false",
            "",
        )?;
        let unblock =
            r#"-n shop patch deploy/web --type=merge -p {"metadata":{"finalizers":null}}"#;
        self.kubectl(unblock, "")?;

        say(&self.plugin("history shop/deployment/web")?);
        let history = self.plugin("history shop/deployment/web -o json")?;
        let history: Value = serde_json::from_str(&history)?;
        let versions = history["versions"].as_array().context("no versions")?;
        let told = versions.iter();
        let told: Vec<_> = told
            .map(|v| (text(&v["change"]), text(&v["manager"])))
            .collect();
        let expected = [
            ("created", "kubectl-client-side-apply"),
            ("changed", "kubectl-set"),
            ("changed", "kubectl-label"),
            ("terminating", ""),
            ("deleted", ""),
        ];
        ensure!(told == expected, "{told:?}");

        let revision = |index: usize| format!("revision:{}", versions[index]["revision"]);
        let diff = |points: String| self.plugin(&format!("diff shop/deploy/web {points}"));
        let both = diff(format!("--from {} --to {}", revision(0), revision(2)))?;
        ensure!(both.contains("+    tier: front") && both.contains("+        image: web:2"));
        let label = diff(format!("--to {}", revision(2)))?;
        ensure!(label.contains("+    tier: front") && !label.contains("+        image"));
        ensure!(diff(format!("--to {}", revision(0)))?.contains("\n+kind: Deployment"));
        ensure!(diff(format!("--to {}", revision(4)))?.contains("\n-kind: Deployment"));
        let gone = self.plugin("history shop/deploy/web --at latest");
        ensure!(gone.is_err_and(|error| error.to_string().contains("did not exist at latest")));
        Ok(())
    }

    fn hide_a_secret(&self) -> Result<()> {
        let line = "history shop/secret/db --at latest --show-managed-fields";
        let shown = self.plugin(&format!("{line} --show-secrets"))?;
        let hidden = self.plugin(line)?;
        // `kubectl apply` has kept the plain text in an annotation.
        for form in ["hunter2", "aHVudGVyMg=="] {
            ensure!(shown.contains(form) && !hidden.contains(form), "{hidden}");
        }
        Ok(())
    }
}

/// The plugin's list of built-in kinds must agree with discovery.
fn check_names(served: &Value) -> Result<()> {
    let group = text(&served["group"]);
    let mut built_in = Resource::built_in().iter();
    let known = built_in.find(|r| r.group == group && r.kind == served["kind"]);
    let short = served["shortNames"].as_array().cloned().unwrap_or_default();
    let agrees = |known: &Resource| {
        known.plural == served["name"]
            && known.is_namespaced == served["namespaced"]
            && short == known.aliases
    };
    ensure!(
        group == "example.com" || known.is_some_and(agrees),
        "discovery has {served}, and the plugin {known:?}"
    );
    Ok(())
}
