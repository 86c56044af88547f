//! Runs `make release`, and uses only the files in its folder, as someone without a clone does.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::kubernetes::cluster::{Cluster, Guard};
use ballast_e2e::kubernetes::control_plane::StoreKind;
use ballast_e2e::kubernetes::{addons, operator};
use ballast_e2e::progress::Progress;
use ballast_e2e::servers::store_server::{Program, StoreServer, etcdctl};
use ballast_e2e::up::cluster_options;
use ballast_packaging::RELEASE;
use serde_json::Value;

use crate::support::{OPERATOR_NOTICES, SERVER_NOTICES, assert_notices, make, refusal};

const DOWNLOADS: &str = "https://downloads.example.com/v1";
const RUNBOOKS: &str = "https://docs.example.com/runbooks.html?a=1&b=2";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_a_release_work_without_the_clone() -> Result<()> {
    // A node has a /tmp of its own, and would not find the images there.
    let folder = tempfile::tempdir_in(paths::cache()?)?;
    let folder = folder.path();
    let mut release = make("release", folder)?;
    release.args([
        format!("RELEASE={}", folder.display()),
        format!("BALLAST_BIN={}", paths::server_binary().display()),
        format!("DOWNLOADS={DOWNLOADS}"),
        format!("RUNBOOKS={RUNBOOKS}"),
        "STAND_INS=false".to_owned(),
    ]);
    stdout(&mut release)?;

    let arch = shell(folder, "dpkg --print-architecture")?;
    the_indexes_describe_the_files(folder, &arch)?;
    the_archives_and_the_package_have_licence_notices(folder, &arch)?;
    the_package_accepts_the_oldest_glibc(folder, &arch)?;
    the_archives_hold_working_programs(folder, &arch).await?;
    the_plain_manifest_installs_the_operator(folder, &arch).await
}

#[test]
fn a_path_that_a_shell_would_split_is_refused_and_its_first_part_is_left_alone() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let neighbour = folder.path().join("data");
    fs::create_dir(&neighbour)?;

    for variable in ["BALLAST_CACHE", "RELEASE"] {
        for rest in [" disk", "&disk", "(1)", "*"] {
            let setting = format!("{variable}={}{rest}", neighbour.display());
            let said = refusal(make("release", folder.path())?.arg(setting))?;
            assert!(said.contains("cannot use a path with"), "{said}");
        }
    }
    assert_eq!(fs::read_dir(neighbour)?.count(), 0);
    Ok(())
}

#[test]
fn a_release_does_not_adopt_files_of_others() -> Result<()> {
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("notes.txt"), "")?;

    let setting = format!("RELEASE={}", folder.path().display());
    let said = refusal(make("release", folder.path())?.arg(setting))?;
    assert!(said.contains("notes.txt is not a file of"), "{said}");
    Ok(())
}

#[test]
fn the_site_does_not_replace_files_of_others() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pages = folder.path().join("my pages");
    fs::create_dir(&pages)?;
    fs::write(pages.join(".nojekyll"), "")?;

    let said = refusal(make("docs", folder.path())?.arg(format!("SITE={}", pages.display())))?;
    assert!(said.contains("my pages holds .nojekyll"), "{said}");
    assert!(pages.join(".nojekyll").exists());
    Ok(())
}

#[test]
fn only_a_release_fails_for_a_file_without_a_licence_notice() -> Result<()> {
    let library = tempfile::NamedTempFile::new()?;
    let mut notices = Command::new(paths::repository().join("packaging/notices"));
    notices.arg(library.path());
    assert!(stdout(&mut notices)?.contains("were not available to this build"));

    let said = refusal(notices.env("NOTICES_REQUIRED", "true"))?;
    assert!(said.contains("no package has that file"), "{said}");
    Ok(())
}

#[test]
fn the_workflows_pass_actionlint() -> Result<()> {
    let actionlint = tools::prebuilt::actionlint(&Progress::new())?;
    let script = format!("'{}' .github/workflows/* >&2", actionlint.display());
    shell(&paths::repository(), &script).map(drop)
}

fn shell(folder: &Path, script: &str) -> Result<String> {
    let mut bash = Command::new("bash");
    bash.args(["-eu", "-o", "pipefail", "-c", script]);
    Ok(stdout(bash.current_dir(folder))?.trim().to_owned())
}

