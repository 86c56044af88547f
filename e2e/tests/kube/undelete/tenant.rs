//! A control plane on loopback with a controller manager and an archiver, and no nodes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::{command, paths, tools};
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::servers::archiver::{Archive, Archiver};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_testkit::process::ServerProcess;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::samples;

/// PodTemplates stand for whatever a cluster encrypts at rest. The key protects nothing.
const ENCRYPTION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [podtemplates]
  providers: [{aescbc: {keys: [{name: test, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]
";

pub(super) struct Tenant {
    controllers: Option<ServerProcess>,
    _api: ApiServer,
    archiver: Archiver,
    archive: Archive,
    store: StoreServer,
    pki: Pki,
    folder: TempDir,
}

impl Tenant {
    pub(super) async fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let pki = loopback::create_pki(folder.path())?;
        let store = StoreServer::start(&Program::under_test()?, &[]).await?;
        fs::create_dir(folder.path().join("archive"))?;
        let archive = Archive::in_directory(&folder.path().join("archive"))?;
        let archiver =
            archive.start(&format!("http://{}", store.endpoint()), &["--interval=1s"])?;
        fs::write(pki.file("encryption"), ENCRYPTION)?;
        let mut tenant = Self {
            controllers: None,
            _api: api_server(&pki, &store, "registry").await?,
            archiver,
            archive,
            store,
            pki,
            folder,
        };
        // The garbage collector looks for new kinds only twice a minute.
        tenant.apply(&[samples::definition("Widget")])?;
        tenant.kubectl("wait --for=condition=Established crd --all")?;
        let mut controllers = Command::new(tools::path("kube-controller-manager")?);
        controllers.env_clear().arg("--kubeconfig");
        controllers.arg(tenant.kubeconfig("registry")).args([
            "--secure-port=0",
            "--leader-elect=false",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
            "--pvclaimbinder-sync-period=2s",
        ]);
        tenant.controllers = Some(ServerProcess::spawn(&mut controllers)?);
        Ok(tenant)
    }

    /// Starts a second cluster, whose kubeconfig is that of `other`.
    pub(super) async fn start_other(&self) -> Result<ApiServer> {
        api_server(&self.pki, &self.store, "other").await
    }

    pub(super) fn kubeconfig(&self, name: &str) -> PathBuf {
        self.pki.file(name)
    }

    pub(super) fn kubectl_with(&self, cluster: &str, line: &str, input: &str) -> Result<String> {
        let mut kubectl = Command::new(tools::path("kubectl")?);
        kubectl.env_clear().env("HOME", self.folder.path());
        kubectl.arg("--kubeconfig").arg(self.kubeconfig(cluster));
        command::stdout_with_input(kubectl.args(line.split(' ')), input)
    }

    pub(super) fn kubectl(&self, line: &str) -> Result<String> {
        self.kubectl_with("registry", line, "")
    }

    pub(super) fn get(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("get {line} -o json"))?,
        )?)
    }

    pub(super) fn apply(&self, objects: &[Value]) -> Result<()> {
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": objects });
        let line = "apply --server-side --validate=false -f -";
        self.kubectl_with("registry", line, &list.to_string())
            .map(drop)
    }

    /// Waits until what `kubectl get` prints for `line` satisfies `holds`.
    pub(super) fn until(&self, line: &str, holds: impl Fn(&Value) -> bool) -> Result<()> {
        wait_for_blocking(line, TIMEOUT, || Ok(holds(&self.get(line)?).then_some(())))
    }

    pub(super) fn is_gone(&self, line: &str) -> Result<bool> {
        let found = self.kubectl(&format!("get {line} --ignore-not-found -o name"))?;
        Ok(found.trim().is_empty())
    }

    pub(super) fn until_gone(&self, line: &str) -> Result<()> {
        let what = format!("{line} is gone");
        wait_for_blocking(&what, TIMEOUT, || Ok(self.is_gone(line)?.then_some(())))
    }

    /// Waits until the admission of `object` is as wanted, because a new rule takes a moment.
    pub(super) fn until_admitted(&self, object: &Value, wanted: bool) -> Result<()> {
        wait_for_blocking("admission changes", TIMEOUT, || {
            let line = "create --dry-run=server --validate=false -f -";
            let created = self.kubectl_with("registry", line, &object.to_string());
            Ok((created.is_ok() == wanted).then_some(()))
        })
    }

    /// A client of the store itself, which bypasses the API server.
    pub(super) fn store_client(&self) -> Result<Client> {
        self.store.client()
    }

    pub(super) fn revision(&self) -> Result<i64> {
        let response = etcdctl(&self.store, &["get", "a", "-wjson"], "")?.ok()?;
        let response: Value = serde_json::from_str(&response)?;
        response["header"]["revision"]
            .as_i64()
            .context("no revision")
    }

    /// Leaves the history to the archive alone.
    pub(super) async fn compact(&mut self) -> Result<()> {
        let revision = self.revision()?;
        self.archiver.wait_for_revision(revision).await?;
        let line = ["compact", "--physical", &revision.to_string()];
        etcdctl(&self.store, &line, "")?.ok().map(drop)
    }

    /// As on a control plane's host: no StoreCluster, and no other kubeconfig.
    pub(super) fn command(&self, cluster: &str, line: &str) -> Command {
        let mut plugin = Command::new(paths::plugin_binary());
        plugin.env_clear().arg("undelete").args(line.split(' '));
        plugin.arg("--into").arg(self.kubeconfig(cluster));
        plugin.arg(format!("--endpoints=http://{}", self.store.endpoint()));
        plugin.arg("--archive").arg(&self.archive.url);
        plugin.arg("--identity").arg(self.archive.identity());
        plugin.arg("--ballast").arg(paths::server_binary());
        plugin
    }

    /// Runs the command, which must succeed and print all of `wanted`.
    pub(super) fn undelete(&self, line: &str, wanted: &[&str]) -> Result<String> {
        run(self.command("registry", line), true, wanted)
    }

    /// Runs the command on a terminal, types a line, and returns what the terminal shows.
    pub(super) fn on_terminal(&self, line: &str, answer: &str) -> Result<String> {
        let plugin = self.command("registry", line);
        let words = [plugin.get_program()].into_iter().chain(plugin.get_args());
        let words: Vec<_> = words.map(|word| format!("'{}'", word.display())).collect();
        let mut script = Command::new("/usr/bin/script");
        script
            .env_clear()
            .args(["-qc", &words.join(" "), "/dev/null"]);
        command::stdout_with_input(&mut script, &format!("{answer}\n"))
    }

    /// Runs the command, which must fail and print all of `wanted`.
    pub(super) fn refused(&self, line: &str, wanted: &[&str]) -> Result<String> {
        run(self.command("registry", line), false, wanted)
    }
}

pub(super) fn run(mut command: Command, succeeds: bool, wanted: &[&str]) -> Result<String> {
    let output = command.output()?;
    let printed = String::from_utf8([output.stderr, output.stdout].concat())?;
    ensure!(
        output.status.success() == succeeds,
        "{command:?} ended with {}:\n{printed}",
        output.status
    );
    match wanted.iter().find(|text| !printed.contains(*text)) {
        Some(text) => bail!("{command:?} did not print {text:?}:\n{printed}"),
        None => Ok(printed),
    }
}

/// An API server with this etcd prefix, and a kubeconfig of that name.
async fn api_server(pki: &Pki, store: &StoreServer, prefix: &str) -> Result<ApiServer> {
    let encryption = pki.file("encryption");
    let flags = [
        format!("--etcd-servers=http://{}", store.endpoint()),
        format!("--etcd-prefix=/{prefix}"),
        format!("--encryption-provider-config={}", encryption.display()),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
    ];
    let api = ApiServer::start(pki, &flags).await?;
    fs::write(pki.file(prefix), pki.kubeconfig("admin", &api.url)?)?;
    Ok(api)
}
