//! Installs, upgrades and uninstalls the chart, with the permissions that it grants.

use std::fs;
use std::process::Command;

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::paths;
use ballast_e2e::kubernetes::addons;
use ballast_e2e::kubernetes::cluster::{Cluster, Guard, Options};
use ballast_e2e::markdown;
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use serde_json::{Value, json};

use super::harness::{ApiServer, assert_fails, helm};

const CRD: &str = "crd/storeclusters.ballast.dev";
const STATUS_FIELDS: &str = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties";
const RELEASE: &str = "/metadata/annotations/ballast.dev~1release";
const UPGRADING: &str = include_str!("../../../../docs/operate/upgrading.md");
const STORE: &str = "
apiVersion: ballast.dev/v1alpha1
kind: StoreCluster
metadata: {name: sample}
spec: {version: 0.7.0, replicas: 1, storage: {size: 4Gi}}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chart_is_installed_upgraded_and_uninstalled() -> Result<()> {
    let guard = Guard(format!("chart-{}", std::process::id()));
    let api = ApiServer(Cluster::up(Options::api_only(&guard.0, 1)?, &Progress::new()).await?);
    api.0
        .start_controllers(&["--controllers=clusterrole-aggregation"])?;
    api.helm("install first .")?;

    the_commands_of_the_notes_work(&api, "first", "default")?;
    helm_waits_for_a_store_by_its_conditions(&api)?;
    even_replicas_are_accepted_with_a_warning(&api)?;
    the_roles_view_edit_and_admin_cover_stores(&api)?;
    an_older_crd_stops_the_operator_until_the_hook_upgrades_it(&api)?;
    a_newer_crd_is_kept_and_accepted(&api)?;
    an_upgrade_stops_and_names_older_stores(&api)?;
    only_the_first_cluster_wide_release_runs(&api)?;

    api.helm("uninstall first")?;
    assert_leads(&api, "second")?;
    api.kubectl("delete clusterrolebinding default-second")?;
    api.helm("install namespaced . --skip-crds --set watchNamespaces={default}")?;
    assert_leads(&api, "namespaced")?;
    assert_eq!(api.get(CRD)?.pointer(RELEASE), Some(&json!("99.0.0")));
    api.helm("uninstall namespaced")?;
    api.kubectl("delete storecluster sample --timeout=1m")?;

    api.kubectl("create namespace tenants")?;
    api.helm("install elsewhere . --skip-crds --set watchNamespaces={tenants}")?;
    the_commands_of_the_notes_work(&api, "elsewhere", "tenants")
}

/// Runs the indented lines of a release's notes, as if they were pasted into a shell.
fn the_commands_of_the_notes_work(api: &ApiServer, release: &str, namespace: &str) -> Result<()> {
    let kubeconfig = api.0.kubeconfig(0);
    let notes = addons::helm(&kubeconfig, &["get", "notes", release])?;
    assert!(notes.contains("make push"), "{notes}");
    let commands: Vec<&str> = notes
        .lines()
        .filter(|line| line.starts_with("  "))
        .collect();
    paste(api, &commands.join("\n"))?;
    let store = format!("storecluster/store --namespace={namespace}");
    assert_eq!(api.get(&store)?["spec"]["replicas"], 3);
    api.kubectl(&format!("delete {store}")).map(drop)
}

/// Runs a script in the clone, and returns its output.
fn paste(api: &ApiServer, script: &str) -> Result<String> {
    let mut bash = Command::new("bash");
    bash.args(["-eu", "-o", "pipefail", "-c", script])
        .current_dir(paths::repository())
        .env(
            "PATH",
            format!("{}/bin:/usr/bin", paths::cache()?.display()),
        )
        .env("KUBECONFIG", api.0.kubeconfig(0));
    stdout(&mut bash)
}

fn assert_leads(api: &ApiServer, release: &str) -> Result<()> {
    let mut operator = api.operator(release)?;
    operator.wait_for_log_blocking("acquired leadership")?;
    assert!(
        !operator.log().contains("cannot check"),
        "{}",
        operator.log()
    );
    Ok(())
}

fn assert_exits(api: &ApiServer, release: &str, expected: &str) -> Result<()> {
    let mut operator = api.operator(release)?;
    assert!(!operator.wait_exit_blocking(TIMEOUT)?.success());
    let log = operator.log();
    assert!(
        log.contains(expected) && !log.contains("leadership"),
        "{log}"
    );
    Ok(())
}

/// Patches the CRD, and waits until the API server publishes the change.
fn patch_crd(api: &ApiServer, patch: &Value) -> Result<()> {
    let published = || api.kubectl("get --raw /openapi/v3/apis/ballast.dev/v1alpha1");
    let before = published()?;
    api.kubectl(&format!("patch {CRD} --type=json -p {patch}"))?;
    wait_for_blocking("a new schema", TIMEOUT, || {
        Ok((published()? != before).then_some(()))
    })
}

