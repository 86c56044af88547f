//! Tests the chart's alerts and dashboards, and etcd's own alerts, with promtool.
//!
//! etcd's alerts and their tests are read from its Go module.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Program, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::http;
use serde_json::{Value, json};

use super::harness::{items, render, text};

/// A job name as the members' PodMonitor builds it.
const JOB: &str = "ballast-etcd/default/sample";
const OPERATOR_PREFIX: &str = "ballast_operator_";
const ARCHIVER_PREFIX: &str = "ballast_archive_";
/// Members that agree export no such series.
const MISMATCH_METRIC: &str = "ballast_data_mismatch";
/// The files that define the metrics of the operator and of the archiver.
const DEFINITIONS: [&str; 2] = [
    "operator/src/controller/metrics.rs",
    "server/src/tools/archive/run/http.rs",
];

/// Runs a promtool test, with `rules` as the rule file that it names.
fn promtool(test: &str, rules: &Value) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let parsed: Value = yaml_serde::from_str(test)?;
    let file = dir.path().join(text(&parsed["rule_files"][0]));
    fs::create_dir_all(file.parent().context("no rule file")?)?;
    fs::write(file, rules.to_string())?;
    fs::write(dir.path().join("test.yaml"), test)?;
    let mut promtool = Command::new(tools::prebuilt::promtool()?);
    stdout(
        promtool
            .current_dir(&dir)
            .args(["test", "rules", "test.yaml"]),
    )
    .map(drop)
}

fn our_rules(values: &str) -> Result<Value> {
    let only = "-s templates/prometheus-rule.yaml --set metrics.rules.enabled=true";
    Ok(render(&format!("{only} {values}"))?[0]["spec"].take())
}

fn etcd_mixin() -> Result<PathBuf> {
    let mut go = Command::new("go");
    go.current_dir(paths::repository().join("e2e/go/benchmark"));
    let module = stdout(go.args(["mod", "download", "-json", "go.etcd.io/etcd/v3"]))?;
    let module: Value = serde_json::from_str(&module)?;
    Ok(Path::new(text(&module["Dir"])).join("contrib/mixin"))
}

fn etcd_rules() -> Result<Value> {
    let alerts =
        "((import 'config.libsonnet') + (import 'alerts/alerts.libsonnet')).prometheusAlerts";
    let json = stdout(
        Command::new("jsonnet")
            .current_dir(etcd_mixin()?)
            .args(["-e", alerts]),
    )?;
    Ok(serde_json::from_str(&json)?)
}

/// Every `expr` in a rule file or dashboard, with Grafana's variables filled in.
fn expressions(value: &Value) -> Vec<String> {
    match (value, value["expr"].as_str()) {
        (_, Some(expr)) => vec![expr.replace("$job", JOB).replace("$__rate_interval", "2m")],
        (Value::Object(fields), _) => fields.values().flat_map(expressions).collect(),
        _ => items(value).flat_map(expressions).collect(),
    }
}

fn all_expressions() -> Result<Vec<String>> {
    let mut sources = vec![our_rules("")?, etcd_rules()?];
    let rendered = render("-s templates/dashboards.yaml --set metrics.dashboards.enabled=true")?;
    for dashboard in rendered[0]["data"]
        .as_object()
        .context("no dashboards")?
        .values()
    {
        sources.push(serde_json::from_str(text(dashboard))?);
    }
    Ok(sources.iter().flat_map(expressions).collect())
}

/// The metrics that an expression names, each with its label matchers.
fn selectors(mut rest: &str) -> Vec<&str> {
    let prefixes = ["ballast_", "etcd_", "grpc_server_", "process_"];
    let mut found = Vec::new();
    while let Some(start) = prefixes.iter().filter_map(|prefix| rest.find(prefix)).min() {
        let from = &rest[start..];
        rest = from.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
        if rest.starts_with('{') {
            rest = rest.split_once('}').map_or("", |(_, after)| after);
        }
        found.push(&from[..from.len() - rest.len()]);
    }
    found
}

/// Turns the body of `/metrics` into promtool's input.
fn input_series(metrics: &str) -> Vec<Value> {
    let samples = metrics.lines().filter(|line| !line.starts_with('#'));
    let input = |(series, value): (&str, &str)| {
        let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
        json!({ "series": format!("{name}{{job={JOB:?},{labels}"), "values": value })
    };
    samples
        .filter_map(|line| line.rsplit_once(' '))
        .map(input)
        .collect()
}

