//! Steps with the real cert-manager as the issuer, and a real kube-apiserver as the client.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::process::{Process, Program};
use ballast_e2e::host::{command, paths, tools};
use ballast_e2e::kubernetes::cluster::ADDRESS;
use ballast_e2e::kubernetes::control_plane::ApiServer;
use ballast_e2e::kubernetes::{addons, forward};
use ballast_e2e::progress::Progress;
use ballast_e2e::wait::wait_for_blocking;
use serde_json::{Value, json};

use super::data;
use super::store::{Credentials, Store};
use super::world::{is, list, text, until};

const MODULE: &str = "github.com/cert-manager/cert-manager";
/// The life of the authority that expires. A store and its client start within two thirds of it.
const LIFE: Duration = Duration::from_mins(8);
const TENANT_PORT: u16 = 6460;

/// Starts cert-manager, which then runs as long as the cluster, and creates a self-signed Issuer.
pub(crate) fn start(store: &Store<'_>) -> Result<()> {
    let cluster = &store.world.cluster;
    tools::ensure(&["cert-manager"], &Progress::new())?;
    let mut download = Command::new("go");
    download.current_dir(paths::repository().join("e2e/go/certmanager"));
    download.env("GOWORK", "off");
    let module = command::stdout(download.args(["mod", "download", "-json", MODULE]))?;
    let module: Value = serde_json::from_str(&module)?;
    let crds = format!("{}/deploy/crds", text(&module["Dir"]));
    store.kubectl(&format!("apply --server-side -f {crds}"))?;
    store.kubectl(&format!("wait --for=condition=Established -f {crds}"))?;
    Program::new("cert-manager", tools::path("cert-manager")?)
        .argument(cluster.kubeconfig(0).display().to_string())
        .start(cluster.state())?;
    apply(store, "Issuer", "self", &json!({ "selfSigned": {} }))
}

fn apply(store: &Store<'_>, kind: &str, name: &str, spec: &Value) -> Result<()> {
    let (version, metadata) = ("cert-manager.io/v1", json!({ "name": name }));
    let object = json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec });
    store.apply(&object.to_string())
}

/// The usual recipe: a Certificate that is an authority, and an Issuer that signs with it.
fn create_issuer(store: &Store<'_>, name: &str, parent: &str, life: Duration) -> Result<()> {
    let authority = json!({
        "isCA": true,
        "commonName": name,
        "secretName": name,
        "duration": format!("{}s", life.as_secs()),
        "issuerRef": { "name": parent },
    });
    apply(store, "Certificate", name, &authority)?;
    apply(
        store,
        "Issuer",
        name,
        &json!({ "ca": { "secretName": name } }),
    )
}

fn read(store: &Store<'_>, credentials: &Credentials) -> Result<()> {
    let channel = store.connect_with(Some(store.tls(credentials)))?;
    data::range(store, channel, "absent", 0).map(drop)
}

/// Stores under one root accept each other's clients only if they have the same intermediate.
pub(crate) fn intermediates(scenario: &Store<'_>) -> Result<()> {
    let years = Duration::from_hours(20_000);
    create_issuer(scenario, "root", "self", years * 2)?;
    for team in ["red", "blue"] {
        create_issuer(scenario, team, "root", years)?;
    }
    let stores =
        ["one", "same", "other"].map(|it| Store::new(scenario.world, scenario.namespace, it));
    for (store, team) in stores.iter().zip(["red", "red", "blue"]) {
        store.apply(&store.manifest(&format!("tls: {{issuerRef: {{name: {team}}}}}"))?)?;
    }
    stores.iter().try_for_each(Store::settle)?;
    let [one, same, other] = &stores;
    read(one, &same.credentials("client")?).context("a client of the same intermediate")?;
    let outsider = other.credentials("client")?;
    read(other, &outsider)?;
    ensure!(
        read(one, &outsider).is_err(),
        "another intermediate's client is accepted"
    );

    scenario.kubectl("delete stc one same other")?;
    until(
        "cert-manager's copies are deleted with their stores",
        || {
            let left = scenario.kubectl("get secrets,certificates -o name")?;
            ensure!(!left.contains("-issued"), "{left}");
            Ok(())
        },
    )
}

/// A kube-apiserver on the store.
struct Tenant<'a> {
    store: &'a Store<'a>,
    folder: tempfile::TempDir,
    url: String,
    processes: Vec<Process>,
}

