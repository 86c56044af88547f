//! Renders the chart, and installs it on an API server that has no nodes.
//!
//! A pod of the chart runs as a local process, with its arguments, variables and ServiceAccount.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::cluster::Cluster;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_testkit::process::ServerProcess;
use serde::Deserialize as _;
use serde_json::{Value, json};

pub(crate) fn chart() -> PathBuf {
    paths::repository().join("charts/ballast-operator")
}

/// Helm with these space-separated arguments, in which `.` is the chart.
pub(crate) fn helm(arguments: &str) -> Result<Command> {
    let mut helm = Command::new(tools::path("helm")?);
    helm.current_dir(chart()).args(arguments.split_whitespace());
    Ok(helm)
}

/// The objects that `helm template` prints.
pub(crate) fn render(arguments: &str) -> Result<Vec<Value>> {
    let yaml = stdout(&mut helm(&format!("template . {arguments}"))?)?;
    let documents = yaml_serde::Deserializer::from_str(&yaml);
    Ok(documents
        .map(Value::deserialize)
        .collect::<Result<_, _>>()?)
}

pub(crate) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[track_caller]
pub(crate) fn assert_fails(result: Result<impl Debug>, expected: &str) {
    let error = format!("{:#}", result.expect_err(expected));
    // The first line quotes the command.
    let mut output = error.lines().skip(1);
    assert!(output.any(|line| line.contains(expected)), "{error}");
}

pub(crate) struct ApiServer(pub(crate) Cluster);

impl ApiServer {
    /// Runs kubectl with space-separated arguments.
    pub(crate) fn kubectl(&self, arguments: &str) -> Result<String> {
        let mut kubectl = Command::new(tools::path("kubectl")?);
        kubectl.env("KUBECONFIG", self.0.kubeconfig(0));
        stdout(kubectl.args(arguments.split_whitespace()))
    }

    pub(crate) fn get(&self, what: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("get {what} -ojson"))?,
        )?)
    }

    /// Runs Helm, and the Jobs of its hooks.
    pub(crate) fn helm(&self, arguments: &str) -> Result<()> {
        let mut command = helm(arguments)?;
        let mut helm = ServerProcess::spawn(command.env("KUBECONFIG", self.0.kubeconfig(0)))?;
        let status = wait_for_blocking("Helm exits", TIMEOUT, || {
            for job in items(&self.get("jobs -A")?["items"]) {
                if job["status"]["succeeded"].is_null() {
                    self.run_job(job)?;
                }
            }
            helm.try_wait()
        })?;
        ensure!(status.success(), "helm {arguments}:\n{}", helm.log());
        Ok(())
    }

    fn run_job(&self, job: &Value) -> Result<()> {
        stdout(&mut self.pod(job)?)?;
        let metadata = &job["metadata"];
        let patch = json!({ "status": {
            "succeeded": 1,
            "startTime": metadata["creationTimestamp"],
            "completionTime": metadata["creationTimestamp"],
            "conditions": [
                { "type": "SuccessCriteriaMet", "status": "True" },
                { "type": "Complete", "status": "True" },
            ],
        }});
        let (name, namespace) = (text(&metadata["name"]), text(&metadata["namespace"]));
        self.kubectl(&format!(
            "patch job {name} -n {namespace} --subresource=status -p {patch}"
        ))?;
        Ok(())
    }

    /// Starts the operator of a release in the namespace `default`.
    pub(crate) fn operator(&self, release: &str) -> Result<ServerProcess> {
        let mut pod = self.pod(&self.get(&format!("deployment/{release}"))?)?;
        // With the same name, a restarted operator need not wait for its Lease to expire.
        pod.env("POD_NAME", release)
            .env("LISTEN_ADDRESS", "127.0.0.1:0");
        ServerProcess::spawn(&mut pod)
    }

    fn pod(&self, workload: &Value) -> Result<Command> {
        let pod = &workload["spec"]["template"]["spec"];
        let account = text(&pod["serviceAccountName"]);
        let token = self.kubectl(&format!("create token {account}"))?;
        let mut config: Value = serde_json::from_slice(&fs::read(self.0.kubeconfig(0))?)?;
        config["users"][0]["user"] = json!({ "token": token.trim() });
        let kubeconfig = self.0.state().join(format!("{account}.kubeconfig"));
        fs::write(&kubeconfig, config.to_string())?;

        let container = pod["containers"].get(0).context("no container")?;
        let variables = items(&container["env"])
            .filter_map(|variable| Some((text(&variable["name"]), variable["value"].as_str()?)));
        let mut command = Command::new(paths::operator_binary());
        command.args(items(&container["args"]).map(text));
        command
            .env_clear()
            .envs(variables)
            .env("KUBECONFIG", kubeconfig);
        Ok(command)
    }
}
