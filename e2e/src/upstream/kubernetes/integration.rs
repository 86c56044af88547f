//! Runs Kubernetes' integration tests, which start real API servers inside the test's process.
//!
//! Promises: each test function has a process, a store and a network namespace of its own. The
//! framework uses the store at `KUBE_INTEGRATION_ETCD_URL`, which is always set. A test that starts
//! `etcd` from the PATH gets the same program.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::comparison::{Comparison, Store};
use super::sources::{KUBERNETES, Module, Sources};
use super::{Args, Test, clean_command, in_parallel, run_logged};
use crate::host::netns::NetworkNamespace;
use crate::host::packages;
use crate::kubernetes::cluster::ADDRESS;
use crate::servers::store_server::StoreServer;
use crate::upstream::expected::Outcome;
use crate::upstream::{copy_tree, list_files};
use crate::wait;

/// Folders of `test/integration`. The packages below them run too.
const ROOTS: [&str; 5] = [
    "etcd",
    "garbagecollector",
    "storageversionmigrator",
    "controlplane",
    "apiserver",
];
/// For one test function. Kubernetes gives this to a whole package, on a larger machine.
const TIME_LIMIT: Duration = Duration::from_mins(10);
/// Stands before real etcd on the tests' PATH. They pass a flag that etcd 3.7 has renamed.
const ETCD_SCRIPT: &str = r#"#!/bin/sh
for argument; do
    shift
    case $argument in --experimental-watch-*) argument=--${argument#--experimental-} ;; esac
    set -- "$@" "$argument"
done
exec store "$@"
"#;

struct Suite {
    sources: Sources,
    kubernetes: Module,
    extensions: Module,
    api: Module,
    test2json: PathBuf,
}

/// Runs each selected test on the server under test, and then on etcd unless it has passed.
pub fn run(args: &Args) -> Result<()> {
    packages::ensure_named(&["iproute2"])?;
    let sources = Sources::open()?;
    let suite = Suite {
        kubernetes: sources.module(KUBERNETES)?,
        extensions: sources.module("k8s.io/apiextensions-apiserver")?,
        api: sources.module("k8s.io/api")?,
        test2json: sources.go(&["tool", "-n", "test2json"])?.into(),
        sources,
    };
    let all = list_tests(&suite.kubernetes.folder.join("test/integration"))?;
    let folder = suite.sources.folder.join("integration");
    let comparison = Comparison::open(args, &all, "k8s-integration.txt", &folder)?;
    let stores = &comparison.stores;
    in_parallel(&comparison.tests, args.jobs.get(), |test| {
        for store in stores {
            if comparison.is_due(store, test) && comparison.has_time() {
                suite.run_test(store, test)?;
            }
        }
        let mut package = all.iter().filter(|other| other.package == test.package);
        if package.all(|other| {
            stores
                .iter()
                .all(|store| comparison.is_settled(store, other))
        }) {
            suite
                .sources
                .remove_tests(&format!("integration/{}", test.package))?;
        }
        Ok(())
    })?;
    comparison.finish()
}

/// Reads the tests' names from their sources, so that a finished package needs no build.
fn list_tests(integration: &Path) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for root in ROOTS {
        let mut files = Vec::new();
        list_files(&integration.join(root), &mut files)?;
        files.retain(|file| file.to_string_lossy().ends_with("_test.go"));
        files.sort_by(|a, b| (a.parent(), a).cmp(&(b.parent(), b)));
        for file in files {
            let folder = file.parent().context("the path has no parent")?;
            let package = folder.strip_prefix(integration)?.to_string_lossy();
            let source = fs::read_to_string(&file)?;
            tests.extend(source.lines().filter_map(test_name).map(|name| Test {
                package: package.to_string(),
                name: name.to_owned(),
            }));
        }
    }
    Ok(tests)
}

/// The name of the test function that this line declares.
fn test_name(line: &str) -> Option<&str> {
    let (name, rest) = line.strip_prefix("func ")?.split_once('(')?;
    (name.starts_with("Test") && rest.contains(" *testing.T)")).then_some(name)
}