#[test]
fn every_alert_of_the_chart_fires_when_it_should_and_only_then() -> Result<()> {
    let test = include_str!("alerts_test.yaml");
    let rules = our_rules("--set metrics.rules.backupMaxAgeHours=1")?;
    for rule in items(&rules["groups"][0]["rules"]) {
        assert!(test.contains(text(&rule["alert"])), "untested: {rule}");
    }
    promtool(test, &rules)
}

#[test]
fn an_alert_can_be_disabled() -> Result<()> {
    let rules = our_rules("--set metrics.rules.disabled={BallastOperatorDown}")?.to_string();
    assert!(!rules.contains("BallastOperatorDown") && rules.contains("BallastOperatorFailing"));
    Ok(())
}

#[test]
fn each_alert_links_to_its_runbook_at_the_given_address() -> Result<()> {
    let page = "https://wiki.example.com/ballast/runbooks.html";
    let rules = our_rules(&format!("--set metrics.rules.runbookUrl={page}"))?;
    for rule in items(&rules["groups"][0]["rules"]) {
        let anchor = text(&rule["alert"]).to_lowercase();
        assert_eq!(
            rule["annotations"]["runbook_url"],
            format!("{page}#{anchor}")
        );
    }
    Ok(())
}

#[test]
fn etcds_alerts_pass_their_tests_under_the_charts_job_name() -> Result<()> {
    let test = fs::read_to_string(etcd_mixin()?.join("test.yaml"))?;
    let test = test.replace("\"etcd\"", &format!("{JOB:?}"));
    promtool(
        &test.replace("job: etcd", &format!("job: {JOB}")),
        &etcd_rules()?,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_and_dashboards_select_only_series_that_are_exported() -> Result<()> {
    let expressions = all_expressions()?;
    let (of_others, of_members): (BTreeSet<_>, BTreeSet<_>) = (expressions.iter())
        .flat_map(|expression| selectors(expression))
        .filter(|selector| !selector.starts_with(MISMATCH_METRIC))
        .partition(|selector| {
            selector.starts_with(OPERATOR_PREFIX) || selector.starts_with(ARCHIVER_PREFIX)
        });
    ensure!(!of_others.is_empty() && !of_members.is_empty());

    // The operator exports most of its series only for a store that runs in a pod.
    let read = |file| fs::read_to_string(paths::repository().join(file));
    let defined = DEFINITIONS
        .into_iter()
        .map(read)
        .collect::<Result<String, _>>()?;
    for selector in of_others {
        let name = selector.split_once('{').map_or(selector, |(name, _)| name);
        let name = name
            .trim_end_matches("_bucket")
            .trim_start_matches(ARCHIVER_PREFIX);
        // The archiver defines a series together with its labels.
        let is_defined = |end| defined.contains(&format!("\"{name}{end}"));
        assert!(is_defined('"') || is_defined('{'), "{name}");
    }

    let flags = ["--metrics=extensive", "--prefix-quota=/*/=1Gi"];
    let setup = Setup::new(Program::under_test()?, &flags);
    let members = Members::start(setup, 2).await?;
    let leader = &members.all[members.leader().await?].server;
    etcdctl(leader, &["put", "key", "value"], "")?.ok()?;
    let exists =
        |selector| json!({ "expr": format!("group({selector})"), "exp_samples": [{ "value": 1 }] });
    let checks: Vec<Value> = of_members.iter().map(exists).collect();
    // Recording the expressions makes promtool parse and evaluate them.
    let record = |(index, expr)| json!({ "record": format!("r{index}"), "expr": expr });
    let records: Vec<Value> = expressions.iter().enumerate().map(record).collect();
    let rules = json!({ "groups": [{ "name": "all", "rules": records }] });
    // Some series appear with their first sample.
    wait_for("all series", TIMEOUT, || async {
        let (_, metrics) = http::get(&format!("http://{}/metrics", leader.endpoint())).await?;
        let test = json!({
            "rule_files": ["rules.json"],
            "tests": [{
                "interval": "1m",
                "input_series": input_series(&metrics),
                "promql_expr_test": checks,
            }],
        });
        promtool(&test.to_string(), &rules).map(Some)
    })
    .await
}
