//! Runs the health checks for Argo CD in Lua 5.1, which is the dialect that Argo CD embeds.

use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::command::stdout_with_input;
use serde_json::Value;

use super::harness::{chart, text};

/// The health of an object of generation 2. `fields` is the content of a Lua table.
fn health(kind: &str, fields: &str) -> Result<String> {
    let patch = std::fs::read(chart().join("files/argocd-health.yaml"))?;
    let patch: Value = yaml_serde::from_slice(&patch)?;
    let script = text(&patch["data"][format!("resource.customizations.health.ballast.dev_{kind}")]);
    let program = format!(
        "obj = {{ metadata = {{ generation = 2 }}, {fields} }}
         io.write((function() {script} end)().status)"
    );
    stdout_with_input(Command::new("lua5.1").arg("-"), &program)
}

/// `conditions` is a list such as `Ready=True Stalled=True`.
fn status(generation: u8, conditions: &str) -> String {
    let pairs = conditions
        .split(' ')
        .filter_map(|pair| pair.split_once('='));
    let tables = pairs.map(|(kind, status)| format!("{{ type = '{kind}', status = '{status}' }}"));
    let tables = tables.collect::<Vec<_>>().join(",");
    format!("status = {{ observedGeneration = {generation}, conditions = {{ {tables} }} }}")
}

#[test]
fn a_store_is_healthy_only_when_its_current_spec_is_in_force() -> Result<()> {
    assert_eq!(health("StoreCluster", "spec = {}")?, "Progressing");
    for (spec, generation, conditions, expected) in [
        ("", 2, "Ready=True", "Healthy"),
        ("", 1, "Ready=True", "Progressing"),
        ("", 2, "Ready=Unknown", "Progressing"),
        ("", 2, "Ready=True Reconciling=True", "Progressing"),
        (
            "",
            2,
            "Ready=True Reconciling=True Stalled=True",
            "Degraded",
        ),
        ("replicas = 0", 2, "Ready=False", "Suspended"),
        ("paused = true", 2, "Ready=True", "Suspended"),
    ] {
        let fields = format!("spec = {{ {spec} }}, {}", status(generation, conditions));
        assert_eq!(health("StoreCluster", &fields)?, expected, "{fields}");
    }
    Ok(())
}

#[test]
fn a_backup_or_a_restore_is_healthy_once_it_has_succeeded() -> Result<()> {
    assert_eq!(health("StoreBackup", "")?, "Progressing");
    for (condition, expected) in [
        ("Succeeded=Unknown", "Progressing"),
        ("Succeeded=True", "Healthy"),
        ("Succeeded=False", "Degraded"),
    ] {
        for kind in ["StoreBackup", "StoreRestore"] {
            assert_eq!(health(kind, &status(2, condition))?, expected);
        }
    }
    Ok(())
}