impl Suite {
    fn run_test(&self, store: &Store, test: &Test) -> Result<()> {
        let binary = self
            .sources
            .tests(&format!("integration/{}", test.package))?;
        let start = wait::now();
        let namespace = NetworkNamespace::temporary("k8s");
        // An API server looks for an address that is not loopback. The route leads nowhere.
        let outcome = namespace
            .create(&ADDRESS.to_string(), 24)
            .and_then(|()| namespace.inside(|| self.run_isolated(&binary, store, test))?);
        namespace.delete()?;
        store.record(test, outcome?, start.elapsed())
    }

    fn run_isolated(&self, binary: &Path, store: &Store, test: &Test) -> Result<Outcome> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        let server = runtime.block_on(StoreServer::start(&store.program, &[]))?;
        let scratch = server.folder();
        let bin = scratch.join("bin");
        fs::create_dir(&bin)?;
        if store.program.is_etcd() {
            symlink(&store.program.path, bin.join("store"))?;
            fs::write(bin.join("etcd"), ETCD_SCRIPT)?;
            fs::set_permissions(bin.join("etcd"), fs::Permissions::from_mode(0o755))?;
        } else {
            symlink(&store.program.path, bin.join("etcd"))?;
        }
        let mut command = clean_command(&self.test2json, scratch);
        command
            .arg(binary)
            // Kubernetes' own runs are short too.
            .args(["-test.v=test2json", "-test.short"])
            .arg(format!("-test.run=^{}$", test.name))
            .arg(format!("-test.timeout={}s", TIME_LIMIT.as_secs()))
            .current_dir(self.copy_files(&scratch.join("src"), &test.package)?)
            .env("PATH", &bin)
            .env(
                "KUBE_INTEGRATION_ETCD_URL",
                format!("http://{}", server.endpoint()),
            )
            // Some tests store what cannot be decoded.
            .env("KUBE_PANIC_WATCH_DECODE_ERROR", "false")
            // With these two, a program built with -trimpath finds its servers' certificates.
            .env("TEST_SRCDIR", scratch)
            .env("TEST_WORKSPACE", "src");
        let log = store.log(&test.id());
        let mut outcome = None;
        // The process is not awaited: it would look for leaked goroutines for up to ten minutes.
        run_logged(command, &log, TIME_LIMIT, |event| {
            if event.test == test.name {
                outcome = event.outcome();
            }
            outcome.is_some() || event.outcome().is_some() && event.test.is_empty()
        })?;
        let outcome = outcome.unwrap_or(Outcome::Fail);
        if outcome == Outcome::Fail {
            fs::copy(server.log_path(), log.with_extension("store.log"))?;
        } else {
            fs::remove_file(&log)?;
        }
        Ok(outcome)
    }

    /// Lays out the files that a package's tests read or write, and returns the package's folder.
    fn copy_files(&self, to: &Path, package: &str) -> Result<PathBuf> {
        let package = format!("test/integration/{package}");
        let generic = "pkg/controlplane/apiserver/samples/generic/server/testing/testdata";
        for (module, folder) in [
            (&self.kubernetes, package.as_str()),
            (&self.kubernetes, "cmd/kube-apiserver/app/testing/testdata"),
            (&self.kubernetes, generic),
            (&self.extensions, "pkg/cmd/server/testing/testdata"),
        ] {
            copy_tree(
                &module.folder.join(folder),
                &to.join(&module.name).join(folder),
            )?;
        }
        // In Kubernetes' repository, the module of its API types is a folder.
        let root = to.join(&self.kubernetes.name);
        let staging = root.join("staging/src/k8s.io");
        fs::create_dir_all(&staging)?;
        symlink(&self.api.folder, staging.join("api"))?;
        Ok(root.join(package))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_functions_are_listed() {
        assert_eq!(test_name("func TestA(tt *testing.T) {"), Some("TestA"));
        assert_eq!(test_name("func TestMain(m *testing.M) {"), None);
        assert_eq!(test_name("func testA(t *testing.T) {"), None);
    }
}
