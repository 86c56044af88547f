//! Tests which values the chart accepts, and which objects they produce.

use anyhow::Result;
use ballast_e2e::host::command::stdout;

use super::harness::{assert_fails, helm, render, text};

#[test]
fn the_chart_passes_helms_linter() -> Result<()> {
    let all = "metrics.podMonitor.enabled=true,metrics.rules.enabled=true,\
               metrics.dashboards.enabled=true,networkPolicy.enabled=true";
    stdout(&mut helm(&format!("lint --strict . --set {all}"))?).map(drop)
}

#[test]
fn an_invalid_value_is_named() {
    for (values, expected) in [
        ("watchNamespace=a", "watchNamespace"),
        ("watchNamespaces=a", "watchNamespaces"),
        ("image.pullPolicy=always", "pullPolicy"),
        ("store.imagePullSecrets={registry}", "imagePullSecrets"),
        ("maxConcurrentMaintenance=null", "maxConcurrentMaintenance"),
        ("replicas=2,leaderElection=false", "need leaderElection"),
        (
            "metrics.rules.enabled=true,metrics.rules.disabled={Typo}",
            "no alert named Typo",
        ),
    ] {
        assert_fails(render(&format!("--set {values}")), expected);
    }
}

#[test]
fn the_platform_can_choose_the_user_of_every_pod() -> Result<()> {
    let mut workloads = render("--set runAsUser=null")?;
    workloads.retain(|object| object["spec"]["template"].is_object());
    assert_eq!(workloads.len(), 3);

    for workload in workloads.iter().map(ToString::to_string) {
        assert!(workload.contains(r#""runAsNonRoot":true"#), "{workload}");
        for field in ["runAsUser", "runAsGroup", "fsGroup"] {
            assert!(!workload.contains(field), "{workload}");
        }
    }
    Ok(())
}

#[test]
fn a_release_for_some_namespaces_has_no_cluster_scoped_object() -> Result<()> {
    for object in render("--set watchNamespaces={a,b}")? {
        assert!(object["metadata"]["namespace"].is_string(), "{object}");
    }
    Ok(())
}

#[test]
fn the_admission_policy_is_left_out_where_kubernetes_lacks_it() -> Result<()> {
    for (version, expected) in [("1.29.9", 0), ("1.30.2-eks-1", 2)] {
        let mut objects = render(&format!("--kube-version={version}"))?;
        objects.retain(|object| text(&object["kind"]).starts_with("ValidatingAdmission"));
        assert_eq!(objects.len(), expected, "{version}");
    }
    Ok(())
}