fn the_indexes_describe_the_files(folder: &Path, arch: &str) -> Result<()> {
    let plugin = format!("kubectl-ballast_{RELEASE}_linux_{arch}.tar.gz");
    let chart = format!("ballast-operator-chart-{RELEASE}.tgz");
    let materials = format!("ballast_{RELEASE}_{arch}.cdx.json");

    let checked = shell(folder, "sha256sum --check SHA256SUMS | cut -d : -f 1")?;
    let expected = BTreeSet::from([
        plugin.clone(),
        chart.clone(),
        materials.clone(),
        format!("ballast_{RELEASE}_linux_{arch}.tar.gz"),
        format!("ballast_{RELEASE}_{arch}.deb"),
        format!("ballast_{RELEASE}_{arch}.image.tar"),
        format!("ballast-operator_{RELEASE}_{arch}.image.tar"),
        "ballast-operator.yaml".to_owned(),
        "ballast.krew.yaml".to_owned(),
    ]);
    assert_eq!(
        checked.lines().map(str::to_owned).collect::<BTreeSet<_>>(),
        expected
    );

    let krew: Value = yaml_serde::from_slice(&fs::read(folder.join("ballast.krew.yaml"))?)?;
    let platform = &krew["spec"]["platforms"][0];
    assert_eq!(platform["uri"], format!("{DOWNLOADS}/{plugin}"));
    let checksum = shell(folder, &format!("sha256sum {plugin} | cut -c -64"))?;
    assert_eq!(platform["sha256"], checksum);

    let values = shell(
        folder,
        &format!("tar -xOf {chart} ballast-operator-chart/values.yaml"),
    )?;
    let values: Value = yaml_serde::from_str(&values)?;
    assert_eq!(values["metrics"]["rules"]["runbookUrl"], RUNBOOKS);

    let libraries = shell(folder, &format!("jq -r '.components[].name' {materials}"))?;
    let libraries: BTreeSet<&str> = libraries.lines().collect();
    assert!(libraries.is_superset(&["kube", "openraft", "openssl-sys"].into()));
    assert!(!libraries.contains("turmoil"), "only tests link that");

    let linked = format!("jq -r '.components[].purl' {materials} | grep pkg:generic/");
    let installed = shell(folder, "pkg-config --modversion openssl")?;
    assert_eq!(
        shell(folder, &linked)?,
        format!("pkg:generic/openssl@{installed}")
    );

    let package = format!("dpkg-deb --fsys-tarfile ballast_{RELEASE}_{arch}.deb");
    let alerts = shell(
        folder,
        &format!("{package} | tar -xO ./usr/share/ballast/archive-alerts.yaml"),
    )?;
    let alerts: Value = yaml_serde::from_str(&alerts)?;
    assert_eq!(
        alerts["groups"][0]["rules"][0]["annotations"]["runbook_url"],
        format!("{RUNBOOKS}#ballastarchiverdown")
    );
    Ok(())
}

fn the_archives_and_the_package_have_licence_notices(folder: &Path, arch: &str) -> Result<()> {
    for (program, passages) in [
        ("ballast", SERVER_NOTICES),
        ("kubectl-ballast", OPERATOR_NOTICES),
    ] {
        let extract = format!("tar -xOf {program}_{RELEASE}_linux_{arch}.tar.gz NOTICES");
        assert_notices(&shell(folder, &extract)?, &[passages]);
    }

    let package = format!("dpkg-deb --fsys-tarfile ballast_{RELEASE}_{arch}.deb");
    let extract = format!("{package} | tar -xO ./usr/share/doc/ballast/copyright");
    assert_notices(&shell(folder, &extract)?, &[SERVER_NOTICES]);
    Ok(())
}

fn the_package_accepts_the_oldest_glibc(folder: &Path, arch: &str) -> Result<()> {
    let field = format!("dpkg-deb --field ballast_{RELEASE}_{arch}.deb Depends");
    assert_eq!(
        shell(folder, &field)?,
        "adduser, libc6 (>= 2.34), libgcc-s1 (>= 4.2)"
    );
    Ok(())
}

async fn the_archives_hold_working_programs(folder: &Path, arch: &str) -> Result<()> {
    for program in ["ballast", "kubectl-ballast"] {
        shell(
            folder,
            &format!("tar -xf {program}_{RELEASE}_linux_{arch}.tar.gz"),
        )?;
    }
    assert!(shell(folder, "./kubectl-ballast --version")?.ends_with(RELEASE));

    let server = StoreServer::start(&Program::other(&folder.join("ballast"))?, &[]).await?;
    etcdctl(&server, &["put", "greeting", "hello"], "")?.ok()?;
    let read = etcdctl(&server, &["get", "--print-value-only", "greeting"], "")?;
    assert_eq!(read.ok()?.trim(), "hello");
    Ok(())
}

async fn the_plain_manifest_installs_the_operator(folder: &Path, arch: &str) -> Result<()> {
    let guard = Guard("release".to_owned());
    let options = cluster_options(guard.0.clone(), StoreKind::Ballast(paths::server_binary()));
    let cluster = Cluster::up(options, &Progress::new()).await?;
    for node in cluster.initial_nodes()? {
        for image in ["ballast", "ballast-operator"] {
            node.import(&folder.join(format!("{image}_{RELEASE}_{arch}.image.tar")))?;
        }
    }

    let kubectl = |arguments: &str, input: &str| {
        let arguments: Vec<&str> = arguments.split(' ').collect();
        addons::kubectl(&cluster.kubeconfig(0), &arguments, input)
    };
    // A second apply is how the manifest is upgraded.
    let manifest = fs::read_to_string(folder.join("ballast-operator.yaml"))?;
    kubectl("apply -f -", &manifest)?;
    kubectl("apply -f -", &manifest)?;
    cluster
        .wait_available(
            operator::NAMESPACE,
            "ballast-operator",
            Duration::from_mins(2),
        )
        .await?;

    let store = format!(
        "{{apiVersion: ballast.dev/v1alpha1, kind: StoreCluster, metadata: {{name: store}}, \
         spec: {{version: {RELEASE}, storage: {{size: 1Gi}}}}}}"
    );
    kubectl("apply -f -", &format!("---\n{store}"))?;
    kubectl("wait stc/store --for=condition=Ready --timeout=3m", "").map(drop)
}
