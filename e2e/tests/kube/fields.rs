//! Compares the plugin's decoder with Kubernetes' Go types, for every field of every built-in kind.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_e2e::host::tools::{GO_FLAGS, LARGE_MODULE_FLAGS};
use ballast_e2e::host::{command, paths};
use ballast_plugin::objects::stored::Stored;
use k8s_openapi::ByteString;
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
struct Sample {
    stored: ByteString,
    json: Value,
}

fn kubefields(verb: &str) -> Result<String> {
    let mut go = Command::new("go");
    go.current_dir(paths::repository().join("e2e/go/kubefields"))
        .envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]);
    let go = go.arg("run").args(GO_FLAGS).args(LARGE_MODULE_FLAGS);
    command::stdout(go.args([".", verb]))
}

#[test]
fn the_table_is_current_and_every_field_decodes_as_in_go() -> Result<()> {
    let table = paths::repository().join("operator/plugin/src/objects/fields.txt");
    ensure!(
        fs::read_to_string(table)?.trim() == kubefields("table")?.trim(),
        "run `make kube-fields`"
    );
    let samples = kubefields("samples")?;
    let mut differences = Vec::new();
    for line in samples.lines() {
        let Sample { stored, json } = serde_json::from_str(line)?;
        let stored = Stored::parse(&stored.0)?;
        let decoded = stored.to_json()?;
        if decoded != json {
            differences.push(format!("Go has {json}, the plugin {decoded}"));
        }
        ensure!(stored.meta()?.name.as_deref() == json["metadata"]["name"].as_str());
    }
    ensure!(differences.is_empty(), differences.join("\n"));
    ensure!(samples.lines().count() > 400, "too few samples");
    Ok(())
}
