//! Tests the chart's NetworkPolicies and the sample for a store, as a network plugin reads them.
//!
//! The pods are the chart's own, and those that the operator builds, from its golden files.

use std::fs;

use anyhow::{Context as _, Result};
use ballast_e2e::host::paths;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::harness::{items, render, text};

const OPERATOR_NAMESPACE: &str = "ballast-system";
/// An address outside the cluster, which no selector matches.
const OUTSIDE: &Value = &Value::Null;

fn read(path: &str) -> Result<Vec<Value>> {
    let yaml = fs::read_to_string(paths::repository().join(path))?;
    // The samples call their store `store`, and the golden pods call theirs `sample`.
    let yaml = yaml.replace("ballast.dev/cluster: store", "ballast.dev/cluster: sample");
    let yaml = yaml.replace("io/instance: store", "io/instance: sample");
    let documents = yaml_serde::Deserializer::from_str(&yaml);
    Ok(documents
        .map(Value::deserialize)
        .collect::<Result<_, _>>()?)
}

fn golden(name: &str) -> Result<Value> {
    Ok(read(&format!("operator/tests/golden/{name}.yaml"))?.remove(0))
}

fn namespace(object: &Value) -> &str {
    let named = object["metadata"]["namespace"].as_str();
    named.unwrap_or("default")
}

/// The pod of a Deployment or a Job.
fn pod_of(workload: &Value) -> Value {
    let mut pod = workload["spec"]["template"].clone();
    pod["metadata"]["namespace"] = json!(namespace(workload));
    if workload["kind"] == "Job" {
        let name = workload["metadata"]["name"].clone();
        pod["metadata"]["labels"]["batch.kubernetes.io/job-name"] = name;
    }
    pod
}

fn port(pod: &Value, name: &str) -> Value {
    let mut ports = items(&pod["spec"]["containers"][0]["ports"]);
    let found = ports.find(|port| port["name"] == name);
    found.map_or(Value::Null, |port| port["containerPort"].clone())
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
    wanted.all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"]).all(|rule| {
            let is_in = items(&rule["values"]).any(|value| *value == labels[text(&rule["key"])]);
            is_in == (rule["operator"] == "In")
        })
}

/// Namespaces that deny all that these policies do not allow.
struct Network(Vec<Value>);

impl Network {
    /// Returns the chart's other objects too.
    fn new(values: &str) -> Result<(Self, Vec<Value>)> {
        let mut all = render(&format!(
            "--namespace {OPERATOR_NAMESPACE} --set networkPolicy.enabled=true {values}"
        ))?;
        all.extend(read("docs/kubernetes/samples/network-policy.yaml")?);
        let (policies, others) = all.into_iter().partition(|o| o["kind"] == "NetworkPolicy");
        Ok((Self(policies), others))
    }

    fn connects(&self, from: &Value, to: &Value, port: &Value) -> bool {
        self.allows(from, "Egress", to, port, "TCP")
            && self.allows(to, "Ingress", from, port, "TCP")
    }

    /// A policy sees the port of the DNS server's pod, which is 5353 on OpenShift.
    fn resolves(&self, pod: &Value) -> bool {
        let mut ports = [(53, "UDP"), (53, "TCP"), (5353, "UDP"), (5353, "TCP")].into_iter();
        ports.all(|(port, protocol)| self.allows(pod, "Egress", OUTSIDE, &json!(port), protocol))
    }

    fn allows(&self, pod: &Value, way: &str, peer: &Value, number: &Value, protocol: &str) -> bool {
        let (rules, peers, server) = match way {
            "Egress" => ("egress", "to", peer),
            _ => ("ingress", "from", pod),
        };
        let is_port = |rule: &Value| {
            rule["protocol"].as_str().unwrap_or("TCP") == protocol
                && (rule["port"] == *number || port(server, text(&rule["port"])) == *number)
        };
        let is_peer = |rule: &Value| {
            let labels = json!({ "kubernetes.io/metadata.name": namespace(peer) });
            let in_namespace = match &rule["namespaceSelector"] {
                Value::Null => namespace(peer) == namespace(pod),
                selector => selects(selector, &labels),
            };
            peer != OUTSIDE
                && in_namespace
                && selects(&rule["podSelector"], &peer["metadata"]["labels"])
        };
        let applies = |policy: &&Value| {
            namespace(policy) == namespace(pod)
                && selects(&policy["spec"]["podSelector"], &pod["metadata"]["labels"])
                && items(&policy["spec"]["policyTypes"]).any(|type_| type_ == way)
        };
        let policies = self.0.iter().filter(applies);
        let mut rules = policies.flat_map(|policy| items(&policy["spec"][rules]));
        pod == OUTSIDE
            || rules.any(|rule| {
                items(&rule["ports"]).any(is_port)
                    && (rule[peers].is_null() || items(&rule[peers]).any(is_peer))
            })
    }
}

