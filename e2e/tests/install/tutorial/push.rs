//! Tests what the tutorial does not show of `make push`: its refusals, and the rest that it pushes.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::paths;
use ballast_e2e::kubernetes::cluster::Cluster;
use ballast_packaging::{RELEASE, etcd_image};

use super::reader;

/// The stand-ins for etcd's image are there, and the chart's notes name the pushed chart.
pub(super) fn the_registry_holds_all_that_is_promised(
    cluster: &Cluster,
    repository: &str,
) -> Result<()> {
    let shell = |script: &str| stdout(reader(cluster)?.arg(format!("set -eo pipefail\n{script}")));
    let tag = etcd_image::tag();
    for tag in [format!("{tag}-shell"), tag] {
        shell(&format!(
            "skopeo inspect --tls-verify=false docker://{repository}/etcd:{tag}"
        ))?;
    }

    let chart =
        format!("oci://{repository}/ballast-operator-chart --version {RELEASE} --plain-http");
    let install = shell(&format!(
        "helm install notes {chart} --dry-run=client --set upgradeCRDs=false"
    ))?;
    let notes = install.split_once("\nNOTES:").unwrap_or_default().1;
    assert!(
        notes.contains(&chart) && !notes.contains("WARNING"),
        "{notes}"
    );
    let upgrade = notes
        .split_once("with the new chart:")
        .unwrap_or_default()
        .1;
    assert!(shell(upgrade)?.contains("storeclusters.ballast.dev"));
    Ok(())
}

/// The error of `make push` on a machine that has nothing but a shell, and so cannot build or push.
fn refusal(arguments: &[&str]) -> Result<String> {
    let bin = tempfile::tempdir()?;
    symlink("/bin/bash", bin.path().join("bash"))?;
    let mut make = Command::new("/usr/bin/make");
    make.current_dir(paths::repository())
        .env_clear()
        .env("PATH", bin.path());
    let output = make.arg("push").args(arguments).output()?;
    assert!(
        !output.status.success() && output.stdout.is_empty(),
        "{output:?}"
    );
    Ok(String::from_utf8(output.stderr)?)
}

#[test]
fn a_missing_or_malformed_registry_is_refused_before_the_build() -> Result<()> {
    assert!(refusal(&[])?.contains("REGISTRY is not set"));
    for registry in [
        "https://registry.invalid",
        "registry.invalid/",
        "registry.invalid/Team",
        "registry.invalid/team:1",
        "registry.invalid:port",
        "registry.invalid/a b",
        "team/stores",
    ] {
        let error = refusal(&[&format!("REGISTRY={registry}")])?;
        assert!(
            error.contains(&format!("REGISTRY is '{registry}'")),
            "{error}"
        );
    }
    let error = refusal(&["REGISTRY=registry.invalid", "PLAIN_HTTP=perhaps"])?;
    assert!(error.contains("true or false"), "{error}");
    Ok(())
}

#[test]
fn all_missing_tools_are_named_before_the_build() -> Result<()> {
    for registry in [
        "registry.invalid/a-b/c_d",
        "registry.invalid:5000",
        "localhost",
    ] {
        let error = refusal(&[&format!("REGISTRY={registry}")])?;
        assert!(
            ["skopeo", "helm", "Go"]
                .iter()
                .all(|tool| error.contains(tool)),
            "{error}"
        );
    }
    Ok(())
}
