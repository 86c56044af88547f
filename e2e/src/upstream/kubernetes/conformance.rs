//! Runs the `[sig-api-machinery]` conformance tests on the cluster of `make up`.
//!
//! A package is here a source file of `test/e2e/apimachinery`. The tests' images are built from the
//! same sources as the tests, and imported into the nodes, which reach no registry.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_packaging::image::Image;
use serde::Deserialize;

use super::comparison::{Comparison, Store};
use super::sources::{KUBERNETES, SAMPLE_API_SERVER, Sources};
use super::{Args, Test, clean_command, in_parallel, run_logged};
use crate::host::tools;
use crate::kubernetes::cluster::{Cluster, Guard, internal_api_url};
use crate::kubernetes::control_plane::StoreKind;
use crate::progress::{Progress, say};
use crate::upstream::expected::{Outcome, literal};
use crate::{images, up};

const CLUSTER: &str = "conformance";
const PREFIX: &str = "[sig-api-machinery] ";
/// Only `[Serial]` and `[Slow]` can follow this label in a name.
const LABEL: &str = " [Conformance]";
/// Takes the place of the registries in the names of the tests' images.
const REGISTRY: &str = "ballast.dev/e2e";
/// For the tests of one package. The test of an expired list waits for up to ten minutes.
const TIME_LIMIT: Duration = Duration::from_mins(15);

/// An entry of Kubernetes' list of conformance tests.
#[derive(Deserialize)]
struct Listed {
    codename: String,
    file: PathBuf,
}

/// Ginkgo's report of one process.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    spec_reports: Vec<Spec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Spec {
    container_hierarchy_texts: Option<Vec<String>>,
    leaf_node_text: String,
    state: String,
    num_attempts: u32,
    /// In nanoseconds.
    run_time: u64,
}

/// Runs the selected tests on a cluster that is stored in the server, and then those that have not
/// passed on one in etcd.
pub fn run(args: &Args) -> Result<()> {
    let progress = Progress::new();
    up::prepare(&progress)?;
    let sources = Sources::open()?;
    let version = tools::kubernetes_version()?;
    let folder = sources.folder.join(format!("conformance-{version}"));
    let all = list_tests(&sources.module(KUBERNETES)?.folder)?;
    let comparison = Comparison::open(args, &all, "k8s-conformance.txt", &folder)?;
    for store in &comparison.stores {
        let mut due = comparison.tests.clone();
        due.retain(|test| comparison.is_due(store, test));
        if due.is_empty() || !comparison.has_time() {
            continue;
        }
        let (binary, images) = (sources.tests("e2e")?, write_images(&sources, store)?);
        if !comparison.has_time() {
            break;
        }
        let _guard = Guard(CLUSTER.to_owned());
        let cluster = start_cluster(store, &images, &progress)?;
        let (serial, parallel): (Vec<_>, Vec<_>) = due
            .into_iter()
            .partition(|test| test.name.contains("[Serial]"));
        let mut parallel: Vec<_> = parallel.chunk_by(|a, b| a.package == b.package).collect();
        parallel.sort_by_key(|tests| !tests.iter().any(|test| test.name.contains("[Slow]")));
        let serial = serial.chunks(1).collect();
        for (batches, jobs) in [(parallel, args.jobs.get()), (serial, 1)] {
            in_parallel(&batches, jobs, |tests| {
                if comparison.has_time() {
                    run_tests(&binary, &cluster, store, tests)?;
                }
                Ok(())
            })?;
        }
    }
    say(&format!("on Kubernetes {version}"));
    comparison.finish()
}

fn list_tests(kubernetes: &Path) -> Result<Vec<Test>> {
    let list = fs::read(kubernetes.join("test/conformance/testdata/conformance.yaml"))?;
    let list: Vec<Listed> = yaml_serde::from_slice(&list)?;
    let tests = list.iter().filter_map(|listed| {
        Some(Test {
            package: listed.file.file_stem()?.to_str()?.to_owned(),
            name: short_name(&listed.codename)?,
        })
    });
    let mut tests: Vec<Test> = tests.collect();
    tests.sort_by_key(Test::id);
    Ok(tests)
}

/// Shortens the full name of one of the suite's tests.
fn short_name(full: &str) -> Option<String> {
    let full = full.split_whitespace().collect::<Vec<_>>().join(" ");
    let (text, labels) = full.strip_prefix(PREFIX)?.split_once(LABEL)?;
    Some(format!("{text}{labels}"))
}

/// Reverses [`short_name`].
fn full_name(short: &str) -> String {
    let text = short.trim_end_matches(" [Slow]");
    let (text, labels) = short.split_at(text.trim_end_matches(" [Serial]").len());
    format!("{PREFIX}{text}{LABEL}{labels}")
}

/// Writes the images that the tests start, with the tags of `test/utils/image/manifest.go`.
fn write_images(sources: &Sources, store: &Store) -> Result<Vec<PathBuf>> {
    let name = |name: &str| format!("{REGISTRY}/{name}");
    let agnhost = sources.program("agnhost", &format!("{KUBERNETES}/test/images/agnhost"))?;
    let sample = sources.program("sample-apiserver", SAMPLE_API_SERVER)?;
    // The test's roles suit an older sample server, which does not watch these policies.
    let plugins = "--disable-admission-plugins=MutatingAdmissionPolicy,ValidatingAdmissionPolicy";
    let pods = tools::path("pods")?;
    // The sample server has a store of its own, in its pod.
    let mut etcd = Image::new(&name("etcd:3.7.0-0"));
    etcd.add_program("/usr/local/bin/etcd", &store.program.path)?;
    let all = [
        Image::of_program(&name("agnhost:2.66.1"), &agnhost, &[])?,
        Image::of_program(&name("sample-apiserver:1.29.2"), &sample, &[plugins])?,
        Image::of_program(&name("pause:3.10.2"), &pods, &["pause"])?,
        // The garbage collector's tests count these pods, and send them no request.
        Image::of_program(&name("nginx:1.27.0-2"), &pods, &["pause"])?,
        etcd,
    ];
    let written = all.map(|image| images::cached(&image.user("0:0")));
    written.into_iter().collect()
}