fn operator(chart: &[Value]) -> Result<Value> {
    let deployment = chart.iter().find(|object| object["kind"] == "Deployment");
    deployment.map(pod_of).context("no Deployment")
}

/// The VPC CNI sees a Service's address. It opens a port of that only if a rule selects the
/// Service's selector, and names that port's target.
#[test]
fn on_eks_the_clients_and_the_archiver_reach_every_port_of_the_service() -> Result<()> {
    let service = &golden("client-service")?["spec"];
    let policies = read("docs/kubernetes/samples/network-policy.yaml")?;
    for name in ["store-clients", "store-helpers"] {
        let policy = policies.iter().find(|it| it["metadata"]["name"] == name);
        let rule = &policy.context(name)?["spec"]["egress"][0];
        assert!(selects(&rule["to"][0]["podSelector"], &service["selector"]));
        for port in items(&service["ports"]) {
            let names = |it: &Value| it["port"] == port["targetPort"] || it["port"] == port["port"];
            assert!(items(&rule["ports"]).any(names), "{name} lacks {port}");
        }
    }
    Ok(())
}

#[test]
fn a_store_works_where_all_else_is_denied() -> Result<()> {
    let (network, chart) = Network::new("")?;
    let (operator, member) = (operator(&chart)?, golden("pod-new")?);
    let client = pod_of(&read("docs/kubernetes/samples/apiserver.yaml")?[0]);
    let (backup, archiver) = (golden("backup-pod-s3")?, golden("pod-archive")?);
    let mut neighbour = member.clone();
    neighbour["metadata"]["labels"]["ballast.dev/cluster"] = json!("other");
    for (pod, expected) in [
        (&member, ["peer"].as_slice()),
        (&operator, &["client", "metrics"]),
        (&client, &["client"]),
        (&backup, &["client"]),
        (&archiver, &["client"]),
        (&golden("pod-check")?, &[]),
        (&neighbour, &[]),
        (OUTSIDE, &[]),
    ] {
        let mut reached = vec!["peer", "client", "metrics"];
        reached.retain(|name| network.connects(pod, &member, &port(&member, name)));
        assert_eq!(reached, expected, "{}", pod["metadata"]);
    }
    for (pod, expected) in [(&operator, true), (&client, false), (OUTSIDE, false)] {
        let reached = network.connects(pod, &archiver, &port(&archiver, "metrics"));
        assert_eq!(reached, expected, "{}", pod["metadata"]);
    }
    assert!(network.resolves(&member) && network.resolves(&client));
    assert!(!network.connects(&member, OUTSIDE, &json!(443)));

    let jobs = chart.iter().filter(|object| object["kind"] == "Job");
    let mut outgoing: Vec<Value> = jobs.map(pod_of).collect();
    assert_eq!(outgoing.len(), 2);
    let helpers = [backup, golden("pod-restore")?, golden("remove-pod")?];
    outgoing.extend(
        helpers
            .into_iter()
            .chain([operator.clone(), archiver.clone()]),
    );
    for pod in &outgoing {
        let works = network.resolves(pod) && network.connects(pod, OUTSIDE, &json!(443));
        assert!(works, "{}", pod["metadata"]);
    }

    let mirror = golden("pod-cutover")?;
    let state = port(&mirror, "metrics");
    assert!(network.allows(&operator, "Egress", &mirror, &state, "TCP"));

    let prometheus = json!({ "metadata": { "namespace": "monitoring" } });
    for pod in [&member, &operator, &archiver] {
        assert!(network.allows(pod, "Ingress", &prometheus, &port(pod, "metrics"), "TCP"));
    }
    Ok(())
}

#[test]
fn the_values_narrow_the_operators_policy() -> Result<()> {
    let (network, chart) = Network::new(
        "--set watchNamespaces={a},networkPolicy.apiServerPorts={8443} \
         --set networkPolicy.metricsFrom[0].podSelector.matchLabels.app=prometheus",
    )?;
    let (operator, mut member) = (operator(&chart)?, golden("pod-new")?);
    for (number, expected) in [(8443, true), (443, false)] {
        let reached = network.connects(&operator, OUTSIDE, &json!(number));
        assert_eq!(reached, expected, "{number}");
    }
    assert!(!network.connects(OUTSIDE, &operator, &port(&operator, "metrics")));
    for (namespace, expected) in [("a", true), ("b", false)] {
        member["metadata"]["namespace"] = json!(namespace);
        let reached = network.allows(&operator, "Egress", &member, &json!(2379), "TCP");
        assert_eq!(reached, expected, "{namespace}");
    }
    Ok(())
}