/// Helm judges health with the same library as Flux, kstatus.
fn helm_waits_for_a_store_by_its_conditions(api: &ApiServer) -> Result<()> {
    let chart = tempfile::tempdir()?;
    let dir = chart.path();
    fs::create_dir(dir.join("templates"))?;
    fs::write(
        dir.join("Chart.yaml"),
        "{apiVersion: v2, name: store, version: 1.0.0}",
    )?;
    fs::write(dir.join("templates/store.yaml"), STORE)?;
    let install = format!("upgrade --install store {} --wait", dir.display());
    let wait = |timeout| api.helm(&format!("{install} --timeout={timeout}"));
    let set_true = |types: &[&str]| {
        let condition = |kind| {
            json!({
                "type": kind, "status": "True", "reason": "Test", "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            })
        };
        let conditions: Vec<Value> = types.iter().map(condition).collect();
        let patch = json!({ "status": { "observedGeneration": 1, "conditions": conditions } });
        api.kubectl(&format!(
            "patch stc sample --subresource=status --type=merge -p {patch}"
        ))
    };
    assert_fails(wait("2s"), "deadline exceeded");
    set_true(&["Ready", "Reconciling"])?;
    assert_fails(wait("2s"), "deadline exceeded");
    set_true(&["Ready"])?;
    wait("1m")
}

fn even_replicas_are_accepted_with_a_warning(api: &ApiServer) -> Result<()> {
    let strict = |arguments: &str| api.kubectl(&format!("{arguments} --warnings-as-errors"));
    let scale = |replicas: u8| strict(&format!("scale storecluster/sample --replicas={replicas}"));
    wait_for_blocking("the policy is in force", TIMEOUT, || {
        scale(3)?;
        Ok(scale(2).err())
    })?;
    assert_fails(scale(4), "4 members tolerate no more failures than 3");
    assert_eq!(api.get("storecluster/sample")?["spec"]["replicas"], 4);
    strict("label storecluster/sample unrelated=change")?;
    scale(0)?;
    let patch = r#"patch storecluster/sample --type=merge -p {"spec":{"replicas":2}}"#;
    assert_fails(strict(patch), "use an odd number of replicas");
    scale(1).map(drop)
}

fn the_roles_view_edit_and_admin_cover_stores(api: &ApiServer) -> Result<()> {
    let scale = "scale storecluster/sample --replicas=1";
    for (role, allowed) in [
        ("view", "get storeclusters,storebackups"),
        ("edit", scale),
        ("admin", "delete storecluster/sample --dry-run=server"),
    ] {
        api.kubectl(&format!(
            "create rolebinding {role} --clusterrole={role} --user={role}"
        ))?;
        wait_for_blocking(role, TIMEOUT, || {
            api.kubectl(&format!("{allowed} --as={role}")).map(Some)
        })?;
    }
    assert_fails(api.kubectl(&format!("{scale} --as=view")), "forbidden");
    Ok(())
}

fn an_older_crd_stops_the_operator_until_the_hook_upgrades_it(api: &ApiServer) -> Result<()> {
    let older = json!([
        { "op": "remove", "path": format!("{STATUS_FIELDS}/members") },
        { "op": "remove", "path": RELEASE },
    ]);
    patch_crd(api, &older)?;
    assert_exits(api, "first", "StoreCluster.status.members")?;
    // An upgrade also brings kinds that the previous release did not have.
    api.kubectl("delete crd/storebackups.ballast.dev")?;
    api.helm("upgrade first .")?;
    assert_leads(api, "first")
}

fn a_newer_crd_is_kept_and_accepted(api: &ApiServer) -> Result<()> {
    let field = format!("{STATUS_FIELDS}/future");
    let newer = json!([
        { "op": "add", "path": field, "value": { "type": "string" } },
        { "op": "replace", "path": RELEASE, "value": "99.0.0" },
    ]);
    patch_crd(api, &newer)?;
    api.helm("upgrade first .")?;
    assert!(api.get(CRD)?.pointer(&field).is_some());
    assert_leads(api, "first")
}

/// No operator runs meanwhile, so each store has only the status that it is given here.
fn an_upgrade_stops_and_names_older_stores(api: &ApiServer) -> Result<()> {
    let stores = [
        ("by-report", "image: 'ballast@sha256:00'", Some("0.5.0")),
        ("by-tag", "image: 'example.com:5000/ballast:0.1.0'", None),
        ("by-version", "version: 0.4.0", None),
        ("floor", "version: 0.6.0", Some("0.6.0")),
        ("unknown", "image: 'ballast:stable'", None),
    ];
    for (name, image, release) in stores {
        let store = STORE
            .replace("sample", name)
            .replace("version: 0.7.0", image);
        addons::apply(&api.0.kubeconfig(0), &store)?;

        let member = json!({
            "name": name, "release": release, "endpoint": "", "ready": true, "upToDate": true,
        });
        let patch = json!({ "status": { "members": release.map(|_| [member]) } });
        api.kubectl(&format!(
            "patch stc {name} --subresource=status --type=merge -p {patch}"
        ))?;
    }

    let named = "one: default/by-report, default/by-tag, default/by-version. ";
    assert_fails(api.helm("upgrade first ."), named);
    api.helm("upgrade first . --set allowOlderStores=true")?;

    let check = markdown::commands(UPGRADING, "custom-columns")?;
    let printed = paste(api, check)?;
    let names = printed
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1));
    assert!(names.eq(["by-report", "by-tag", "by-version"]), "{printed}");

    let names = stores.map(|(name, ..)| name).join(" ");
    api.kubectl(&format!("delete stc {names}")).map(drop)
}

fn only_the_first_cluster_wide_release_runs(api: &ApiServer) -> Result<()> {
    let refusal = "already watches all namespaces (ClusterRoleBinding default-first)";
    assert_fails(api.helm("install second . --skip-crds"), refusal);
    // Argo CD renders a chart like this, without access to the cluster.
    let manifest = stdout(&mut helm("template second . -n default --no-hooks")?)?;
    addons::apply(&api.0.kubeconfig(0), &manifest)?;
    assert_exits(api, "second", refusal)?;
    assert_leads(api, "first")
}