fn start_cluster(store: &Store, images: &[PathBuf], progress: &Progress) -> Result<Cluster> {
    let kind = if store.program.is_etcd() {
        StoreKind::Etcd
    } else {
        StoreKind::Ballast(store.program.path.clone())
    };
    let mut options = up::cluster_options(CLUSTER.to_owned(), kind);
    // A test waits for two compactions, which are five minutes apart by default.
    options
        .api_flags
        .push("--etcd-compaction-interval=1m".to_owned());
    let cluster = tokio::runtime::Runtime::new()?.block_on(Cluster::up(options, progress))?;
    for node in cluster.initial_nodes()? {
        images.iter().try_for_each(|image| node.import(image))?;
    }
    Ok(cluster)
}

/// Runs tests of one package in one process, inside the cluster's network.
fn run_tests(binary: &Path, cluster: &Cluster, store: &Store, tests: &[Test]) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let report = scratch.path().join("report.json");
    let registries = scratch.path().join("registries.yaml");
    let keys = ["promoterE2eRegistry", "gcEtcdRegistry", "gcRegistry"];
    fs::write(
        &registries,
        keys.map(|key| format!("{key}: {REGISTRY}\n")).concat(),
    )?;
    let mut command = clean_command(binary, scratch.path());
    command
        .args([
            "--provider=skeleton",
            "--ginkgo.no-color",
            "--ginkgo.silence-skips",
        ])
        .arg(format!("--kubeconfig={}", cluster.kubeconfig(0).display()))
        .arg(format!("--host={}", internal_api_url()))
        .arg(format!(
            "--kubectl-path={}",
            tools::path("kubectl")?.display()
        ))
        .arg(format!("--ginkgo.json-report={}", report.display()))
        .arg(format!("--ginkgo.timeout={}s", TIME_LIMIT.as_secs()))
        .current_dir(scratch.path())
        .env("KUBE_TEST_REPO_LIST", &registries);
    for test in tests {
        command.arg(format!(
            "--ginkgo.focus={}",
            literal(&full_name(&test.name)).replace(' ', " +")
        ));
    }
    let log = store.log(&format!(
        "{}-{:08x}",
        tests[0].package,
        rand::random::<u32>()
    ));
    // Ginkgo needs time to clean up after its own limit.
    let limit = TIME_LIMIT + Duration::from_mins(2);
    let run = || run_logged(command, &log, limit, |_| false);
    cluster.namespace().inside(run)??;
    let report = fs::read(&report).with_context(|| format!("no report: see {}", log.display()))?;
    let [report]: [Report; 1] = serde_json::from_slice(&report)?;
    let mut all_passed = true;
    for test in tests {
        let (outcome, took) = report.outcome(&test.name);
        all_passed &= outcome == Outcome::Pass;
        store.record(test, outcome, took)?;
    }
    if all_passed {
        fs::remove_file(&log)?;
    }
    Ok(())
}

impl Report {
    /// A test that was not started has failed. Ginkgo calls it skipped, also if the setup failed.
    fn outcome(&self, name: &str) -> (Outcome, Duration) {
        let started = self
            .spec_reports
            .iter()
            .filter(|spec| spec.num_attempts > 0);
        let mut named = started.filter(|spec| {
            let containers = spec
                .container_hierarchy_texts
                .as_deref()
                .unwrap_or_default();
            let full = format!("{} {}", containers.join(" "), spec.leaf_node_text);
            short_name(&full).is_some_and(|short| short == name)
        });
        let Some(spec) = named.next_back() else {
            return (Outcome::Fail, Duration::ZERO);
        };
        let outcome = match spec.state.as_str() {
            "passed" => Outcome::Pass,
            "skipped" => Outcome::Skip,
            _ => Outcome::Fail,
        };
        (outcome, Duration::from_nanos(spec.run_time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_keeps_the_labels_that_decide_when_its_test_runs() {
        for labels in ["", " [Serial]", " [Slow]", " [Serial] [Slow]"] {
            let full = format!("[sig-api-machinery] Watchers work [Conformance]{labels}");
            let short = format!("Watchers work{labels}");
            assert_eq!(full_name(&short), full);
            assert_eq!(short_name(&full), Some(short));
        }
    }

    #[test]
    fn a_test_that_never_started_has_failed() {
        let spec = |name: &str, state: &str, num_attempts| Spec {
            container_hierarchy_texts: Some(vec![format!("{PREFIX}Watchers")]),
            leaf_node_text: format!("{name} {LABEL}"),
            state: state.to_owned(),
            num_attempts,
            run_time: 0,
        };
        let spec_reports = vec![
            spec("a", "passed", 1),
            spec("b", "skipped", 1),
            spec("c", "timedout", 1),
            spec("d", "skipped", 0),
        ];
        let report = Report { spec_reports };
        let outcomes =
            ["a", "b", "c", "d"].map(|name| report.outcome(&format!("Watchers {name}")).0);
        assert_eq!(
            outcomes,
            [Outcome::Pass, Outcome::Skip, Outcome::Fail, Outcome::Fail]
        );
    }
}