impl<'a> Tenant<'a> {
    fn new(store: &'a Store<'a>, ip: &str) -> Result<Self> {
        let cluster = &store.world.cluster;
        let to = SocketAddr::from((ADDRESS, TENANT_PORT));
        let (forwarder, address) =
            forward::start(cluster.state(), "forward-issued", cluster.namespace(), to)?;
        let tenant = Self {
            store,
            folder: tempfile::tempdir()?,
            url: format!("https://{ip}:2379"),
            processes: vec![forwarder],
        };
        let config = tenant
            .pki()
            .kubeconfig("admin", &format!("https://{address}"))?;
        fs::write(tenant.file("kubeconfig"), config)?;
        Ok(tenant)
    }

    fn pki(&self) -> Pki {
        Pki::open(&self.store.world.cluster.state().join("pki"))
    }

    fn file(&self, name: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Keeps the files of the client Secret current, as a kubelet does.
    fn refresh(&self) -> Result<()> {
        let files = self.store.credentials("client")?;
        for (name, pem) in [
            ("cafile", files.authority),
            ("certfile", files.certificate),
            ("keyfile", files.key),
        ] {
            fs::write(self.file("new"), pem)?;
            fs::rename(self.file("new"), self.file(name))?;
        }
        Ok(())
    }

    /// Starts the API server, in place of one that runs.
    fn start(&mut self) -> Result<()> {
        self.refresh()?;
        let flag = |name| format!("--etcd-{name}={}", self.file(name).display());
        let server = ApiServer {
            name: "kube-apiserver-issued",
            port: TENANT_PORT,
            address: ADDRESS,
            store: &self.url,
            extra: &["cafile", "certfile", "keyfile"].map(flag),
        };
        let cluster = &self.store.world.cluster;
        let process = server.start(&self.pki(), cluster.state(), cluster.namespace())?;
        self.processes.truncate(1);
        self.processes.push(process);
        Ok(())
    }

    fn write(&self, name: &str) -> Result<()> {
        let map = format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}");
        until(&format!("the API server writes {name}"), || {
            self.refresh()?;
            addons::apply(&self.file("kubeconfig"), &map)
        })
    }

    /// Waits for a status, and fails if the store is Degraded before.
    fn wait(&self, what: &str, wanted: impl Fn(&Value) -> bool) -> Result<()> {
        let status = wait_for_blocking(what, LIFE, || {
            self.refresh()?;
            let status = self.store.status()?;
            std::thread::sleep(Duration::from_secs(1));
            Ok((wanted(&status) || is(&status, "Degraded")).then_some(status))
        })?;
        ensure!(!is(&status, "Degraded"), "{}", status["message"]);
        self.store.say(&format!("{what}: {}", status["message"]));
        Ok(())
    }
}

impl Drop for Tenant<'_> {
    fn drop(&mut self) {
        for process in &self.processes {
            // The cluster's end stops a process that survives this.
            let _ = process.kill();
        }
    }
}

/// The authority expires long before the certificates, and the API server restarts once, when told.
pub(crate) fn expiry(store: &Store<'_>) -> Result<()> {
    store.apply(&store.manifest("replicas: 3, tls: {issuerRef: {name: brief}}")?)?;
    let service = until("the Service", || store.get("services/store-client"))?;
    let ip = text(&service["spec"]["clusterIP"]);
    store.patch(&format!("tls: {{extraNames: [{ip}]}}"))?;
    create_issuer(store, "brief", "self", LIFE)?;
    store.settle()?;
    let (first, containers) = (store.credentials("client")?, store.containers()?);
    ensure!(is(&store.status()?, "CertificateWarning"));
    let mut tenant = Tenant::new(store, ip)?;
    tenant.start()?;
    tenant.write("before")?;

    tenant.wait("a restart is asked for", |it| is(it, "ClientRestartNeeded"))?;
    read(store, &first).context("a client that has not restarted yet")?;
    tenant.start()?;
    tenant.write("restarted")?;
    // With the default overlap of a day, only the end of the first authority ends the rotation.
    tenant.wait("the authority has expired", |it| {
        list(&it["operations"]).is_empty()
    })?;
    ensure!(!is(&store.status()?, "ClientRestartNeeded"));
    ensure!(
        read(store, &first).is_err(),
        "the first authority still works"
    );
    ensure!(store.containers()? == containers, "a member restarted");

    // Open connections would hide a certificate that does not work.
    store.kubectl("delete pods store-0 store-1 store-2")?;
    tenant.write("after")?;
    let kept = ["get", "configmaps", "before", "restarted", "after"];
    until("the API server reads", || {
        addons::kubectl(&tenant.file("kubeconfig"), &kept, "")
    })
    .map(drop)
}
