//! Runs a real Prometheus with the chart's PodMonitors and alerts, and asks it the dashboards'
//! queries.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::process::Program;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::cluster::internal_api_url;
use ballast_e2e::kubernetes::{addons, forward, operator};
use ballast_e2e::progress::Progress;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{DAY_SECS, WAIT_FACTOR};
use crate::scenarios::world::{World, list, text};

const FIRING: &str = r#"ALERTS{alertstate="firing"}"#;
/// Grafana's variables. It makes the rate's interval four scrapes long.
const VARIABLES: [(&str, &str); 3] = [
    ("$job", "ballast-etcd/default/store"),
    ("$namespace", ".*"),
    ("$__rate_interval", "2m"),
];

pub(super) struct Prometheus<'a> {
    world: &'a World,
    address: SocketAddr,
    /// What the chart renders with its monitoring enabled.
    chart: Vec<Value>,
}

impl<'a> Prometheus<'a> {
    pub(super) fn start(world: &'a World) -> Result<Self> {
        let (cluster, chart) = (&world.cluster, render(world)?);
        let folder = cluster.state().join("prometheus");
        fs::create_dir_all(&folder)?;
        let pki = Pki::open(&cluster.state().join("pki"));
        let kubeconfig = folder.join("kubeconfig");
        fs::write(&kubeconfig, pki.kubeconfig("admin", &internal_api_url())?)?;
        let discovery = json!([{ "role": "pod", "kubeconfig_file": kubeconfig }]);
        let jobs = of_kind(&chart, "PodMonitor").map(|it| scrape_config(it, &discovery));
        let config = json!({
            "global": { "evaluation_interval": "1s" },
            "rule_files": ["rules.json"],
            "scrape_configs": jobs.collect::<Result<Vec<_>>>()?,
        });
        fs::write(folder.join("config.json"), config.to_string())?;
        fs::write(folder.join("rules.json"), rules(&chart)?.to_string())?;
        let inside = SocketAddr::from((Ipv4Addr::LOCALHOST, 9090));
        Program::new("prometheus", tools::prebuilt::prometheus(&Progress::new())?)
            .argument(format!("--config.file={}/config.json", folder.display()))
            .argument(format!("--storage.tsdb.path={}/data", folder.display()))
            .argument(format!("--web.listen-address={inside}"))
            .inside(cluster.namespace())
            .start(cluster.state())?;
        let (_, address) = forward::start(
            cluster.state(),
            "forward-prometheus",
            cluster.namespace(),
            inside,
        )?;
        Ok(Self {
            world,
            address,
            chart,
        })
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.world.cluster.process("prometheus")?.check()?;
        let url = format!("http://{}/api/v1/{path}", self.address);
        let (status, body) = (self.world.runtime).block_on(ballast_testkit::http::get(&url))?;
        ensure!(status == 200, "Prometheus answered {status}: {body}");
        Ok(serde_json::from_str::<Value>(&body)?["data"].take())
    }

    /// This label of each series that the query returns now, in order.
    pub(super) fn labels(&self, query: &str, label: &str) -> Result<Vec<String>> {
        let answer = self.get(&format!("query?query={}", escape(query)))?;
        let series = list(&answer["result"]).iter();
        let mut values: Vec<_> = series
            .map(|it| text(&it["metric"][label]).to_owned())
            .collect();
        values.sort();
        values.dedup();
        Ok(values)
    }

    pub(super) fn firing(&self) -> Result<Vec<String>> {
        self.labels(FIRING, "alertname")
    }

    pub(super) fn fired_within(&self, seconds: f64) -> Result<Vec<String>> {
        let millis = (seconds * 1000.0).ceil();
        self.labels(
            &format!("count_over_time({FIRING}[{millis}ms])"),
            "alertname",
        )
    }

    /// A rule that cannot be evaluated would be silent too.
    pub(super) fn rules_are_healthy(&self) -> Result<String> {
        let groups = self.get("rules")?;
        let rules = list(&groups["groups"])
            .iter()
            .flat_map(|it| list(&it["rules"]));
        let rules: Vec<&Value> = rules.collect();
        ensure!(!rules.is_empty(), "Prometheus has no rules");
        for rule in &rules {
            ensure!(
                rule["health"] == "ok",
                "{}: {}",
                rule["name"],
                rule["lastError"]
            );
        }
        Ok(format!("{} rules", rules.len()))
    }

    /// Checks that every query of every panel would draw something for the last `seconds`.
    pub(super) fn dashboards_have_data(&self, seconds: f64) -> Result<String> {
        let mut queries = Vec::new();
        for map in of_kind(&self.chart, "ConfigMap") {
            for dashboard in map["data"].as_object().context("no dashboards")?.values() {
                collect_queries(&serde_json::from_str(text(dashboard))?, "", &mut queries);
            }
        }
        ensure!(!queries.is_empty(), "the chart has no dashboards");
        let end = self.get("query?query=time()")?["result"][0].as_f64();
        let end = end.context("Prometheus has no time")?;
        let range = format!("start={}&end={end}&step=3", end - seconds);
        let has_data = |query: &str| {
            let fill = |query: String, (name, value): &(&str, &str)| query.replace(name, value);
            let query = escape(&scale(&VARIABLES.iter().fold(query.to_owned(), fill))?);
            let answer = self.get(&format!("query_range?{range}&query={query}"))?;
            let mut points = list(&answer["result"])
                .iter()
                .flat_map(|it| list(&it["values"]));
            ensure!(
                points.any(|it| text(&it[1]).parse().is_ok_and(f64::is_finite)),
                "no data"
            );
            Ok(())
        };
        let empty = queries.iter().filter_map(|(panel, query)| {
            let error = has_data(query).err()?;
            Some(format!("{panel}: {error:#} for `{query}`"))
        });
        let empty: Vec<String> = empty.collect();
        ensure!(empty.is_empty(), "{}", empty.join("; "));
        Ok(format!("{} queries", queries.len()))
    }
}

