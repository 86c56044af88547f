//! Tests that each alert has a runbook, and each problem a remedy.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

const RUNBOOKS: &str = include_str!("../../../docs/runbooks.md");
const REFERENCE: &str = include_str!("../../../docs/reference/operator.md");
const CHART_ALERTS: &str = include_str!("../../../charts/ballast-operator/files/alerts.yaml");
const ARCHIVER_ALERTS: &str = include_str!("../../../packaging/archive-alerts.yaml");
const CONDITIONS: &str = include_str!("../../core/src/crd/conditions.rs");

/// The reasons of conditions that ask nothing of anybody.
const HARMLESS: &str = "
    StoreReady MutualTLS Plaintext UpToDate AsExpected SpaceAvailable WaitingForCompaction
    NotConfigured Suspended LastBackupSucceeded WaitingForFirstBackup Switched ProofPassed
    WaitingForFirstProof Pending Running Completed Failed AccountsMatch Retain Delete";

fn alerts() -> Vec<Value> {
    let mut alerts: Vec<Value> = yaml_serde::from_str(CHART_ALERTS).unwrap();
    let of_archiver: Value = yaml_serde::from_str(ARCHIVER_ALERTS).unwrap();
    alerts.extend_from_slice(of_archiver["groups"][0]["rules"].as_array().unwrap());
    alerts
}

/// The texts between backticks, including those of code blocks.
fn code(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn every_alert_has_a_description_and_a_runbook_and_every_runbook_an_alert() {
    let sections = RUNBOOKS.split("\n### ").skip(1);
    let runbooks: BTreeMap<&str, &str> = sections
        .filter_map(|section| section.split_once('\n'))
        .filter(|(heading, _)| heading.starts_with("Ballast"))
        .collect();

    // An alert of the chart may share its name and its runbook with one of the package.
    let mut unused = runbooks.clone();
    for alert in alerts() {
        let name = alert["alert"].as_str().unwrap();
        assert!(alert["annotations"]["description"].is_string(), "{name}");

        unused.remove(name);
        let runbook = runbooks.get(name).expect(name);
        assert!(runbook.contains("\n**Confirm.** "), "{name}");
        assert!(runbook.contains("\n**Fix.** "), "{name}");
    }
    assert!(unused.is_empty(), "{:?}", unused.keys());
}

#[test]
fn every_reason_that_needs_a_person_has_a_remedy() {
    let (_, constants) = CONDITIONS.split_once("pub mod reason {").unwrap();
    let of_conditions = constants.split("&str = \"").skip(1);
    let of_conditions = of_conditions.filter_map(|rest| rest.split('"').next());

    let (_, problems) = REFERENCE.split_once("### Problems\n\n").unwrap();
    let problems = code(problems.split("\n\n").next().unwrap());

    let first_cells =
        (RUNBOOKS.lines()).filter_map(|row| row.strip_prefix("| ")?.split(" | ").next());
    let explained: BTreeSet<&str> = (first_cells.flat_map(code))
        .chain(HARMLESS.split_whitespace())
        .collect();

    let mut reasons: Vec<&str> = of_conditions.chain(problems).collect();
    assert!(reasons.len() > 70, "found only {reasons:?}");
    reasons.retain(|reason| !explained.contains(reason));
    assert!(reasons.is_empty(), "no remedy for {reasons:?}");
}