fn render(world: &World) -> Result<Vec<Value>> {
    let chart = paths::repository().join("charts/ballast-operator");
    let arguments = [
        "template",
        "ballast-operator",
        chart.to_str().context("the clone's path is not UTF-8")?,
        "--namespace",
        operator::NAMESPACE,
        "--set=metrics.podMonitor.enabled=true,metrics.rules.enabled=true",
        "--set=metrics.dashboards.enabled=true",
    ];
    let yaml = addons::helm(&world.cluster.kubeconfig(0), &arguments)?;
    let documents = yaml_serde::Deserializer::from_str(&yaml);
    Ok(documents
        .map(Value::deserialize)
        .collect::<Result<_, _>>()?)
}

fn of_kind<'a>(chart: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    chart.iter().filter(move |object| object["kind"] == kind)
}

/// The job that the Prometheus Operator makes of a PodMonitor.
fn scrape_config(monitor: &Value, discovery: &Value) -> Result<Value> {
    let (spec, endpoint) = (&monitor["spec"], &monitor["spec"]["podMetricsEndpoints"][0]);
    let meta = |name: &str| format!("__meta_kubernetes_{}", name.replace(['.', '/', '-'], "_"));
    let keep = |from: &str, value: &Value| json!({ "action": "keep", "source_labels": [meta(from)], "regex": value });
    let copy = |from: &str, to: &str| json!({ "source_labels": [meta(from)], "target_label": to });
    let mut steps = vec![
        keep("pod_phase", &json!("Pending|Running|Unknown")),
        keep("pod_container_port_name", &endpoint["port"]),
        copy("namespace", "namespace"),
        copy("pod_container_name", "container"),
        copy("pod_name", "pod"),
    ];
    let selector = spec["selector"]["matchLabels"].as_object();
    for (label, value) in selector.context("a PodMonitor selects no labels")? {
        steps.push(keep(&format!("pod_label_{label}"), value));
    }
    let job = spec["jobLabel"].as_str();
    steps.extend(job.map(|label| copy(&format!("pod_label_{label}"), "job")));
    for step in list(&endpoint["relabelings"]) {
        let step = step.to_string().replace("sourceLabels", "source_labels");
        steps.push(serde_json::from_str(
            &step.replace("targetLabel", "target_label"),
        )?);
    }
    Ok(json!({
        "job_name": monitor["metadata"]["name"],
        "scrape_interval": shorten(text(&endpoint["interval"]))?,
        "honor_labels": endpoint["honorLabels"] == true,
        "kubernetes_sd_configs": discovery,
        "relabel_configs": steps,
    }))
}

fn rules(chart: &[Value]) -> Result<Value> {
    let object = of_kind(chart, "PrometheusRule").next();
    let mut spec = object.context("the chart has no rules")?["spec"].clone();
    for group in spec["groups"].as_array_mut().into_iter().flatten() {
        for rule in group["rules"].as_array_mut().into_iter().flatten() {
            rule["expr"] = scale(text(&rule["expr"]))?.into();
            if let Some(wait) = rule.get_mut("for") {
                *wait = shorten(text(wait))?.into();
            }
        }
    }
    Ok(spec)
}

/// Shortens the windows of a query, and makes the hours of its ages those of the calendar.
fn scale(query: &str) -> Result<String> {
    let query = query.replace("* 3600", &format!("* {DAY_SECS} / 24"));
    let mut parts = query.split('[');
    let mut scaled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (window, rest) = part.split_once(']').context("a window has no end")?;
        // The window of a subquery is followed by its step.
        let durations: Vec<String> = window.split(':').map(shorten).collect::<Result<_>>()?;
        scaled += &format!("[{}]{rest}", durations.join(":"));
    }
    Ok(scaled)
}

fn shorten(duration: &str) -> Result<String> {
    let unit = duration.trim_start_matches(|c: char| c.is_ascii_digit());
    let seconds = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        _ => bail!("cannot shorten the duration {duration:?}"),
    };
    let count: u64 = duration.trim_end_matches(unit).parse()?;
    Ok(format!("{}ms", count * seconds * 1000 / WAIT_FACTOR))
}

/// Adds each query below `value`, with the title of its panel.
fn collect_queries(value: &Value, title: &str, queries: &mut Vec<(String, String)>) {
    let title = value["title"].as_str().unwrap_or(title);
    queries.extend(
        value["expr"]
            .as_str()
            .map(|it| (title.to_owned(), it.to_owned())),
    );
    for child in list(&value["panels"]).iter().chain(list(&value["targets"])) {
        collect_queries(child, title, queries);
    }
}

fn escape(query: &str) -> String {
    query
        .bytes()
        .fold(String::new(), |text, byte| text + &format!("%{byte:02X}"))
}
